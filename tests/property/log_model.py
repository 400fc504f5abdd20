"""The reference model for the log state machine: the expected contents of a store as lists."""

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pyarrow as pa

import jjq
from jjq.format.codec import ENTRY_SIZE, SYNCED, valid_prefix

US = 1_700_000_000_000_000
METADATA = ("_offset", "_timestamp", "_key")


@dataclass(frozen=True, slots=True)
class Row:
    """A pushed record. `stamp` is None if the broker assigns the time."""

    value: Any
    key: bytes | None = None
    stamp: int | None = None


@dataclass(slots=True)
class Part:
    """A partition: its first offset, and the rows from there on. `marks` are ends that a reader remembers."""

    start: int = 0
    rows: list[Row] = field(default_factory=list)
    marks: list[Mark] = field(default_factory=list)

    @property
    def end(self) -> int:
        return self.start + len(self.rows)

    def lose(self, end: int) -> None:
        """Move the end back, so that offsets are reused."""
        del self.rows[end - self.start :]
        for mark in self.marks:
            mark.lost |= mark.end > end

    def forget(self, start: int) -> None:
        """Drop rows deliberately."""
        del self.rows[: start - self.start]
        self.start = start


@dataclass(slots=True)
class Mark:
    """An end position in a reader's checkpoint: an offset and its lineage."""

    end: int
    lineage: int
    lost: bool = False


@dataclass(slots=True)
class Model:
    """A topic. `columns` is None for one of plain values."""

    name: str
    columns: list[str] | None
    producer: bool
    parts: list[Part]

    def expected(self, part: Part, columns: list[str] | None) -> list[tuple[Any, ...]]:
        """Rows as (offset, key, time or None, value or the given columns)."""
        return [
            (offset, row.key, row.stamp, self._shown(row.value, columns))
            for offset, row in enumerate(part.rows, part.start)
        ]

    @staticmethod
    def _shown(value: Any, columns: list[str] | None) -> Any:
        return value if columns is None else tuple(value.get(name) for name in columns)


def read(topic: jjq.Topic, model: Model, partition: int, start: int, end: int) -> list[tuple[Any, ...]]:
    """The store's rows in the same form, with times only if the producer set them."""
    table = topic.read(start={partition: start}, end={partition: end}, metadata=METADATA, partitions=[partition])
    return rows_of(table.read_all(), model, None if topic.schema is None else topic.schema.names)


def rows_of(table: pa.Table, model: Model, columns: list[str] | None) -> list[tuple[Any, ...]]:
    stamps = table["_timestamp"].cast(pa.int64()).to_pylist()
    if columns is None:
        values = table["value"].to_pylist()
    else:
        values = list(zip(*(table[name].to_pylist() for name in columns), strict=True))
    return list(
        zip(
            table["_offset"].to_pylist(),
            table["_key"].to_pylist(),
            stamps if model.producer else [None] * len(stamps),
            values,
            strict=True,
        )
    )


# --- what happens to files behind the store's back -------------------------------------------------------------------


def active_file(topic: jjq.Topic, partition: int) -> Path | None:
    return next((Path(each.path) for each in topic.segments(partition) if each.state == "active"), None)


def tear(path: Path, how: str) -> None:
    """Leave a torn append, as a killed writer would. A later writer would see it and close the file."""
    index = path.with_suffix(".index")
    if index.stat().st_size % ENTRY_SIZE:
        return
    if how == "half an entry":
        with index.open("ab") as file:
            file.write(b"\x02" * (ENTRY_SIZE // 2))
        return
    head, *batches = valid_prefix(index.read_bytes())
    data = path.read_bytes()
    whole = next((data[e.position : e.end_position] for e in batches if e.length), b"\xff\xff\xff\xff\x10\0\0\0")
    with path.open("r+b") as file:
        file.seek((batches or [head])[-1].end_position)  # overwrites the preallocated space
        file.write({"a message": whole, "half a message": whole[: len(whole) // 2], "zeros": bytes(64)}[how])


def cut_power(path: Path, chance: float) -> int:
    """Drop some or all unsynced data from an active file and its index. Return the synced end offset."""
    index = path.with_suffix(".index")
    entries = valid_prefix(index.read_bytes())
    synced = [entry for entry in entries if entry.flags & SYNCED][-1]
    size = path.stat().st_size
    os.truncate(path, synced.end_position + int(chance * (size - synced.end_position)))
    # Appends never sync the index in any mode, so only its first entry is durable.
    left = index.stat().st_size - ENTRY_SIZE
    os.truncate(index, ENTRY_SIZE + int((1 - chance) * left))
    return synced.end
