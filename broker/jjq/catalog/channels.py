"""Delivery state of channels.

In each partition, every offset below the channel's fetch position has been leased at least once. Unfinished records
are kept in leases: offset ranges with a bitmap of finished records. A lease with a consumer is in flight until it is
due. A lease without one is not delivered before it is due. Ranges may overlap, but their unfinished records never
do. A batch of any size therefore takes one row until its records are settled differently.

Each method is one transaction, and raises ChannelNotFound or TopicDeleted if the channel no longer exists. Leasing and
acknowledging are in `jjq.catalog.channel_requests`.
"""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from jjq.catalog.continuations import REVIVAL_GUARD, needs_handover
from jjq.catalog.leases import (
    COUNTERS,
    NEVER,
    Lease,
    LeaseBitmap,
    LeaseChanges,
    LeaseState,
    bit_runs,
    parse_lease,
    subset_of,
    waiting_lease,
)
from jjq.catalog.meta_keys import Meta, Owner, keys_owned_by
from jjq.catalog.released_names import release
from jjq.catalog.rows import Driver, Statements, transaction
from jjq.errors import ChannelNotFound, TopicDeleted
from jjq.model import ChannelRow, LogPosition

_HANDOVER_US = 1_000_000  # twice the time for which a worker trusts a confirmed lease


@dataclass(frozen=True, slots=True)
class LeaseCounts:
    """Counts of leased records that are in flight, deferred, or waiting for a consumer."""

    in_flight: int
    deferred: int
    waiting: int


@dataclass(frozen=True, slots=True)
class RevivalState:
    """Which dead letters a channel has revived: those below `next_offset` in the topic `topic_id`, and chosen ones.

    `chosen_digests` identifies each chosen dead letter, by its offset in `chosen_topic_id`. A correction of the topic
    updates only `topic_id` and `next_offset`, so the two IDs may differ.
    """

    topic_id: str | None
    next_offset: int
    chosen_topic_id: str | None
    chosen_digests: Mapping[int, str]


