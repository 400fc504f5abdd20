"""Decides whether a read that does not set `latest_by_key` returns a keyed topic's current rows or its log."""

from dataclasses import replace

from jjq.columns.declared_key import DELETED
from jjq.filters.sql_text import split_tokens
from jjq.filters.value_lists import sql_of
from jjq.scans import past
from jjq.scans.scan import Scan

_LOG_COLUMNS = frozenset({DELETED, "_offset"})


def names_log_column(scan: Scan) -> bool:
    """Returns whether a scan's columns, metadata or filter name `_deleted` or `_offset`."""
    names = [*(scan.columns or ()), *(scan.metadata or ())]
    if scan.where is not None:
        names += _top_level_names(sql_of(scan.where))
    return any(name.lower() in _LOG_COLUMNS for name in names)


def _top_level_names(sql: str) -> list[str]:
    """Returns the names in a filter, without those of nested fields."""
    names = []
    previous_text = ""
    for kind, text in split_tokens(sql):
        if kind == "name" and previous_text != ".":
            names.append(text.strip("`"))
        if kind not in ("space", "comment"):
            previous_text = text
    return names


def as_table(scan: Scan) -> Scan:
    """Returns a scan of the current rows if the topic has a declared key, and otherwise of its base and records.

    An earlier version or time may be in a replaced topic. Then that topic's key decides.
    """
    table_scan = replace(scan, current=True, with_base=False)
    if scan.version is None:
        if not scan.topic.key:
            return scan
        if scan.end == "latest":
            return table_scan
    if past.resolve_scan(table_scan).topic.key:
        return table_scan
    return replace(scan, with_base=True, as_of=True)
