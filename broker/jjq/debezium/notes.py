"""Notes on where the output may differ from the source table."""

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from jjq.debezium.events import Event


class Note(NamedTuple):
    """One possible difference from the source table. `columns` has the table's columns after they changed."""

    kind: str
    event: Event
    message: str
    column: str | None
    value: Any
    columns: Sequence[str] | None


class Notes:
    """The notes of one batch."""

    def __init__(self) -> None:
        self.all: list[Note] = []

    def add(
        self,
        kind: str,
        event: Event,
        message: str,
        column: str | None = None,
        value: Any = None,
        columns: Sequence[str] | None = None,
    ) -> None:
        self.all.append(Note(kind, event, message, column, value, columns))

    def summary(self) -> Iterator[tuple[str, str]]:
        """Yield the first message of each kind and column, and the events that it concerns."""
        counts = Counter((note.kind, note.column) for note in self.all)
        for note in self.all:
            if count := counts.pop((note.kind, note.column), 0):
                yield note.message, f"offset {note.event.offset}" + f" and {count - 1:,} more" * (count > 1)
