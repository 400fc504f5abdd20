"""Divides the changes of one swap among Spark's tasks."""

import bisect
import itertools
from collections.abc import Collection, Sequence

from jjq import Slice, TopicDeleted
from jjq.history.stretches import SwapVersions
from jjq.scans.image_parts import ImagePart, correction_gone_error, plan_images
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import layouts, planning
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.reader import SlicePartition, broker_for_tasks
from pyspark_jjq.read.scans import SparkLog
from pyspark_jjq.stores import open_store


@message_first()
def image_tasks(
    options: SourceOptions, swap: SwapVersions, name: str, partitions: Collection[int] | None, policy: LossPolicy
) -> list[SlicePartition]:
    """Return the tasks of a swap's changes. Those with deletes and preimages precede those with postimages and inserts.

    `name` is the topic's name in the plan, and `partitions` is None for all. The tasks depend only on the options and on
    what the swap has stored, so a repeat has the same rows in each task.
    """
    store = open_store(options.path)
    try:
        log = SparkLog(store, store.topic_by_id(swap.after.topic_id).pinned(), policy)
    except TopicDeleted:
        policy.report_loss(correction_gone_error(name, swap.after.version).message, topic=name)
        return []
    removed_parts, added_parts = plan_images(log, swap, partitions)
    return [*_divide(options, name, removed_parts), *_divide(options, name, added_parts)]


def _divide(options: SourceOptions, name: str, parts: Sequence[ImagePart]) -> list[SlicePartition]:
    """Split and pack the ordered parts of one topic into tasks."""
    slice_groups = [
        [_stand_in_for(part, name) for part in group]
        for _, group in itertools.groupby(parts, lambda part: part.partition)
    ]
    task_slices = planning.plan_tasks(
        slice_groups,
        open_bytes=lambda _: planning.FILE_OPEN_BYTES,
        min_tasks=options.min_partitions or 1,
        max_rows=options.max_records_per_partition,
    )

    def part_for(chunk: Slice) -> ImagePart:
        index = bisect.bisect_right(
            parts, (chunk.partition, chunk.start), key=lambda part: (part.partition, part.start)
        )
        return parts[index - 1].part(chunk.start, chunk.end)

    broker = broker_for_tasks(options)
    return [SlicePartition(task, {}, list(map(part_for, task)), broker=broker) for task in task_slices]


def _stand_in_for(part: ImagePart, name: str) -> Slice:
    """Return a slice with a size that maintenance cannot change. The unchanged records in a part are read too."""
    size = layouts.RECORD_BYTES * (part.end - part.start)
    return Slice(part.topic_id, name, part.partition, part.start, part.end, part.lineage, size)
