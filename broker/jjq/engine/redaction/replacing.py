"""Puts the redacted copy of a file in place of the original, in all topics that share it and in one transaction."""

import contextlib
import uuid
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq.catalog.rows import Statements
from jjq.config import GRACE_US
from jjq.errors import JjqError
from jjq.model import Segment
from jjq.storage.context import Context
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Rewrite


class TopicSegment(NamedTuple):
    topic_id: str
    partition: int
    segment: Segment


def level_of_copy(segment: Segment) -> int:
    """Above level 0, the cold store keeps the original until the copy is archived."""
    return segment.level if segment.key is None else max(segment.level, 1)


def replace_everywhere(
    context: Context, output: SegmentWriter, other_segments: Sequence[TopicSegment], object_rows: Collection[int]
) -> set[str]:
    """Replaces the input of `output`, and `other_segments`, which have the same file. Returns the replaced IDs.

    It leaves out the segments that are gone, or whose topics cannot share the copy. The records with the row numbers
    `object_rows` lose their large objects. The caller discards `output` if the catalog has not taken it.
    """

    def drop_references(tx: Statements, rewrites: Sequence[Rewrite]) -> None:
        references = [
            {"topic_id": topic_id, "partition": partition, "record_offset": inputs[0].base + row}
            for topic_id, partition, inputs, _ in rewrites
            for row in object_rows
        ]
        tx.run_many("drop_record_references", references)

    SegmentWriter.persist([output])
    (copy,) = output.segments
    shared_rewrites = [_rewrite_with(copy, other) for other in other_segments]
    replaced_ids = set[str]()
    try:
        if shared_rewrites:
            shared_rewrites = context.sink.share_rewrite(output.rewrite, shared_rewrites)
        rewrites = [output.rewrite, *shared_rewrites]
        outcomes = context.catalog.history.swap_all(rewrites, context.now_us() + GRACE_US, drop_references)
        replaced_ids.update(
            rewrite.inputs[0].uuid for rewrite, swapped in zip(rewrites, outcomes, strict=True) if swapped
        )
    finally:  # a failed transaction may still have committed
        with contextlib.suppress(OSError, JjqError):
            unused_rewrites = [
                rewrite
                for rewrite in shared_rewrites
                if rewrite.inputs[0].uuid not in replaced_ids and not context.catalog.segment(rewrite.outputs[0].uuid)
            ]
            context.sink.discard_shared(output.rewrite, unused_rewrites)
    return replaced_ids


def _rewrite_with(copy: Segment, original: TopicSegment) -> Rewrite:
    """Describes the file of `copy` as the replacement of a segment, whose offsets and times stay."""
    topic_id, partition, segment = original
    output = replace(
        segment,
        uuid=uuid.uuid4().hex,
        length=copy.length,
        crc=copy.crc,
        meta_crc=copy.meta_crc,
        level=level_of_copy(segment),
        key=None,
    )
    return Rewrite(topic_id, partition, [segment], [output])
