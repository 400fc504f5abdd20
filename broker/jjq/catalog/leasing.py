"""The algorithm that assigns a channel's records to a consumer. It runs inside the caller's transaction."""

import itertools
from collections.abc import Iterable, Sequence

from jjq.catalog.leases import (
    NEVER,
    ByteBudget,
    Grant,
    Lease,
    LeaseChanges,
    Offer,
    SizesNeeded,
    parse_lease,
    waiting_lease,
)
from jjq.catalog.rows import Statements
from jjq.model import LogPosition

MAX_SCAN = 4096  # offsets examined at once, which also limits the bitmap size
MAX_PARKED = 100_000  # a channel stops fetching when this many records are parked
# The reasons that a lease can have after its consumer crashed. "released" is among them because releasing an unstarted
# job overwrites the earlier reason, which may have been a crash.
_CRASH_REASONS = ("its consumer died", "its consumer closed", "timed out", "released")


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
        max_beside_suspect: int | None = None,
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
        self._max_beside_suspect = max_beside_suspect
        self._leased_keys: set[int] = set()  # keys leased by this request
        self._is_key_busy: dict[int, bool] = {}  # by key: whether an earlier record has it, as far as looked up
        self._first_of_key: dict[int, Lease | None] = {}  # by key: the next waiting record, or None if it is held
        self._lookup_rows = min(MAX_SCAN, room)
        self._parking_room: int | None = None

    def lease_records(self, offers: Sequence[Offer]) -> LeaseChanges:
        """Leases due records, then offered ones, and returns the changes to flush.

        Raises SizesNeeded before any write.
        """
        if self._grant.state.has_due_lease:
            self._lease_due_records()
        self._lease_offers(offers)
        return self._changes

    # Due records

    def _lease_due_records(self) -> None:
        """Delivers due leases in the order of each key, and collects those that have no attempts left."""
        leased_ids: set[int] = set()
        rows = self._tx.rows("leases_due", channel_id=self._channel_id, now=self._now, most=self.room)
        due_leases = list(map(parse_lease, rows))
        if self._ordered:
            self._find_first_of_keys(
                {lease.key for lease in due_leases if lease.key is not None and not lease.attempts}
            )
        for lease in due_leases:
            if lease.id in leased_ids:
                continue
            if lease.consumer is not None:
                self._changes.count(lease.partition, "timed_out", lease.pending_count)
                lease.consumer = None
                lease.due_at = self._now
                lease.reason = "timed out"
                self._changes.save(lease)
            if self._max_attempts is not None and lease.attempts >= self._max_attempts:
                self._grant.dead_leases.append(lease)
            elif self._is_full():
                break
            elif self._is_suspect(lease) and self._grant.state.in_flight > (self._max_beside_suspect or 0):
                self._grant.must_drain = True
                self.room = 0
                break
            elif lease.key is None:
                if count := self._admit_records(lease):
                    self._redeliver_lease(lease, count)
            else:
                next_lease = self._next_of_key(lease)
                if next_lease is not None and not self._admit_records(next_lease):
                    break  # `lease` stays due, or nothing would wake its key
                if next_lease is None or next_lease.id != lease.id:
                    lease.due_at = NEVER
                    self._changes.save(lease)
                    self._grant.should_retry = True
                if next_lease is not None:
                    leased_ids.add(next_lease.id)
                    self._redeliver_lease(next_lease, next_lease.pending_count)
        if self._budget is not None and self._budget.unmeasured_addresses:
            raise SizesNeeded(self._budget.unmeasured_addresses)

    def _is_full(self) -> bool:
        return not self.room or (self._budget is not None and self._budget.is_full)

    def _is_suspect(self, lease: Lease) -> bool:
        is_last = lease.attempts > 0 and lease.attempts + 1 == self._max_attempts
        return self._max_beside_suspect is not None and is_last and lease.reason in _CRASH_REASONS

    def _admit_records(self, lease: Lease) -> int:
        """Returns how many leading records of a due lease fit, and charges them to the budget."""
        if self._budget is None:
            return min(lease.pending_count, self.room)
        return sum(self._budget.admit_due((lease.partition, offset)) for offset in lease.offsets()[: self.room])

    def _next_of_key(self, lease: Lease) -> Lease | None:
        """Returns the next record to deliver for a key, or None while another record holds the key.

        A record holds its key from its first delivery. Otherwise the first waiting record is next, regardless of how
        long each has been due.
        """
        assert lease.key is not None
        if lease.key in self._leased_keys:
            return None
        if lease.attempts > 0:
            return lease
        return self._first_of_key.get(lease.key, lease)

    def _find_first_of_keys(self, keys: Iterable[int]) -> None:
        """Reads the next waiting record of each key.

        Only leasing a key changes its next record during a request, so all keys can be looked up in advance.
        """
        parameters = self._key_parameters(keys)
        holders = self._tx.row_each("key_is_held", parameters)
        first_rows = self._tx.row_each("first_of_key", parameters)
        for values, holder, row in zip(parameters, holders, first_rows, strict=True):
            if holder or row:
                self._first_of_key[values["key_hash"]] = parse_lease(row) if row and not holder else None

    def _key_parameters(self, keys: Iterable[int]) -> list[dict[str, int]]:
        return [{"channel_id": self._channel_id, "key_hash": key, "now": self._now, "never": NEVER} for key in keys]

    def _redeliver_lease(self, lease: Lease, count: int) -> None:
        """Leases the first `count` unfinished records to the consumer. A suspect record is delivered alone."""
        if is_suspect := self._is_suspect(lease):
            self.room = count = 1  # it ends the request
        if lease.pending_count > count:
            lease = self._split_lease(lease, count)
        lease.is_suspect = is_suspect
        lease.attempts += 1
        lease.consumer = self._consumer
        lease.due_at = self._deadline
        lease.reason = None
        if lease.id:
            self._changes.save(lease)
        else:
            self._changes.add(lease)
        if lease.key is not None:
            self._leased_keys.add(lease.key)
        self._count_delivery(lease)
        self._grant.redelivered_leases.append(lease)

    def _split_lease(self, lease: Lease, count: int) -> Lease:
        """Splits the first `count` records off into a new lease."""
        cut = lease.offsets()[count - 1] + 1 - lease.start
        head = Lease(
            0,
            lease.partition,
            lease.start,
            lease.start + cut,
            lease.done_bits & ((1 << cut) - 1),
            count,
            lease.attempts,
            None,
            lease.due_at,
        )
        lease.start, lease.done_bits, lease.pending_count = (
            lease.start + cut,
            lease.done_bits >> cut,
            lease.pending_count - count,
        )
        self._changes.save(lease)
        return head

    def _count_delivery(self, lease: Lease) -> None:
        state = self._grant.state
        state.in_flight, state.next_due = state.in_flight + lease.pending_count, min(state.next_due, lease.due_at)
        self.room -= lease.pending_count
        self._changes.count(lease.partition, "delivered", lease.pending_count)

    # New records

    def _lease_offers(self, offers: Sequence[Offer]) -> None:
        if self._is_full():
            return
        if self._budget is not None and sum(offer.max_bytes for offer in offers) <= self._budget.remaining_bytes:
            self._budget = None  # the common case: everything fits, so no record needs measuring
        for index, offer in enumerate(offers):
            if not self._is_full():
                self._lease_offer(offer, offers, index + 1)

    def _fits(self, offer: Offer, offset: int) -> bool:
        return self._budget is None or self._budget.admit(offer.size(offset))

    def _lease_offer(self, offer: Offer, offers: Sequence[Offer], next_index: int) -> None:
        """Leases records that the consumer has read ahead, and advances their partition's fetch position."""
        fetch_offset, lineage = self._grant.state.positions[offer.partition]
        if not offer.covers(self._grant.state.positions):
            self._grant.should_retry = True
            return
        limit = min(offer.end, fetch_offset + MAX_SCAN)
        if offer.offsets is not None:
            end = self._lease_with_gaps(offer, fetch_offset, offers[next_index:])
        elif not self._ordered and not offer.due_times and self._budget is None:
            end = min(limit, fetch_offset + self.room)
            self._lease_range(offer.partition, fetch_offset, end, 0, end - fetch_offset)
        else:
            end = self._lease_one_by_one(offer, fetch_offset, limit, offers[next_index:])
        if end > fetch_offset:
            self._grant.should_retry = True
            self._grant.state.positions[offer.partition] = LogPosition(end, lineage)
            self._changes.fetch_to(offer.partition, end)

    def _lease_with_gaps(self, offer: Offer, fetch_offset: int, later_offers: Sequence[Offer]) -> int:
        """Leases the rows of a base, which may be far apart. Returns the new fetch offset."""
        while fetch_offset < offer.end and not self._is_full():
            start = offer.offsets_from(fetch_offset)[0]
            limit = min(offer.end, start + MAX_SCAN)
            fetch_offset = self._lease_one_by_one(offer, start, limit, later_offers)
            if fetch_offset < limit:
                break
        return fetch_offset

    def _lease_range(self, partition: int, start: int, end: int, done_bits: int, pending_count: int) -> None:
        lease = Lease(0, partition, start, end, done_bits, pending_count, 1, self._consumer, self._deadline)
        self._changes.add(lease)
        self._count_delivery(lease)
        self._grant.fresh_leases.append(lease)

    def _lease_one_by_one(self, offer: Offer, fetch_offset: int, limit: int, later_offers: Sequence[Offer]) -> int:
        """Leases, defers or parks records one at a time. Returns the new fetch offset."""
        waiting_ranges: list[tuple[int, int, int, int | None]] = []  # (start, end, due, key)
        keyed_records: list[tuple[int, int]] = []
        busy_keys: set[int] = set()
        skip_bits = unkeyed_count = 0
        cursor = fetch_offset
        while cursor < limit and unkeyed_count + len(keyed_records) < self.room:
            if offer.offsets is not None and (gap_end := min(limit, offer.offsets_from(cursor)[0])) > cursor:
                skip_bits |= ((1 << (gap_end - cursor)) - 1) << (cursor - fetch_offset)
                cursor = gap_end
                continue
            due = offer.due_times.get(cursor, 0)
            key = offer.key(cursor) if self._ordered else None
            if due > self._now:
                if waiting_ranges and waiting_ranges[-1][1:] == (cursor, due, None) and key is None:
                    waiting_ranges[-1] = (waiting_ranges[-1][0], cursor + 1, due, None)
                else:
                    waiting_ranges.append((cursor, cursor + 1, due, key))
            elif key is None:
                if not self._fits(offer, cursor):
                    break
                unkeyed_count += 1
                cursor += 1
                continue
            elif key in busy_keys or self._is_busy(key, offer, cursor, later_offers):
                if not self._try_park():
                    break
                busy_keys.add(key)
                waiting_ranges.append((cursor, cursor + 1, NEVER, key))
            elif not self._fits(offer, cursor):
                break
            else:
                busy_keys.add(key)
                keyed_records.append((cursor, key))
            skip_bits |= 1 << (cursor - fetch_offset)
            cursor += 1
        for offset, key in keyed_records:
            lease = Lease(0, offer.partition, offset, offset + 1, 0, 1, 1, self._consumer, self._deadline, key)
            self._changes.add(lease)
            self._leased_keys.add(key)
            self._count_delivery(lease)
            self._grant.fresh_leases.append(lease)
        if unkeyed_count:
            self._lease_range(offer.partition, fetch_offset, cursor, skip_bits, unkeyed_count)
        for start, end, due, key in waiting_ranges:
            self._grant.state.next_due = min(self._grant.state.next_due, due)
            self._changes.add(waiting_lease(offer.partition, start, end, due, key, "deferred" if due < NEVER else None))
        return cursor

    def _try_park(self) -> bool:
        """Counts one more parked record, unless the channel has too many."""
        if self._parking_room is None:
            self._changes.flush(counters=False)
            row = self._tx.row("count_parked", channel_id=self._channel_id, never=NEVER, most=MAX_PARKED)
            self._parking_room = MAX_PARKED - (row[0] if row else 0)
        self._parking_room -= 1
        return self._parking_room >= 0

    def _is_busy(self, key: int, offer: Offer, offset: int, later_offers: Sequence[Offer]) -> bool:
        """Returns whether an earlier, unfinished record has this ordering key.

        To save round trips, a query also looks up the next records' keys. Each query covers twice as many records.
        """
        if key in self._leased_keys:
            return True
        if key not in self._is_key_busy:
            scan_starts = [
                (offer, offset),
                *(
                    (later_offer, self._grant.state.positions[later_offer.partition].offset)
                    for later_offer in later_offers
                ),
            ]
            upcoming_keys = (
                candidate.key(position)
                for candidate, start in scan_starts
                for position in candidate.offsets_from(start)
            )
            count = self._lookup_rows
            self._lookup_rows = min(MAX_SCAN, 2 * count)
            keys = {key for key in itertools.islice(upcoming_keys, count) if key is not None} - self._is_key_busy.keys()
            self._is_key_busy.update(
                zip(keys, map(bool, self._tx.row_each("key_is_busy", self._key_parameters(keys))), strict=True)
            )
        return self._is_key_busy[key]
