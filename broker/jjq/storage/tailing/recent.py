"""A partition's newest records in memory. Each conversion of them is kept, so that consumers can share it."""

from collections.abc import Callable, Hashable, Sequence
from typing import Any

import pyarrow as pa

from jjq.format.contracts import TopicMetadataSource
from jjq.format.projection import output_schema, project
from jjq.model import Slice
from jjq.storage.upkeep import Batches

MAX_BYTES = 256 << 10  # a larger batch is read from storage, where its fixed costs no longer matter
_DECODED_ROWS = 64  # up to this many rows are decoded without pyarrow

type Values = list[Sequence[Any]]  # see `RowCodec`


class RecentBatch:
    """The records `[base_offset, end)`, as the stored message, as physical columns or, without a schema, as `Values`.

    `valid_at` is a `time.monotonic` at which the store was known to still have these records, unchanged.
    """

    __slots__ = ("_data", "base_offset", "codec", "end", "forms", "schema", "size", "valid_at", "version")

    def __init__(
        self,
        base_offset: int,
        rows: int,
        data: bytes | pa.RecordBatch | Values,
        size: int,
        metadata: TopicMetadataSource,
        version: int,
    ) -> None:
        self.base_offset = base_offset
        self.end = base_offset + rows
        self.size = size
        self._data = data
        self.version = version
        self.schema = metadata.physical_schema(version)
        self.codec = metadata.row_codec(version)
        self.forms: dict[Hashable, Any] = {}
        self.valid_at = float("-inf")

    def form[Form](self, key: Hashable, convert: Callable[[], Form]) -> Form:
        """Return the conversion named `key`. Only the first consumer to ask for it calls `convert`."""
        conversion: Form | None = self.forms.get(key)
        if conversion is None:
            conversion = self.forms[key] = convert()
        return conversion

    def values(self, version: int) -> Values | None:
        """Return the records as Python values of schema `version`, or None if the caller must call `columns`."""
        data = self._data
        if version != self.version or isinstance(data, pa.RecordBatch):
            return None
        if isinstance(data, list):
            return data
        try:
            return self.codec.decode(data) if self.end - self.base_offset <= _DECODED_ROWS else None
        except OverflowError:
            return None

    def columns(self, topic: str, partition: int, user_schema: pa.Schema, metadata: Sequence[str]) -> pa.RecordBatch:
        """Return the records as an Arrow batch with the columns of `user_schema`, followed by `metadata`."""
        log_slice = Slice("", topic, partition, self.base_offset, self.end, 0, 0)
        output = output_schema(user_schema, metadata)
        return project(
            self.form("physical", self._physical),
            self.schema,
            self.base_offset,
            log_slice,
            user_schema,
            metadata,
            output,
        )

    def _physical(self) -> pa.RecordBatch:
        data = self._data
        if isinstance(data, list):
            message = self.codec.encode(data)
            data = b"".join((message.head, *message.body))
        return pa.ipc.read_record_batch(pa.py_buffer(data), self.schema) if isinstance(data, bytes) else data


def from_scan(scan: Batches, start: int, end: int, metadata: TopicMetadataSource, version: int) -> RecentBatch | None:
    """A copy of `[start, end)` from a stream's batches, or None if the range is too large or incomplete."""
    batches = []
    size = 0
    for base_offset, batch in scan:
        batches.append(batch.slice(max(0, start - base_offset), end - max(start, base_offset)))
        if (size := size + batch.get_total_buffer_size()) > MAX_BYTES:
            return None
    if sum(map(len, batches)) != end - start:
        return None
    return RecentBatch(start, end - start, pa.concat_batches(batches), size, metadata, version)
