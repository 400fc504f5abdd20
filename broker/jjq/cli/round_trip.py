"""Stops an overwrite from CSV that would change cells merely because they were exported and loaded again."""

import contextlib
from collections.abc import Callable, Iterable
from typing import NamedTuple

import pyarrow as pa

from jjq.cli.usage import UsageError
from jjq.columns import compute as pc
from jjq.errors import DataLoss, Forbidden
from jjq.loading.csv_syntax import FORMULA_START
from jjq.loading.exported import BASE64_CELL

_RAW_ADVICE = "add --raw to both `jjq export` and this command"


class _CellChange(NamedTuple):
    """A kind of cell that a round trip changes, with tests for its stored form and its loaded form."""

    types: tuple[pa.DataType, ...]
    test_stored: Callable[[pa.Array], pa.Array]
    test_loaded: Callable[[pa.Array], pa.Array]
    problem: str


def _regex_test(pattern: str) -> Callable[[pa.Array], pa.Array]:
    return lambda cells: pc.match_substring_regex(cells.cast(pa.string(), safe=False), pattern)


_TEXT = (pa.string(), pa.binary())
_BYTES = _CellChange(
    (pa.binary(),),
    lambda cells: pc.invert(_regex_test(BASE64_CELL)(cells)),
    _regex_test(BASE64_CELL),
    "store bytes as base64 text; export to Parquet or JSON instead",
)
_FORMULA = _CellChange(
    _TEXT,
    _regex_test(f"^{FORMULA_START}"),
    _regex_test(f"^'{FORMULA_START}"),
    f"keep the ' that an export puts before text such as +47; {_RAW_ADVICE}",
)
_NULL = _CellChange(
    _TEXT,
    lambda cells: cells.is_null(),
    lambda cells: pc.and_(pc.equal(pc.binary_length(cells), 0), not cells.null_count),
    f'turn nulls into empty text; {_RAW_ADVICE}, which then reads an empty field as null and "" as empty text',
)
_NAN = _CellChange(
    (pa.float32(), pa.float64()),
    lambda cells: cells.is_nan(),
    lambda cells: cells.is_null(),
    f"turn NaN into null; {_RAW_ADVICE}",
)


class RoundTripCheck:
    """Detects the cells that a round trip through CSV would change.

    A file does not say whether it is an export, so suspicious columns are compared with the rows to replace.
    """

    def __init__(self, *, raw: bool, reads_nulls: bool) -> None:
        self._changes = [_BYTES] + ([] if raw else [_FORMULA]) + ([] if reads_nulls else [_NULL, _NAN])
        self._suspects: dict[tuple[str, _CellChange], None] = {}

    def record_suspects(self, table: pa.Table, names: Iterable[str]) -> None:
        for name in filter(table.schema.names.__contains__, names):
            for change in self._changes:
                if table[name].type in change.types and pc.any(change.test_loaded(table[name])).as_py():
                    self._suspects[name, change] = None

    def check(self, read_stored: Callable[[list[str]], Iterable[pa.RecordBatch]]) -> None:
        with contextlib.suppress(Forbidden, DataLoss):  # rows that cannot be read can still be replaced
            for batch in read_stored([name for name, _ in self._suspects]) if self._suspects else ():
                for name, change in self._suspects:
                    if change.test_stored(batch[name]).true_count:
                        raise UsageError(f"nothing was changed, because column {name!r} would {change.problem}")
