"""Reports, erases and expires drafts and replaced topics.

A table with a `history` keeps all its replaced topics for that long, and any other keeps three for a day. The settings
of the current topic decide.

A replaced topic beyond those limits is *retired*: it stays for the grace period, so that planned reads can finish, and
for as long as a load needs it. Swaps and maintenance pass over it, so frequent swaps do not slow them down. Until it is
deleted, a longer `history` reinstates it.
"""

import contextlib
import itertools
import uuid
from collections.abc import Callable
from typing import Any

from jjq.base.names import is_earlier
from jjq.catalog.meta_keys import Meta, Owner, keys_owned_by
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.rows import MAX_OFFSET, topic_row
from jjq.catalog.transactions import check_committable
from jjq.config import DAY_US, GRACE_US, replaced_topics_us
from jjq.engine import topics
from jjq.errors import TopicDeleted, TopicNotFound
from jjq.history.continuation import CORRECT
from jjq.model import DRAFT_PREFIX, TopicRow, is_hidden, is_replaced, replaced_name, visible_name
from jjq.plans.preconditions import discarded_draft_error
from jjq.plans.retaining_drafts import HOLD
from jjq.storage.context import Context
from jjq.storage.upkeep import STAGED_US

RETAINED_US = DAY_US  # how long a replaced topic is kept without a `history`
_PLANNING_US = 10 * 10**6  # allowed between a load's read point and the creation of its draft
_MAX_CHECKED = 64  # retired topics that a swap considers; loads may still need the oldest
_MAX_EARLIER_TOPICS = 2  # replaced topics of a name, besides the latest
_LISTED_EARLIER_TOPICS = 2  # reports only count the older ones
_DISCARDED_KEY = Meta.DISCARDED_DRAFTS.key()
_MAX_DISCARDED = 200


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


def _find_newest_hidden(context: Context, name: str, earlier_count: int) -> list[tuple[TopicRow, int, int]]:
    """Like `_find_hidden`, but with only the newest of the earlier topics."""
    rows = context.catalog.driver.rows("newest_hidden_topics", name=name, count=earlier_count)
    return [(topic_row(row), int(row[-2]), int(row[-1])) for row in rows]


def _find_oldest(context: Context, name: str, count: int) -> list[TopicRow]:
    """Returns the oldest earlier topics of a name, without their schemas."""
    return [topic_row(row) for row in context.catalog.driver.rows("oldest_earlier_topics", name=name, count=count)]


def _find_hidden(context: Context, name: str | None, *, retired: bool = False) -> list[tuple[TopicRow, int, int]]:
    """The hidden topics of one name or of all, oldest first, with the records and bytes of their closed segments."""
    pattern = "#%" if name is None else f"#%:{name}"
    rows = context.catalog.driver.rows("hidden_topics", pattern=pattern, retired=int(retired))
    return [(topic_row(row), int(row[-2]), int(row[-1])) for row in rows if name in (None, visible_name(row[1]))]


def statistics(context: Context, name: str | None) -> dict[str, list[dict[str, Any]]]:
    """Returns the entries `hidden` and `retired` of `Store.stats`, for the topic `name` or for all topics.

    `shared_bytes` is the part of a hidden topic's bytes that is also counted for a newer topic. The replaced topics
    of a name beyond the newest three share one entry, whose kind is `older`.
    """
    hidden_topics = _find_hidden(context, name, retired=True)
    retired_ids = retirement_times(context)
    names = {visible_name(row.name) for row, _, _ in hidden_topics}
    current_ids = [row.id for row in context.catalog.topics(names)] if names else []
    newest_first = sorted(
        (row for row, _, _ in hidden_topics), key=lambda row: (row.id in retired_ids, -_hidden_at(row))
    )
    topic_ids = [*current_ids, *(row.id for row in newest_first)]
    shared_bytes = context.storage.copier.shared_bytes(topic_ids)
    cold_bytes = context.catalog.uploads.unshared_bytes(topic_ids) if context.cluster is None else {}
    draft_ids = [row.id for row, _, _ in hidden_topics if not is_replaced(row.name)]
    used_bytes = context.storage.topics.used_bytes(draft_ids) if draft_ids else {}
    reports = []
    totals = dict[str, dict[str, Any]]()
    older_totals = dict[str, dict[str, Any]]()
    earlier_ids = dict[str, list[str]]()
    for row in newest_first:
        if is_earlier(row.name) and row.id not in retired_ids:
            earlier_ids.setdefault(visible_name(row.name), []).append(row.id)
    older_ids = {*ids[_LISTED_EARLIER_TOPICS:] for ids in earlier_ids.values()}
    for row, _, closed_bytes in hidden_topics:
        topic = visible_name(row.name)
        size = max(closed_bytes, used_bytes.get(row.id, 0))
        sizes = {"bytes": size, "shared_bytes": min(size, shared_bytes[row.id])}
        sizes |= _unshared_bytes_by_tier(context, row, size - sizes["shared_bytes"], cold_bytes.get(row.id, 0))
        if row.id in retired_ids:
            _add_to_total(totals.setdefault(topic, {"topic": topic}), sizes)
        elif row.id in older_ids:
            _add_to_total(
                older_totals.setdefault(topic, {"topic": topic, "kind": "older", "at": _hidden_at(row)}), sizes
            )
        else:
            kind = "replaced" if is_replaced(row.name) else "draft"
            reports.append(
                {"topic": topic, "kind": kind, "name": row.name, "id": row.id, "at": _hidden_at(row)} | sizes
            )
    return {"hidden": [*older_totals.values(), *reports], "retired": list(totals.values())}


