"""Detects type changes that made the database convert its existing rows. It sends no events for those rows."""

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns.evolution import can_represent
from jjq.columns.provisional import innermost_type
from jjq.debezium.alterations import in_log_order, require_consent
from jjq.debezium.events import SNAPSHOT, Event, layout_of
from jjq.debezium.notes import Notes
from jjq.debezium.positions import ChangePosition, precedes
from jjq.decoding.connect_types import column_of


class TableTypes(NamedTuple):
    """The types in a table's events, by column, and the log position of the first event that had them."""

    names: Mapping[str, str]
    position: ChangePosition | None

    @classmethod
    def of(cls, event: Event) -> TableTypes:
        return cls(layout_of(event).sent_types, event.position)


def types_to_json(tables: Mapping[str, TableTypes]) -> dict[str, Any]:
    return {table: [names, position and list(position)] for table, (names, position) in tables.items()}


def types_from_json(saved_types: Mapping[str, Any]) -> dict[str, TableTypes]:
    return {
        table: TableTypes(names, position and ChangePosition(*position))
        for table, (names, position) in saved_types.items()
    }


class _Capacity(NamedTuple):
    family: str
    scale: float = 0  # after the decimal point
    digits: float = 0  # before it


_CAPACITIES = {
    "boolean": _Capacity("number", 0, 1),
    **{f"int{bits}": _Capacity("number", 0, len(str(1 << bits - 1))) for bits in (8, 16, 32, 64)},
    "VariableScaleDecimal": _Capacity("number", math.inf, math.inf),
    "float": _Capacity("float", 7, 7),
    "double": _Capacity("float", 15, 15),
    "Date": _Capacity("Timestamp", -1),
    **{
        unit + family: _Capacity(family, scale)
        for unit, scale in (("", 3), ("Micro", 6), ("Nano", 9))
        for family in ("Timestamp", "Time", "Duration")
    },
}


def _capacity_of(name: str) -> _Capacity:
    if match := re.fullmatch(r"decimal\d*\((\d+), ?(-?\d+)\)", name):
        return _Capacity("number", int(match[2]), int(match[1]) - int(match[2]))
    return _CAPACITIES.get(name) or _Capacity(name)


def _may_change_values(old_type: str, new_type: str) -> bool:
    """Whether a value of the old type can become another value of the new one, as by rounding."""
    source = _capacity_of(old_type)
    target = _capacity_of(new_type)
    if new_type in (old_type, "string"):
        return False
    if (source.family, target.family) == ("number", "float"):
        return source.scale > 0 or source.digits > target.digits
    return source.family != target.family or source.scale > target.scale or new_type == "boolean"


class TypeChangeChecker:
    """Checks one batch for changed types. `tables` has the last types of each source table, and is updated.

    `stored_columns` has the output's columns if it has rows, and `declared_columns` those whose types the user chose.
    """

    def __init__(
        self,
        tables: dict[str, TableTypes],
        stored_columns: pa.Schema | None,
        declared_columns: pa.Schema,
        notes: Notes,
        *,
        allow_new_columns: bool,
    ) -> None:
        self._tables = tables
        self._notes = notes
        self._allows_new_columns = allow_new_columns
        self._stored_types = {field.name: field.type for field in stored_columns or ()}
        self._declared_types = {field.name: field.type for field in declared_columns or ()}

    def check(self, events: Sequence[Event], *, is_ordered: bool) -> None:
        """Compare the events' column types with their tables' previous types, and record any change.

        Raises SchemaMismatch if the database has probably converted existing rows, for which it sends no events.
        """
        events, is_sorted = in_log_order(events, is_ordered=is_ordered)
        for (table, layout), run in itertools.groupby(events, lambda event: (event.table, layout_of(event))):
            if (last_types := self._tables.get(table)) is None:
                self._check_first_types(next(run))
            elif layout.sent_types and layout.sent_types != last_types.names:
                for event in run:
                    if not precedes(event.position, last_types.position):
                        self._compare_types(
                            event, last_types.names, layout.sent_types, stops=is_sorted and event.op != SNAPSHOT
                        )
                        self._tables[table] = TableTypes(layout.sent_types, event.position or last_types.position)
                        break
                    if not is_ordered:  # an older event may be a late arrival instead of a repeat
                        self._compare_types(event, layout.sent_types, last_types.names, stops=False)

    def _check_first_types(self, event: Event) -> None:
        """Save a table's first types, and compare them with the output's, the only evidence of earlier types.

        A difference only adds a note, because another table may have widened the output's columns.
        """
        self._tables[event.table] = types = TableTypes.of(event)
        for field in layout_of(event).schema:
            stored_type = innermost_type(self._stored_types.get(field.name, field.type))
            sent_type = types.names.get(field.name)
            is_fraction = pa.types.is_decimal(stored_type) or pa.types.is_floating(stored_type)
            if (
                sent_type
                and is_fraction
                and stored_type != innermost_type(field.type)
                and _may_change_values(str(stored_type), sent_type)
            ):
                self._warn_of_change(event, field.name, f"is {stored_type} in the output, but {sent_type} in the event")

    def _compare_types(
        self, event: Event, old_types: Mapping[str, str], new_types: Mapping[str, str], *, stops: bool
    ) -> None:
        """Warn of each type change that may have altered existing rows.

        With `stops`, a change that can round or convert values raises SchemaMismatch, unless the user has allowed it.
        """
        for name, new_type in new_types.items():
            old_type = old_types.get(name, new_type)
            # MySQL, whose events have no LSN, sends a BOOLEAN as a small integer or as a boolean.
            is_boolean = new_type == "boolean" and old_type in ("int8", "int16") and event.lsn is None
            if old_type == new_type or is_boolean or self._can_represent_declared(event, name, new_type):
                continue
            change = f"changed from {old_type} to {new_type}"
            is_converted = _may_change_values(old_type, new_type)
            if is_converted and stops:
                problem = f"column {name!r} {change}, so the database may have rounded or converted earlier rows"
                require_consent(event, problem, allowed=self._allows_new_columns)
            # A narrower range needs only a warning: databases refuse it if values exceed it, except non-strict MySQL.
            if is_converted or new_type == "string" or _capacity_of(new_type).digits < _capacity_of(old_type).digits:
                self._warn_of_change(event, name, change)

    def _can_represent_declared(self, event: Event, name: str, new_type: str) -> bool:
        """Whether the new type holds every value of the declared type, and so leaves all earlier values unchanged."""
        layout = layout_of(event)
        is_milliseconds = new_type in ("Timestamp", "Time")
        if (
            name not in self._declared_types
            or layout.sent_types[name] != new_type
            or is_milliseconds
            or new_type == "string"
        ):
            return False
        return can_represent(column_of(layout.sent[name]).type, self._declared_types[name])

    def _warn_of_change(self, event: Event, name: str, change: str) -> None:
        message = f"column {name!r} {change}; if the database converted the values of earlier rows, take a new snapshot"
        self._notes.add("columns", event, message, name)
