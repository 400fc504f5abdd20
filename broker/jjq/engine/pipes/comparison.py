"""Compares a rebuilt table with the one that it would replace. Rows are matched by their position in the source."""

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
from jjq.catalog.pipes import PipeProgress
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.json_values import decode_base64
from jjq.decoding.names import RESCUED, SOURCE_COLUMNS, column_name
from jjq.decoding.rescue import has_inexact_time
from jjq.decoding.values import as_number, json_text, parse_time
from jjq.engine.pipes.source_position_columns import (
    SOURCE_OFFSET,
    SOURCE_PARTITION,
    SOURCE_POSITION,
    with_current_offsets,
)
from jjq.engine.pipes.stored_rows import has_source_columns, stored_rows
from jjq.engine.pipes.target import declared_columns, with_source_columns
from jjq.format.spill import Spill, group_by_hash
from jjq.model import TopicRow
from jjq.pipe_settings import PipeSettings
from jjq.scans.history import numbered_from
from jjq.storage.context import Context

_OFFSET_BITS = 48
_ZONE_DAYS = 2  # UTC offsets differ by up to 26 hours, which can move a date this far


class PipeOutput(NamedTuple):
    """What a pipe has written. A topic is None if it does not exist."""

    settings: PipeSettings
    table: Topic | None
    dead_letter_topic: Topic | None

    @property
    def columns(self) -> dict[str, pa.DataType]:
        """The table's columns and their types, without those that a pipe adds itself."""
        if self.table is None:
            return {}
        fields = self.table.schema or ()
        return {
            field.name: field.type
            for field in fields
            if field.name not in (*SOURCE_COLUMNS.names, DELETED, RESCUED.name)
        }

    def summary(self) -> dict[str, Any]:
        rows = _count_current(self.table)
        dead_letters = _count_current(self.dead_letter_topic)
        return {"rows": rows, "dead": dead_letters, "columns": {name: str(kind) for name, kind in self.columns.items()}}


class _RequestedChanges(NamedTuple):
    """The settings of a column that the rebuild itself changes."""

    is_retyped: bool
    has_new_zone: bool
    has_new_unit: bool

    def explains(self, old: Any, new: Any) -> bool:
        """Returns whether the changed settings account for the difference between two values."""
        if self.has_new_unit and isinstance(old, date | timedelta) and isinstance(new, date | timedelta):
            # Another epoch unit scales a time by a power of 1,000.
            small, large = sorted(abs(_seconds(value)) for value in (old, new))
            if any(abs(large / factor - small) <= _ZONE_DAYS * 86_400 for factor in (1e3, 1e6, 1e9)):
                return True
        if isinstance(old, date) and isinstance(new, date):
            return (self.is_retyped or self.has_new_zone) and abs(old.toordinal() - new.toordinal()) <= _ZONE_DAYS
        if not self.is_retyped or str in (type(old), type(new)):
            return False
        if isinstance(old, int | float | Decimal) and isinstance(new, int | float | Decimal):
            return _is_same_number(old, new)
        # Other kinds of value, such as a number and a time, cannot be compared.
        return type(old) is not type(new) and not {type(old), type(new)} <= {dict, list, tuple}


