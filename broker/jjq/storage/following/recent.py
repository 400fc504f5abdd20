"""A partition's newest records in memory. Each conversion of them is kept, so that consumers can share it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, TypeVar

import pyarrow as pa

from jjq.columns.buffers import binaries, integers
from jjq.columns.headers import null_headers
from jjq.format.contracts import TopicMetadataSource
from jjq.format.projection import output_schema, project
from jjq.model import Slice
from jjq.storage.upkeep import Batches

MAX_BYTES = 256 << 10  # a larger batch is read from storage, where its fixed costs no longer matter

Form = TypeVar("Form")
PlainRow = tuple[int, bytes | None, bytes | None]  # timestamp, key and value of a record without headers or schema


class RecentBatch:
    """The records `[base, end)`, as the stored message, as its physical columns or as plain rows.

    `valid_at` is a `time.monotonic` at which the store was known to still have these records, unchanged.
    """

    __slots__ = ("_data", "base", "end", "forms", "plain", "schema", "size", "valid_at", "version")

    def __init__(
        self,
        base: int,
        rows: int,
        data: bytes | pa.RecordBatch | list[PlainRow],
        size: int,
        metadata: TopicMetadataSource,
        version: int,
    ) -> None:
        self.base, self.end, self.size, self._data = base, base + rows, size, data
        self.version, self.schema = version, metadata.physical(version)
        self.plain = data if isinstance(data, list) else None  # plain rows convert faster without Arrow
        self.forms: dict[Hashable, Any] = {}
        self.valid_at = float("-inf")

    def form(self, key: Hashable, convert: Callable[[], Form]) -> Form:
        """Return the conversion named `key`. Only the first consumer to ask for it calls `convert`."""
        found: Form | None = self.forms.get(key)
        if found is None:
            found = self.forms[key] = convert()
        return found

    def columns(self, topic: str, partition: int, user: pa.Schema, metadata: Sequence[str]) -> pa.RecordBatch:
        """The records as `LogReader.read` gives them."""
        part, output = Slice("", topic, partition, self.base, self.end, 0, 0), output_schema(user, metadata)
        return project(self._physical(), self.schema, self.base, part, user, metadata, output)

    def _physical(self) -> pa.RecordBatch:
        data = self._data
        if isinstance(data, bytes):
            data = self._data = pa.ipc.read_record_batch(pa.py_buffer(data), self.schema)
        elif isinstance(data, list):
            times, keys, values = zip(*data, strict=True)
            stamps = integers(times, self.schema.field(0).type)
            columns = [stamps, binaries(keys), null_headers(len(keys)), binaries(values)]
            data = self._data = pa.RecordBatch.from_arrays(columns, schema=self.schema)
        return data


def from_message(
    base: int, rows: int, message: bytes, layout: int, first_ts: int, metadata: TopicMetadataSource, version: int
) -> RecentBatch:
    """The batch for a message that this process has just stored."""
    template = metadata.template(version)
    if rows == 1 and template is not None and layout == template.layout:
        (key,), (value,) = template.rows_at(message, (0,))
        return RecentBatch(base, 1, [(first_ts, key, value)], len(message), metadata, version)
    return RecentBatch(base, rows, message, len(message), metadata, version)


def from_scan(scan: Batches, start: int, end: int, metadata: TopicMetadataSource, version: int) -> RecentBatch | None:
    """A copy of `[start, end)` from a stream's batches, or None if the range is too large or incomplete."""
    pieces, size = [], 0
    for base, batch in scan:
        pieces.append(batch.slice(max(0, start - base), end - max(start, base)))
        if (size := size + batch.get_total_buffer_size()) > MAX_BYTES:
            return None
    if sum(map(len, pieces)) != end - start:
        return None
    return RecentBatch(start, end - start, pa.concat_batches(pieces), size, metadata, version)