class ChannelState:
    """Reads and updates one channel. Times are microseconds since the epoch."""

    def __init__(self, driver: Driver, row: ChannelRow) -> None:
        self.scope = f"channel {row.id}"  # of its writes; see `Driver.scoped`
        self._driver = driver.scoped(self.scope)
        self.id = row.id
        self._topic_id = row.topic_id
        self._names = (row.name, row.topic)

    def deleted_error(self, reads: Statements | Driver) -> ChannelNotFound | TopicDeleted:
        name, topic = self._names
        if reads.row("topic_by_id", id=self._topic_id) is None:
            return TopicDeleted(
                f"topic {topic!r} was deleted, along with its channel {name!r}", topic_id=self._topic_id, topic=topic
            )
        return ChannelNotFound(f"channel {name!r} of topic {topic!r} was deleted")

    # Administration

    def row(self) -> ChannelRow:
        row = self._driver.row("channel_by_id", channel_id=self.id)
        if row is None:
            raise self.deleted_error(self._driver)
        return channel_row(row)

    @transaction
    def alter(self, ack_timeout_us: int, max_attempts: int | None, dead_letter: str, append_only: bool) -> None:
        with self._driver.write(durable=True) as tx:
            if not tx.run(
                "alter_channel",
                channel_id=self.id,
                ack_timeout_us=ack_timeout_us,
                max_attempts=max_attempts,
                dead_letter=dead_letter,
            ):
                raise self.deleted_error(tx)
            set_append_only(tx, self.id, append_only)

    def is_append_only(self) -> bool:
        """Whether the dead-letter topic was chosen by a caller who may not alter it."""
        return self._driver.row("meta", key=Meta.APPEND_ONLY.key(self.id)) is not None

    @transaction
    def pause(self, paused: bool) -> None:
        with self._driver.write(durable=True) as tx:
            if not tx.run("pause_channel", channel_id=self.id, paused=int(paused)):
                raise self.deleted_error(tx)

    @transaction
    def drop(self, *, if_unused: bool = False) -> bool:
        """Deletes the channel and returns True. With `if_unused`, returns False instead if a consumer is registered."""
        with self._driver.write(durable=True) as tx:
            if if_unused and tx.rows("channel_consumers", channel_id=self.id, now=0):
                return False
            release(tx, "channel", self.id)
            for name in ("drop_channel_leases", "drop_channel_consumers", "drop_channel_partitions"):
                tx.run(name, channel_id=self.id)
            tx.run_many("drop_meta", keys_owned_by(Owner.CHANNEL, self.id))
            if not tx.run("drop_channel", channel_id=self.id):
                raise self.deleted_error(tx)
        return True

    @transaction
    def empty(self, end_positions: Mapping[int, LogPosition]) -> None:
        """Drops all leases and moves each fetch position to `end_positions`, unless it is already further ahead."""
        with self._driver.write(durable=True) as tx:
            positions = self._read_positions(tx)
            if not positions:
                raise self.deleted_error(tx)
            tx.run("drop_channel_leases", channel_id=self.id)
            moves = []
            for partition, (end, lineage) in end_positions.items():
                position = positions[partition]
                target_offset = end if lineage > position.lineage else max(end, position.offset)
                target = LogPosition(target_offset, max(lineage, position.lineage))
                moves.append(self._move_values(partition, position, target, 0))
            tx.run_many("place_channel", moves)

    @transaction
    def counts(self, now: int) -> tuple[dict[int, int], dict[str, int], LeaseCounts]:
        """Returns the fetch offsets by partition, the lifetime counters by name, and the current load."""
        with self._driver.snapshot() as tx:
            rows = tx.rows("channel_counts", channel_id=self.id)
            if not rows:
                raise self.deleted_error(tx)
            load = tx.row("channel_load", channel_id=self.id, now=now, never=NEVER)
        assert load is not None
        sums = {name: sum(row[2 + i] for row in rows) for i, name in enumerate(COUNTERS)}
        return {row[0]: row[1] for row in rows}, sums, LeaseCounts(*load)

    def state(self, consumer: str, now: int) -> LeaseState:
        row = self._driver.row("channel_state", channel_id=self.id, consumer_id=consumer, now=now)
        if row is None:
            raise self.deleted_error(self._driver)
        return parse_lease_state(row)

    def fetch_positions(self) -> dict[int, LogPosition]:
        """Returns the fetch positions by partition."""
        positions = self._read_positions(self._driver)
        if not positions:
            raise self.deleted_error(self._driver)
        return positions

    def unfinished_positions(self) -> dict[int, LogPosition]:
        """Returns each partition's first position that is leased or not yet fetched."""
        rows = self._driver.rows("first_unfinished", channel_id=self.id)
        return {partition: LogPosition(offset, lineage) for partition, offset, lineage in rows}

    def exists(self, tx: Statements) -> bool:
        return tx.row("channel_by_id", channel_id=self.id) is not None

    def _check_exists(self, tx: Statements) -> None:
        if not self.exists(tx):
            raise self.deleted_error(tx)

    def _read_positions(self, tx: Statements | Driver) -> dict[int, LogPosition]:
        rows = tx.rows("channel_places", channel_id=self.id)
        return {partition: LogPosition(offset, lineage) for partition, offset, lineage in rows}

    # Consumers

    @transaction
    def add_consumer(self, consumer: str, host: str, pid: int, now: int) -> None:
        with self._driver.write(durable=False) as tx:
            self._check_exists(tx)
            tx.run("add_channel_consumer", id=consumer, channel_id=self.id, host=host, pid=pid, started_at=now)

    def consumers(self, now: int) -> list[tuple[str, str, int, int, int]]:
        """Returns (ID, host, PID, start time, records in flight) for each consumer."""
        return self._driver.rows("channel_consumers", channel_id=self.id, now=now)

    def busy_consumers(self) -> list[str]:
        """Returns the consumers that have records in flight."""
        return [row[0] for row in self._driver.rows("holders", channel_id=self.id, consumer_id="")]

    @transaction
    def release(self, consumer: str, now: int, reason: str) -> int:
        """Removes a consumer and makes its in-flight records available. Returns their number."""
        with self._driver.write(durable=False) as tx:
            lease_counts = tx.rows("held_by_consumer", channel_id=self.id, consumer_id=consumer)
            # A due time of 0 keeps the records available even if the clock is set back.
            due_at = now + _HANDOVER_US if needs_handover(consumer) else 0
            tx.run("free_leases", channel_id=self.id, consumer_id=consumer, now=due_at, reason=reason)
            tx.run("drop_channel_consumer", consumer_id=consumer)
            changes = LeaseChanges(tx, self.id)
            for partition, count in lease_counts:
                changes.count(partition, "returned", count)
            changes.flush()
        return sum(count for _, count in lease_counts)

    # Delivering

    @transaction
    def skip_lost(self, partition: int, expected: LogPosition, target: LogPosition, lost_records: int) -> bool:
        """Advances a fetch position past missing records. Returns False if it was not at `expected`."""
        with self._driver.write(durable=False) as tx:
            return self._set_position(tx, partition, expected, target, lost_records)

    @transaction
    def rewind_position(self, partition: int, expected: LogPosition, target: LogPosition) -> int | None:
        """Rewinds a fetch position to the end of a truncated partition and drops the leased records beyond it.

        Returns the number of dropped records that were unfinished. Returns None, without changes, if the fetch position
        was not at `expected`.
        """
        with self._driver.write(durable=False) as tx:
            lost_records, changes = 0, LeaseChanges(tx, self.id)
            if not self._set_position(tx, partition, expected, target, 0):
                return None
            for row in tx.rows("leases_beyond", channel_id=self.id, partition=partition, cut=target.offset):
                lease = parse_lease(row)
                old_pending = lease.pending_count
                lease.end = max(lease.start, target.offset)
                remaining_range_mask = (1 << (lease.end - lease.start)) - 1
                lease.done_bits &= remaining_range_mask
                lease.pending_count = lease.pending_bits.bit_count()
                lost_records += old_pending - lease.pending_count
                changes.save(lease)
            changes.count(partition, "lost", lost_records)
            changes.flush()
            tx.run("wake_all_keys", channel_id=self.id, now=0, never=NEVER)
            return lost_records

    def _set_position(
        self, tx: Statements, partition: int, expected: LogPosition, target: LogPosition, lost_records: int
    ) -> bool:
        if tx.run("place_channel", **self._move_values(partition, expected, target, lost_records)):
            return True
        self._check_exists(tx)
        return False

    def _move_values(
        self, partition: int, expected: LogPosition, target: LogPosition, lost_records: int
    ) -> dict[str, int]:
        return {
            "channel_id": self.id,
            "partition": partition,
            "fetch_offset": target.offset,
            "lineage": target.lineage,
            "expected": expected.offset,
            "expected_lineage": expected.lineage,
            "lost": lost_records,
        }

    # Settling

    def requeue(
        self, bitmaps: Sequence[LeaseBitmap], due: int, reason: str, now: int
    ) -> tuple[list[Lease], list[LeaseBitmap]]:
        """Requeues records for `due`. Returns their leases, and the records that the consumer no longer held."""
        moves, late_bitmaps = self._reschedule_all(bitmaps, due, reason, now, count="requeued")
        return [lease for _, lease in moves], late_bitmaps

    def touch(
        self, bitmaps: Sequence[LeaseBitmap], deadline: int, now: int
    ) -> tuple[list[tuple[LeaseBitmap, Lease]], list[LeaseBitmap]]:
        """Extends leases to `deadline`. Returns the new leases, and the records that the consumer no longer held."""
        return self._reschedule_all(bitmaps, deadline, None, now)

    def give_back(self, bitmaps: Sequence[LeaseBitmap], reason: str, now: int) -> list[LeaseBitmap]:
        """Makes records available and restores their attempt. Returns those that the consumer no longer held."""
        # A due time of 0 puts a record before newer ones of its key, whatever a consumer's clock says.
        return self._reschedule_all(bitmaps, 0, reason, now, count="returned")[1]

    @transaction
    def _reschedule_all(
        self, bitmaps: Sequence[LeaseBitmap], due_at: int, reason: str | None, now: int, count: str | None = None
    ) -> tuple[list[tuple[LeaseBitmap, Lease]], list[LeaseBitmap]]:
        """Makes leased records due at `due_at`, in one transaction.

        `count` names the counter to increase, and is None for a touch. Returns two lists: the rescheduled records
        paired with their leases, and the records that the consumer no longer held.
        """
        moves: list[tuple[LeaseBitmap, Lease]] = []
        late_bitmaps: list[LeaseBitmap] = []
        with self._driver.write(durable=False) as tx:
            changes = LeaseChanges(tx, self.id)
            old_leases = find_leases(tx, [(self.id, bitmap) for bitmap in bitmaps])
            for bitmap, old_lease in zip(bitmaps, old_leases, strict=True):
                moved_bits = 0
                for subset, lease in self._reschedule_records(changes, bitmap, old_lease, due_at, reason, count):
                    moves.append((subset, lease))
                    moved_bits |= subset.bits
                if count is not None:
                    changes.count(bitmap.partition, count, moved_bits.bit_count())
                if moved_bits != bitmap.bits:
                    late_bitmaps.append(
                        LeaseBitmap(
                            bitmap.lease_id,
                            bitmap.attempts,
                            bitmap.partition,
                            bitmap.base_offset,
                            bitmap.bits & ~moved_bits,
                        )
                    )
            changes.flush()
            if late_bitmaps:
                self._check_exists(tx)
        return moves, late_bitmaps

    def _reschedule_records(
        self,
        changes: LeaseChanges,
        bitmap: LeaseBitmap,
        lease: Lease | None,
        due_at: int,
        reason: str | None,
        counter: str | None,
    ) -> Iterator[tuple[LeaseBitmap, Lease]]:
        """Changes the due time of the records in `bitmap`, and yields each subset of them with its resulting lease.

        The lease is split if only some of its records change. `counter` is "requeued", "returned", or None for a touch.
        Returned records get their attempt back. They always get a new lease, because the old lease ID with one attempt
        less may identify an earlier delivery.
        """
        is_touch = counter is None
        is_returned = counter == "returned"
        if lease is None or (is_touch and lease.consumer is None):
            return
        bits = bitmap.pending_bits_in(lease)
        shift = lease.start - bitmap.base_offset
        consumer = lease.consumer if is_touch else None
        if bits and bits == lease.pending_bits and not is_returned:
            lease.consumer = consumer
            lease.due_at = due_at
            lease.reason = reason
            changes.save(lease)
            yield subset_of(bitmap, bits, shift), lease
            return
        for run_start, run_end in bit_runs(bits):
            run = ((1 << (run_end - run_start)) - 1) << run_start
            new_lease = Lease(
                0,
                lease.partition,
                lease.start + run_start,
                lease.start + run_end,
                0,
                run_end - run_start,
                lease.attempts - is_returned,
                consumer,
                due_at,
                lease.key,
                reason,
            )
            changes.add(new_lease)
            lease.done_bits |= run
            lease.pending_count -= run_end - run_start
            yield subset_of(bitmap, run, shift), new_lease
        if bits:
            changes.save(lease)

    # Dead letters

    def finish_as_dead(self, tx: Statements, leases: Sequence[Lease], now: int) -> bool:
        """Finishes leases as dead letters in the caller's transaction. Returns False if one of them has changed."""
        if not all(
            tx.run_each("bury_lease", [self._lease_values(lease, pending=lease.pending_count) for lease in leases])
        ):
            return False
        changes = LeaseChanges(tx, self.id)
        for lease in leases:
            changes.wake(lease.key, now)
            changes.count(lease.partition, "dead", lease.pending_count)
        changes.flush()
        tx.run("set_meta", key=Meta.LAST_DEAD_OF_CHANNEL.key(self.id), value=str(now))
        return True

    @transaction
    def postpone(self, leases: Sequence[Lease], due: int) -> None:
        with self._driver.write(durable=False) as tx:
            tx.run_many("postpone_lease", [self._lease_values(lease, due_at=due) for lease in leases])

    def _lease_values(self, lease: Lease, **extra_values: int) -> dict[str, int]:
        return {"id": lease.id, "channel_id": self.id, "attempts": lease.attempts, **extra_values}

    def last_dead_letter_at(self) -> int | None:
        """Returns the time of the last dead letter, or None if all have been revived."""
        row = self._driver.row("meta", key=Meta.LAST_DEAD_OF_CHANNEL.key(self.id))
        return None if row is None else int(row[0])

    @transaction
    def forget_last_dead_letter(self, expected_at: int) -> None:
        """Records that all dead letters have been revived, unless another has followed the one at `expected_at`."""
        key = Meta.LAST_DEAD_OF_CHANNEL.key(self.id)
        with self._driver.write(durable=False) as tx:
            if tx.row("meta", key=key) == (str(expected_at),):
                tx.run("drop_meta", key=key)

    def revivals(self) -> RevivalState:
        return self._read_revivals(self._driver)

    def _read_revivals(self, reads: Statements | Driver) -> RevivalState:
        row = reads.row("channel_dead", channel_id=self.id, key=Meta.REVIVALS.key(self.id))
        if row is None:
            raise self.deleted_error(reads)
        topic_id, stored_offset, chosen_json = row
        document = json.loads(chosen_json or "{}")
        return RevivalState(
            topic_id=topic_id,
            next_offset=stored_offset & ~REVIVAL_GUARD,
            chosen_topic_id=document.get("topic_id"),
            chosen_digests=dict(document.get("digests", ())),
        )

    def _save_revivals(self, tx: Statements, revivals: RevivalState) -> None:
        tx.run("set_channel_dead", channel_id=self.id, dead_topic_id=revivals.topic_id, dead_next=revivals.next_offset)
        if revivals.chosen_digests:
            document = {"topic_id": revivals.chosen_topic_id, "digests": sorted(revivals.chosen_digests.items())}
            tx.run("set_meta", key=Meta.REVIVALS.key(self.id), value=json.dumps(document))
        else:
            tx.run("drop_meta", key=Meta.REVIVALS.key(self.id))

    @transaction
    def revive(
        self, expected: RevivalState, revivals: RevivalState, records: Sequence[tuple[int, int, int | None]], now: int
    ) -> bool:
        """Requeues dead letters, given as (partition, offset, key hash), with their attempts reset to 0.

        It also saves `revivals`. Returns False, without changes, if the stored state is no longer `expected`.
        """
        with self._driver.write(durable=True) as tx:
            if self._read_revivals(tx) != expected:
                return False
            self._save_revivals(tx, revivals)
            if records:
                tx.run("set_meta", key=Meta.LAST_REVIVAL.key(self.id), value=str(now))
            changes = LeaseChanges(tx, self.id)
            for partition, offset, key in records:
                # A due time of 0 puts the record before newer ones of its key, whatever a consumer's clock says.
                changes.add(waiting_lease(partition, offset, offset + 1, 0, key, "revived"))
            changes.flush()
            return True


