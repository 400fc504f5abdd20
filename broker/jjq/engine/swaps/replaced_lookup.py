"""Finds a table's replaced topics by ID, time or original, with a fixed number of queries however many are retained."""

import json
import re
from collections.abc import Collection

from jjq.base.checks import MAX_INT, check_int, short_repr
from jjq.catalog.rows import topic_row
from jjq.engine.swaps import hidden_topics
from jjq.errors import InvalidArgument
from jjq.history.versions import ReplacedBy
from jjq.model import TopicRow, is_replaced, visible_name
from jjq.storage.context import Context

_ID_PREFIX = re.compile(r"[0-9a-f]{1,32}")


def find_ids(context: Context, topic: TopicRow, by: ReplacedBy, value: str | int) -> list[str]:
    """See `TopicLog.find_replaced`."""
    if by == "time":
        rows = _find_by_time(context, topic, check_int(value, "time", -MAX_INT))
    elif by == "id" and isinstance(value, str):
        rows = _find_by_id_prefix(context, topic, value)
    elif by == "original" and isinstance(value, str):
        rows = [row for row in list_newest_first(context, topic) if row.revert.reverted_topic(value)]
    else:
        raise InvalidArgument(
            f"a replaced topic is found by id, time or original, not by {short_repr(by)} {short_repr(value)}"
        )
    return [row.id for row in rows]


def find_by_ids(context: Context, topic_ids: Collection[str], *, with_retired: bool = False) -> list[TopicRow]:
    """Returns those of the topics that exist."""
    if not topic_ids:
        return []
    rows = context.catalog.driver.rows(
        "topics_by_ids", topic_ids=json.dumps(list(topic_ids)), retired=int(with_retired)
    )
    return list(map(topic_row, rows))


def list_newest_first(context: Context, topic: TopicRow) -> list[TopicRow]:
    """Returns all replaced topics of a table. It is one query, but its size grows with their number."""
    rows = hidden_topics.find_replaced(context, visible_name(topic.name))
    return sorted(rows, key=lambda row: row.tenure.swapped_at or row.named_at, reverse=True)


def _find_replaced(context: Context, topic: TopicRow, topic_ids: Collection[str]) -> list[TopicRow]:
    name = visible_name(topic.name)
    return [row for row in find_by_ids(context, topic_ids) if is_replaced(row.name) and visible_name(row.name) == name]


def _find_by_id_prefix(context: Context, topic: TopicRow, prefix: str) -> list[TopicRow]:
    if not _ID_PREFIX.fullmatch(prefix):  # a client may send any text
        return []
    rows = context.catalog.driver.rows("topic_ids_between", low=prefix, high=f"{prefix}g")
    return _find_replaced(context, topic, [topic_id for (topic_id,) in rows])


def _find_by_time(context: Context, topic: TopicRow, time_us: int) -> list[TopicRow]:
    """Returns the one topic that had the table's rows at a time, which may be `topic` itself, or none."""
    id_rows = context.catalog.driver.rows("topic_id_at_time", origin=topic.table_id, time_us=time_us)
    for row in _find_replaced(context, topic, [topic_id for (topic_id,) in id_rows]):
        if row.tenure.was_current(time_us):
            return [row]
    # The version of that time is no longer listed, or its topic is gone. A revert's copy may still have its rows.
    replaced_topics = list_newest_first(context, topic)
    for row in replaced_topics:
        if row.tenure.was_current(time_us):
            return [row]
    possible_topics = [row for row in (topic, *replaced_topics) if row.tenure.may_have_been_current(time_us)]
    return [max(possible_topics, key=lambda row: row.tenure.history_from)] if possible_topics else []
