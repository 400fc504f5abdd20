"""Records the offsets of a topic's backdated rows, which `scans/backdated.py` describes and reads."""

from collections.abc import Iterable, Sequence

from jjq.access.offset_translation import translate
from jjq.errors import InvalidArgument
from jjq.history.swap_record import BackdatedRange
from jjq.model import DRAFT_PREFIX, PartitionOffsets, TopicRow
from jjq.storage.context import Context

# For each partition. Beyond that, the oldest ranges are joined, and the records between them count as backdated too.
_MAX_RANGES = 8


def record_ranges(context: Context, draft_id: str, offset_ranges: Sequence[BackdatedRange], if_carried: bool) -> None:
    """Saves which rows of a draft are out of time order. The ranges count back from its end offsets at the swap.

    With `if_carried`, a range applies only if the swap carries newly appended records over to its partition.
    """
    context.check_open(write=True)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            draft = context.topic_row(draft_id)
            if not draft.name.startswith(DRAFT_PREFIX):
                raise InvalidArgument(f"topic {draft.name!r} is not a draft")
            are_ranges_valid = all(
                0 <= bounds.partition < draft.partitions and bounds.start < bounds.end <= 0 for bounds in offset_ranges
            )
            if not are_ranges_valid:
                raise InvalidArgument("backdated rows need a partition, and offsets that count back from its end")
            record = draft.draft._replace(backdated_from_end=offset_ranges, backdated_if_carried=if_carried)
            lock.save(draft.with_draft(record))

    context.catalog.retry(attempt)


def after_swap(
    draft: TopicRow,
    new_topic: TopicRow,
    offsets: Sequence[PartitionOffsets],
    corrected_topic: TopicRow | None = None,
    corrected_offsets: Sequence[PartitionOffsets] = (),
) -> TopicRow:
    """Returns `new_topic`, the former `draft`, with the offset ranges of its backdated (out of time order) rows.

    They are the ranges recorded for the draft, and the ranges of `corrected_topic` translated to the new offsets.
    """
    offset_ranges = []
    draft_ranges = draft.draft.backdated_from_end
    if corrected_topic is not None:
        for partition, start, end in corrected_topic.succession.backdated:
            new_start = translate(new_topic, corrected_topic, partition, start).offset
            new_end = translate(new_topic, corrected_topic, partition, end).end
            offset_ranges.append(BackdatedRange(partition, new_start, new_end))
        if draft.draft.backdated_if_carried:
            read_end_offsets = [copy.end for copy in draft.draft.copied]
            carried_partitions = {
                bounds.partition for bounds in corrected_offsets if bounds.end > read_end_offsets[bounds.partition]
            }
            draft_ranges = [draft_range for draft_range in draft_ranges if draft_range.partition in carried_partitions]
    for draft_range in draft_ranges:
        end = offsets[draft_range.partition].end
        offset_ranges.append(BackdatedRange(draft_range.partition, end + draft_range.start, end + draft_range.end))
    if not offset_ranges:
        return new_topic
    return new_topic.with_succession(new_topic.succession._replace(backdated=_normalise_ranges(offset_ranges, offsets)))


def _normalise_ranges(
    offset_ranges: Iterable[BackdatedRange], offsets: Sequence[PartitionOffsets]
) -> list[BackdatedRange]:
    """Cuts the ranges to the topic's offsets, sorts and joins them, and limits their number."""
    ranges_by_partition: dict[int, list[BackdatedRange]] = {}
    for partition, start, end in sorted(offset_ranges):
        bounds = offsets[partition]
        offset_range = BackdatedRange(partition, max(start, bounds.start), min(end, bounds.end))
        if offset_range.end <= offset_range.start:
            continue
        partition_ranges = ranges_by_partition.setdefault(partition, [])
        if partition_ranges and offset_range.start <= partition_ranges[-1].end:
            previous_range = partition_ranges.pop()
            offset_range = previous_range._replace(end=max(previous_range.end, offset_range.end))
        partition_ranges.append(offset_range)
        if len(partition_ranges) > _MAX_RANGES:
            oldest_range = partition_ranges.pop(0)
            partition_ranges[0] = partition_ranges[0]._replace(start=oldest_range.start)
    return [*partition_ranges for partition_ranges in ranges_by_partition.values()]
