"""Settles spellings such as 1,234 and 03/04/2024, once per column for all files of a load.

A column is settled by its own values. Other columns can cast doubt on a reading, but cannot supply one. The input is
searched ahead only when an ambiguous value comes before any proof. A later value that contradicts the choice is an
error, so the stored values never depend on where a batch or a file ends.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Literal, NamedTuple

import pyarrow as pa

from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.loading.numbers import PATTERNS, any_match
from jjq.loading.options import AmbiguousValue
from jjq.loading.sources import InputSource
from jjq.loading.times import ORDER_PATTERNS

type ColumnPath = tuple[str, ...]  # a column's name, followed by the lower-case names of nested fields
type EvidenceScan = Callable[[], Iterable[tuple[ColumnPath, pa.Array]]]  # yields blocks of text values

_DECIMAL_ADVICE = "use --decimal point or --decimal comma"
_OTHER_SEPARATOR = {".": ",", ",": "."}


class ConventionFinding(NamedTuple):
    """A column's decimal separator or date order, which its values prove or which ambiguous values were read with."""

    path: ColumnPath
    subject: Literal["mark", "order"]
    value: str
    is_choice: bool

    def conflicts_with(self, other: ConventionFinding) -> bool:
        return self[:2] == other[:2] and self.value != other.value and (self.is_choice or other.is_choice)


@dataclass
class _ColumnEvidence:
    """What a column's values prove, and the choices that ambiguous values have relied on."""

    proven_separators: set[str] = field(default_factory=set)
    proven_orders: set[str] = field(default_factory=set)
    shapes: set[str] = field(default_factory=set)
    chosen_separator: str | None = None
    chosen_order: str | None = None
    pending_warnings: list[str] = field(default_factory=list)


_SHAPES = {
    "fraction": r"[.,](\d\d?|\d{4,})$|^0[.,]|[.].*,|,.*[.]",  # unlike 1.100.200, which could be a version
    "small integer": r"^\d{1,3}$",
    "large integer": r"^\d{4,}$",
    "final zero": r"^[1-9]\d{0,2}[.,]\d\d0$",
}


