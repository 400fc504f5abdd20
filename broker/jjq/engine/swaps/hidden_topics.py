"""Names, retires and expires drafts and replaced topics.

A table with a `history` keeps all its replaced topics for that long, and any other keeps three for a day. The settings
of the current topic decide.

A replaced topic beyond those limits is *retired*: it stays for the grace period, so that planned reads can finish, and
for as long as a load needs it. Swaps and maintenance pass over it, so frequent swaps do not slow them down. Until it is
deleted, a longer `history` reinstates it.
"""

import contextlib
import itertools
import uuid

from jjq.catalog.meta_keys import Meta
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.rows import MAX_OFFSET
from jjq.config import DAY_US, GRACE_US, replaced_topics_us
from jjq.engine import inventory, topics
from jjq.engine.inventory import hidden_at
from jjq.errors import TopicDeleted
from jjq.history.continuation import CORRECT
from jjq.model import DRAFT_PREFIX, TopicRow, is_replaced, replaced_name, visible_name
from jjq.plans.retaining_drafts import HOLD
from jjq.storage.context import Context
from jjq.storage.upkeep import STAGED_US

RETAINED_US = DAY_US  # how long a replaced topic is kept without a `history`
_PLANNING_US = 10 * 10**6  # allowed between a load's read point and the creation of its draft
_MAX_CHECKED = 64  # retired topics that a swap considers; loads may still need the oldest
_MAX_EARLIER_TOPICS = 2  # replaced topics of a name, besides the latest


def draft_name(name: str) -> str:
    return f"{DRAFT_PREFIX}{uuid.uuid4().hex}:{name}"


def earlier_name(row: TopicRow) -> str:
    """The name of a replaced topic other than the latest."""
    return replaced_name(visible_name(row.name), row.id)


def history_us(current_topic: TopicRow | None) -> int | None:
    """How long a table keeps all its replaced topics, or None if it keeps only three."""
    return None if current_topic is None else replaced_topics_us(current_topic.settings)


def kept_us(current_topic: TopicRow | None) -> int:
    """How long a table keeps a replaced topic at most."""
    duration_us = history_us(current_topic)
    return RETAINED_US if duration_us is None else duration_us


def find_replaced(context: Context, name: str | None) -> list[TopicRow]:
    return [row for row, _, _ in inventory.list_hidden(context, name) if is_replaced(row.name)]


def retirement_times(context: Context, count: int = MAX_OFFSET) -> dict[str, int]:
    """When the first `count` retired topics were retired, by ID."""
    return {
        topic_id: int(retired_at) for topic_id, retired_at in context.catalog.driver.rows("retired_topics", count=count)
    }


def _retire(context: Context, row: TopicRow) -> None:
    driver = context.catalog.driver.scoped(f"retire {row.id}")
    driver.run("wake_topic", durable=False, topic_id=row.id)  # so that it leaves the cold store
    driver.run("retire_topic", durable=False, topic_id=row.id, now=str(context.now_us()))


def reinstate_covered(context: Context, current_topic: TopicRow) -> None:
    """Reinstates the retired topics of a table that its `history` covers."""
    if history_us(current_topic) is None or not (retired_ids := retirement_times(context)):
        return
    for row, _, _ in inventory.list_hidden(context, current_topic.name, retired=True):
        if row.id in retired_ids and _is_covered(row, current_topic, context.now_us()):
            _reinstate(context, row)


def _is_covered(row: TopicRow, current_topic: TopicRow | None, now: int) -> bool:
    """Returns whether the replaced topic `row` is within the `history` of its table."""
    if current_topic is None or current_topic.table_id != row.table_id:
        return False
    duration_us = history_us(current_topic)
    return duration_us is not None and now - hidden_at(row) < duration_us


def _reinstate(context: Context, row: TopicRow) -> None:
    driver = context.catalog.driver.scoped(f"retire {row.id}")
    driver.run("wake_topic", durable=False, topic_id=row.id)  # so that it returns to the cold store
    driver.run("drop_meta", durable=False, key=Meta.RETIRED.key(row.id))


def after_swap(context: Context, name: str, current_topic: TopicRow | None) -> None:
    """Retires a name's replaced topics beyond the limit, and deletes some whose grace period has ended.

    It deletes up to one topic more than it retires, so that retired topics do not pile up without maintenance.
    """
    if rows := retire_earlier_topics(context, name, current_topic, context.now_us()):
        due_ids = (
            topic_id
            for topic_id, retired_at in retirement_times(context, _MAX_CHECKED).items()
            if context.now_us() - retired_at >= GRACE_US
        )
        deleted_ids = (topic_id for topic_id in due_ids if delete_retired(context, topic_id, context.now_us()))
        # The generator does the deleting, so this stops after that many successful deletions.
        list(itertools.islice(deleted_ids, len(rows) + 1))


