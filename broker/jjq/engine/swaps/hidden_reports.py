"""Reports a table's drafts and replaced topics, for `Store.stats` and `Topic.describe`."""

from typing import Any

from jjq.base.names import is_earlier
from jjq.engine import inventory
from jjq.engine.inventory import hidden_at
from jjq.engine.swaps.hidden_topics import kept_us, retirement_times
from jjq.model import TopicRow, is_replaced, replaced_name, visible_name
from jjq.storage.context import Context

_LISTED_EARLIER_TOPICS = 2  # the older ones are only counted


def statistics(context: Context, name: str | None) -> dict[str, list[dict[str, Any]]]:
    """Returns the entries `hidden` and `retired` of `Store.stats`, for the topic `name` or for all topics.

    `shared_bytes` is the part of a hidden topic's bytes that is also counted for a newer topic. The replaced topics
    of a name beyond the newest three share one entry, whose kind is `older`.
    """
    hidden_topics = inventory.list_hidden(context, name, retired=True)
    retired_ids = retirement_times(context)
    names = {visible_name(row.name) for row, _, _ in hidden_topics}
    current_ids = [row.id for row in context.catalog.topics(names)] if names else []
    newest_first = sorted(
        (row for row, _, _ in hidden_topics), key=lambda row: (row.id in retired_ids, -hidden_at(row))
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
                older_totals.setdefault(topic, {"topic": topic, "kind": "older", "at": hidden_at(row)}), sizes
            )
        else:
            kind = "replaced" if is_replaced(row.name) else "draft"
            reports.append({"topic": topic, "kind": kind, "name": row.name, "id": row.id, "at": hidden_at(row)} | sizes)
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
    hidden_topics = inventory.list_newest_hidden(context, name, _LISTED_EARLIER_TOPICS)
    entries: dict[str, Any] = {}
    if not hidden_topics:
        return entries
    duration_us = kept_us(context.catalog.topic(name))
    if not all(is_replaced(row.name) for row, _, _ in hidden_topics):
        entries["drafts"] = [report for report in statistics(context, name)["hidden"] if report["kind"] == "draft"]
    for row, records, size in sorted(hidden_topics, key=lambda entry: -hidden_at(entry[0])):
        replaced_at = hidden_at(row)
        report = {
            "id": row.id,
            "at": replaced_at,
            "kept_until": replaced_at + duration_us,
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
        if older_count > 0 and (oldest := inventory.list_oldest(context, name, 1)):
            replaced_at = hidden_at(oldest[0])
            entries["replaced_older"] = {
                "count": older_count,
                "at": replaced_at,
                "kept_until": replaced_at + duration_us,
            }
    return entries
