"""Channel leases, and the changes to them. `leasing.py` assigns records to a consumer.

Everything here runs inside the caller's transaction; see `jjq.catalog.channels`.
"""

import bisect
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from jjq.catalog.rows import Statements
from jjq.model import LogPosition

NEVER = 1 << 62  # due time of a parked record, which waits for an earlier record with the same key
COUNTERS = ("delivered", "acked", "requeued", "timed_out", "returned", "dead", "lost")
_EMPTY_UPDATE = {"fetch_offset": None, **dict.fromkeys(COUNTERS, 0)}

type RecordAddress = tuple[int, int]  # (partition, offset)


class SizesNeeded(Exception):
    """Nothing was leased. The caller must measure these due records, in this order, and try again."""

    def __init__(self, addresses: list[RecordAddress]) -> None:
        super().__init__()
        self.addresses = addresses


class ByteBudget:
    """The byte limit of one leasing transaction. The first record always fits; nothing fits after one that did not.

    The catalog stores no record sizes, so `sizes` has those of due records that the caller has read.
    """

    def __init__(self, max_bytes: int, sizes: Mapping[RecordAddress, int]) -> None:
        self.remaining_bytes = max_bytes
        self._sizes = sizes
        self.is_full = self._has_admitted = False
        self.unmeasured_addresses: list[RecordAddress] = []

    def admit(self, size: int) -> bool:
        self.is_full = self.is_full or (self._has_admitted and size > self.remaining_bytes)
        if not self.is_full:
            self.remaining_bytes -= size
            self._has_admitted = True
        return not self.is_full

    def admit_due(self, address: RecordAddress) -> bool:
        """Charges a due record to the budget, and returns whether the record fits.

        If the first size is unknown, the transaction becomes a dry run that fills `unmeasured_addresses`.
        """
        if address in self._sizes and not self.unmeasured_addresses:
            return self.admit(self._sizes[address])
        if self._has_admitted:
            self.is_full = True
        else:
            self.unmeasured_addresses.append(address)
        return not self.is_full


@dataclass(slots=True)
class Lease:
    """Offsets `[start, end)`, except those whose bit is set in `done_bits`. `attempts` includes this delivery."""

    id: int
    partition: int
    start: int
    end: int
    done_bits: int
    pending_count: int
    attempts: int
    consumer: str | None
    due_at: int
    key: int | None = None
    reason: str | None = None
    is_suspect: bool = False  # not stored; see `LeaseRequest.max_beside_suspect`

    def offsets(self) -> list[int]:
        """Returns the unfinished offsets."""
        if not self.done_bits:
            return list(range(self.start, self.end))
        return [self.start + n for n in range(self.end - self.start) if not self.done_bits >> n & 1]

    @property
    def pending_bits(self) -> int:
        """The bitmap of unfinished records."""
        return ~self.done_bits & ((1 << (self.end - self.start)) - 1)


@dataclass(slots=True)
class LeaseBitmap:
    """A subset of a delivered lease: bit n of `bits` is the record at offset `base_offset + n`."""

    lease_id: int
    attempts: int
    partition: int
    base_offset: int
    bits: int

    def offsets(self) -> list[int]:
        return [self.base_offset + n for n in range(self.bits.bit_length()) if self.bits >> n & 1]

    def pending_bits_in(self, lease: Lease) -> int:
        """Returns the unfinished bits relative to the lease, whose start may have advanced since delivery."""
        shift = lease.start - self.base_offset
        return (self.bits >> shift if shift >= 0 else self.bits << -shift) & lease.pending_bits


@dataclass(frozen=True, slots=True)
class Offer:
    """Records `[start, end)` that a consumer has read ahead, with their deferral times and key hashes."""

    partition: int
    start: int
    end: int
    lineage: int
    due_times: Mapping[int, int]
    key: Callable[[int], int | None]
    size: Callable[[int], int]  # of the record at an offset
    max_bytes: int  # upper bound on the sum of all sizes
    offsets: Sequence[int] | None = None  # of the records, if there are gaps between them, as in a base

    def offsets_from(self, offset: int) -> Sequence[int]:
        """Returns the offsets of the records at or after an offset."""
        if self.offsets is None:
            return range(max(offset, self.start), self.end)
        return self.offsets[bisect.bisect_left(self.offsets, offset) :]

    def covers(self, positions: Mapping[int, LogPosition]) -> bool:
        """Whether it contains its partition's fetch position."""
        fetch_offset, lineage = positions[self.partition]
        return lineage == self.lineage and self.start <= fetch_offset < self.end


@dataclass(slots=True)
class LeaseState:
    """A channel as one consumer sees it. `next_due` is when the next lease that is not yet due will be."""

    paused: bool
    max_attempts: int | None
    ordered: bool
    is_registered: bool
    in_flight: int
    has_due_lease: bool
    next_due: int
    positions: dict[int, LogPosition]


@dataclass(slots=True)
class Grant:
    """The result of a lease request. `should_retry` means that the state changed, so a retry may return more.

    `fresh_leases` come from the offers, and `redelivered_leases` from any offset. `dead_leases` have no attempts left.
    `state` is from before the request, except for its `positions`, `in_flight` and `next_due`.
    `must_drain` means that the next record is a suspect, and the consumer holds too many others to get it.
    """

    state: LeaseState
    fresh_leases: list[Lease] = field(default_factory=list)
    redelivered_leases: list[Lease] = field(default_factory=list)
    dead_leases: list[Lease] = field(default_factory=list)
    should_retry: bool = False
    must_drain: bool = False