def _add_to_total(total: dict[str, Any], sizes: dict[str, int]) -> None:
    total |= {key: total.get(key, 0) + value for key, value in ({"count": 1} | sizes).items()}


def _unshared_bytes_by_tier(context: Context, row: TopicRow, own_bytes: int, cold_bytes: int) -> dict[str, int]:
    """Splits a hidden topic's unshared bytes into local and cold bytes. In a shared store, all count as cold."""
    if context.cluster is not None:
        return {"local_bytes": 0, "cold_bytes": own_bytes}
    tiers = context.catalog.uploads.tiers(row.id)
    return {
        "local_bytes": min(own_bytes, tiers.local_bytes) if tiers.cold_bytes else own_bytes,
        "cold_bytes": cold_bytes,
    }


def describe(context: Context, name: str) -> dict[str, Any]:
    """The entries `replaced`, `replaced_earlier`, `replaced_older` and `drafts` of `Topic.describe`, if it has them."""
    hidden_topics = _find_newest_hidden(context, name, _LISTED_EARLIER_TOPICS)
    entries: dict[str, Any] = {}
    if not hidden_topics:
        return entries
    duration_us = kept_us(context.catalog.topic(name))
    if not all(is_replaced(row.name) for row, _, _ in hidden_topics):
        entries["drafts"] = [report for report in statistics(context, name)["hidden"] if report["kind"] == "draft"]
    for row, records, size in sorted(hidden_topics, key=lambda entry: -_hidden_at(entry[0])):
        hidden_at = _hidden_at(row)
        report = {
            "id": row.id,
            "at": hidden_at,
            "kept_until": hidden_at + duration_us,
            "records": records,
            "bytes": size,
        }
        if row.has_bases and (bases := context.catalog.snapshots.base_snapshots(row.id)):
            report["base_rows"] = sum(base.rows for base in bases)
            report["base_bytes"] = sum(base.length for base in bases)
        if row.name == replaced_name(name):
            entries["replaced"] = report
        elif is_replaced(row.name):
            entries.setdefault("replaced_earlier", []).append(report)
    if len(entries.get("replaced_earlier", ())) == _LISTED_EARLIER_TOPICS:
        ((earlier_count,),) = context.catalog.driver.rows("count_earlier_topics", name=name)
        older_count = earlier_count - _LISTED_EARLIER_TOPICS
        if older_count > 0 and (oldest := _find_oldest(context, name, 1)):
            hidden_at = _hidden_at(oldest[0])
            entries["replaced_older"] = {"count": older_count, "at": hidden_at, "kept_until": hidden_at + duration_us}
    return entries


def find_replaced(context: Context, name: str | None) -> list[TopicRow]:
    return [row for row, _, _ in _find_hidden(context, name) if is_replaced(row.name)]


def list_with_times(context: Context, name: str) -> list[tuple[TopicRow, int]]:
    """Returns every draft and replaced topic of a name, also the retired ones, with the time since which it is hidden."""
    return [(row, _hidden_at(row)) for row, _, _ in _find_hidden(context, name, retired=True)]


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
    for row, _, _ in _find_hidden(context, current_topic.name, retired=True):
        if row.id in retired_ids and _is_covered(row, current_topic, context.now_us()):
            _reinstate(context, row)


