"""Splits a closed segment in two, so that a base can end between two of its records."""

import contextlib
from dataclasses import replace

from jjq.catalog.garbage import segment_keys
from jjq.config import GRACE_US
from jjq.errors import DamagedSegment, JjqError, StoreError
from jjq.model import Segment, TopicRow
from jjq.storage.context import Context
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches


def split(context: Context, topic: TopicRow, partition: int, segment: Segment, offset: int, appended_by: int) -> None:
    """Replaces a segment with copies of its records before `offset` and from there on, unless it is gone meanwhile.

    The records before `offset` were appended by the time `appended_by`. The caller has claimed the topic.
    """
    files = context.storage.segments(topic, partition)

    def scan(offset_range: Segment) -> Batches:
        for first_offset, batch in files.scan(segment):
            start = max(offset_range.base, first_offset)
            end = min(offset_range.end, first_offset + batch.num_rows)
            if start < end:
                yield start, batch.slice(start - first_offset, end - start)

    prefix = replace(segment, end=offset, appended_at=min(segment.appended_at, appended_by))
    suffix = replace(segment, base=offset)
    # Above level 0, the cold store keeps the original until the copies are archived.
    level = segment.level if segment.key is None else max(segment.level, 1)
    writer = SegmentWriter(context.sink, context.metadata(topic.id), files, prefix, segment.prefix_max_ts, level)
    try:
        writer.write([prefix], scan, persist=False)
        writer.write([suffix], scan)
        garbage = segment_keys(topic.id, partition, [segment])
        due_at = context.now_us() + GRACE_US
        context.catalog.history.swap(topic.id, partition, [segment], writer.segments, garbage, due_at)
    except DamagedSegment, StoreError:
        if context.catalog.segment(segment.uuid) is not None:  # a shared store seals segments without the claim
            raise
    finally:  # a failed transaction may still have committed
        with contextlib.suppress(OSError, JjqError):
            if not any(context.catalog.segment(copy.uuid) for copy in writer.segments):
                writer.discard()
