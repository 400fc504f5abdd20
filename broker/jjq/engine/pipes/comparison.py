"""Compares a rebuilt table with the one that it would replace. Rows are matched by their position in the source."""

from __future__ import annotations

import base64
import contextlib
import json
import re
from array import array
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.pipes import Progress
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.json_values import decode_base64
from jjq.config import EMPTIED
from jjq.decoding.names import RESCUED, SOURCE, column_name
from jjq.decoding.rescue import has_inexact_time
from jjq.decoding.values import as_number, json_text, parse_time
from jjq.engine.pipes.stored import has_origins, stored_rows
from jjq.engine.pipes.target import declared_columns, with_origins
from jjq.format.spill import Spill, group_by_hash
from jjq.pipe_settings import PipeSettings
from jjq.scans.history import numbered_from
from jjq.storage.context import Context

_PARTITION, _OFFSET = _POSITION = SOURCE.names[1:]
_OFFSET_BITS = 48
_ZONE_DAYS = 2  # UTC offsets differ by up to 26 hours, which can move a date this far


class Output(NamedTuple):
    """What a pipe has written. A topic is None if it does not exist."""

    settings: PipeSettings
    table: Topic | None
    letters: Topic | None

    @property
    def columns(self) -> dict[str, pa.DataType]:
        fields = () if self.table is None else self.table.schema or ()
        return {field.name: field.type for field in fields if field.name not in (*SOURCE.names, DELETED, RESCUED.name)}

    def summary(self) -> dict[str, Any]:
        rows, dead = (
            0 if topic is None else sum(map(len, _current(topic, columns=[], metadata=["_offset"])))
            for topic in (self.table, self.letters)
        )
        return {"rows": rows, "dead": dead, "columns": {name: str(kind) for name, kind in self.columns.items()}}


class _Requested(NamedTuple):
    """The settings of a column that the rebuild itself changes."""

    retyped: bool
    zone: bool
    unit: bool

    def explains(self, old: Any, new: Any) -> bool:
        if self.unit and isinstance(old, date | timedelta) and isinstance(new, date | timedelta):
            small, large = sorted(abs(_seconds(each)) for each in (old, new))
            if any(abs(large / factor - small) <= _ZONE_DAYS * 86_400 for factor in (1e3, 1e6, 1e9)):
                return True
        if isinstance(old, date) and isinstance(new, date):
            return (self.retyped or self.zone) and abs(old.toordinal() - new.toordinal()) <= _ZONE_DAYS
        if not self.retyped or str in (type(old), type(new)):
            return False
        if isinstance(old, int | float | Decimal) and isinstance(new, int | float | Decimal):
            return _is_same_number(old, new)
        # Other kinds of value, such as a number and a time, cannot be compared.
        return type(old) is not type(new) and not {type(old), type(new)} <= {dict, list, tuple}


