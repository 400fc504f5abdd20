"""Deletes the backdated rows that a trim to a time cannot reach by moving the start of their partition.

This correction precedes the trim. It is the step that can be refused, so a refusal changes nothing. If the process dies
between the two steps, the topic lacks only rows that the trim removes, and repeating the trim completes it.
"""

from collections.abc import Mapping
from typing import cast

from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.filters.predicates import Junction
from jjq.plans.copies import filter_of
from jjq.plans.corrections import Correction
from jjq.plans.target import WriteStore


def delete_backdated(store: WriteStore, topic: TopicState, times: Mapping[int, str]) -> None:
    """See `TopicLog.delete_backdated`."""
    correction = Correction(store, cast(Topic, topic))
    offsets = correction.topic.resolve(dict(times))
    conditions = []
    for partition, time in times.items():
        offset_tests = [
            f"(_offset >= {max(start, offsets[partition])} AND _offset < {end})"
            for range_partition, start, end in correction.topic.row.succession.backdated
            if range_partition == partition and end > offsets[partition]
        ]
        if offset_tests:
            # Each partition is parsed alone, because the text of a condition has a size limit.
            text = f"_partition = {partition} AND _timestamp < '{time}' AND ({' OR '.join(offset_tests)})"
            conditions.append(correction.parse(text).predicate)
    if conditions:
        correction.delete(filter_of(Junction(False, tuple(conditions))))