@dataclass(frozen=True, slots=True)
class RebuildComparison:
    """Finds what would be lost if the output of a rebuild replaced that of the present pipe.

    `progress` is that of the pipe that wrote `old`. The `new` output has reached it, and may be ahead.

    `was_replaced` is true if a correction replaced the table after an earlier pipe had written to it. `retried_end` is
    the offset up to which the dead letters had been retried before such a correction. `described_columns` are those
    with a Protobuf field that the old pipe's schema lacked.
    """

    context: Context
    old: PipeOutput
    new: PipeOutput
    source: TopicRow
    progress: Mapping[int, PipeProgress]
    was_replaced: bool
    retried_end: int
    described_columns: Collection[str] = ()

    def losses(self) -> list[str]:
        """Describes everything that replacing the old output would lose or undo."""
        new_names = {name.lower() for name in self.new.columns}
        losses = [f"remove the column {name!r}" for name in self.old.columns if name.lower() not in new_names]
        dead_letters = self._read_dead_letter_identities(self.old.dead_letter_topic)
        if self.old.table is not None and self.new.table is not None and has_source_columns(self.old.table.schema):
            pending_dead_letters = (
                self._read_dead_letter_identities(self.old.dead_letter_topic, self.retried_end)
                if self.retried_end
                else dead_letters
            )
            losses += self._row_losses(self.old.table, self.new.table, pending_dead_letters["origin"].combine_chunks())
        lost_count = self._count_lost_dead_letters(dead_letters)
        if lost_count:
            losses.append(f"remove {counted(lost_count, 'dead letter')} that the source lacks")
        return losses

    def _row_losses(self, old_table: Topic, new_table: Topic, rejected_positions: pa.Array) -> Iterator[str]:
        """Describes the rows that the new table removes, brings back or changes.

        `rejected_positions` has the source positions of the old dead letters, which may become rows.
        """
        change_counts = Counter[str]()
        missing_rows = []
        revived_count = 0
        duplicate_count = 0  # old rows that share a source position, and so become one
        for old_rows, new_rows in _read_in_chunks(self.source, old_table, new_table):
            old_positions = _pack_source_positions(old_rows)
            new_positions = _pack_source_positions(new_rows)
            matches = pc.index_in(old_positions, new_positions)
            missing_rows.append(old_rows.select([*SOURCE_POSITION, "_key"]).filter(matches.is_null()))
            matched_indices = matches.drop_null()
            duplicate_count += len(matched_indices) - len(pc.unique(matched_indices))
            change_counts += self._count_changed_values(
                old_rows.filter(matches.is_valid()), new_rows.take(matched_indices)
            )
            is_expected = pc.or_(pc.is_in(new_positions, old_positions), self._is_new(new_rows, rejected_positions))
            revived_count += len(new_rows) - _count_true(is_expected)
        lost_count = duplicate_count + self._count_lost_rows(
            old_table, new_table, pa.concat_tables(missing_rows), rejected_positions
        )
        if lost_count:
            yield f"remove {counted(lost_count, 'row')}"
        if revived_count and (old_table.key != new_table.key or self._may_have_removed_rows(old_table)):
            yield f"bring back {counted(revived_count, 'row')} that the table no longer has"
        for name, count in change_counts.items():
            yield f"change {counted(count, 'value')} of {name!r}"

    def _is_new(self, rows: pa.Table | pa.RecordBatch, rejected_positions: pa.Array) -> pa.Array:
        """Whether each row is from a record that the old pipe has rejected or not yet read."""
        partitions = pc.index_in(rows[SOURCE_PARTITION], pa.array(self.progress, pa.int32()))
        read_end_offsets = pa.array([progress.offset for progress in self.progress.values()], pa.int64())
        is_unread = pc.greater_equal(rows[SOURCE_OFFSET], read_end_offsets.take(partitions).fill_null(0))
        was_rejected = pc.is_in(_pack_source_positions(rows), rejected_positions)
        return pc.or_(is_unread, was_rejected)

    def _may_have_removed_rows(self, old_table: Topic) -> bool:
        """Returns whether anything but the pipe may have removed rows from the old table.

        If nothing did, any extra rows in the rebuilt table predate the pipe's `start`, so they undo no deletion.
        Expired rows count as removed, because a rebuild would give them a new lifetime.
        """
        offsets = old_table.offsets()
        start_sum = sum(numbered_from(old_table.row))
        was_emptied = old_table.row.state.emptied is not None
        was_trimmed = not old_table.key and sum(partition.start for partition in offsets) > start_sum
        written_by_pipe = sum(progress.rows for progress in self.progress.values())
        written_in_all = sum(partition.end for partition in offsets) - start_sum
        return self.was_replaced or was_emptied or was_trimmed or written_in_all != written_by_pipe

    def _count_lost_rows(
        self, old_table: Topic, new_table: Topic, missing_rows: pa.Table, rejected_positions: pa.Array
    ) -> int:
        """Counts the old table's `missing_rows` that the rebuild really loses.

        A row is not lost if another row took its key, either from a new record or because `sequence_by` changed.
        """
        if not len(missing_rows) or not new_table.key or old_table.key != new_table.key:
            return len(missing_rows)
        records = stored_rows(self.context, new_table, SOURCE_POSITION, ["_key"])
        keys = [batch["_key"].filter(self._is_new(batch, rejected_positions)) for batch in records]
        if old_table.config.sequence_by != new_table.config.sequence_by:
            keys += [batch["_key"] for batch in _read_current_rows(new_table, columns=[], metadata=["_key"])]
        return len(missing_rows) - _count_true(pc.is_in(missing_rows["_key"], pa.chunked_array(keys, pa.binary())))

    def _count_changed_values(self, old_rows: pa.Table, new_rows: pa.Table) -> Counter[str]:
        """Counts by column the values that differ between matching rows, unless the rebuild's settings explain them."""
        old_settings = self.old.settings
        new_settings = self.new.settings
        change_counts = Counter[str]()
        # Without an epoch unit no number became a time, so a first unit explains no change.
        has_new_unit = old_settings.epoch_unit not in (None, new_settings.epoch_unit)
        declared_types = {field.name.lower(): field.type for field in declared_columns(new_settings)}
        names = {name.lower(): name for name in self.old.columns}
        old_rescued = _rescued_values(old_rows)
        new_rescued = _rescued_values(new_rows)
        differing_indices = [index for index, text in enumerate(old_rescued) if text != new_rescued[index]]
        if differing_indices:
            pairs = zip(
                old_rows.take(differing_indices).to_pylist(), new_rows.take(differing_indices).to_pylist(), strict=True
            )
            has_new_fields = bool(self.described_columns)
            change_counts[RESCUED.name] = sum(
                1 for old_row, new_row in pairs if not _keeps_rescued(old_row, new_row, has_new_fields)
            )
        paths = [list(_parse_rescued(text)) if text else () for text in old_rescued]
        for name in self.new.columns:
            values = new_rows[name]
            if name.lower() in names:
                old_values = old_rows[names[name.lower()]]
            else:
                old_values = pa.chunked_array([pa.nulls(len(old_rows), values.type)])
            if old_values.equals(values):
                continue
            old_type = old_values.type
            is_retyped = old_type != values.type and declared_types.get(name.lower(), old_type) != old_type
            changes = _RequestedChanges(
                is_retyped=is_retyped,
                has_new_zone=old_settings.timezone != new_settings.timezone,
                has_new_unit=has_new_unit,
            )
            were_rescued = (
                name in self.described_columns or any(_belongs_to_column(path, name) for path in row_paths)
                for row_paths in paths
            )
            rows = zip(old_values.to_pylist(), values.to_pylist(), were_rescued, strict=True)
            change_counts[name] = sum(
                1
                for old_value, new_value, was_rescued in rows
                if not _is_preserved(old_value, new_value, was_rescued, changes)
            )
        return change_counts

    def _read_dead_letter_identities(self, topic: Topic | None, start: int = 0) -> pa.Table:
        """Returns the `_identities` of a topic's dead letters from the offset `start` on."""
        metadata = ["_partition", "_timestamp", "_headers"]
        batches = () if topic is None else stored_rows(self.context, topic, ["value"], metadata)
        selected_batches = (batch.filter(pc.greater_equal(batch["_offset"], start)) for batch in batches)
        return _identities(
            with_current_offsets(with_source_columns(batch, ""), self.source) for batch in selected_batches
        )

    def _count_lost_dead_letters(self, dead_letters: pa.Table) -> int:
        """Counts the old dead letters with a value that are neither dead letters nor rows after the rebuild.

        The timestamp tells a dead letter from a later record that reuses its offset.
        """
        if self.old.dead_letter_topic is None:
            return 0
        dead_letters = dead_letters.filter(dead_letters["has_value"])
        if not len(dead_letters):
            return 0
        rows = (
            () if self.new.table is None else stored_rows(self.context, self.new.table, SOURCE_POSITION, ["_timestamp"])
        )
        survivors = pa.concat_tables([self._read_dead_letter_identities(self.new.dead_letter_topic), _identities(rows)])
        survivors = survivors.filter(pc.is_in(survivors["origin"], dead_letters["origin"]))
        times = survivors["time"].take(pc.index_in(dead_letters["origin"], survivors["origin"]))
        has_times = self.old.dead_letter_topic.config.timestamps == "producer"
        has_survived = pc.equal(times, dead_letters["time"]) if has_times else times.is_valid()
        return len(dead_letters) - _count_true(has_survived)


