"""Names, retires and expires drafts and replaced topics.

A table keeps all its replaced topics for one period: its `history`, or else a day or its shorter retention. The settings
of the current topic decide. Without a `history`, `replaced_limits.py` also bounds their number and size.

A replaced topic beyond those limits is *retired*: it stays for the grace period, so that planned reads can finish, and
for as long as a load needs it. Swaps and maintenance pass over it, so frequent swaps do not slow them down. Until it is
deleted, a longer `history` reinstates it.
"""

import contextlib
import itertools
import uuid
from collections.abc import Iterable, Mapping

from jjq.catalog.meta_keys import Meta
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.rows import MAX_OFFSET
from jjq.config import DAY_US, GRACE_US, replaced_period_us, replaced_topics_us
from jjq.engine import inventory, topics
from jjq.engine.inventory import hidden_at
from jjq.engine.swaps import replaced_limits
from jjq.errors import TopicDeleted
from jjq.history.continuation import CORRECT
from jjq.model import DRAFT_PREFIX, TopicRow, is_replaced, replaced_name, visible_name
from jjq.plans.retaining_drafts import HOLD
from jjq.storage.context import Context
from jjq.storage.upkeep import STAGED_US

_LONGEST_LOAD_US = DAY_US  # an older one has probably been killed
_PLANNING_US = 10 * 10**6  # allowed between a load's read point and the creation of its draft
_MAX_CHECKED = 64  # retired topics that a swap considers; loads may still need the oldest


def draft_name(name: str) -> str:
    return f"{DRAFT_PREFIX}{uuid.uuid4().hex}:{name}"


def earlier_name(row: TopicRow) -> str:
    """The name of a replaced topic other than the latest."""
    return replaced_name(visible_name(row.name), row.id)


def has_default_period(current_topic: TopicRow) -> bool:
    return replaced_topics_us(current_topic.settings) is None


def kept_us(current_topic: TopicRow | None) -> int:
    """How long a table keeps its replaced topics. A killed deletion leaves no current topic."""
    return DAY_US if current_topic is None else replaced_period_us(current_topic.settings)


def is_left_alone(replaced_topic: TopicRow, current_topic: TopicRow | None) -> bool:
    """Whether no record of a replaced topic expires before the topic does. Only a keyed `history` goes on in it."""
    has_chosen_period = current_topic is not None and not has_default_period(current_topic)
    return has_chosen_period or replaced_topic.settings.history_us is None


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
    if has_default_period(current_topic) or not (retired_ids := retirement_times(context)):
        return
    for row, _, _ in inventory.list_hidden(context, current_topic.name, retired=True):
        if row.id in retired_ids and _is_covered(row, current_topic, context.now_us()):
            _reinstate(context, row)


def _is_covered(row: TopicRow, current_topic: TopicRow | None, now: int) -> bool:
    """Returns whether the replaced topic `row` is within the `history` of its table."""
    if current_topic is None or current_topic.table_id != row.table_id:
        return False
    duration_us = replaced_topics_us(current_topic.settings)
    return duration_us is not None and now - hidden_at(row) < duration_us


def _reinstate(context: Context, row: TopicRow) -> None:
    driver = context.catalog.driver.scoped(f"retire {row.id}")
    driver.run("wake_topic", durable=False, topic_id=row.id)  # so that it returns to the cold store
    driver.run("drop_meta", durable=False, key=Meta.RETIRED.key(row.id))


def after_swap(context: Context, name: str, moved_topics: Mapping[str, TopicRow]) -> None:
    """Retires a name's replaced topics beyond the limits, and deletes some whose grace period has ended.

    `moved_topics` has the topics of the swap or rename, by their new names. It deletes up to one topic more than it
    retires, so that retired topics do not pile up without maintenance.
    """
    current_topic = moved_topics.get(name)
    replaced_topic = moved_topics.get(replaced_name(name))
    rows = retire_expired(context, name, current_topic, context.now_us())
    if current_topic is not None and replaced_topic is not None and has_default_period(current_topic):
        rows += _retire_all(context, replaced_limits.find_surplus_after_swap(context, current_topic, replaced_topic))
    if rows:
        due_ids = (
            topic_id
            for topic_id, retired_at in retirement_times(context, _MAX_CHECKED).items()
            if context.now_us() - retired_at >= GRACE_US
        )
        deleted_ids = (topic_id for topic_id in due_ids if delete_retired(context, topic_id, context.now_us()))
        # The generator does the deleting, so this stops after that many successful deletions.
        list(itertools.islice(deleted_ids, len(rows) + 1))


def retire_expired(context: Context, name: str, current_topic: TopicRow | None, now: int) -> list[TopicRow]:
    """Retires the earlier topics of a name whose period has ended, oldest first, and returns them."""
    return _retire_all(context, _find_expired_topics(context, name, now - kept_us(current_topic)))


def retire_surplus(context: Context, current_topic: TopicRow, *, thorough: bool) -> None:
    """Applies the limits of the default period. Only a `thorough` call notices that sizes changed without a swap."""
    if has_default_period(current_topic) and (thorough or not replaced_limits.is_measured(context, current_topic)):
        _retire_all(context, replaced_limits.find_surplus(context, current_topic))


def list_dispensable(context: Context, topics: Iterable[TopicRow]) -> list[TopicRow]:
    """Returns the replaced topics that give way when the disk is full, oldest first. No `history` covers them."""
    names = {name for (name,) in context.catalog.driver.rows("names_with_earlier_topics")}
    tables = (topic for topic in topics if topic.name in names and has_default_period(topic))
    return sorted((*replaced_limits.list_unspared(context, table) for table in tables), key=hidden_at)


def delete_dispensable(context: Context, row: TopicRow, now: int) -> None:
    _retire(context, row)
    delete_retired(context, row.id, now)


def _retire_all(context: Context, rows: list[TopicRow]) -> list[TopicRow]:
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
    if context.now_us() - hidden_at(row) >= _LONGEST_LOAD_US:
        return False
    hidden_topics = inventory.list_newest_hidden(context, visible_name(row.name), 0)
    drafts = [draft for draft, _, _ in hidden_topics if draft.draft.mode in (CORRECT, HOLD)]
    periods = row.tenure.current_during
    return any(start <= draft.created_at < end + _PLANNING_US for draft in drafts for start, end in periods)


def reap(context: Context, row: TopicRow, current_topic: TopicRow | None, now: int) -> None:
    """Retires a replaced topic at the end of its period, and deletes a draft that was abandoned long enough ago."""
    if is_replaced(row.name):
        if now - hidden_at(row) >= kept_us(current_topic):
            _retire(context, row)
    elif (
        now - row.created_at > STAGED_US
        and now - context.storage.topics.modified_us(row.id) > STAGED_US
        and not any(pipe.id in row.draft.pipes for pipe in PipeCatalog(context.catalog.driver).all())
    ):
        topics.delete(context, row)
