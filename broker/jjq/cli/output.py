"""Formatting of values, tables and JSON. rich is imported only for output to a terminal."""

import json
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import IO, Any

lazy from rich import table, text
lazy from rich.console import Console, RenderableType

from jjq.base.checks import counted, format_bytes
from jjq.base.clock import EARLIEST_US, LATEST_US, format_iso, now_us
from jjq.base.imports import hide_lazy_imports
from jjq.base.terminal import escape_controls as escape_controls
from jjq.cli.exits import DAMAGE, OK
from jjq.columns.json_values import jsonable as jsonable

__dir__ = hide_lazy_imports(globals())

_AGES = ((86_400 * 2, 86_400, "d"), (3_600 * 2, 3_600, "h"), (60 * 2, 60, "min"))


def size(count: float | None) -> str:
    return "-" if count is None else format_bytes(count)


def format_measurement(value: float, unit: str) -> str:
    """Format a rate (`/s`) or a time (`s`) to three digits: `12.3k/s`, `45.6 us`."""
    if unit == "s":
        scale, name = next(((s, n) for s, n in ((1.0, "s"), (1e-3, "ms")) if value >= s), (1e-6, "us"))
        return f"{value / scale:.3g} {name}"
    scale, name = next(((s, n) for s, n in ((1e6, "M"), (1e3, "k")) if value >= s), (1.0, ""))
    return f"{value / scale:.3g}{name}{unit}"


def number(count: int | None) -> str:
    return "-" if count is None else f"{count:,}"


count = counted


def format_seconds(seconds: float | None) -> str:
    """Format a duration in a suitable unit: `3 min`."""
    if seconds is None:
        return "-"
    for min_seconds, unit, name in _AGES:
        if seconds >= min_seconds:
            return f"{seconds / unit:.0f} {name}"
    if seconds >= 10:
        return f"{seconds:.0f} s"
    return f"{seconds:.1f} s" if seconds else "0 s"


def ago(us: int | None) -> str:
    return "-" if us is None else f"{format_seconds(max(0, now_us() - us) / 1_000_000)} ago"


def instant(us: int | None) -> str | None:
    """Format a timestamp as ISO 8601, or as microseconds if it is outside the range of datetime."""
    if us is None:
        return None
    return format_iso(us) if EARLIEST_US <= us <= LATEST_US else f"{us} us"


def with_instants(document: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return a copy with the named timestamps formatted as ISO 8601."""
    return {**document, **{name: instant(document[name]) for name in names}}


def printable_text(text: object) -> str:
    """Escape control characters, so that the text is safe to print on a terminal."""
    string = str(text)
    return string if string.isprintable() else "".join(c if c.isprintable() else repr(c)[1:-1] for c in string)


def write_data(stream: IO[bytes], data: bytes) -> None:
    """Write bytes unchanged, except to a terminal."""
    stream.write(safe_bytes(data) if stream.isatty() else data)


def safe_bytes(data: bytes) -> bytes:
    return escape_controls(data.decode(errors="backslashreplace")).encode()


def to_json(value: object, **options: Any) -> str:
    return escape_controls(json.dumps(jsonable(value), ensure_ascii=False, allow_nan=False, **options))


def warn(message: str) -> None:
    print(f"jjq: {escape_controls(message)}", file=sys.stderr, flush=True)


def format_pairs(values: Mapping[str, object]) -> str:
    """Format one aligned name and value per line."""
    width = max(len(printable_text(name)) for name in values)
    return "\n".join(f"{printable_text(name):{width}}  {_format_cell(value)}" for name, value in values.items())


def _format_cell(value: object) -> str:
    return "-" if value is None else printable_text(value)


@dataclass
class Table:
    """Rows keyed by heading. With no rows, `empty_message` goes to standard error, so that a pipe receives no lines."""

    rows: Sequence[Mapping[str, object]]
    empty_message: str = ""

    def __bool__(self) -> bool:
        return bool(self.rows)

    def _columns(self) -> Iterator[tuple[list[str], bool]]:
        """Yield each column's heading and cells, and whether it is numeric."""
        for heading in self.rows[0]:
            cells = [_format_cell(row[heading]) for row in self.rows]
            yield [printable_text(heading), *cells], all(cell[:1].isdigit() or cell == "-" for cell in cells)

    def __str__(self) -> str:
        columns = []
        for cells, is_numeric in self._columns():
            width = max(map(len, cells))
            columns.append([cell.rjust(width) if is_numeric else cell.ljust(width) for cell in cells])
        return "\n".join("  ".join(row).rstrip() for row in zip(*columns, strict=True))

    def __rich__(self) -> RenderableType:
        columns = list(self._columns())
        headings = [
            table.Column(text.Text(cells[0]), justify="right" if numeric else "left") for cells, numeric in columns
        ]
        rich_table = table.Table(*headings, box=None, pad_edge=False, header_style="bold cyan")
        for row in zip(*(cells[1:] for cells, _ in columns), strict=True):
            rich_table.add_row(*map(text.Text, row))  # Text is never parsed as markup
        return rich_table


type Block = str | Table


def render(blocks: Iterable[Block]) -> str:
    """Join the non-empty blocks with blank lines. Tables are styled if standard output is a terminal."""
    is_terminal = sys.stdout.isatty()
    return "\n\n".join(
        _render_styled(block) if is_terminal and isinstance(block, Table) else escape_controls(str(block))
        for block in blocks
        if block
    )


def _render_styled(table: Table) -> str:
    console = Console(width=1_000_000, height=1)  # rich would shorten IDs and numbers to fit the real width
    with console.capture() as capture:
        console.print(table)
    return capture.get().rstrip()


def show(*blocks: Block) -> None:
    if text := render(blocks):
        print(text, flush=True)
    elif isinstance(blocks[0], Table) and blocks[0].empty_message:
        print(blocks[0].empty_message, file=sys.stderr)


def describe_damage(damage: Mapping[str, Any]) -> str:
    topic = "" if damage["what"] == "topic" else f" of topic {damage['topic']}"
    return printable_text(f"{damage['what']} {damage['name']}{topic} is left out: {damage['error']}")


def report_damage(damaged: Sequence[Mapping[str, Any]], *, as_json: bool) -> int:
    """Report the items omitted because their files are damaged, and return the exit code."""
    for damage in damaged:
        print(json.dumps({"damaged": damage}) if as_json else f"jjq: {describe_damage(damage)}", file=sys.stderr)
    return DAMAGE if damaged else OK
