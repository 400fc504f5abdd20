"""Channel leases, and the algorithm that assigns records to a consumer.

Everything here runs inside the caller's transaction; see `jjq.catalog.channels`.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jjq.catalog.rows import Statements

NEVER = 1 << 62  # due time of a parked record, which waits for an earlier record with the same key
MAX_SCAN = 4096  # offsets examined per partition and transaction, which also limits the bitmap size
MAX_PARKED = 100_000  # a channel stops fetching when this many records are parked
COUNTERS = ("delivered", "acked", "requeued", "timed_out", "returned", "dead", "lost")
# The reasons that a lease can have after its consumer crashed. "released" is among them because releasing an unstarted
# job overwrites the earlier reason, which may have been a crash.
_LOST = ("its consumer died", "its consumer closed", "timed out", "released")
_UNCHANGED = {"fetch_offset": None, **dict.fromkeys(COUNTERS, 0)}

Place = tuple[int, int]  # (next offset, lineage)
Address = tuple[int, int]  # (partition, offset)


class SizesNeeded(Exception):
    """Nothing was leased. The caller must measure these due records, in this order, and try again."""

    def __init__(self, addresses: list[Address]) -> None:
        super().__init__()
        self.addresses = addresses


class ByteBudget:
    """The byte limit of one leasing transaction. The first record always fits; nothing fits after one that did not.

    The catalog stores no record sizes, so `sizes` has those of due records that the caller has read.
    """

    def __init__(self, max_bytes: int, sizes: Mapping[Address, int]) -> None:
        self.left = max_bytes
        self._sizes = sizes
        self.full = self._used = False
        self.unmeasured: list[Address] = []

    def admit(self, size: int) -> bool:
        self.full = self.full or (self._used and size > self.left)
        if not self.full:
            self.left -= size
            self._used = True
        return not self.full

    def admit_due(self, address: Address) -> bool:
        """If the first size is unknown, the transaction becomes a dry run that collects addresses in `unmeasured`."""
        if address in self._sizes and not self.unmeasured:
            return self.admit(self._sizes[address])
        if self._used:
            self.full = True
        else:
            self.unmeasured.append(address)
        return not self.full


@dataclass(slots=True)
class Lease:
    """Offsets `[start, end)`, except those whose bit is set in `done`. `attempts` includes this delivery."""

    id: int
    partition: int
    start: int
    end: int
    done: int
    pending: int
    attempts: int
    consumer: str | None
    due: int
    key: int | None = None
    reason: str | None = None
    is_suspect: bool = False  # not stored; see `LeaseRequest.suspect_beside`

    def offsets(self) -> list[int]:
        """Returns the unfinished offsets."""
        if not self.done:
            return list(range(self.start, self.end))
        return [self.start + n for n in range(self.end - self.start) if not self.done >> n & 1]

    @property
    def undone(self) -> int:
        """The bitmap of unfinished records."""
        return ~self.done & ((1 << (self.end - self.start)) - 1)


@dataclass(slots=True)
class Mark:
    """A subset of a delivered lease: bit n of `bits` is the record at offset `base + n`."""

    lease: int
    attempts: int
    partition: int
    base: int
    bits: int

    def offsets(self) -> list[int]:
        return [self.base + n for n in range(self.bits.bit_length()) if self.bits >> n & 1]

    def within(self, lease: Lease) -> int:
        """Returns the unfinished bits relative to the lease, whose start may have advanced since delivery."""
        moved = lease.start - self.base
        return (self.bits >> moved if moved >= 0 else self.bits << -moved) & lease.undone


@dataclass(frozen=True, slots=True)
class Offer:
    """Records `[start, end)` that a consumer has read ahead, with their deferral times and key hashes."""

    partition: int
    start: int
    end: int
    lineage: int
    deferred: Mapping[int, int]
    key: Callable[[int], int | None]
    size: Callable[[int], int]  # of the record at an offset
    max_bytes: int  # upper bound on the sum of all sizes

    def covers(self, places: Mapping[int, Place]) -> bool:
        """Whether it contains its partition's fetch position."""
        fetch, lineage = places[self.partition]
        return lineage == self.lineage and self.start <= fetch < self.end


