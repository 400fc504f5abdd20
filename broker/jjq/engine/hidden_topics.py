"""Reports, erases and expires drafts and replaced topics."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

from jjq.api.writes.preconditions import Precondition
from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.rows import topic_row
from jjq.config import DAY_US
from jjq.engine import topics
from jjq.errors import Hint, TopicDeleted, TopicNotFound
from jjq.model import DRAFT, SWAP, TopicRow, is_replaced, replaced_name, visible_name
from jjq.storage.context import Context
from jjq.storage.upkeep import STAGED_US

KEPT_US = DAY_US  # how long a replaced topic is kept
_EARLIER_KEPT = 2  # replaced topics of a name, besides the latest
_DISCARDED, _MAX_DISCARDED = "discarded drafts", 200  # a key in the catalog's meta table, and the IDs that it holds


def earlier_name(row: TopicRow) -> str:
    """The name of a replaced topic other than the latest."""
    return replaced_name(visible_name(row.name), row.id)


def _find(context: Context, name: str | None) -> list[tuple[TopicRow, int, int]]:
    """The hidden topics of one name or of all, oldest first, with the records and bytes of their closed segments."""
    rows = context.catalog.driver.rows("hidden_topics", pattern="#%" if name is None else f"#%:{name}")
    return [(topic_row(row), int(row[-2]), int(row[-1])) for row in rows if name in (None, visible_name(row[1]))]


def statistics(context: Context, name: str | None) -> list[dict[str, Any]]:
    """The entry `hidden` of `Store.stats`."""
    return _reports(context, _find(context, name))


def _reports(context: Context, found: list[tuple[TopicRow, int, int]]) -> list[dict[str, Any]]:
    drafts = [row.id for row, _, _ in found if not is_replaced(row.name)]
    used = context.storage.topics.used_bytes(drafts) if drafts else {}
    return [
        {
            "topic": visible_name(row.name),
            "kind": "replaced" if is_replaced(row.name) else "draft",
            "name": row.name,
            "id": row.id,
            "at": _hidden_at(row),
            "bytes": max(size, used.get(row.id, 0)),
        }
        for row, _, size in found
    ]


def describe(context: Context, name: str) -> dict[str, Any]:
    """The entries `replaced`, `replaced_earlier` and `drafts` of `Topic.describe`, if it has them."""
    found = _find(context, name)
    drafts = [report for report in _reports(context, found) if report["kind"] == "draft"]
    entries: dict[str, Any] = {"drafts": drafts} if drafts else {}
    for row, records, size in sorted(found, key=lambda entry: -_hidden_at(entry[0])):
        at = _hidden_at(row)
        kept = {"id": row.id, "at": at, "kept_until": at + KEPT_US, "records": records, "bytes": size}
        if row.name == replaced_name(name):
            entries["replaced"] = kept
        elif is_replaced(row.name):
            entries.setdefault("replaced_earlier", []).append(kept)
    return entries


def replaced(context: Context, name: str) -> list[TopicRow]:
    return [row for row, _, _ in _find(context, name) if is_replaced(row.name)]


def surplus(context: Context, name: str, now: int) -> list[TopicRow]:
    """Returns the earlier replaced topics to delete.

    Those that were current for longest are kept, because a faulty job replaces a topic many times in a row.
    """
    rows = replaced(context, name)
    origin = next((row.origin for row in rows if row.name == replaced_name(name)), None)
    earlier = [row for row in rows if row.name == earlier_name(row)]
    usable = [row for row in earlier if row.origin == origin and _current_us(row) and now - _hidden_at(row) < KEPT_US]
    kept = sorted(usable, key=_current_us, reverse=True)[:_EARLIER_KEPT]
    return [row for row in earlier if row not in kept]


def _current_us(row: TopicRow) -> int:
    return sum(end - start for start, end in row.config.get(SWAP, {}).get("current_during", ()))


def _hidden_at(row: TopicRow) -> int:
    return int(row.config.get(SWAP, {}).get("swapped_at", row.named_at))


def erase(context: Context, name: str, only: Callable[[TopicRow], object] = bool) -> bool:
    """Deletes the drafts and replaced topics of a name, and returns whether there were any."""
    rows = [row for row, _, _ in _find(context, name) if only(row)]
    if drafts := [row.name.split(":")[1] for row in rows if row.name.startswith(DRAFT)]:
        earlier = (context.catalog.meta(_DISCARDED) or "").split()
        context.catalog.set_meta(_DISCARDED, " ".join([*earlier, *drafts][-_MAX_DISCARDED:]))
    for row in rows:
        with contextlib.suppress(TopicDeleted):  # also if it has been swapped in meanwhile
            topics.delete(context, row)
    return bool(rows)


def find_unless_discarded(context: Context, name: str) -> TopicRow | None:
    """Like `topics.find`, but gives None for a draft that `erase` took from a job that may still be running."""
    try:
        return topics.find(context, name)
    except TopicNotFound:
        if name.startswith(DRAFT) and name.split(":")[1] in (context.catalog.meta(_DISCARDED) or ""):
            return None
        raise


def draft_to_swap(context: Context, name: str) -> TopicRow:
    if (row := find_unless_discarded(context, name)) is None:
        hint = Hint("a deletion, rename or erasure has discarded the draft; write the replacement again")
        raise Precondition.SAME_TOPIC.failed(visible_name(name), hint)
    return row


def delete_with_topic(context: Context, name: str) -> None:
    """Deletes a topic and its hidden ones. Drafts go first too, so that an interrupted call can be repeated."""
    if (row := find_unless_discarded(context, name)) is None:
        return
    erase(context, row.name, lambda hidden: not is_replaced(hidden.name))
    topics.delete(context, row)
    erase(context, row.name)


def erase_after_rename(context: Context, old_name: str, renamed: TopicRow) -> None:
    """Deletes the drafts that were to replace a topic. They cannot be swapped in, and its erasure would miss them."""
    erase(context, old_name, lambda row: row.config[SWAP].get("replaces") and row.created_at <= renamed.named_at)


def reap(context: Context, row: TopicRow, now: int) -> None:
    """Deletes a hidden topic if it was replaced, or abandoned as a draft, long enough ago."""
    if is_replaced(row.name):
        is_due = now - _hidden_at(row) >= KEPT_US or (
            row.name == earlier_name(row) and row in surplus(context, visible_name(row.name), now)
        )
    else:
        is_due = (
            now - row.created_at > STAGED_US
            and now - context.storage.topics.modified_us(row.id) > STAGED_US
            and not any(pipe.id in row.config[SWAP]["pipes"] for pipe in PipeCatalog(context.catalog.driver).all())
        )
    if is_due:
        topics.delete(context, row)