@dataclass(frozen=True, slots=True)
class Comparison:
    """`progress` is that of the pipe that wrote `old`. The `new` output has reached it, and may be ahead.

    `was_replaced` is true if a correction replaced the table after an earlier pipe had written to it. `retried` is
    the offset up to which the dead letters had been retried before such a correction. `described` has the columns
    with a Protobuf field that the old pipe's schema lacked.
    """

    context: Context
    old: Output
    new: Output
    progress: Mapping[int, Progress]
    was_replaced: bool
    retried: int
    described: Collection[str] = ()

    def losses(self) -> list[str]:
        """Describes everything that replacing the old output would lose or undo."""
        kept = {name.lower() for name in self.new.columns}
        found = [f"remove the column {name!r}" for name in self.old.columns if name.lower() not in kept]
        letters = self._letters(self.old.letters)
        if self.old.table is not None and self.new.table is not None and has_origins(self.old.table.schema):
            waiting = self._letters(self.old.letters, self.retried) if self.retried else letters
            found += self._row_losses(self.old.table, self.new.table, waiting["origin"].combine_chunks())
        if lost := self._lost_letters(letters):
            found.append(f"remove {counted(lost, 'dead letter')} that the source lacks")
        return found

    def _row_losses(self, old: Topic, new: Topic, letters: pa.Array) -> Iterator[str]:
        changed = Counter[str]()
        missing = []
        revived = 0
        copies = 0
        for before, after in _in_parts(old, new):
            origins = _origins(before)
            new_origins = _origins(after)
            matches = pc.index_in(origins, new_origins)
            missing.append(before.select([*_POSITION, "_key"]).filter(matches.is_null()))
            matched = matches.drop_null()
            copies += len(matched) - len(pc.unique(matched))
            changed += self._changed(before.filter(matches.is_valid()), after.take(matched))
            revived += len(after) - _count(pc.or_(pc.is_in(new_origins, origins), self._is_new(after, letters)))
        if lost := copies + self._lost_rows(old, new, pa.concat_tables(missing), letters):
            yield f"remove {counted(lost, 'row')}"
        if revived and (old.key != new.key or self._may_have_removed_rows(old)):
            yield f"bring back {counted(revived, 'row')} that the table no longer has"
        yield from (f"change {counted(count, 'value')} of {name!r}" for name, count in changed.items())

    def _is_new(self, rows: pa.Table | pa.RecordBatch, letters: pa.Array) -> pa.Array:
        """Whether each row is from a record that the old pipe has rejected or not yet read."""
        partitions = pc.index_in(rows[_PARTITION], pa.array(self.progress, pa.int32()))
        ends = pa.array([at.offset for at in self.progress.values()], pa.int64()).take(partitions).fill_null(0)
        return pc.or_(pc.greater_equal(rows[_OFFSET], ends), pc.is_in(_origins(rows), letters))

    def _may_have_removed_rows(self, old: Topic) -> bool:
        """If not, further rows are from before the pipe's `start`. Expired rows would get a new lifetime."""
        offsets = old.offsets()
        first = sum(numbered_from(old.row))
        is_trimmed = EMPTIED in old.row.config or (not old.key and sum(each.start for each in offsets) > first)
        written = sum(at.rows for at in self.progress.values())
        return self.was_replaced or is_trimmed or sum(each.end for each in offsets) - first != written

    def _lost_rows(self, old: Topic, new: Topic, missing: pa.Table, letters: pa.Array) -> int:
        """A row is not lost if a new record, or a new `sequence_by`, has replaced it under the same key."""
        if not len(missing) or not new.key or old.key != new.key:
            return len(missing)
        records = stored_rows(self.context, new, _POSITION, ["_key"])
        keys = [batch["_key"].filter(self._is_new(batch, letters)) for batch in records]
        if old.config.sequence_by != new.config.sequence_by:
            keys += [batch["_key"] for batch in _current(new, columns=[], metadata=["_key"])]
        return len(missing) - _count(pc.is_in(missing["_key"], pa.chunked_array(keys, pa.binary())))

    def _changed(self, before: pa.Table, after: pa.Table) -> Counter[str]:
        """Counts the values that differ, by column, unless the rebuild's own settings ask for that."""
        old = self.old.settings
        new = self.new.settings
        found = Counter[str]()
        # Without an epoch unit no number became a time, so a first unit explains no change.
        has_new_unit = old.epoch_unit not in (None, new.epoch_unit)
        declared = {field.name.lower(): field.type for field in declared_columns(new)}
        names = {name.lower(): name for name in self.old.columns}
        rescued, new_rescued = (
            rows[RESCUED.name].to_pylist() if RESCUED.name in rows.column_names else [None] * len(rows)
            for rows in (before, after)
        )
        if differing := [index for index, text in enumerate(rescued) if text != new_rescued[index]]:
            pairs = zip(before.take(differing).to_pylist(), after.take(differing).to_pylist(), strict=True)
            found[RESCUED.name] = sum(not _keeps_rescued(*pair, bool(self.described)) for pair in pairs)
        paths = [list(_by_path(text)) if text else () for text in rescued]
        for name in self.new.columns:
            values = after[name]
            earlier = (
                before[names[name.lower()]]
                if name.lower() in names
                else pa.chunked_array([pa.nulls(len(before), values.type)])
            )
            if earlier.equals(values):
                continue
            kind = earlier.type
            is_retyped = kind != values.type and declared.get(name.lower(), kind) != kind
            requested = _Requested(is_retyped, old.timezone != new.timezone, has_new_unit)
            were_rescued = (name in self.described or any(_is_in(path, name) for path in each) for each in paths)
            rows = zip(earlier.to_pylist(), values.to_pylist(), were_rescued, strict=True)
            found[name] = sum(not _is_kept(*row, requested) for row in rows)
        return found

    def _letters(self, topic: Topic | None, start: int = 0) -> pa.Table:
        metadata = ["_partition", "_timestamp", "_headers"]
        batches = () if topic is None else stored_rows(self.context, topic, ["value"], metadata)
        return _identities(
            with_origins(batch.filter(pc.greater_equal(batch["_offset"], start)), "") for batch in batches
        )

    def _lost_letters(self, letters: pa.Table) -> int:
        """A dead letter must be one again, or have become a row. Its timestamp tells it from a record that reuses its offset."""
        if self.old.letters is None or not len(letters := letters.filter(letters["has_value"])):
            return 0
        rows = () if self.new.table is None else stored_rows(self.context, self.new.table, _POSITION, ["_timestamp"])
        known = pa.concat_tables([self._letters(self.new.letters), _identities(rows)])
        known = known.filter(pc.is_in(known["origin"], letters["origin"]))
        times = known["time"].take(pc.index_in(letters["origin"], known["origin"]))
        has_times = self.old.letters.config.timestamps == "producer"
        return len(letters) - _count(pc.equal(times, letters["time"]) if has_times else times.is_valid())


def _current(topic: Topic, **options: Any) -> pa.RecordBatchReader:
    return topic.read(latest_by_key=bool(topic.key), **options)


def _count(mask: pa.Array) -> int:
    return int(pc.sum(mask).as_py() or 0)


