"""Records the offsets of a topic's backdated rows, which `scans/backdated.py` describes and reads."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from jjq.access.kept_offsets import translate
from jjq.errors import InvalidArgument
from jjq.history.continuation import Copied
from jjq.history.swap_record import Backdated
from jjq.model import DRAFT, SWAP, PartitionOffsets, TopicRow
from jjq.storage.context import Context

# For each partition. Beyond that, the oldest spans are joined, and the records between them count as backdated too.
_MAX_SPANS = 8


def record_ranges(context: Context, draft_id: str, spans: Sequence[Backdated], if_carried: bool) -> None:
    """See `TopicLog.note_backdated`."""
    context.check_open(write=True)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            draft = context.topic_row(draft_id)
            if not draft.name.startswith(DRAFT):
                raise InvalidArgument(f"topic {draft.name!r} is not a draft")
            if not all(0 <= span.partition < draft.partitions and span.start < span.end <= 0 for span in spans):
                raise InvalidArgument("backdated rows need a partition, and offsets that count back from its end")
            state = draft.swap._replace(backdated_from_end=spans, backdated_if_carried=if_carried)
            lock.save(replace(draft, config=draft.config | {SWAP: state.stored()}))

    context.catalog.retry(attempt)


def after_swap(
    draft: TopicRow,
    new: TopicRow,
    offsets: Sequence[PartitionOffsets],
    corrected: TopicRow | None = None,
    corrected_offsets: Sequence[PartitionOffsets] = (),
) -> TopicRow:
    """Gives `new`, which was the draft, the spans that its writer noted and those of the topic that it corrects."""
    spans = []
    draft_spans = [Backdated(*entry) for entry in draft.swap.backdated_from_end]
    if corrected is not None:
        for partition, start, end in corrected.swap.backdated:
            new_start = translate(new, corrected, partition, start).offset
            new_end = translate(new, corrected, partition, end).end
            spans.append(Backdated(partition, new_start, new_end))
        if draft.swap.backdated_if_carried:
            read_ends = [Copied(*entry).end for entry in draft.swap.copied]
            carried_partitions = {
                bounds.partition for bounds in corrected_offsets if bounds.end > read_ends[bounds.partition]
            }
            draft_spans = [span for span in draft_spans if span.partition in carried_partitions]
    for span in draft_spans:
        end = offsets[span.partition].end
        spans.append(Backdated(span.partition, end + span.start, end + span.end))
    if not spans:
        return new
    state = new.swap._replace(backdated=[list(span) for span in _normalise_spans(spans, offsets)])
    return replace(new, config=new.config | {SWAP: state.stored()})


def _normalise_spans(spans: Iterable[Backdated], offsets: Sequence[PartitionOffsets]) -> list[Backdated]:
    """Cuts the spans to the topic's offsets, sorts and joins them, and limits their number."""
    spans_by_partition: dict[int, list[Backdated]] = {}
    for partition, start, end in sorted(spans):
        bounds = offsets[partition]
        span = Backdated(partition, max(start, bounds.start), min(end, bounds.end))
        if span.end <= span.start:
            continue
        partition_spans = spans_by_partition.setdefault(partition, [])
        if partition_spans and span.start <= partition_spans[-1].end:
            previous_span = partition_spans.pop()
            span = previous_span._replace(end=max(previous_span.end, span.end))
        partition_spans.append(span)
        if len(partition_spans) > _MAX_SPANS:
            oldest_span = partition_spans.pop(0)
            partition_spans[0] = partition_spans[0]._replace(start=oldest_span.start)
    return [span for partition_spans in spans_by_partition.values() for span in partition_spans]