@dataclass(slots=True)
class State:
    """A channel as one consumer sees it. `ready` means that a lease is due, and `next_due` is when another will be."""

    paused: bool
    max_attempts: int | None
    ordered: bool
    is_registered: bool
    in_flight: int
    ready: bool
    next_due: int
    places: dict[int, Place]


@dataclass(slots=True)
class Grant:
    """The result of a lease request. `again` means that the state changed, so a retry may return more.

    `fresh` leases come from the offers, `redelivered` ones from any offset. `dead` ones have no attempts left.
    `state` is from before the request, except for its `places`, `in_flight` and `next_due`.
    `must_drain` means that the next record is a suspect, and the consumer holds too many others to get it.
    """

    state: State
    fresh: list[Lease] = field(default_factory=list)
    redelivered: list[Lease] = field(default_factory=list)
    dead: list[Lease] = field(default_factory=list)
    again: bool = False
    must_drain: bool = False


class Leasing:
    """Serves one lease request inside a transaction."""

    def __init__(
        self,
        tx: Statements,
        channel_id: int,
        consumer: str,
        room: int,
        now: int,
        deadline: int,
        grant: Grant,
        budget: ByteBudget | None,
        suspect_beside: int | None = None,
    ) -> None:
        self._tx = tx
        self._changes = LeaseChanges(tx, channel_id)
        self._channel_id = channel_id
        self._consumer = consumer
        self.room = room
        self._now = now
        self._deadline = deadline
        self._max_attempts = grant.state.max_attempts
        self._ordered = grant.state.ordered
        self._grant = grant
        self._budget = budget
        self._suspect_beside = suspect_beside
        self._keys: set[int] = set()  # keys leased by this request
        self._busy: dict[int, bool] = {}  # by key: whether an earlier record has it, as far as looked up
        self._first_of_key: dict[int, Lease | None] = {}  # by key: the next waiting record, or None if it is held
        self._lookup_rows = min(MAX_SCAN, room)
        self._may_park: int | None = None

    def take(self, offers: Sequence[Offer]) -> LeaseChanges:
        """Leases due records, then offered ones, and returns the changes to flush. Raises SizesNeeded before any write."""
        if self._grant.state.ready:
            self._take_due()
        self._take_offered(offers)
        return self._changes

    # Due records

    def _take_due(self) -> None:
        taken: set[int] = set()
        rows = self._tx.rows("leases_due", channel_id=self._channel_id, now=self._now, most=self.room)
        due = list(map(lease_of, rows))
        if self._ordered:
            self._find_first_of_keys({each.key for each in due if each.key is not None and not each.attempts})
        for lease in due:
            if lease.id in taken:
                continue
            if lease.consumer is not None:
                self._changes.count(lease.partition, "timed_out", lease.pending)
                lease.consumer = None
                lease.due = self._now
                lease.reason = "timed out"
                self._changes.save(lease)
            if self._max_attempts is not None and lease.attempts >= self._max_attempts:
                self._grant.dead.append(lease)
            elif self._is_full():
                break
            elif self._is_suspect(lease) and self._grant.state.in_flight > (self._suspect_beside or 0):
                self._grant.must_drain = True
                self.room = 0
                break
            elif lease.key is None:
                if count := self._admit(lease):
                    self._take(lease, count)
            else:
                following = self._next_of_key(lease)
                if following is not None and not self._admit(following):
                    break  # `lease` stays due, or nothing would wake its key
                if following is None or following.id != lease.id:
                    lease.due = NEVER
                    self._changes.save(lease)
                    self._grant.again = True
                if following is not None:
                    taken.add(following.id)
                    self._take(following, following.pending)
        if self._budget is not None and self._budget.unmeasured:
            raise SizesNeeded(self._budget.unmeasured)

    def _is_full(self) -> bool:
        return not self.room or (self._budget is not None and self._budget.full)

    def _is_suspect(self, lease: Lease) -> bool:
        is_last = lease.attempts > 0 and lease.attempts + 1 == self._max_attempts
        return self._suspect_beside is not None and is_last and lease.reason in _LOST

    def _admit(self, lease: Lease) -> int:
        """Returns how many leading records of a due lease fit, and charges them to the budget."""
        if self._budget is None:
            return min(lease.pending, self.room)
        return sum(self._budget.admit_due((lease.partition, offset)) for offset in lease.offsets()[: self.room])

    def _next_of_key(self, lease: Lease) -> Lease | None:
        """Returns the next record to deliver for a key, or None while another record holds the key.

        A record holds its key from its first delivery. Otherwise the first waiting record is next, regardless of how
        long each has been due.
        """
        assert lease.key is not None
        if lease.key in self._keys:
            return None
        if lease.attempts > 0:
            return lease
        return self._first_of_key.get(lease.key, lease)

    def _find_first_of_keys(self, keys: Iterable[int]) -> None:
        """A request changes these answers only by taking a key, so they can all be read first."""
        asked = self._about(keys)
        holders = self._tx.row_each("key_is_held", asked)
        firsts = self._tx.row_each("first_of_key", asked)
        for values, holder, first in zip(asked, holders, firsts, strict=True):
            if holder or first:
                self._first_of_key[values["key_hash"]] = lease_of(first) if first and not holder else None

    def _about(self, keys: Iterable[int]) -> list[dict[str, int]]:
        return [{"channel_id": self._channel_id, "key_hash": key, "now": self._now, "never": NEVER} for key in keys]

    def _take(self, lease: Lease, count: int) -> None:
        if is_suspect := self._is_suspect(lease):
            self.room = count = 1  # it ends the request
        if lease.pending > count:
            lease = self._split(lease, count)
        lease.is_suspect = is_suspect
        lease.attempts += 1
        lease.consumer = self._consumer
        lease.due = self._deadline
        lease.reason = None
        if lease.id:
            self._changes.save(lease)
        else:
            self._changes.add(lease)
        if lease.key is not None:
            self._keys.add(lease.key)
        self._count_delivery(lease)
        self._grant.redelivered.append(lease)

    def _split(self, lease: Lease, count: int) -> Lease:
        """Splits the first `count` records off into a new lease."""
        cut = lease.offsets()[count - 1] + 1 - lease.start
        head = Lease(
            0,
            lease.partition,
            lease.start,
            lease.start + cut,
            lease.done & ((1 << cut) - 1),
            count,
            lease.attempts,
            None,
            lease.due,
        )
        lease.start, lease.done, lease.pending = lease.start + cut, lease.done >> cut, lease.pending - count
        self._changes.save(lease)
        return head

    def _count_delivery(self, lease: Lease) -> None:
        state = self._grant.state
        state.in_flight, state.next_due = state.in_flight + lease.pending, min(state.next_due, lease.due)
        self.room -= lease.pending
        self._changes.count(lease.partition, "delivered", lease.pending)

    # New records

    def _take_offered(self, offers: Sequence[Offer]) -> None:
        if self._is_full():
            return
        if self._budget is not None and sum(offer.max_bytes for offer in offers) <= self._budget.left:
            self._budget = None  # the common case: everything fits, so no record needs measuring
        for index, offer in enumerate(offers):
            if not self._is_full():
                self._take_offer(offer, offers, index + 1)

    def _fits(self, offer: Offer, offset: int) -> bool:
        return self._budget is None or self._budget.admit(offer.size(offset))

    def _take_offer(self, offer: Offer, offers: Sequence[Offer], following: int) -> None:
        fetch, lineage = self._grant.state.places[offer.partition]
        if not offer.covers(self._grant.state.places):
            self._grant.again = True
            return
        limit = min(offer.end, fetch + MAX_SCAN)
        if not self._ordered and not offer.deferred and self._budget is None:
            end = min(limit, fetch + self.room)
            self._lease_range(offer.partition, fetch, end, 0, end - fetch)
        else:
            end = self._walk(offer, fetch, limit, offers[following:])
        if end > fetch:
            self._grant.again = True
            self._grant.state.places[offer.partition] = (end, lineage)
            self._changes.fetch_to(offer.partition, end)

    def _lease_range(self, partition: int, start: int, end: int, done: int, pending: int) -> None:
        lease = Lease(0, partition, start, end, done, pending, 1, self._consumer, self._deadline)
        self._changes.add(lease)
        self._count_delivery(lease)
        self._grant.fresh.append(lease)

    def _walk(self, offer: Offer, fetch: int, limit: int, later: Sequence[Offer]) -> int:
        """Leases, defers or parks records one at a time. Returns the new fetch offset."""
        waiting: list[tuple[int, int, int, int | None]] = []  # (start, end, due, key)
        singles: list[tuple[int, int]] = []
        busy: set[int] = set()
        done = pending = 0
        at = fetch
        while at < limit and pending + len(singles) < self.room:
            due = offer.deferred.get(at, 0)
            key = offer.key(at) if self._ordered else None
            if due > self._now:
                if waiting and waiting[-1][1:] == (at, due, None) and key is None:
                    waiting[-1] = (waiting[-1][0], at + 1, due, None)
                else:
                    waiting.append((at, at + 1, due, key))
            elif key is None:
                if not self._fits(offer, at):
                    break
                pending += 1
                at += 1
                continue
            elif key in busy or self._is_busy(key, offer, at, later):
                if not self._park():
                    break
                busy.add(key)
                waiting.append((at, at + 1, NEVER, key))
            elif not self._fits(offer, at):
                break
            else:
                busy.add(key)
                singles.append((at, key))
            done |= 1 << (at - fetch)
            at += 1
        for offset, key in singles:
            lease = Lease(0, offer.partition, offset, offset + 1, 0, 1, 1, self._consumer, self._deadline, key)
            self._changes.add(lease)
            self._keys.add(key)
            self._count_delivery(lease)
            self._grant.fresh.append(lease)
        if pending:
            self._lease_range(offer.partition, fetch, at, done, pending)
        for start, end, due, key in waiting:
            self._grant.state.next_due = min(self._grant.state.next_due, due)
            self._changes.add(waiting_lease(offer.partition, start, end, due, key, "deferred" if due < NEVER else None))
        return at

    def _park(self) -> bool:
        """Counts one more parked record, unless the channel has too many."""
        if self._may_park is None:
            self._changes.flush(counters=False)
            row = self._tx.row("count_parked", channel_id=self._channel_id, never=NEVER, most=MAX_PARKED)
            self._may_park = MAX_PARKED - (row[0] if row else 0)
        self._may_park -= 1
        return self._may_park >= 0

    def _is_busy(self, key: int, offer: Offer, offset: int, later: Sequence[Offer]) -> bool:
        """Looks up the keys that follow in the offers with this one, and twice as many each time."""
        if key in self._keys:
            return True
        if key not in self._busy:
            starts = [(offer, offset), *((each, self._grant.state.places[each.partition][0]) for each in later)]
            upcoming = (each.key(at) for each, start in starts for at in range(max(start, each.start), each.end))
            count = self._lookup_rows
            self._lookup_rows = min(MAX_SCAN, 2 * count)
            keys = {each for each in itertools.islice(upcoming, count) if each is not None} - self._busy.keys()
            self._busy.update(zip(keys, map(bool, self._tx.row_each("key_is_busy", self._about(keys))), strict=True))
        return self._busy[key]