class LeaseChanges:
    """Collects a transaction's changes to leases and counters, so that each kind of change costs one round trip."""

    def __init__(self, tx: Statements, channel_id: int) -> None:
        self._tx = tx
        self._channel_id = channel_id
        self._added_leases: list[Lease] = []
        self._changed_leases: dict[int, Lease] = {}
        self._woken_keys: list[dict[str, int]] = []
        self._partitions: dict[int, dict[str, Any]] = {}

    def count(self, partition: int, counter: str | None, records: int) -> None:
        if records and counter is not None:
            self._partition_update(partition)[counter] += records

    def fetch_to(self, partition: int, offset: int) -> None:
        self._partition_update(partition)["fetch_offset"] = offset

    def _partition_update(self, partition: int) -> dict[str, Any]:
        if partition not in self._partitions:
            self._partitions[partition] = {**_EMPTY_UPDATE, "channel_id": self._channel_id, "partition": partition}
        return self._partitions[partition]

    def finish(self, lease: Lease, bitmap: LeaseBitmap, now: int) -> int:
        """Finishes records of a lease. Returns the bits of `bitmap` that were unfinished."""
        bits = bitmap.pending_bits_in(lease)
        finished_bits = subset_of(bitmap, bits, lease.start - bitmap.base_offset).bits
        lease.done_bits |= bits
        lease.pending_count -= bits.bit_count()
        self.save(lease)
        if not lease.pending_count:
            self.wake(lease.key, now)
        return finished_bits

    def add(self, lease: Lease) -> None:
        """Queues a new lease. `flush` sets its ID."""
        self._added_leases.append(lease)

    def save(self, lease: Lease) -> None:
        """Queues a changed lease, trimmed to its first unfinished record. It is deleted if all records are finished."""
        if lease.pending_count and lease.done_bits & 1:
            shift = (lease.pending_bits & -lease.pending_bits).bit_length() - 1
            lease.start, lease.done_bits = lease.start + shift, lease.done_bits >> shift
        self._changed_leases[lease.id] = lease

    def wake(self, key: int | None, now: int) -> None:
        """Makes the next parked record of a key available.

        Another consumer's `now` can be earlier than this one, because it is read before the transaction. The record's
        reason is therefore cleared: a waiting record without a reason keeps its turn, whatever its due time.
        """
        if key is not None:
            self._woken_keys.append({"channel_id": self._channel_id, "key_hash": key, "now": now, "never": NEVER})

    def flush(self, *, counters: bool = True) -> None:
        flush_all(self._tx, [self], counters=counters)

    def _lease_values(self, lease: Lease) -> dict[str, Any]:
        return {
            "id": lease.id,
            "channel_id": self._channel_id,
            "partition": lease.partition,
            "start_offset": lease.start,
            "end_offset": lease.end,
            "done": lease.done_bits.to_bytes((lease.done_bits.bit_length() + 7) // 8, "little")
            if lease.done_bits
            else None,
            "pending": lease.pending_count,
            "attempts": lease.attempts,
            "consumer_id": lease.consumer,
            "due_at": lease.due_at,
            "key_hash": lease.key,
            "reason": lease.reason,
        }


def flush_all(tx: Statements, channels: Iterable[LeaseChanges], *, counters: bool = True) -> None:
    """Writes several channels' lease changes. Counters and fetch positions are written only with `counters`."""
    writes: dict[str, list[dict[str, Any]]] = {"drop_lease": [], "set_lease": [], "wake_key": [], "count_channel": []}
    inserts: list[tuple[Lease, dict[str, Any]]] = []
    for changes in channels:
        inserts += [(lease, changes._lease_values(lease)) for lease in changes._added_leases]
        for lease in changes._changed_leases.values():
            if lease.pending_count:
                writes["set_lease"].append(changes._lease_values(lease))
            else:
                writes["drop_lease"].append({"id": lease.id})
        writes["wake_key"] += changes._woken_keys
        changes._added_leases = []
        changes._changed_leases = {}
        changes._woken_keys = []
        if counters:
            writes["count_channel"] += changes._partitions.values()
            changes._partitions = {}
    if inserts:
        for (lease, _), number in zip(inserts, tx.insert_each("add_lease", [row for _, row in inserts]), strict=True):
            lease.id = number
    for name, values in writes.items():
        if values:
            tx.run_many(name, values)


def bit_runs(bits: int) -> Iterator[tuple[int, int]]:
    """Yields (start, end) for each run of set bits."""
    start = 0
    while bits >> start:
        start += ((bits >> start) & -(bits >> start)).bit_length() - 1
        end = start
        while bits >> end & 1:
            end += 1
        yield start, end
        start = end


def subset_of(bitmap: LeaseBitmap, bits: int, shift: int) -> LeaseBitmap:
    """Returns the subset of `bitmap` selected by `bits`, which are relative to its lease."""
    shifted_bits = bits << shift if shift >= 0 else bits >> -shift
    return LeaseBitmap(bitmap.lease_id, bitmap.attempts, bitmap.partition, bitmap.base_offset, shifted_bits)


def parse_lease(row: tuple[Any, ...]) -> Lease:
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
