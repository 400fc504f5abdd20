"""Makes room for a base on a full disk, by first removing the replaced rows from the segments that it will replace.

A new base needs as much free space as its partition's table, before any segment can go. A base of fewer segments would
not help, because the oldest ones may hold most of the current rows. So each segment is *thinned* by itself:

    before    0: a=1   1: b=1   2: c=1   3: b=2      and later    4: a=2
    thinned   0: b     1: b     2: c=1   3: b=2

A replaced record becomes a placeholder, which compresses to almost nothing. It has its own timestamp, and the key and
sequence of the last replaced record in its batch, so it loses whenever that record does. Offsets stay consecutive, and
the table at the new base's end, or at any later offset, is unchanged.

No other read may see a placeholder. The file's footer says so, and `SealedReader.scan` then raises a StoreError until the
base has replaced the segment. Each segment is swapped in its own transaction, so a kill loses no row and no progress.

Thinning thus stops the readers of the log, and cannot be undone. It starts only on a full disk, and only if an estimate
shows that the base will then fit. Before the first swap, the catalog records where the base has to end. From then on,
every run of maintenance tries to build it, whatever the topic's settings and consumers are.
"""

import contextlib
import json
from collections.abc import Callable, Sequence
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.error_causes import is_out_of_space
from jjq.catalog.garbage import segment_keys
from jjq.catalog.meta_keys import Meta
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.topic_log import open_topic
from jjq.errors import JjqError, StoreError, TopicDeleted
from jjq.format.thinning import Thinning
from jjq.model import Segment, TablePart, TopicRow, replaced_name
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.context import Context
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches

_KEY = Meta.THINNED.key()
_MAX_CURRENT_SHARE = 0.9  # a segment with more of its bytes current is not worth rewriting
_BASE_ROW_BYTES = 16  # for a row's offset and its entry in the key index
_BASE_ALLOWANCE = 1.1  # a base may compress less well than its segments


class ThinnedPartitions:
    """The offset that the base of each thinned partition has to reach. One catalog entry has them all."""

    def __init__(self, context: Context) -> None:
        self._catalog = context.catalog

    @cached_property
    def _end_offsets(self) -> dict[tuple[str, int], int]:
        """By topic ID and partition."""
        return {(topic_id, p): end for topic_id, p, end in json.loads(self._catalog.meta(_KEY) or "[]")}

    def end_offsets(self, topic: TopicRow) -> dict[int, int]:
        """Returns the offsets of a topic by partition. A base may have reached one since `forget_finished`."""
        return {p: end for (topic_id, p), end in self._end_offsets.items() if topic_id == topic.id}

    def record(self, topic_id: str, part: TablePart) -> None:
        if self._end_offsets.get((topic_id, part.partition), 0) < part.end:
            self._save(self._end_offsets | {(topic_id, part.partition): part.end})

    def forget_finished(self) -> None:
        unfinished = {}
        for (topic_id, partition), end in self._end_offsets.items():
            with contextlib.suppress(TopicDeleted):
                if self._catalog.partitions(topic_id)[partition].start_offset < end:
                    unfinished[topic_id, partition] = end
        if unfinished != self._end_offsets:
            self._save(unfinished)

    def _save(self, end_offsets: dict[tuple[str, int], int]) -> None:
        self._catalog.set_meta(_KEY, json.dumps([(*key, end) for key, end in end_offsets.items()]))
        self._end_offsets = end_offsets


class ThinningCandidate(NamedTuple):
    segment: Segment
    is_current: pa.BooleanArray  # for each of its offsets
    current_bytes: int  # an estimate


class ThinningPlan(NamedTuple):
    part: TablePart
    candidates: list[ThinningCandidate]  # smallest copy first
    base_bytes: int  # an estimate