def _read_current_rows(topic: Topic, **options: Any) -> pa.RecordBatchReader:
    """Reads a topic as a table: the latest row of each key, or every row if it has no key."""
    return topic.read(latest_by_key=bool(topic.key), **options)


def _count_current(topic: Topic | None) -> int:
    if topic is None:
        return 0
    return sum(len(batch) for batch in _read_current_rows(topic, columns=[], metadata=["_offset"]))


def _rescued_values(rows: pa.Table) -> list[Any]:
    if RESCUED.name not in rows.column_names:
        return [None] * len(rows)
    values: list[Any] = rows[RESCUED.name].to_pylist()
    return values


def _count_true(mask: pa.Array) -> int:
    return int(pc.sum(mask).as_py() or 0)


def _pack_source_positions(rows: pa.Table | pa.RecordBatch) -> pa.Array:
    """Each row's source partition and offset as one number."""
    return pc.add(pc.shift_left(rows[SOURCE_PARTITION].cast(pa.int64()), _OFFSET_BITS), rows[SOURCE_OFFSET])


def _identities(batches: Iterable[pa.RecordBatch]) -> pa.Table:
    """Returns each record's source position and timestamp, and whether its first column has a value."""
    schema = pa.schema({"origin": pa.int64(), "time": pa.int64(), "has_value": pa.bool_()})
    identities = []
    for batch in batches:
        columns = [_pack_source_positions(batch), batch["_timestamp"].cast(pa.int64()), batch[0].is_valid()]
        identities.append(pa.record_batch(columns, schema=schema))
    return pa.Table.from_batches(identities, schema)


