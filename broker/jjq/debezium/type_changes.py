"""Detects type changes that made the database convert its existing rows. It sends no events for those rows."""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.columns.evolution import holds
from jjq.columns.provisional import innermost
from jjq.debezium.alterations import in_log_order, require_consent
from jjq.debezium.events import SNAPSHOT, Event, layout_of
from jjq.debezium.notes import Notes
from jjq.debezium.positions import Position, precedes
from jjq.decoding.connect_types import column_of


class Types(NamedTuple):
    """The types in a table's events, by column, and the log position of the first event that had them."""

    names: Mapping[str, str]
    position: Position | None

    @classmethod
    def of(cls, event: Event) -> Types:
        return cls(layout_of(event).sent_types, event.position)


def types_to_json(tables: Mapping[str, Types]) -> dict[str, Any]:
    return {table: [names, at and list(at)] for table, (names, at) in tables.items()}


def types_from_json(saved: Mapping[str, Any]) -> dict[str, Types]:
    return {table: Types(names, at and Position(*at)) for table, (names, at) in saved.items()}


class _Capacity(NamedTuple):
    family: str
    places: float = 0  # after the decimal point
    digits: float = 0  # before it


_CAPACITIES = {
    "boolean": _Capacity("number", 0, 1),
    **{f"int{bits}": _Capacity("number", 0, len(str(1 << bits - 1))) for bits in (8, 16, 32, 64)},
    "VariableScaleDecimal": _Capacity("number", math.inf, math.inf),
    "float": _Capacity("float", 7, 7),
    "double": _Capacity("float", 15, 15),
    "Date": _Capacity("Timestamp", -1),
    **{
        unit + family: _Capacity(family, places)
        for unit, places in (("", 3), ("Micro", 6), ("Nano", 9))
        for family in ("Timestamp", "Time", "Duration")
    },
}


def _capacity(name: str) -> _Capacity:
    if found := re.fullmatch(r"decimal\d*\((\d+), ?(-?\d+)\)", name):
        return _Capacity("number", int(found[2]), int(found[1]) - int(found[2]))
    return _CAPACITIES.get(name) or _Capacity(name)


def _converts(old: str, new: str) -> bool:
    """Whether a value of the old type can become another value of the new one, as by rounding."""
    before = _capacity(old)
    after = _capacity(new)
    if new in (old, "string"):
        return False
    if (before.family, after.family) == ("number", "float"):
        return before.places > 0 or before.digits > after.digits
    return before.family != after.family or before.places > after.places or new == "boolean"


class TypeChanges:
    """Checks one batch. `tables` has the last types of each source table, and is updated.

    `stored` has the output's columns if it has rows, and `declared` those whose types the user chose.
    """

    def __init__(
        self, tables: dict[str, Types], stored: pa.Schema | None, declared: pa.Schema, notes: Notes, *, allowed: bool
    ) -> None:
        self._tables = tables
        self._notes = notes
        self._allowed = allowed
        self._stored, self._declared = ({each.name: each.type for each in own or ()} for own in (stored, declared))

    def check(self, events: Sequence[Event], *, is_ordered: bool) -> None:
        """Raises SchemaMismatch if earlier rows probably have other values in the database than in the output."""
        events, is_sorted = in_log_order(events, is_ordered=is_ordered)
        for (table, layout), run in itertools.groupby(events, lambda event: (event.table, layout_of(event))):
            if (last := self._tables.get(table)) is None:
                self._begin(next(run))
            elif layout.sent_types and layout.sent_types != last.names:
                for event in run:
                    if not precedes(event.position, last.position):
                        self._compare(event, last.names, layout.sent_types, stops=is_sorted and event.op != SNAPSHOT)
                        self._tables[table] = Types(layout.sent_types, event.position or last.position)
                        break
                    if not is_ordered:  # an older event may be a late arrival instead of a repeat
                        self._compare(event, layout.sent_types, last.names, stops=False)

    def _begin(self, event: Event) -> None:
        """Save a table's first types, and compare them with the output's, the only evidence of earlier types.

        A difference only adds a note, because another table may have widened the output's columns.
        """
        self._tables[event.table] = types = Types.of(event)
        for field in layout_of(event).schema:
            stored = innermost(self._stored.get(field.name, field.type))
            sent = types.names.get(field.name)
            is_fraction = pa.types.is_decimal(stored) or pa.types.is_floating(stored)
            if sent and is_fraction and stored != innermost(field.type) and _converts(str(stored), sent):
                self._note(event, field.name, f"is {stored} in the output, but {sent} in the event")

    def _compare(self, event: Event, before: Mapping[str, str], after: Mapping[str, str], *, stops: bool) -> None:
        for name, new in after.items():
            old = before.get(name, new)
            is_boolean = new == "boolean" and old in ("int8", "int16") and event.lsn is None  # MySQL's has both forms
            if old == new or is_boolean or self._holds_declared(event, name, new):
                continue
            change = f"changed from {old} to {new}"
            is_converted = _converts(old, new)
            if is_converted and stops:
                problem = f"column {name!r} {change}, so the database may have rounded or converted earlier rows"
                require_consent(event, problem, allowed=self._allowed)
            # A database refuses a range that its values exceed, except for MySQL outside its strict mode.
            if is_converted or new == "string" or _capacity(new).digits < _capacity(old).digits:
                self._note(event, name, change)

    def _holds_declared(self, event: Event, name: str, new: str) -> bool:
        """Whether the new type holds every value of the declared type, and so leaves all earlier values unchanged."""
        layout = layout_of(event)
        is_milliseconds = new in ("Timestamp", "Time")
        if name not in self._declared or layout.sent_types[name] != new or is_milliseconds or new == "string":
            return False
        return holds(column_of(layout.sent[name]).type, self._declared[name])

    def _note(self, event: Event, name: str, change: str) -> None:
        message = f"column {name!r} {change}; if the database converted the values of earlier rows, take a new snapshot"
        self._notes.add("columns", event, message, name)
