"""Bounds the replaced topics of a table that has no `history` for them, by their number and by their own bytes.

*Own bytes* are those of the files that neither the current topic nor a retained replaced topic has too. Corrections share
most files, so a table can keep many. An overwrite shares none, so a large table keeps few.

Beyond either limit, the oldest topics are surplus. Three are spared: the latest, and the two that were current for longest,
because a faulty job replaces a topic many times in a row.

Measuring takes a request or a directory listing for every topic. A swap therefore only adds its own topic to the last
result, and measures again when that sum is a tenth above a limit. Maintenance measures after every change.
"""

import json
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from jjq.base.names import is_earlier
from jjq.catalog.meta_keys import Meta
from jjq.engine import inventory
from jjq.model import TopicRow, is_replaced
from jjq.storage.context import Context

MAX_TOPICS = 200
FREE_BYTES = 1 << 30  # the own bytes that any table may have
_SIZE_FACTOR = 3  # and this many times the size of its current topic
_LONGEST_SPARED = 2
_SWAP_TOLERANCE = 1.1


class _Usage(NamedTuple):
    """A table's replaced topics while `topic_id` was current. Unless `is_measured`, the figures are upper bounds."""

    topic_id: str
    topics: int
    own_bytes: int
    is_measured: bool

    def exceeds_limits(self, table_bytes: int, tolerance: float = 1.0) -> bool:
        max_bytes = FREE_BYTES + _SIZE_FACTOR * table_bytes
        return self.topics > MAX_TOPICS * tolerance or self.own_bytes > max_bytes * tolerance


def find_surplus_after_swap(context: Context, current_topic: TopicRow, replaced_topic: TopicRow) -> list[TopicRow]:
    """Like `find_surplus`, but its cost does not usually grow with the number of replaced topics."""
    usage = _load_usage(context, current_topic)
    if usage is None or usage.topic_id != replaced_topic.id:
        return find_surplus(context, current_topic)
    own_bytes = _measure_own_bytes(context, [current_topic.id, replaced_topic.id])
    usage = _Usage(current_topic.id, usage.topics + 1, usage.own_bytes + own_bytes[replaced_topic.id], False)
    if usage.exceeds_limits(own_bytes[current_topic.id], _SWAP_TOLERANCE):
        return find_surplus(context, current_topic)
    _save_usage(context, current_topic, usage)
    return []


def is_measured(context: Context, current_topic: TopicRow) -> bool:
    """Whether `find_surplus` has run since the table's last swap."""
    usage = _load_usage(context, current_topic)
    return usage is not None and usage.topic_id == current_topic.id and usage.is_measured


def find_surplus(context: Context, current_topic: TopicRow) -> list[TopicRow]:
    """Returns the replaced topics beyond the limits, oldest first. The caller must retire them."""
    spared_topics, other_topics = _list_by_priority(context, current_topic)
    topic_ids = [row.id for row in (*spared_topics, *reversed(other_topics))]
    own_bytes = _measure_own_bytes(context, [current_topic.id, *topic_ids])
    usage = _Usage(current_topic.id, len(topic_ids), sum(own_bytes[topic_id] for topic_id in topic_ids), True)
    surplus_topics = []
    for row in other_topics:
        if row.table_id != current_topic.table_id or usage.exceeds_limits(own_bytes[current_topic.id]):
            surplus_topics.append(row)
            usage = usage._replace(topics=usage.topics - 1, own_bytes=usage.own_bytes - own_bytes[row.id])
    _save_usage(context, current_topic, usage)
    return surplus_topics


def list_unspared(context: Context, current_topic: TopicRow) -> list[TopicRow]:
    """Returns the replaced topics that may become surplus, oldest first."""
    return _list_by_priority(context, current_topic)[1]


def _list_by_priority(context: Context, current_topic: TopicRow) -> tuple[list[TopicRow], list[TopicRow]]:
    """Returns the spared topics, and the others, oldest first.

    A topic that a revert has copied is spared last, since its copy has the same history.
    """
    rows = [row for row, _, _ in inventory.list_hidden(context, current_topic.name) if is_replaced(row.name)]
    rows.sort(key=inventory.hidden_at)
    copied_ids = {original.id for row in (*rows, current_topic) for original in row.revert.copy_of}
    candidates = [row for row in rows if is_earlier(row.name) and row.table_id == current_topic.table_id]
    candidates.sort(key=lambda row: (row.id in copied_ids, -_time_as_current_us(row)))
    spared_topics = [*(row for row in rows if not is_earlier(row.name)), *candidates[:_LONGEST_SPARED]]
    spared_ids = {row.id for row in spared_topics}
    return spared_topics, [row for row in rows if row.id not in spared_ids]


def _time_as_current_us(row: TopicRow) -> int:
    return sum(end - start for start, end in row.tenure.current_during)


def _measure_own_bytes(context: Context, topic_ids: Sequence[str]) -> Mapping[str, int]:
    """Returns, by topic, the size of its segments, snapshots and large objects that no earlier one in the list has."""
    catalog = context.catalog

    def read_sizes() -> list[tuple[int, bool]]:
        with catalog.driver.snapshot() as tx:
            rows = tx.row_each("topic_bytes", [{"topic_id": topic_id} for topic_id in topic_ids])
        return [(int(row[0]), bool(row[1])) for row in rows if row is not None]

    shared_bytes = context.storage.copier.shared_bytes(topic_ids)
    own_bytes = {}
    seen_digests = set[str]()
    for topic_id, (size, has_objects) in zip(topic_ids, catalog.retry(read_sizes), strict=True):
        own_bytes[topic_id] = max(0, size - shared_bytes[topic_id])
        for large_object in catalog.uploads.objects_of([topic_id]) if has_objects else ():
            if large_object.digest not in seen_digests:
                seen_digests.add(large_object.digest)
                own_bytes[topic_id] += large_object.length
    return own_bytes


def _load_usage(context: Context, current_topic: TopicRow) -> _Usage | None:
    text = context.catalog.meta(Meta.REPLACED_USAGE.key(current_topic.table_id))
    return None if text is None else _Usage(*json.loads(text))


def _save_usage(context: Context, current_topic: TopicRow, usage: _Usage) -> None:
    context.catalog.set_meta(Meta.REPLACED_USAGE.key(current_topic.table_id), json.dumps(usage), durable=False)
