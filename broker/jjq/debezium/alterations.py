"""Infers ALTER TABLE from the columns of successive events. A database sends no events for the rows that it rewrites."""

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute
from jjq.columns.declared_key import DELETED
from jjq.debezium.events import SNAPSHOT, Event, layout_of
from jjq.debezium.history import TABLE_HEADER, header
from jjq.debezium.notes import Notes
from jjq.debezium.positions import ChangePosition, log_order, precedes


class Columns(NamedTuple):
    """A table's columns, and the log position of the first event that had them."""

    names: Sequence[str]
    position: ChangePosition | None = None


def in_log_order(events: Sequence[Event], *, is_ordered: bool) -> tuple[Sequence[Event], bool]:
    """Sort the events of several partitions if all have positions. Also returns whether the result is in order."""
    if is_ordered or not all(positions := [event.position for event in events]):
        return events, is_ordered
    return [events[index] for index in log_order([position for position in positions if position])], True


def require_consent(event: Event, problem: str, *, allowed: bool) -> None:
    if not allowed:
        raise event.error(
            f"{problem}; take a new snapshot to correct them, and to continue, ",
            job="pass --allow-new-columns",
            pipe="alter the pipe with allow_new_columns (--allow-new-columns)",
        )


class Alterations:
    """Checks one batch for changed columns. `tables` has the last columns of each source table, and is updated."""

    def __init__(
        self,
        topic: Topic | None,
        tables: dict[str, Columns],
        notes: Notes,
        *,
        allowed: bool,
        ignored: Sequence[str] = (DELETED,),
    ) -> None:
        self._topic = topic
        self._notes = notes
        self._allows_new_columns = allowed
        self.tables = tables
        self._stored_columns = (
            [] if topic is None else [name for name in pa.schema(topic.schema).names if name not in ignored]
        )
        self._known_columns = list(self._stored_columns)
        # By table, these columns still have the stored values of a dropped column.
        self._stale_columns: dict[str, set[str]] = {}

    def check(self, events: Sequence[Event], *, is_ordered: bool) -> None:
        """Record changed columns. Raises SchemaMismatch if earlier rows probably have values that the output lacks."""
        events, is_ordered = in_log_order(events, is_ordered=is_ordered)
        prior_events: list[Event] = []
        for (_, names), group in itertools.groupby(events, lambda event: (event.table, event.sent_columns)):
            run = list(group)
            self._check_run(run, names, prior_events if is_ordered else None)
            prior_events += run

    def _check_run(self, run: Sequence[Event], names: tuple[str, ...], prior_events: Sequence[Event] | None) -> None:
        """Compare the columns `names` of consecutive events with the table's previous columns, and note changes.

        `prior_events` are the batch's earlier events, or None if the order of the events is unknown.
        """
        event = run[0]
        is_tracked = run[0].table in self.tables
        old_columns = self.tables.setdefault(event.table, Columns(tuple(self._known_columns) or names))
        if tuple(old_columns.names) == names and self._known_columns:
            return
        new_names = [name for name in names if name not in self._known_columns]
        self._known_columns += new_names
        # Without a new column, the run may be old: repeated, or late from another partition. Ignore the events that
        # precede the last change of columns.
        if not new_names:
            event = next(
                (candidate for candidate in run if not precedes(candidate.position, old_columns.position)), event
            )
            if precedes(event.position, old_columns.position):
                return
        if tuple(old_columns.names) == names:
            return
        dropped_names = [name for name in old_columns.names if name not in names]
        moved_names = (
            _find_moved_columns(old_columns.names, names)
            if event.lsn is not None and not layout_of(event).is_declared
            else []
        )
        problems = dict.fromkeys(
            dropped_names,
            "is no longer in the events, so it is null in later rows; if it was not dropped, it is generated or took "
            "the name of another column, and the output is wrong until you take a new snapshot without it",
        )
        for name in (name for name in names if name not in old_columns.names or name in moved_names):
            # A known column that reappears matters only if the order is known and no snapshot is replacing the rows.
            if name in new_names or not (prior_events is None or event.op == SNAPSHOT):
                problems[name] = self._check_new_column(name, run, prior_events or (), bool(dropped_names), is_tracked)
        self.tables[event.table] = Columns(names, event.position or old_columns.position)
        for name, problem in problems.items():
            self._notes.add("columns", event, f"column {name!r} {problem}", name, columns=names)
        if not problems:
            self._notes.add("columns", event, "the table's columns have changed", columns=names)

    def _check_new_column(
        self, name: str, run: Sequence[Event], prior_events: Sequence[Event], may_be_renamed: bool, is_tracked: bool
    ) -> str:
        """Check a column that is new in its source table, and return the text of a warning about it.

        If earlier rows have values under this name, the column was dropped and added again. Those values are cleared if
        `is_tracked`, which means that the table's previous columns were recorded. Raises SchemaMismatch if earlier rows
        are probably wrong, unless new columns are allowed.
        """
        event = run[0]
        layout = layout_of(run[0])
        events_with_value = [
            prior_event
            for prior_event in prior_events
            if prior_event.table == event.table and prior_event.row.get(name) is not None
        ]
        if events_with_value or any(map(len, self._read_rows_with(event.table, {name}))):
            problem = f"column {name!r} was replaced, so earlier rows would keep the old one's values"
            require_consent(event, problem, allowed=self._allows_new_columns)
            # The column may have been replaced under an earlier jjq release, so the stored values may be the new ones.
            if not is_tracked:
                return "was replaced, and earlier rows may have the old one's values; take a new snapshot"
            self._stale_columns.setdefault(event.table, set()).add(name)
            for prior_event in prior_events:
                if prior_event.table == event.table:
                    prior_event.forget(name)
            return "was replaced, so it is now null in earlier rows; take a new snapshot to fill it"
        first_upsert = next((candidate for candidate in run if not candidate.is_delete), event)
        has_value = first_upsert.row.get(name) is not None or name in first_upsert.unchanged
        if may_be_renamed or name in layout.with_default or (has_value and name in layout.hides_default):
            require_consent(
                event,
                f"column {name!r} is new and may have been renamed or added with a default, so earlier rows would lack their values",
                allowed=self._allows_new_columns,
            )
        return "is new, and null in earlier rows; if it was renamed or added with a default, take a new snapshot"

    def corrections(self) -> Iterator[tuple[pa.RecordBatch, pa.Array]]:
        """Yield the stored rows without the values of replaced columns, and their headers."""
        for table, names in self._stale_columns.items():
            for batch in self._read_rows_with(table, names):
                rows = batch.drop_columns([*names.intersection(self._stored_columns), "_headers"])
                yield rows, batch["_headers"]

    def _read_rows_with(self, table: str, names: set[str]) -> Iterator[pa.RecordBatch]:
        """Yield the current rows of a source table that have a value in one of these columns."""
        if self._topic is None or not (stored_names := names.intersection(self._stored_columns)):
            return
        for batch in self._topic.read(metadata=["_headers"], latest_by_key=True):
            tables = (header(row, TABLE_HEADER) or b"" for row in batch.select(["_headers"]).to_pylist())
            is_from_table = pa.array([row_table == table.encode() for row_table in tables], pa.bool_())
            has_value = pa.repeat(False, len(batch))
            for name in stored_names:
                has_value = compute.or_(has_value, batch[name].is_valid())
            yield batch.filter(compute.and_(is_from_table, has_value))


def _find_moved_columns(old_names: Sequence[str], new_names: Sequence[str]) -> list[str]:
    """Return the columns that are out of their former order.

    PostgreSQL cannot reorder columns, so one that moved towards the end was dropped and added again.
    """
    remaining_names = iter(old_names)
    return [name for name in new_names if name in old_names and name not in remaining_names]