def _is_covered(row: TopicRow, current_topic: TopicRow | None, now: int) -> bool:
    """Returns whether the replaced topic `row` is within the `history` of its table."""
    if current_topic is None or current_topic.table_id != row.table_id:
        return False
    duration_us = history_us(current_topic)
    return duration_us is not None and now - _hidden_at(row) < duration_us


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
        oldest_rows = _find_oldest(context, name, count)
        expired_rows = [row for row in oldest_rows if _hidden_at(row) <= cutoff]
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
    if context.now_us() - _hidden_at(row) >= RETAINED_US:  # the load has probably been killed
        return False
    hidden_topics = _find_newest_hidden(context, visible_name(row.name), 0)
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
        if row.table_id == table_id and _time_as_current_us(row) and now - _hidden_at(row) < RETAINED_US
    ]
    usable_topics.sort(key=_time_as_current_us, reverse=True)
    if len(usable_topics) > _MAX_EARLIER_TOPICS:
        possible_copies = [*rows, *filter(None, [context.catalog.topic(name)])]
        usable_topics.sort(key=lambda row: any(other.revert.reverted_topic(row.id) for other in possible_copies))
    retained_topics = usable_topics[:_MAX_EARLIER_TOPICS]
    return [row for row in earlier_topics if row not in retained_topics]


def _time_as_current_us(row: TopicRow) -> int:
    return sum(end - start for start, end in row.tenure.current_during)


def _hidden_at(row: TopicRow) -> int:
    return row.tenure.swapped_at or row.named_at


def erase(context: Context, name: str, should_erase: Callable[[TopicRow], object] = bool) -> bool:
    """Deletes the drafts and replaced topics of a name, and returns whether there were any."""
    rows = [row for row, _, _ in _find_hidden(context, name, retired=True) if should_erase(row)]
    if draft_ids := [row.name.split(":")[1] for row in rows if row.name.startswith(DRAFT_PREFIX)]:
        earlier_ids = (context.catalog.meta(_DISCARDED_KEY) or "").split()
        context.catalog.set_meta(_DISCARDED_KEY, " ".join([*earlier_ids, *draft_ids][-_MAX_DISCARDED:]))
    for row in rows:
        with contextlib.suppress(TopicDeleted):  # also if it has been swapped in meanwhile
            topics.delete(context, row)
    return bool(rows)


def find_unless_discarded(context: Context, name: str) -> TopicRow | None:
    """Returns the named topic, or None for a draft that `erase` has deleted while its job may still be running."""
    try:
        return topics.find(context, name)
    except TopicNotFound:
        if name.startswith(DRAFT_PREFIX) and name.split(":")[1] in (context.catalog.meta(_DISCARDED_KEY) or ""):
            return None
        raise


def draft_to_swap(context: Context, name: str) -> TopicRow:
    if (row := find_unless_discarded(context, name)) is None:
        raise discarded_draft_error(visible_name(name))
    return row


def delete_with_topic(context: Context, name: str) -> None:
    """Deletes a topic with its drafts, replaced topics and versions.

    The drafts are deleted before the topic, so that an interrupted call can be repeated.
    """
    if (row := find_unless_discarded(context, name)) is None:
        return
    # An open transaction may forbid the deletion. Check that before any draft is deleted.
    if context.catalog.driver.row("transactions_in_topic", topic=row.name):
        with context.catalog.driver.write(durable=True) as tx:
            check_committable(tx, row, None, context.now_us())
    erase(context, row.name, lambda hidden_row: not is_replaced(hidden_row.name))
    topics.delete(context, row)
    erase(context, row.name)
    if not is_hidden(row.name):
        context.catalog.driver.run("drop_versions", durable=False, origin=row.table_id)
        for entry in keys_owned_by(Owner.TABLE, row.table_id):
            context.catalog.driver.run("drop_meta", durable=False, **entry)


def erase_after_rename(context: Context, old_name: str, renamed_topic: TopicRow) -> None:
    """Deletes the drafts and retired topics that a topic has left under its old name, where an erasure would miss them."""

    def is_left_behind(row: TopicRow) -> bool:
        if is_replaced(row.name):
            return row.table_id == renamed_topic.table_id and row.named_at < renamed_topic.named_at
        return bool(row.draft.replaces) and row.created_at <= renamed_topic.named_at

    erase(context, old_name, is_left_behind)


def reap(context: Context, row: TopicRow, current_topic: TopicRow | None, now: int) -> None:
    """Deletes a hidden topic if it was replaced, or abandoned as a draft, long enough ago.

    At the end of a `history`, the topic is retired instead, because that may be shorter than a read or a load.
    """
    if is_replaced(row.name):
        is_due = now - _hidden_at(row) >= kept_us(current_topic)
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