def plan(context: Context, row: TopicRow, parts: Sequence[TablePart], room_bytes: int) -> list[ThinningPlan]:
    """Plans to thin the first part, and as many others as it takes for all their bases to fit. Raises DataLoss.

    Returns nothing if they would not fit. They fit in turn, because each frees at least the space that it has taken.
    """
    topic = open_topic(context, row)
    plans: list[ThinningPlan] = []
    for part in parts:
        part_plan = _plan_part(context, topic, part)
        if plans and not part_plan.candidates:
            continue
        plans.append(part_plan)
        for candidate in part_plan.candidates:
            if candidate.current_bytes <= room_bytes:
                room_bytes += candidate.segment.length - candidate.current_bytes
        if all(planned.base_bytes <= room_bytes for planned in plans):
            return [planned for planned in plans if planned.candidates]
    return []


def _plan_part(context: Context, topic: Topic, part: TablePart) -> ThinningPlan:
    _, all_segments = context.catalog.segments(topic.id, part.partition)
    segments = [segment for segment in all_segments if segment.end <= part.end and segment.kind != LOST]
    shared_files = _find_shared_files(context, topic, part.partition)
    source = context.reader(topic.id, topic.name).source
    current_records = _CurrentRecords(context, topic, part)
    candidates = []
    base_bytes = 0
    for segment in segments:
        is_current = current_records.mark(segment)
        if segment.kind == "arrow" and isinstance(source.open_sealed(part.partition, segment), ColdReader):
            base_bytes += segment.length * is_current.true_count // segment.rows
            continue
        current_bytes = _measure_current_bytes(topic, _scan(context, topic, part, segment), segment, is_current)
        base_bytes += current_bytes
        is_worth_thinning = current_bytes < segment.length * _MAX_CURRENT_SHARE
        if is_worth_thinning and (segment.length, segment.crc) not in shared_files:
            candidates.append(ThinningCandidate(segment, is_current, current_bytes))
    for old_base in context.catalog.snapshots.base_snapshots(topic.id, [part.partition]):
        if old_base.partition == part.partition:
            base_bytes += old_base.length * (current_records.read - current_records.marked) // max(1, old_base.rows)
    base_bytes += current_records.marked * _BASE_ROW_BYTES
    candidates.sort(key=lambda candidate: candidate.current_bytes)
    return ThinningPlan(part, candidates, int(base_bytes * _BASE_ALLOWANCE))


def _find_shared_files(context: Context, topic: Topic, partition: int) -> set[tuple[int, int]]:
    """Returns the length and checksum of the replaced topic's segments. Thinning such a file frees nothing."""
    replaced_topic = context.catalog.topic(replaced_name(topic.name))
    if replaced_topic is None or partition >= replaced_topic.partitions:
        return set()
    _, segments = context.catalog.segments(replaced_topic.id, partition)
    return {(segment.length, segment.crc) for segment in segments}


def _measure_current_bytes(topic: Topic, batches: Batches, segment: Segment, is_current: pa.BooleanArray) -> int:
    """Returns the size of a segment's current records in a new file. They may compress far worse than the others."""
    compression = topic.config.compression
    current_bytes = 0
    for offset, batch in batches:
        current_rows = batch.filter(is_current.slice(offset - segment.base, len(batch)))
        if compression is None or not len(current_rows):
            current_bytes += current_rows.nbytes
        else:
            current_bytes += pa.compress(current_rows.serialize(), compression).size
    return current_bytes


class _CurrentRecords:
    """Finds the latest record of each key in a part, which can be a delete.

    `read` counts those found so far, and `marked` those in segments. The others are in the old base.
    """

    def __init__(self, context: Context, topic: Topic, part: TablePart) -> None:
        locator = SnapshotLocator(context, topic, skip=False, with_gaps=True, with_deletes=True)
        winners = reading.winning_records(locator, reading.plan(locator, [part]), pa.schema([]), ("_offset",))
        self._unread_chunks = (batch["_offset"] for _, batches in winners for batch in batches if len(batch))
        self._chunks: list[pa.Array] = []
        self.read = 0
        self.marked = 0

    def mark(self, segment: Segment) -> pa.BooleanArray:
        """Returns whether each of a segment's records is current. Segments must come in offset order."""
        chunks = self._chunks[-1:]
        while not chunks or chunks[-1][-1].as_py() < segment.end:
            chunk = next(self._unread_chunks, None)
            if chunk is None:
                break
            self.read += len(chunk)
            if chunk[-1].as_py() >= segment.base:
                chunks.append(chunk)
        self._chunks = chunks
        offsets = pa.chunked_array(chunks, pa.int64()).combine_chunks()
        is_current = pc.is_in(pa.arange(segment.base, segment.end), offsets)
        self.marked += is_current.true_count
        return is_current