def _read_in_chunks(source: TopicRow, *topics: Topic) -> Iterator[list[pa.Table]]:
    """Reads each table once, and yields chunks that fit in memory. Rows with one source position share a chunk."""
    spills = []
    schemas = []
    for topic in topics:
        spills.append(Spill(lambda rows: group_by_hash(_pack_source_positions(rows).fill_null(0))))
        with _read_current_rows(topic, metadata=["_key"]) as batches:
            schemas.append(batches.schema)
            for batch in batches:
                spills[-1].add(with_current_offsets(batch, source))
    for chunk in Spill.read_groups(*spills):
        yield list(map(pa.Table.from_batches, chunk, schemas, strict=False))


def _keeps_rescued(old_row: dict[str, Any], new_row: dict[str, Any], has_new_fields: bool) -> bool:
    """Returns whether the rebuilt row has the same rescued values as the old row, apart from harmless differences.

    A value may move between the rescued values and its own column. A time that its column cannot hold exactly may be
    newly rescued. With `has_new_fields`, an unknown Protobuf field may have become known.
    """
    old_row = {name.lower(): value for name, value in old_row.items()}
    new_row = {name.lower(): value for name, value in new_row.items()}
    old_rescued = _parse_rescued(old_row.pop(RESCUED.name, None))
    new_rescued = _parse_rescued(new_row.pop(RESCUED.name, None))
    changed_columns = [name for name in old_row | new_row if old_row.get(name) != new_row.get(name)]
    for path in old_rescued | new_rescued:
        if old_rescued.get(path) == new_rescued.get(path):
            continue
        if any(_belongs_to_column(path, name) for name in changed_columns):
            continue
        if has_new_fields and path.startswith("#") and path in old_rescued:  # an unknown Protobuf field, by its number
            continue
        if path not in old_rescued and has_inexact_time(new_rescued[path]):
            continue
        return False
    return True


