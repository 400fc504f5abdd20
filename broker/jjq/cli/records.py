"""Printing of records as lines, JSON or a table."""

import json
import sys
from collections.abc import Callable, Iterable
from typing import Any

from jjq.cli import output
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import option
from jjq.model import Record

_MAX_CELL_CHARS = 60
_TABLE_CHUNK_ROWS = 500

output_option = option(
    "-o --output layout",
    "lines (the default) prints each value, or a JSON object of its columns. "
    "json adds the partition, offset, timestamp, key and headers. table aligns the columns.",
    ("lines", "json", "table"),
)


def record_printer(
    cli: Invocation, layout: str | None, *, with_reasons: bool = False
) -> Callable[[Iterable[Record]], None]:
    """Return a function that prints records in the chosen layout and flushes the output.

    `with_reasons` puts a dead letter's reason before its value, in a table and in the default layout.
    """
    if layout == "table":
        return _TablePrinter(with_reasons)
    with_metadata = layout == "json" or (layout is None and cli.json)
    prints_reasons = with_reasons and layout is None and not with_metadata
    encode = output.safe_bytes if sys.stdout.isatty() else bytes

    def print_lines(records: Iterable[Record]) -> None:
        for record in records:
            value = _to_document(record) if with_metadata else record.value
            if isinstance(value, dict):
                value = output.to_json(value, separators=(",", ":")).encode()
            reason = _dead_letter_reason(record) if prints_reasons else None
            if reason is not None:
                heading = f"offset {record.offset}: {output.printable_text(reason)}\n  "
                sys.stdout.buffer.write(heading.encode())
            sys.stdout.buffer.write(encode(value or b"") + b"\n")
        sys.stdout.buffer.flush()

    return print_lines


def _dead_letter_reason(record: Record) -> str | None:
    reason = dict(record.headers or ()).get("jjq-dead-reason")
    return None if reason is None else reason.decode(errors="backslashreplace")


def _to_document(record: Record) -> dict[str, Any]:
    return {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": output.instant(record.timestamp),
        "key": record.key,
        "headers": record.headers,
        "value": record.value,
    }


class _TablePrinter:
    """Streams a table. The first rows fix the column widths, and a wider cell shifts the rest of its line."""

    def __init__(self, with_reasons: bool) -> None:
        self._with_reasons = with_reasons
        self._rows: list[list[str]] = []
        self._widths: list[int] = []

    def __call__(self, records: Iterable[Record]) -> None:
        try:
            for record in records:
                values = record.value if isinstance(record.value, dict) else {"value": record.value}
                if not (self._widths or self._rows):
                    self._add_heading(record, values)
                cells = [
                    record.partition,
                    record.offset,
                    output.instant(record.timestamp),
                    record.key,
                    *values.values(),
                ]
                if self._with_reasons:
                    cells.insert(0, _dead_letter_reason(record))
                self._rows.append([_format_cell(cell) for cell in cells])
                if len(self._rows) > _TABLE_CHUNK_ROWS:
                    self._flush()
        finally:
            self._flush()  # records already popped must be printed even if the next pop fails

    def _add_heading(self, first_record: Record, column_names: Iterable[str]) -> None:
        titles = ["PARTITION", "OFFSET", "TIMESTAMP", "KEY"]
        titles += [output.printable_text(name.upper()) for name in column_names]
        self._with_reasons = self._with_reasons and _dead_letter_reason(first_record) is not None
        if self._with_reasons:
            titles.insert(0, "REASON")
        self._rows.append(titles)

    def _flush(self) -> None:
        rows = self._rows
        self._rows = []
        self._widths = self._widths or [max(map(len, column)) for column in zip(*rows, strict=False)]
        for row in rows:
            # A row is longer than the heading if a column was added to the topic meanwhile.
            print("  ".join([*map(str.ljust, row, self._widths, strict=False), *row[len(self._widths) :]]).rstrip())
        sys.stdout.flush()


def _format_cell(value: Any) -> str:
    if value is None:
        return "-"
    json_value = output.jsonable(value)
    text = output.printable_text(
        json_value if isinstance(json_value, str) else json.dumps(json_value, ensure_ascii=False)
    )
    return text if len(text) <= _MAX_CELL_CHARS else text[: _MAX_CELL_CHARS - 1] + "…"
