"""Hands Spark whole columns, although it converts every batch of a Python source to rows.

Each batch travels as one row with one binary value, its Arrow IPC message. `ColumnarReads.java` reads that in place.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator

import pyarrow as pa
from pyspark.sql.types import ArrayType, BinaryType, DataType, MapType, StructType

from jjq import InvalidArgument

MESSAGES = StructType().add("message", BinaryType())

_MESSAGE_BYTES = 1 << 20  # a message is copied several times, which is faster within the CPU's cache
_MESSAGE_ROWS = 1 << 15  # Spark notices a cancellation only between batches
# The types that `MessageVector.java` reads.
_SCALARS = frozenset(
    {"boolean", "byte", "short", "integer", "long", "float", "double", "decimal", "string", "binary"}
    | {"date", "timestamp", "timestamp_ntz"}
)


def is_used(setting: str, schema: StructType) -> bool:
    """Return whether a scan hands Spark columns. `setting` is the session's `spark.jjq.columnarReads`."""
    if setting.lower() not in ("true", "false"):
        raise InvalidArgument(f"spark.jjq.columnarReads must be true or false, not {setting!r}")
    return setting.lower() == "true" and _is_supported(schema)


def _is_supported(kind: DataType) -> bool:
    if isinstance(kind, StructType):
        return all(_is_supported(each.dataType) for each in kind)
    if isinstance(kind, ArrayType):
        return _is_supported(kind.elementType)
    if isinstance(kind, MapType):
        return _is_supported(kind.keyType) and _is_supported(kind.valueType)
    return kind.typeName() in _SCALARS


def messages(batch: pa.RecordBatch) -> Iterator[pa.RecordBatch]:
    """Yield a batch that is not empty as rows of the schema `MESSAGES`."""
    step = min(_MESSAGE_ROWS, -(-len(batch) // max(1, batch.nbytes // _MESSAGE_BYTES)))
    for start in range(0, len(batch), step):
        message = batch.slice(start, step).serialize()
        offsets = pa.py_buffer(struct.pack("=2i", 0, message.size))
        yield pa.record_batch([pa.Array.from_buffers(pa.binary(), 1, [None, offsets, message])], MESSAGES.names)
