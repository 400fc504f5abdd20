"""Changes to a topic's closed segments: compaction, retention and trimming, and the garbage rows that they leave.

They exclude each other within a topic, and run beside appends and commits. Those lock a partition's row before anything
else, in ascending order, and so does every transaction here that changes one. Times are in microseconds.
"""

import contextlib
import itertools
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager

from jjq.catalog.garbage import segment_keys
from jjq.catalog.removal_times import record_removal
from jjq.catalog.retention import RetentionFloor, Waits, floors
from jjq.catalog.rows import Driver, Statements, add_garbage, segment_values, transaction
from jjq.catalog.snapshot_rows import drop_snapshots
from jjq.errors import StagedFileMissing
from jjq.history.continuation import RETENTION_WAITS_US
from jjq.model import Segment

type _Rewrite = tuple[str, int, Sequence[Segment], Sequence[Segment]]  # topic ID, partition, inputs and outputs


class HistoryCatalog:
    """Available as `Catalog.history`. Each method is one transaction, which sends its rows in bulk."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver

    def _write(self, topic_id: str) -> AbstractContextManager[Statements]:
        return self._driver.scoped(f"history {topic_id}").write(durable=True)

    @transaction
    def swap(
        self,
        topic_id: str,
        partition: int,
        inputs: Sequence[Segment],
        outputs: Sequence[Segment],
        garbage: Sequence[str],
        due_at: int,
        also: Callable[[Statements], None] | None = None,
    ) -> bool:
        """Replaces adjacent segments with their rewrites. Returns False, without changes, if an input is gone.

        The paths in `garbage` are marked for removal at `due_at`. `also` runs in the same transaction.
        """
        with contextlib.suppress(_InputGone), self._write(topic_id) as tx:
            if not all(self._swap_segments(tx, [(topic_id, partition, inputs, outputs)])):
                raise _InputGone
            add_garbage(tx, garbage, due_at)
            if also is not None:
                also(tx)
            return True
        return False

    @transaction
    def swap_all[AnyRewrite: _Rewrite](
        self,
        rewrites: Sequence[AnyRewrite],
        due_at: int,
        also: Callable[[Statements, Sequence[AnyRewrite]], None] | None = None,
    ) -> list[bool]:
        """`swap` for partitions of any topics. `also` gets the rewrites whose inputs were not gone.

        With several topics, the transaction excludes all other writes, so it sends a fixed number of requests.
        """
        is_one_topic = len({rewrite[0] for rewrite in rewrites}) == 1
        with self._write(rewrites[0][0]) if is_one_topic else self._driver.write(durable=True) as tx:
            outcomes = self._swap_segments(tx, rewrites)
            if swapped_rewrites := list(itertools.compress(rewrites, outcomes)):
                add_garbage(tx, [*segment_keys(*rewrite[:3]) for rewrite in swapped_rewrites], due_at)
                if also is not None:
                    also(tx, swapped_rewrites)
            return outcomes

    def _swap_segments(self, tx: Statements, rewrites: Sequence[_Rewrite]) -> list[bool]:
        """Replaces the inputs of each rewrite with its outputs in `tx`, unless an input is gone. Returns which it did."""
        input_ids = [{"uuid": segment.uuid} for _, _, inputs, _ in rewrites for segment in inputs]
        live_segments = [Segment(*row[2:]) for row in tx.row_each("segment_by_uuid", input_ids) if row is not None]
        # A failover can reopen a rolled segment, which then has the same ID and a later end.
        live_ends = {segment.uuid: segment.end for segment in live_segments}
        outcomes = [all(live_ends.get(segment.uuid) == segment.end for segment in rewrite[2]) for rewrite in rewrites]
        offset_ranges = []
        new_rows = []
        keys_by_id = dict[str, str]()
        for topic_id, partition, inputs, outputs in itertools.compress(rewrites, outcomes):
            partition_key = {"topic_id": topic_id, "partition": partition}
            offset_ranges.append(partition_key | {"start_offset": inputs[0].base, "end_offset": inputs[-1].end})
            new_rows += [partition_key | segment_values(output) for output in outputs]
            keys_by_id |= {output.uuid: output.key for output in outputs if output.key is not None}
        if offset_ranges:
            self._drop_segments(tx, offset_ranges)
            tx.run_many("add_segment", new_rows)
        if keys_by_id:
            tx.run_many("finish_upload", [{"key": key} for key in keys_by_id.values()])
            live_rows = tx.row_each("live_upload", [{"subject": uuid} for uuid in keys_by_id])
            _check_uploads(set(keys_by_id.values()), {row[0] for row in live_rows if row is not None})
        return outcomes

    def _drop_segments(self, tx: Statements, ranges: Sequence[Mapping[str, object]]) -> None:
        _drop_segments(tx, ranges, self._driver.now_us())

    @transaction
    def advance_starts(
        self, topic_id: str, start_offsets: Mapping[int, int], garbage: Sequence[str], due_at: int
    ) -> None:
        """Sets the first offsets of partitions, and drops the segments that end at or before them."""
        with self._write(topic_id) as tx:
            self._advance_starts(tx, topic_id, start_offsets, self._driver.now_us())
            add_garbage(tx, garbage, due_at)

    def _advance_starts(self, tx: Statements, topic_id: str, start_offsets: Mapping[int, int], now: int) -> None:
        ranges = _prefix_ranges(topic_id, start_offsets)
        tx.run_many("advance_start", ranges)
        record_removal(tx, topic_id, now)
        self._drop_segments(tx, ranges)

    def empty_in(
        self,
        tx: Statements,
        topic_id: str,
        end_offsets: Mapping[int, int],
        garbage: Sequence[str],
        due_at: int,
        now: int,
    ) -> None:
        """Drops the records and snapshots of a locked topic, in the caller's transaction.

        Subscribers and channels move to `end_offsets`, so that a deliberate deletion is not reported to them as data
        loss.
        """
        self._advance_starts(tx, topic_id, end_offsets, now)
        drop_snapshots(tx, topic_id, due_at, now)
        lineages = {row[1]: row[6] for row in tx.rows("partitions", topic_id=topic_id)}
        positions = [
            {"topic_id": topic_id, "partition": number, "next_offset": end, "lineage": lineages[number]}
            for number, end in end_offsets.items()
        ]
        for name in ("move_topic_cursors", "move_topic_channels", "drop_topic_leases_below"):
            tx.run_many(name, positions)
        add_garbage(tx, garbage, due_at)

    @transaction
    def trim(
        self,
        topic_id: str,
        start_offsets: Mapping[int, int],
        copies: Mapping[int, tuple[Segment, Sequence[Segment]]],
        due_at: int,
    ) -> bool:
        """Sets the first offsets of partitions, and drops every segment that begins before them.

        A new first offset may fall inside a segment. `copies` maps each such partition to that segment and to the new
        segments that hold its remaining records. Returns False, without changes, if the partitions now have other
        segments at those offsets.
        """
        with contextlib.suppress(_InputGone), self._write(topic_id) as tx:
            tx.run_many("advance_start", _prefix_ranges(topic_id, start_offsets))
            # This entry lets a correction distinguish a trim from retention.
            tx.run_many("note_trim", [{"topic_id": topic_id}])
            record_removal(tx, topic_id, self._driver.now_us())
            old_segments = [(p, Segment(*row)) for p, *row in tx.rows("segments_before_start", topic_id=topic_id)]
            cut_uuids = {p: segment.uuid for p, segment in old_segments if segment.end > start_offsets.get(p, 0)}
            if cut_uuids != {p: segment.uuid for p, (segment, _) in copies.items()}:
                raise _InputGone
            dropped_end_offsets = {**start_offsets, **{p: segment.end for p, (segment, _) in copies.items()}}
            self._drop_segments(
                tx,
                _prefix_ranges(topic_id, dropped_end_offsets),
            )
            remainders = [(p, output) for p, (_, outputs) in copies.items() for output in outputs]
            tx.run_many(
                "add_segment", [{"topic_id": topic_id, "partition": p} | segment_values(s) for p, s in remainders]
            )
            if keys := {segment.key for _, segment in remainders if segment.key is not None}:
                tx.run_many("finish_upload", [{"key": key} for key in keys])
                end_offset = max(segment.end for segment, _ in copies.values())
                live_rows = tx.rows("live_keys_before", topic_id=topic_id, end_offset=end_offset)
                _check_uploads(keys, {key for (key,) in live_rows})
            add_garbage(tx, [*segment_keys(topic_id, p, [segment]) for p, segment in old_segments], due_at)
            return True
        return False

    def floors(self, waits: Mapping[str, Waits]) -> dict[tuple[str, int], RetentionFloor]:
        """See `retention.floors`. It includes pipes."""
        return floors(self._driver, waits, pipes=True)

    @transaction
    def expire(
        self,
        topic_id: str,
        end_offsets: Mapping[int, int],
        waits: Waits,
        due_at: int,
        is_due: Callable[[Statements], bool],
    ) -> list[tuple[int, Segment]]:
        """Drops the segments up to `end_offsets` that pipes and the consumers in `waits` have read.

        Returns (partition, segment) for each dropped segment. Nothing is dropped unless `is_due` confirms, within the
        transaction, that the retention limits still apply.
        """
        with self._write(topic_id) as tx:
            if not is_due(tx):
                return []
            return expire_in(tx, topic_id, end_offsets, waits, due_at, self._driver.now_us())

    @transaction
    def drop_garbage(self, paths: Sequence[str]) -> None:
        with self._driver.scoped("garbage").write(durable=False) as tx:
            tx.run_many("drop_garbage", [{"path": path} for path in paths])


def expire_in(
    tx: Statements,
    topic_id: str,
    end_offsets: Mapping[int, int],
    waits: Waits,
    due_at: int,
    now: int,
    *,
    passes_pipes: bool = False,
) -> list[tuple[int, Segment]]:
    """Drops the segments up to `end_offsets` that the consumers in `waits` and, by default, pipes have read.

    Returns (partition, segment) for each dropped segment. Their files are marked for removal at `due_at`.
    """
    unread_from = floors(tx, {topic_id: waits})
    limits = {
        p: min(end, unread_from[topic_id, p].offset) if (topic_id, p) in unread_from else end
        for p, end in end_offsets.items()
    }
    conditions = {"drafts_since": now - RETENTION_WAITS_US, "passes_pipes": int(passes_pipes)}
    tx.run_many("advance_start_to_segment", [{**prefix, **conditions} for prefix in _prefix_ranges(topic_id, limits)])
    record_removal(tx, topic_id, now)
    rows = tx.rows("segments_before_start", topic_id=topic_id)
    old_segments = [(partition, Segment(*row)) for partition, *row in rows if row[3] <= limits.get(partition, -1)]
    dropped_end_offsets = dict(sorted((p, segment.end) for p, segment in old_segments))
    _drop_segments(tx, _prefix_ranges(topic_id, dropped_end_offsets), now)
    add_garbage(tx, [*segment_keys(topic_id, p, [segment]) for p, segment in old_segments], due_at)
    return old_segments


def _drop_segments(tx: Statements, ranges: Sequence[Mapping[str, object]], now: int) -> None:
    tx.run_both("retire_uploads_between", "drop_segments_between", [{**offsets, "now": now} for offsets in ranges])


class _InputGone(Exception):
    """Rolls back a transaction because a segment that it replaces is no longer live."""


def _check_uploads(keys: set[str], live_keys: set[str]) -> None:
    for key in keys - live_keys:
        raise StagedFileMissing(f"the upload {key} was aborted or has expired; write it again", path=key)


def _prefix_ranges(topic_id: str, end_offsets: Mapping[int, int]) -> list[dict[str, object]]:
    return [
        {"topic_id": topic_id, "partition": partition, "start_offset": 0, "end_offset": end}
        for partition, end in sorted(end_offsets.items())
    ]