class LeaseChanges:
    """Collects a transaction's changes to leases and counters, so that each kind of change costs one round trip."""

    def __init__(self, tx: Statements, channel_id: int) -> None:
        self._tx = tx
        self._channel_id = channel_id
        self._added: list[Lease] = []
        self._changed: dict[int, Lease] = {}
        self._woken: list[dict[str, int]] = []
        self._partitions: dict[int, dict[str, Any]] = {}

    def count(self, partition: int, counter: str, records: int) -> None:
        if records:
            self._partition(partition)[counter] += records

    def fetch_to(self, partition: int, offset: int) -> None:
        self._partition(partition)["fetch_offset"] = offset

    def _partition(self, partition: int) -> dict[str, Any]:
        if partition not in self._partitions:
            self._partitions[partition] = {**_UNCHANGED, "channel_id": self._channel_id, "partition": partition}
        return self._partitions[partition]

    def finish(self, lease: Lease, mark: Mark, now: int) -> int:
        """Finishes records of a lease. Returns the bits of the mark that were unfinished."""
        bits = mark.within(lease)
        finished = part_of(mark, bits, lease.start - mark.base).bits
        lease.done |= bits
        lease.pending -= bits.bit_count()
        self.save(lease)
        if not lease.pending:
            self.wake(lease.key, now)
        return finished

    def add(self, lease: Lease) -> None:
        """`flush` sets the ID of the new lease."""
        self._added.append(lease)

    def save(self, lease: Lease) -> None:
        """Trims a lease to its first unfinished record. It is deleted if all records are finished."""
        if lease.pending and lease.done & 1:
            finished = (lease.undone & -lease.undone).bit_length() - 1
            lease.start, lease.done = lease.start + finished, lease.done >> finished
        self._changed[lease.id] = lease

    def wake(self, key: int | None, now: int) -> None:
        """Makes the next parked record of a key available.

        Another consumer's `now` can be earlier than this one, because it is read before the transaction. The record's
        reason is therefore cleared: a waiting record without a reason keeps its turn, whatever its due time.
        """
        if key is not None:
            self._woken.append({"channel_id": self._channel_id, "key_hash": key, "now": now, "never": NEVER})

    def flush(self, *, counters: bool = True) -> None:
        flush_all(self._tx, [self], counters=counters)

    def _values(self, lease: Lease) -> dict[str, Any]:
        return {
            "id": lease.id,
            "channel_id": self._channel_id,
            "partition": lease.partition,
            "start_offset": lease.start,
            "end_offset": lease.end,
            "done": lease.done.to_bytes((lease.done.bit_length() + 7) // 8, "little") if lease.done else None,
            "pending": lease.pending,
            "attempts": lease.attempts,
            "consumer_id": lease.consumer,
            "due_at": lease.due,
            "key_hash": lease.key,
            "reason": lease.reason,
        }


def flush_all(tx: Statements, channels: Iterable[LeaseChanges], *, counters: bool = True) -> None:
    """Writes the changes of several channels. Without `counters`, those and the fetch positions stay pending."""
    writes: dict[str, list[dict[str, Any]]] = {"drop_lease": [], "set_lease": [], "wake_key": [], "count_channel": []}
    added: list[tuple[Lease, dict[str, Any]]] = []
    for changes in channels:
        added += [(lease, changes._values(lease)) for lease in changes._added]
        for lease in changes._changed.values():
            if lease.pending:
                writes["set_lease"].append(changes._values(lease))
            else:
                writes["drop_lease"].append({"id": lease.id})
        writes["wake_key"] += changes._woken
        changes._added = []
        changes._changed = {}
        changes._woken = []
        if counters:
            writes["count_channel"] += changes._partitions.values()
            changes._partitions = {}
    if added:
        for (lease, _), number in zip(added, tx.insert_each("add_lease", [row for _, row in added]), strict=True):
            lease.id = number
    for name, values in writes.items():
        if values:
            tx.run_many(name, values)


def runs(bits: int) -> Iterator[tuple[int, int]]:
    """Yields (start, end) for each run of set bits."""
    at = 0
    while bits >> at:
        at += ((bits >> at) & -(bits >> at)).bit_length() - 1
        end = at
        while bits >> end & 1:
            end += 1
        yield at, end
        at = end


def part_of(mark: Mark, bits: int, shift: int) -> Mark:
    """Returns the subset of `mark` selected by `bits`, which are relative to its lease."""
    own = bits << shift if shift >= 0 else bits >> -shift
    return Mark(mark.lease, mark.attempts, mark.partition, mark.base, own)


def lease_of(row: tuple[Any, ...]) -> Lease:
    id_, partition, start, end, done, pending, attempts, consumer, due, key, reason = row
    bits = int.from_bytes(done or b"", "little")
    if isinstance(reason, bytes):  # in a shared store
        reason = reason.decode()
    return Lease(id_, partition, start, end, bits, pending, attempts, consumer, due, key, reason)


def inserted_id(tx: Statements) -> int:
    """The ID of the row that was just inserted. RETURNING would need SQLite 3.35."""
    return int(tx.rows("inserted_id")[0][0])


def waiting_lease(partition: int, start: int, end: int, due: int, key: int | None, reason: str | None) -> Lease:
    """A new lease of records that have not been delivered."""
    return Lease(0, partition, start, end, 0, end - start, 0, None, due, key, reason)