def thin(
    context: Context,
    row: TopicRow,
    thinning_plan: ThinningPlan,
    thinned_partitions: ThinnedPartitions,
    may_continue: Callable[[], bool],
) -> None:
    """Thins the candidates in order, until one does not fit.

    `may_continue` is called after each, and must remove the obsolete files. The topic must have no cache snapshots,
    because a bitmap may mark a record that becomes a placeholder.
    """
    topic = open_topic(context, row)
    for candidate in thinning_plan.candidates:
        try:
            _thin_segment(context, topic, thinning_plan.part, candidate, thinned_partitions)
        except StoreError as error:
            if not is_out_of_space(error):
                raise
            return
        if not may_continue():
            return


def _scan(context: Context, topic: Topic, part: TablePart, segment: Segment) -> Batches:
    """Reads a whole segment, which may have been thinned before."""
    if segment.kind != "arrow":
        return context.storage.segments(topic.row, part.partition).scan(segment)
    file = context.reader(topic.id, topic.name).source.open_sealed(part.partition, segment)
    return file.scan(segment.base, segment.end, table_end=part.end)


def _thin_segment(
    context: Context, topic: Topic, part: TablePart, candidate: ThinningCandidate, thinned_partitions: ThinnedPartitions
) -> None:
    """Replaces a segment with a thinned copy, unless it has gone meanwhile."""
    segment = candidate.segment
    files = context.storage.segments(topic.row, part.partition)

    def scan(_: Segment) -> Batches:
        for offset, batch in _scan(context, topic, part, segment):
            yield (
                offset,
                _with_placeholders(topic, batch, candidate.is_current.slice(offset - segment.base, len(batch))),
            )

    # Above level 0, the cold store keeps the original until the copy is archived.
    level = segment.level if segment.key is None else max(segment.level, 1)
    thinning = Thinning(part.end - segment.end, candidate.is_current.true_count)
    metadata = context.metadata(topic.id)
    writer = SegmentWriter(context.sink, metadata, files, segment, segment.prefix_max_ts, level, thinning=thinning)
    try:
        writer.write([segment], scan)
        thinned_partitions.record(topic.id, part)
        garbage = segment_keys(topic.id, part.partition, [segment])
        context.catalog.history.swap(topic.id, part.partition, [segment], writer.segments, garbage, context.now_us())
    finally:  # a failed transaction may still have committed
        with contextlib.suppress(OSError, JjqError):
            if not any(context.catalog.segment(copy.uuid) for copy in writer.segments):
                writer.discard()


def _with_placeholders(topic: Topic, batch: pa.RecordBatch, is_current: pa.BooleanArray) -> pa.RecordBatch:
    if not is_current.false_count:
        return batch
    indexes = pa.arange(0, len(batch))
    last_replaced = indexes.filter(pc.invert(is_current))[-1]
    key_indexes = pc.if_else(is_current, indexes, last_replaced)
    value_indexes = pc.if_else(is_current, indexes, pa.scalar(None, pa.int64()))
    deciding_names = {"_key", DELETED, topic.config.sequence_by, *(topic.key or ())}
    timestamps, *columns = batch.columns
    columns = [
        column.take(key_indexes if name in deciding_names else value_indexes)
        for name, column in zip(batch.schema.names[1:], columns, strict=True)
    ]
    return pa.RecordBatch.from_arrays([timestamps, *columns], schema=batch.schema)
