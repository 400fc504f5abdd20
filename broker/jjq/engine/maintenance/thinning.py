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
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.error_causes import is_out_of_space
from jjq.catalog.garbage import segment_keys
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.engine.snapshots import reading
from jjq.engine.snapshots.locator import SnapshotLocator
from jjq.engine.topic_log import open_topic
from jjq.errors import JjqError, StoreError
from jjq.format.thinning import Thinning
from jjq.model import Segment, TablePart, TopicRow
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.context import Context
from jjq.storage.reader import LOST
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches

_MAX_CURRENT_SHARE = 0.9  # a segment with more of its records current is not worth rewriting


class ThinningCandidate(NamedTuple):
    segment: Segment
    is_current: pa.BooleanArray  # for each of its offsets
    current_bytes: int  # an estimate


def find_candidates(context: Context, row: TopicRow, part: TablePart) -> list[ThinningCandidate]:
    """Returns the local segments within `part` that have enough replaced records, smallest copy first. Raises DataLoss."""
    topic = open_topic(context, row)
    _, all_segments = context.catalog.segments(topic.id, part.partition)
    segments = [segment for segment in all_segments if segment.end <= part.end and segment.kind != LOST]
    source = context.reader(topic.id, topic.name).source
    candidates = []
    for segment, is_current in zip(segments, _mark_current(context, topic, part, segments), strict=True):
        records = segment.rows
        if segment.kind == "arrow":
            file = source.open_sealed(part.partition, segment)
            if isinstance(file, ColdReader):
                continue
            records = records if file.thinning is None else file.thinning.records
        if is_current.true_count < records * _MAX_CURRENT_SHARE:
            candidates.append(ThinningCandidate(segment, is_current, segment.length * is_current.true_count // records))
    return sorted(candidates, key=lambda candidate: candidate.current_bytes)


def thin(
    context: Context,
    row: TopicRow,
    part: TablePart,
    candidates: Sequence[ThinningCandidate],
    may_continue: Callable[[], bool],
) -> None:
    """Thins the candidates in order, until one does not fit.

    `may_continue` is called after each, and must remove the obsolete files. The topic must have no cache snapshots,
    because a bitmap may mark a record that becomes a placeholder.
    """
    topic = open_topic(context, row)
    for candidate in candidates:
        try:
            _thin_segment(context, topic, part, candidate)
        except StoreError as error:
            if not is_out_of_space(error):
                raise
            return
        if not may_continue():
            return


def _mark_current(
    context: Context, topic: Topic, part: TablePart, segments: Sequence[Segment]
) -> Iterator[pa.BooleanArray]:
    """Yields for each segment whether its records are the latest of their keys in `part`, which deletes can be too."""
    locator = SnapshotLocator(context, topic, skip=False, with_gaps=True, with_deletes=True)
    winners = reading.winning_records(locator, reading.plan(locator, [part]), pa.schema([]), ("_offset",))
    unread_chunks = (batch["_offset"] for _, batches in winners for batch in batches if len(batch))
    last_chunks: list[pa.Array] = []
    for segment in segments:
        chunks = []
        for chunk in itertools.chain(last_chunks, unread_chunks):
            if chunk[-1].as_py() >= segment.base:
                chunks.append(chunk)
            if chunk[-1].as_py() >= segment.end:
                break
        last_chunks = chunks[-1:]
        yield pc.is_in(pa.arange(segment.base, segment.end), pa.chunked_array(chunks, pa.int64()).combine_chunks())


def _thin_segment(context: Context, topic: Topic, part: TablePart, candidate: ThinningCandidate) -> None:
    """Replaces a segment with a thinned copy, unless it has gone meanwhile."""
    segment = candidate.segment
    files = context.storage.segments(topic.row, part.partition)

    def scan(_: Segment) -> Batches:
        if segment.kind == "arrow":
            file = context.reader(topic.id, topic.name).source.open_sealed(part.partition, segment)
            batches = file.scan(segment.base, segment.end, table_end=part.end)
        else:
            batches = files.scan(segment)
        for offset, batch in batches:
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
