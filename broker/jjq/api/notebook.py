"""The HTML that notebooks show for stores, topics and subscribers."""

import html
from collections.abc import Callable, Iterable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any

from jjq.base.terminal import escape_controls
from jjq.errors import JjqError
from jjq.model import PartitionLag, PartitionOffsets, Record, TopicOffsets

_MAX_ROWS = 20
_MAX_CHARACTERS = 120
PREVIEW_RECORDS = 5


def render(handle: object, tables: Callable[[], Iterable[str]]) -> str:
    """The handle's description above its tables. A failure, such as a deleted topic, is shown instead of raised."""
    title = repr(handle).removeprefix("<").removesuffix(">")
    fragments = [f"<p><strong>{_escape_text(title)}</strong></p>"]
    try:
        for table in tables():
            fragments.append(table)  # noqa: PERF402 - keeps the tables before a failure
    except JjqError as error:
        fragments.append(f"<p>{type(error).__name__}: {_escape_text(str(error))}</p>")
    # The classes stop Jupyter from typesetting text between dollar signs.
    return f'<div class="tex2jax_ignore mathjax_ignore">{"".join(fragments)}</div>'


def topics_table(topics: Iterable[TopicOffsets]) -> str:
    rows = []
    for topic in topics:
        records = sum(bounds.end - bounds.start for bounds in topic.partitions)
        rows.append((topic.name, len(topic.partitions), records))
    return _render_table("Topics", ("name", "partitions", "records"), sorted(rows))


def columns_table(schema: Any, key: Sequence[str] | None) -> str:
    rows = []
    for field in schema:
        description = str(field.type)
        if key and field.name in key:
            description += " (key)"
        rows.append((field.name, description))
    return _render_table("Columns", ("name", "type"), rows)


def offsets_table(offsets: Iterable[PartitionOffsets]) -> str:
    rows = [(bounds.partition, bounds.start, bounds.end) for bounds in offsets]
    return _render_table("Offsets", ("partition", "start", "end"), rows)


def records_table(partition: int, columns: Sequence[str] | None, records: Iterable[Record]) -> str:
    rows = []
    for record in records:
        if columns is None:
            values = [record.key, record.value]
        else:
            values = [record.value[name] for name in columns]
        rows.append((record.offset, _to_datetime(record.timestamp), *values))
    value_names = ("_key", "value") if columns is None else columns
    headings = ("_offset", "_timestamp", *value_names)
    return _render_table(f"Last records of partition {partition}", headings, rows)


def lag_table(lags: Sequence[PartitionLag]) -> str:
    rows = []
    for lag in lags:
        seconds = None if lag.seconds is None else round(lag.seconds, 1)
        rows.append((lag.partition, lag.position, lag.end, lag.records, seconds, lag.lost))
    caption = f"Unread records: {sum(lag.records for lag in lags):,}"
    return _render_table(caption, ("partition", "position", "end", "unread", "seconds behind", "lost"), rows)


def _to_datetime(microseconds: int) -> datetime | int:
    try:
        return datetime(1970, 1, 1, tzinfo=UTC) + timedelta(microseconds=microseconds)
    except OverflowError:
        return microseconds


def _render_table(caption: str, headings: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    if len(rows) > _MAX_ROWS:
        caption += f" (showing {_MAX_ROWS} of {len(rows):,} rows)"
    body = "".join(_render_row("td", row) for row in rows[:_MAX_ROWS])
    return (
        f"<table><caption>{caption}</caption><thead>{_render_row('th', headings)}</thead><tbody>{body}</tbody></table>"
    )


def _render_row(tag: str, cells: Iterable[object]) -> str:
    content = "".join(f"<{tag}>{_render_cell(value)}</{tag}>" for value in cells)
    return f"<tr>{content}</tr>"


def _render_cell(value: object) -> str:
    if value is None:
        return "<i>null</i>"  # italics tell it from the text "null"
    if isinstance(value, (str, bytes)):
        value = value[: _MAX_CHARACTERS + 1]  # avoids converting all of a large value
    text = str(value)
    if len(text) > _MAX_CHARACTERS:
        text = f"{text[:_MAX_CHARACTERS]}…"
    return _escape_text(text)


def _escape_text(text: str) -> str:
    """Escapes markup, and the characters that a browser would hide or that reorder the text around them."""
    return html.escape(escape_controls(text).replace("\n", "\\n").replace("\t", "\\t"))