def _belongs_to_column(path: str, column: str) -> bool:
    """Whether a rescued value belongs to a column."""
    field = re.split(r"[.\[]", path)[0]
    if field and column_name(field).lower() == column.lower():
        return True
    # The name may itself contain "." or "[", and the path may quote it, as in `["a.b"].c`.
    plain_name = column.lower()
    quoted_name = f"[{json_text(plain_name)}]"
    prefixes = (f"{plain_name}.", f"{plain_name}[", f"{quoted_name}.", f"{quoted_name}[")
    return f"{path.lower()}.".startswith(prefixes)


def _parse_rescued(rescued: Any) -> dict[str, Any]:
    """Parses a row's rescued values, which are a JSON object with paths as its keys.

    Anything else is returned under the empty path: without `rescue`, the column can have any value of the source.
    """
    with contextlib.suppress(ValueError, TypeError, RecursionError):
        values = json.loads(rescued, parse_float=Decimal, parse_constant=str)
        if type(values) is dict:
            return values
    return {"": rescued}


def _is_preserved(old: Any, new: Any, was_rescued: bool, changes: _RequestedChanges) -> bool:
    """Returns whether the rebuilt value equals the old one, or differs only as the new settings request.

    A null may only be filled in a column that had a rescued value.
    """
    if old is None:
        return new is None or was_rescued
    if new is None:
        return False
    if changes.is_retyped:
        try:
            if type(old) is str and type(new) is not str:
                old = _parse_like(old, like=new)
            elif type(new) is str and type(old) is not str:
                new = _parse_like(new, like=old)
        except ValueError, ArithmeticError, RecursionError:
            return False
    if old == new or changes.explains(old, new):
        return True
    if dict in (type(old), type(new)):  # an object can be a struct in one table and a map in the other
        try:
            old = {name.lower(): value for name, value in dict(old).items()}
            new = {name.lower(): value for name, value in dict(new).items()}
        except TypeError, ValueError, AttributeError:
            return False
        return all(_is_preserved(old.get(name), new.get(name), was_rescued, changes) for name in old | new)
    if isinstance(old, list | tuple) and isinstance(new, list | tuple):
        if len(old) != len(new):
            return False
        pairs = zip(old, new, strict=True)
        return all(_is_preserved(old_item, new_item, was_rescued, changes) for old_item, new_item in pairs)
    if {type(old), type(new)} <= {float, Decimal}:
        return str(old) == str(new) or Decimal(str(old)) == Decimal(str(new))  # NaN equals only as text
    return False


def _parse_like(text: str, like: Any) -> Any:
    """Parses `text` as the same kind of value as `like`, so that the two can be compared.

    Among temporal values, only dates in ISO form are parsed. For the others it returns `like`, so they count as equal.
    """
    if isinstance(like, date | time | timedelta):
        if not isinstance(like, date) or as_number(text) is not None:
            return like  # counts as equal
        return parse_time(text) or text
    if isinstance(like, bytes):
        if text.encode() in (like, base64.b64encode(like)):
            return like
        value = json.loads(text)
        if type(value) is dict:
            return decode_base64(value)
        return str(value).encode()
    if isinstance(like, bool):
        return json.loads(text.lower(), parse_float=Decimal)
    if isinstance(like, dict | list | tuple):
        return json.loads(text, parse_float=Decimal)
    return Decimal(text)


def _seconds(value: date | timedelta) -> float:
    """Returns the length of a duration, or the seconds from 1970 to the start of a date."""
    if isinstance(value, timedelta):
        return value.total_seconds()
    return (value.toordinal() - date(1970, 1, 1).toordinal()) * 86_400.0


def _is_same_number(old: float | Decimal, new: float | Decimal) -> bool:
    """Returns whether two numbers are equal, or one is the other after rounding to a double or a float."""
    if float not in (type(old), type(new)):
        return old == new
    old_double = float(old)
    new_double = float(new)
    old_float, new_float = array("f", [old_double, new_double])  # rounds to 32 bits
    has_integer = int in (type(old), type(new))
    is_rounded = not has_integer and old_float == new_float and old_float in (old_double, new_double)
    return is_rounded or repr(old_double) == repr(new_double)  # NaN equals only as text