def _origins(rows: pa.Table | pa.RecordBatch) -> pa.Array:
    """Each row's source partition and offset as one number."""
    return pc.add(pc.shift_left(rows[_PARTITION].cast(pa.int64()), _OFFSET_BITS), rows[_OFFSET])


def _identities(batches: Iterable[pa.RecordBatch]) -> pa.Table:
    schema = pa.schema({"origin": pa.int64(), "time": pa.int64(), "has_value": pa.bool_()})
    columns = ([_origins(batch), batch["_timestamp"].cast(pa.int64()), batch[0].is_valid()] for batch in batches)
    return pa.Table.from_batches((pa.record_batch(each, schema=schema) for each in columns), schema)


def _in_parts(*topics: Topic) -> Iterator[list[pa.Table]]:
    """Reads each table once, and yields parts of them that fit in memory. Rows of one origin are in the same part."""
    spills = []
    schemas = []
    for topic in topics:
        spills.append(Spill(lambda rows: group_by_hash(_origins(rows).fill_null(0))))
        with _current(topic, metadata=["_key"]) as batches:
            schemas.append(batches.schema)
            for batch in batches:
                spills[-1].add(batch)
    for part in Spill.parts(*spills):
        yield list(map(pa.Table.from_batches, part, schemas))


def _keeps_rescued(old: dict[str, Any], new: dict[str, Any], has_new_fields: bool) -> bool:
    """A rescued value may only move to or from its column. An inexact time may also appear beside its column's value."""
    old, new = ({name.lower(): value for name, value in row.items()} for row in (old, new))
    before, after = (_by_path(row.pop(RESCUED.name, None)) for row in (old, new))
    moved = [name for name in old | new if old.get(name) != new.get(name)]
    return all(
        before.get(path) == after.get(path)
        or any(_is_in(path, name) for name in moved)
        or (has_new_fields and path.startswith("#") and path in before)  # an unknown Protobuf field, by its number
        or (path not in before and has_inexact_time(after[path]))
        for path in before | after
    )


def _is_in(path: str, column: str) -> bool:
    """Whether a rescued value belongs to a column."""
    if (field := re.split(r"[.\[]", path)[0]) and column_name(field).lower() == column.lower():
        return True
    starts = column.lower(), f"[{json_text(column.lower())}]"
    return f"{path.lower()}.".startswith(tuple(start + end for start in starts for end in ".["))


def _by_path(rescued: Any) -> dict[str, Any]:
    """Without `rescue`, the column can have any value of the source."""
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        if type(values := json.loads(rescued, parse_float=Decimal, parse_constant=str)) is dict:
            return values
    return {"": rescued}


def _is_kept(old: Any, new: Any, was_rescued: bool, requested: _Requested) -> bool:
    """A null may only be filled in a column that had a rescued value."""
    if old is None or new is None:
        return old is None and (new is None or was_rescued)
    if requested.retyped and (type(old) is str) != (type(new) is str):
        try:
            old, new = (_parsed(old, new), new) if type(old) is str else (old, _parsed(new, old))
        except (ValueError, ArithmeticError, RecursionError):
            return False
    if old == new or requested.explains(old, new):
        return True
    if dict in (type(old), type(new)):  # an object can be a struct in one table and a map in the other
        try:
            old, new = ({name.lower(): value for name, value in dict(each).items()} for each in (old, new))
        except (TypeError, ValueError, AttributeError):
            return False
        return all(_is_kept(old.get(name), new.get(name), was_rescued, requested) for name in old | new)
    if isinstance(old, list | tuple) and isinstance(new, list | tuple):
        return len(old) == len(new) and all(
            _is_kept(*pair, was_rescued, requested) for pair in zip(old, new, strict=True)
        )
    if {type(old), type(new)} <= {float, Decimal}:
        return str(old) == str(new) or Decimal(str(old)) == Decimal(str(new))  # NaN equals only as text
    return False


def _parsed(text: str, like: Any) -> Any:
    """Reads text as the kind of value that the other table has. Only dates in ISO form are compared, not other times."""
    if isinstance(like, date | time | timedelta):
        return like if not isinstance(like, date) or as_number(text) is not None else parse_time(text) or text
    if isinstance(like, bytes):
        if text.encode() in (like, base64.b64encode(like)):
            return like
        return decode_base64(value) if type(value := json.loads(text)) is dict else str(value).encode()
    if isinstance(like, bool | dict | list | tuple):
        return json.loads(text.lower() if type(like) is bool else text, parse_float=Decimal)
    return Decimal(text)


def _seconds(value: date | timedelta) -> float:
    if isinstance(value, timedelta):
        return value.total_seconds()
    return (value.toordinal() - date(1970, 1, 1).toordinal()) * 86_400.0


def _is_same_number(old: float | Decimal, new: float | Decimal) -> bool:
    """One may be the other after rounding to a double or a float."""
    if float not in (type(old), type(new)):
        return old == new
    doubles = [float(old), float(new)]
    floats = array("f", doubles)
    is_rounded = int not in (type(old), type(new)) and floats[0] == floats[1] and floats[0] in doubles
    return is_rounded or repr(doubles[0]) == repr(doubles[1])  # NaN equals only as text
