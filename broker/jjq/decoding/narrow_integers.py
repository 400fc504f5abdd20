"""Keeps a declared integer column's type while the values of its wider field fit it."""

from __future__ import annotations

import pyarrow as pa

from jjq.columns.casting import cast
from jjq.columns.evolution import holds
from jjq.columns.provisional import Path, innermost, leaves, replaced
from jjq.errors import SchemaMismatch


class NarrowIntegers:
    """The fields of `given` whose columns in `table` are narrower integers that a user has `declared`."""

    def __init__(self, given: pa.Schema, table: pa.Schema, declared: pa.Schema) -> None:
        self._given = given
        self._narrow: dict[Path, pa.Field] = {}
        chosen = {_folded(path) for path in leaves(declared)}
        if not chosen:
            return
        stored = {_folded(path): field.type for path, field in leaves(table).items() if _folded(path) in chosen}
        for path, field in leaves(given).items():
            kind = stored.get(_folded(path))
            if kind is not None and _is_wider_integer(field.type, kind):
                self._narrow[path] = field.with_type(kind)

    def __bool__(self) -> bool:
        return bool(self._narrow)

    def columns(self) -> pa.Schema:
        """Return the given columns with the narrow types."""
        return replaced(self._given, self._narrow) if self else self._given

    def columns_for(self, values: pa.Table) -> pa.Schema:
        """Return the given columns with those narrow types that hold their values."""
        fitting = {}
        for path, field in self._narrow.items():
            [column] = replaced([self._given.field(path[0])], {path: field})
            try:
                cast(values[column.name], column.type, column.name)
            except SchemaMismatch:
                continue
            fitting[path] = field
        return replaced(self._given, fitting)


def _folded(path: Path) -> Path:
    return tuple(name.lower() for name in path)


def _is_wider_integer(given: pa.DataType, stored: pa.DataType) -> bool:
    inner = innermost(given)
    is_whole = pa.types.is_integer(inner) or (pa.types.is_decimal(inner) and inner.scale == 0)
    return bool(is_whole and pa.types.is_integer(innermost(stored)) and given != stored and holds(given, stored))
