"""Expires hidden topics, and makes the replaced ones dormant once they need no more work.

A table can keep hundreds of replaced topics. Each is sealed and archived once, and maintenance then passes over it;
see `catalog/dormant.py`. It is woken for an eviction, and when the conditions under which it fell dormant change.
"""

import json
from collections.abc import Callable, Sequence

from jjq.base.names import is_earlier
from jjq.catalog.meta_keys import Meta
from jjq.engine.swaps import hidden_topics
from jjq.format.codec import crc32c
from jjq.model import TopicRow, is_hidden, visible_name
from jjq.storage.context import Context
from jjq.storage.upkeep import Housekeeping

type TryStep = Callable[..., bool]  # takes a label, a function and its arguments, and reports a failure


def expire_and_wake(
    context: Context, topics: Sequence[TopicRow], now: int, try_step: TryStep, *, thorough: bool
) -> bool:
    """Retires or deletes the hidden topics that are due, and wakes the dormant ones that have work.

    `topics` has the awake ones. Returns False if the store has no hidden topics.
    """
    current_topics = {topic.name: topic for topic in topics if not is_hidden(topic.name)}
    hidden_rows = [topic for topic in topics if is_hidden(topic.name)]
    names = [name for (name,) in context.catalog.driver.rows("names_with_earlier_topics")]
    if not (hidden_rows or names):
        return False
    if names:
        context.catalog.dormant.wake_due(now)
    for name in names:
        try_step(name, _review_earlier_topics, context, name, current_topics.get(name), now, thorough)
    retired_ids = hidden_topics.retirement_times(context)
    for topic in hidden_rows:
        if topic.id not in retired_ids and not is_earlier(topic.name):
            try_step(topic.name, hidden_topics.reap, context, topic, current_topics.get(visible_name(topic.name)), now)
    return True


def _review_earlier_topics(
    context: Context, name: str, current_topic: TopicRow | None, now: int, thorough: bool
) -> None:
    catalog = context.catalog
    hidden_topics.retire_expired(context, name, current_topic, now)
    if current_topic is None:
        return
    hidden_topics.retire_surplus(context, current_topic, thorough=thorough)
    key = Meta.DORMANT_UNDER.key(current_topic.table_id)
    if catalog.meta(key) != (conditions := _conditions(context, current_topic)):
        catalog.dormant.wake_name(name)
        catalog.set_meta(key, conditions, durable=False)


def _conditions(context: Context, current_topic: TopicRow) -> str:
    """Describes what the work on a table's replaced topics depends on."""
    config = current_topic.settings
    cold = context.cold.settings() if context.cluster is None else None
    bucket = None if cold is None else crc32c(f"{cold.url} {cold.token}".encode())
    local_limits = config.local_retention_us, config.local_retention_bytes
    return json.dumps([current_topic.name, *local_limits, bucket, hidden_topics.has_default_period(current_topic)])


def find_candidates(topics: Sequence[TopicRow]) -> list[TopicRow]:
    """Returns those of the topics that may become dormant, which are the earlier topics in which nothing expires."""
    topics_by_name = {topic.name: topic for topic in topics}
    return [
        topic
        for topic in topics
        if is_earlier(topic.name) and hidden_topics.is_left_alone(topic, topics_by_name.get(visible_name(topic.name)))
    ]


def sleep_if_finished(context: Context, housekeeping: Housekeeping, topic: TopicRow, now: int) -> None:
    """Makes a topic dormant, unless it still has files to seal, archive or evict."""
    if "arrows" in context.catalog.segments_by_kind(topic.id):
        return
    work_at = housekeeping.finish_replaced(topic, now)
    if work_at is None or work_at > now:
        context.catalog.dormant.put_to_sleep(topic.id, work_at)
