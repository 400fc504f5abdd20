"""Finds where a topic ended at a past time, with each commit included completely or not at all."""

from __future__ import annotations

from jjq.api.tables.history import check_replaced, replaced_at
from jjq.api.topic_state import TopicState
from jjq.catalog.commit_times import has_commit_times, seeks_by_commit, thinned_until
from jjq.catalog.removal_times import last_removal
from jjq.model import PastState
from jjq.start import At
from jjq.storage.context import Context


def state_before(context: Context, topic: TopicState, ts_us: int) -> PastState:
    """See `TopicLog.past_state`. The limits are fetched last, so that they cover any concurrent maintenance."""
    topic.refresh()
    reader, partitions, thinned = context.reader(topic.id, topic.name), range(topic.partitions), None
    if by_commit := has_commit_times(topic.row.config):
        reader.await_time(partitions, ts_us)
    ends = [each.end for each in reader.source.offsets(partitions)]
    if by_commit:
        later = reader.seek_times(partitions, ts_us, as_of=True)
        ends = [end if first is None else min(first, end) for first, end in zip(later, ends, strict=True)]
        thinned = None if seeks_by_commit(topic.row.config) else thinned_until(context.catalog.driver, topic.id)
    return PastState(ends, last_removal(context.catalog.driver, topic.id), thinned)


def check_end(context: Context, topic: TopicState, ts_us: int) -> None:
    """Raises DataLoss if a range that ends at this time is empty because the topic was replaced since.

    Records that a correction copied have their original timestamps, and can still be selected by them.
    """
    if ts_us <= replaced_at(topic):
        reader, partitions = context.reader(topic.id, topic.name), range(topic.partitions)
        found = zip(reader.source.offsets(partitions), reader.seek_times(partitions, ts_us), strict=True)
        if all(offsets.start == (offsets.end if end is None else end) for offsets, end in found):
            check_replaced(topic, [At(ts_us)])