def parse_lease_state(row: tuple[Any, ...]) -> LeaseState:
    paused, max_attempts, ordered, registered, in_flight, ready, due, positions = row
    numbers = map(int, (positions or "").split())
    by_partition = {partition: LogPosition(next(numbers), next(numbers)) for partition in numbers}
    due = NEVER if due is None else due
    return LeaseState(
        bool(paused), max_attempts, bool(ordered), bool(registered), in_flight, bool(ready), due, by_partition
    )


def find_leases(tx: Statements, bitmaps: Sequence[tuple[int, LeaseBitmap]]) -> list[Lease | None]:
    """Returns the lease for each channel ID and bitmap, or None if it is gone or was delivered again.

    No two bitmaps may belong to the same lease.
    """
    rows = tx.row_each("lease", [{"channel_id": channel_id, "id": bitmap.lease_id} for channel_id, bitmap in bitmaps])
    return [
        None if row is None or row[6] != bitmap.attempts else parse_lease(row)
        for (_, bitmap), row in zip(bitmaps, rows, strict=True)
    ]


def set_append_only(tx: Statements, channel_id: int, append_only: bool) -> None:
    if append_only:
        tx.run("set_meta", key=Meta.APPEND_ONLY.key(channel_id), value="")
    else:
        tx.run("drop_meta", key=Meta.APPEND_ONLY.key(channel_id))


def channel_row(row: tuple[Any, ...]) -> ChannelRow:
    id_, topic_id, topic, name, ack_timeout_us, max_attempts, ordered, dead_letter, paused, created_at = row
    return ChannelRow(
        id_, topic_id, topic, name, ack_timeout_us, max_attempts, bool(ordered), dead_letter, bool(paused), created_at
    )