def retire_earlier_topics(context: Context, name: str, current_topic: TopicRow | None, now: int) -> list[TopicRow]:
    """Retires the earlier topics of a name that need not be kept, oldest first, and returns them."""
    duration_us = history_us(current_topic)
    if duration_us is None:
        rows = _find_surplus_topics(context, name, now)
    else:
        rows = _find_expired_topics(context, name, now - duration_us)
    for row in rows:
        _retire(context, row)
    return rows


def _find_expired_topics(context: Context, name: str, cutoff: int) -> list[TopicRow]:
    """Returns the earlier topics that were replaced by a time. Its cost follows their number."""
    count = 1
    while True:
        oldest_rows = inventory.list_oldest(context, name, count)
        expired_rows = [row for row in oldest_rows if hidden_at(row) <= cutoff]
        if len(expired_rows) < count:
            return expired_rows
        count *= 4


def delete_retired(context: Context, topic_id: str, now: int) -> bool:
    """Deletes a retired topic. Returns False if it is still needed."""
    with contextlib.suppress(TopicDeleted):
        if is_replaced((row := context.topic_row(topic_id)).name):
            if _is_covered(row, context.catalog.topic(visible_name(row.name)), now):
                _reinstate(context, row)  # a swap has lengthened the history, or it changed during the retirement
                return False
            if _is_needed_by_a_load(context, row):
                return False
            topics.delete(context, row)
            return True
    # An older release has left this entry behind.
    context.catalog.driver.run("drop_meta", durable=False, key=Meta.RETIRED.key(topic_id))
    return True


def _is_needed_by_a_load(context: Context, row: TopicRow) -> bool:
    """Returns whether a running overwrite began on the replaced topic `row`, and must still compare its rows."""
    if context.now_us() - hidden_at(row) >= RETAINED_US:  # the load has probably been killed
        return False
    hidden_topics = inventory.list_newest_hidden(context, visible_name(row.name), 0)
    drafts = [draft for draft, _, _ in hidden_topics if draft.draft.mode in (CORRECT, HOLD)]
    periods = row.tenure.current_during
    return any(start <= draft.created_at < end + _PLANNING_US for draft in drafts for start, end in periods)


def _find_surplus_topics(context: Context, name: str, now: int) -> list[TopicRow]:
    """Returns the replaced topics of a name that need not be kept. The most recently replaced one always stays.

    Of the others, the topics that were current for longest are kept, because a faulty job replaces a topic many times
    in a row. A topic that a revert has copied has the lowest priority, since its copy has the same history.
    """
    rows = find_replaced(context, name)
    table_id = next((row.table_id for row in rows if row.name == replaced_name(name)), None)
    earlier_topics = [row for row in rows if row.name == earlier_name(row)]
    usable_topics = [
        row
        for row in earlier_topics
        if row.table_id == table_id and _time_as_current_us(row) and now - hidden_at(row) < RETAINED_US
    ]
    usable_topics.sort(key=_time_as_current_us, reverse=True)
    if len(usable_topics) > _MAX_EARLIER_TOPICS:
        possible_copies = [*rows, *filter(None, [context.catalog.topic(name)])]
        usable_topics.sort(key=lambda row: any(other.revert.reverted_topic(row.id) for other in possible_copies))
    retained_topics = usable_topics[:_MAX_EARLIER_TOPICS]
    return [row for row in earlier_topics if row not in retained_topics]


def _time_as_current_us(row: TopicRow) -> int:
    return sum(end - start for start, end in row.tenure.current_during)


def reap(context: Context, row: TopicRow, current_topic: TopicRow | None, now: int) -> None:
    """Deletes a hidden topic if it was replaced, or abandoned as a draft, long enough ago.

    At the end of a `history`, the topic is retired instead, because that may be shorter than a read or a load.
    """
    if is_replaced(row.name):
        is_due = now - hidden_at(row) >= kept_us(current_topic)
        if is_due and history_us(current_topic) is not None:
            _retire(context, row)
            return
    else:
        is_due = (
            now - row.created_at > STAGED_US
            and now - context.storage.topics.modified_us(row.id) > STAGED_US
            and not any(pipe.id in row.draft.pipes for pipe in PipeCatalog(context.catalog.driver).all())
        )
    if is_due:
        topics.delete(context, row)
