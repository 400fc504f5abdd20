"""The index of event types: the distinct values of the column `type` in each batch of a sealed file.

It is an optional footer key, written for topics with the event bus's columns. A batch without an entry may hold any type.
"""

import json
from collections.abc import Callable, Mapping

import pyarrow as pa

KEY = b"jjq-types"
COLUMN = "type"
_MAX_BYTES = 256 << 10  # per file, roughly
_ENTRY_BYTES = 6

Matcher = Callable[[pa.Array], pa.Array]  # from types to booleans


def has_event_columns(schema: pa.Schema) -> bool:
    return {COLUMN, "body"} <= set(schema.names) and pa.types.is_string(schema.field(COLUMN).type)


class TypeCollector:
    """Builds the index while a file is written."""

    def __init__(self, schema: pa.Schema) -> None:
        self._enabled = has_event_columns(schema)
        self._numbers: dict[str | None, int] = {}
        self._batches: list[list[int] | None] = []
        self._free_bytes = _MAX_BYTES

    def add(self, batch: pa.RecordBatch) -> None:
        if self._enabled:
            self._batches.append(self._build_entry(batch.column(COLUMN).unique()))

    def _build_entry(self, distinct_types: pa.Array) -> list[int] | None:
        """Return the numbers that stand for a batch's event types, or None if they are invalid or do not fit."""
        if distinct_types.nbytes > _MAX_BYTES:
            return None
        try:
            types = distinct_types.to_pylist()
        except UnicodeDecodeError:  # unvalidated Arrow data
            return None
        size = _ENTRY_BYTES * len(types) + len(json.dumps([name for name in types if name not in self._numbers]))
        if size > self._free_bytes:
            return None
        self._free_bytes -= size
        return [self._numbers.setdefault(name, len(self._numbers)) for name in types]

    def metadata(self) -> dict[bytes, bytes]:
        index = {"types": list(self._numbers), "batches": self._batches}
        return {KEY: json.dumps(index, separators=(",", ":")).encode()} if self._numbers else {}


def matching_batches(metadata: Mapping[bytes, bytes], batches: int, matches: Matcher) -> list[bool]:
    """Whether each batch may hold a matching type. `metadata` is a verified footer's."""
    if KEY not in metadata:
        return [True] * batches
    index = json.loads(metadata[KEY])
    type_matches = matches(pa.array(index["types"], pa.string())).to_pylist()
    return [entry is None or any(type_matches[number] for number in entry) for entry in index["batches"]]