class Conventions:
    """The decimal separators and date orders of one load. Pass the same object to inference and to every read."""

    def __init__(self, sources: Sequence[InputSource]) -> None:
        self.sources = sources
        self.scan_files: EvidenceScan | None = None  # set by the current pass, which knows the column names
        self.scan_batch: EvidenceScan | None = None  # the current batch of a pipe, which cannot be read ahead
        self._files_scanned = False
        self._columns: dict[ColumnPath, _ColumnEvidence] = defaultdict(_ColumnEvidence)

    def findings(self) -> Iterator[ConventionFinding]:
        """Yield each column's proven and chosen decimal separators and date orders, for the load's other processes."""
        for path, column in self._columns.items():
            yield from (
                ConventionFinding(path, "mark", separator, is_choice=False) for separator in column.proven_separators
            )
            yield from (ConventionFinding(path, "order", order, is_choice=False) for order in column.proven_orders)
            if column.chosen_separator is not None:
                yield ConventionFinding(path, "mark", column.chosen_separator, is_choice=True)
            if column.chosen_order is not None:
                yield ConventionFinding(path, "order", column.chosen_order, is_choice=True)

    def adopt(self, finding: ConventionFinding) -> None:
        """Take over a finding of another process, before reading anything."""
        column = self._columns[finding.path]
        if not finding.is_choice:
            (column.proven_separators if finding.subject == "mark" else column.proven_orders).add(finding.value)
        elif finding.subject == "mark":
            column.chosen_separator = finding.value
        else:
            column.chosen_order = finding.value

    def decimal_separator_of(self, path: ColumnPath) -> str | None:
        """Return the decimal separator that the column's ambiguous values have been read with, if it has any."""
        return self._columns[path].chosen_separator

    def prove_separator(self, path: ColumnPath, separator: str) -> None:
        """Record a value that only this decimal separator explains."""
        column = self._columns[path]
        column.proven_separators.add(separator)
        if column.chosen_separator not in (None, separator):
            raise AmbiguousValue(
                f"contradicts the decimal mark {column.chosen_separator!r} of earlier values; {_DECIMAL_ADVICE}"
            )

    def choose_separator(self, path: ColumnPath, text: str) -> str:
        """Return the decimal separator for a value such as 1,234. Raises AmbiguousValue."""
        column = self._columns[path]
        if column.chosen_separator is None:
            if not column.proven_separators:
                self._scan_for_evidence(path)
            separator = "." if "." in text else ","
            candidates = column.proven_separators or self._guess_separators(path, separator)
            if len(candidates) != 1:
                raise AmbiguousValue(f"could have a decimal mark or a thousands separator; {_DECIMAL_ADVICE}")
            (column.chosen_separator,) = candidates
            is_proven_decimal_point = column.proven_separators and separator == column.chosen_separator == "."
            if not is_proven_decimal_point:
                meaning = "a decimal mark" if separator == column.chosen_separator else "a thousands separator"
                column.pending_warnings.append(f"{short_repr(text)} is read with {meaning}; --decimal overrides this")
        return column.chosen_separator

    def _guess_separators(self, path: ColumnPath, separator: str) -> set[str]:
        other_separators = self.fraction_separators(path)
        if separator == "." and "," not in other_separators and (other_separators or not self.has_semicolons):
            return {"."}
        # No decimal format writes both 980 and 1,250: it would write 980,000 or 1,25.
        is_grouped = self._columns[path].shapes == {"small integer", "final zero"}
        return other_separators if is_grouped and other_separators == {_OTHER_SEPARATOR[separator]} else set()

    def fraction_separators(self, excluded_path: ColumnPath) -> set[str]:
        """Return the decimal separators of the other numeric columns."""
        other_columns = (
            column for path, column in self._columns.items() if path != excluded_path and "text" not in column.shapes
        )
        return {*column.proven_separators for column in other_columns if "fraction" in column.shapes}

    @property
    def has_semicolons(self) -> bool:
        """Whether a file was found to be separated by semicolons, as spreadsheets with decimal commas write it."""
        return any(source.delimiter == ";" and source.options.delimiter is None for source in self.sources)

    def prove_order(self, path: ColumnPath, order: str, separator: str) -> None:
        """Record a date that can only start with the "day", or only with the "month"."""
        column = self._columns[path]
        column.proven_orders.add(order)
        if separator == ".":
            column.shapes.add("dotted date")
        if column.chosen_order not in (None, order):
            raise AmbiguousValue(
                f"contradicts earlier dates that start with the {column.chosen_order}; {_order_advice(separator)}"
            )

    def choose_order(self, path: ColumnPath, text: str, separator: str) -> str:
        """Return whether a date such as 03/04/2024 starts with the "day" or the "month". Raises AmbiguousValue."""
        column = self._columns[path]
        if column.chosen_order is None and not column.proven_orders:
            self._scan_for_evidence(path)
        orders = column.proven_orders if column.chosen_order is None else {column.chosen_order}
        # Dates with dots usually start with the day. Keep that order possible unless a dotted date proves an order.
        if separator == "." and "dotted date" not in column.shapes:
            if orders == {"month"}:
                self._scan_for_evidence(path)
            if "dotted date" not in column.shapes:  # countries that write points put the day first
                orders = orders | {"day"}
        if len(orders) != 1:
            raise AmbiguousValue(f"could start with the day or the month; {_order_advice(separator)}")
        if column.chosen_order is None:
            (column.chosen_order,) = orders
            column.pending_warnings.append(
                f"{short_repr(text)} is read with the {column.chosen_order} first; --date-format overrides this"
            )
        return column.chosen_order

    def report(self, path: ColumnPath, notify: Callable[[str], None]) -> None:
        """Report the choices for a column. Call this only if it is not text, where they have no effect."""
        warnings = self._columns[path].pending_warnings
        while warnings:
            notify(f"column {'.'.join(path)!r}: {warnings.pop(0)}")

    def _scan_for_evidence(self, path: ColumnPath) -> None:
        """Read ahead for values that prove each column's decimal separator or date order.

        The files, and the current batch of a stream, are each scanned only once.
        """
        scans = [self.scan_batch]
        self.scan_batch = None
        if not self._files_scanned:
            self._files_scanned = True
            scans.append(self.scan_files)
        for scan in filter(None, scans):
            for scanned_path, cells in scan():
                with contextlib.suppress(pa.ArrowInvalid):  # not UTF-8
                    column = self._columns[scanned_path]
                    _record_evidence(column, pc.utf8_trim_whitespace(cells.unique().cast(pa.string())))
        column = self._columns[path]
        # The scan treats each key of a map as a nested column, so merge their evidence into the column at `path`.
        for scanned_path, nested_column in self._columns.items():
            if len(scanned_path) > len(path) and scanned_path[: len(path)] == path:
                column.proven_separators |= nested_column.proven_separators
                column.proven_orders |= nested_column.proven_orders


def _record_evidence(column: _ColumnEvidence, texts: pa.Array) -> None:
    """Add the date orders, decimal separators and number shapes that these texts show to a column's evidence."""
    for order, pattern in ORDER_PATTERNS.items():
        if len(dates := texts.filter(pc.match_substring_regex(texts, pattern))):
            column.proven_orders.add(order)
            if any_match(dates, r"^\d+\."):
                column.shapes.add("dotted date")
    texts = pc.utf8_trim(texts.filter(pc.match_substring_regex(texts, r"\d")), "()-−")
    fits_point, fits_comma = (pc.match_substring_regex(texts, f"^{PATTERNS[separator]}$") for separator in ".,")
    if _proves_separator(fits_point, fits_comma):
        column.proven_separators.add(".")
    if _proves_separator(fits_comma, fits_point):
        column.proven_separators.add(",")
    if pc.or_(fits_point, fits_comma).false_count:
        column.shapes.add("text")
    column.shapes.update([name for name in _SHAPES.keys() - column.shapes if any_match(texts, _SHAPES[name])])


def _proves_separator(fits_separator: pa.Array, fits_other: pa.Array) -> bool:
    return bool(pc.and_not(fits_separator, fits_other).true_count)


def _order_advice(separator: str) -> str:
    return "use --date-format %d/%m/%Y or --date-format %m/%d/%Y".replace("/", separator)
