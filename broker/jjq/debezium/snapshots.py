"""Notices when Debezium takes another snapshot of a table that it has already sent.

It does so if Kafka Connect dies before it first saves its offsets. No event then deletes the rows that were deleted
between the two snapshots. jjq cannot delete them either: a snapshot may have a filter, which its events do not show.
"""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from jjq.debezium.events import SNAPSHOT, TOMBSTONE, Event

NEW_SNAPSHOT = "a new snapshot does not remove rows whose delete was missed; if changes were lost, use a new topic"
# The values of `source.snapshot`, except in an incremental snapshot, which runs beside the stream of changes.
_START_MARKERS = ("first", "first_in_data_collection")
_END_MARKERS = ("last", "last_in_data_collection")
_MARKERS = (*_START_MARKERS, *_END_MARKERS, "true", True)
_STREAMING = "streaming"
_NO_POSITION = "snapshot"


class RepeatedSnapshot(NamedTuple):
    """An event that shows a further snapshot of its table.

    If `is_first_event`, all earlier events of this table and partition are from before the snapshot.
    """

    event: Event
    is_first_event: bool


class SnapshotTracker:
    """Tracks the phase of each source table in each partition: streaming, or the log position of a snapshot.

    `state` is from the previous batch. Without one, `has_rows` says whether the output has rows from unseen events.
    """

    def __init__(self, state: Mapping[str, Any], *, has_rows: bool) -> None:
        self._had_rows = state.get("had_rows", has_rows)
        self._phases: dict[str, dict[str, str]] = {
            table: dict(phases) for table, phases in state.get("phases", {}).items()
        }

    @property
    def state(self) -> dict[str, Any]:
        return {"had_rows": self._had_rows, "phases": self._phases}

    def find_repeats(self, events: Iterable[Event]) -> list[RepeatedSnapshot]:
        """Return the events that show Debezium taking another snapshot of a table that it has already sent.

        Each table has a phase in each partition: streaming, or the log position of the snapshot in progress.
        """
        repeats = []
        for event in events:
            if event.op == TOMBSTONE:  # it names no table
                continue
            phases = self._phases.setdefault(event.table, {})
            partition = str(event.partition)
            if not _is_in_snapshot(event):
                phases[partition] = _STREAMING
                continue
            marker = event.source.get("snapshot")
            position = event.position
            phase = _NO_POSITION if position is None else str(position.number)
            previous_phase = phases.get(partition)
            if previous_phase is None:
                other_snapshots = set(phases.values()) - {phase, _STREAMING}
                if other_snapshots or (self._had_rows and marker in _START_MARKERS):
                    repeats.append(RepeatedSnapshot(event, is_first_event=False))
            elif previous_phase != phase or marker in _START_MARKERS:
                is_first_event = previous_phase != phase and marker in _START_MARKERS
                repeats.append(RepeatedSnapshot(event, is_first_event=is_first_event))
            # Without positions, only the end of a snapshot tells it from the next one.
            phases[partition] = _STREAMING if position is None and marker in _END_MARKERS else phase
        return repeats


def _is_in_snapshot(event: Event) -> bool:
    if event.op != SNAPSHOT:
        return False
    if event.is_flattened:  # it has no marker
        return event.lsn is not None
    return event.source.get("snapshot") in _MARKERS
