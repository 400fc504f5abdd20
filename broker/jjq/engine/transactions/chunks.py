"""Pending records. A chunk is a series of frames, each with a JSON line and then an Arrow stream of one batch.

The catalog has at most `INLINE_BYTES` of a transaction's chunks. The others are large objects, which outlive the
replacement of a topic, and which backups and migrations already copy.
"""

import contextlib
import io
import json
import uuid
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.columns.evolution import can_represent_fields, convert_to_version
from jjq.columns.schema import physical_schema_of
from jjq.engine.write import objects
from jjq.errors import DamagedSegment, SchemaMismatch
from jjq.format.codec import crc32c
from jjq.format.requests import Append, batch_for, stamp_array
from jjq.model import TopicRow
from jjq.storage.context import Context

INLINE_BYTES = 1 << 20


class ChunkFrame(NamedTuple):
    topic: TopicRow
    records: int
    data: bytes


class SpilledChunk(NamedTuple):
    """An object with the inline chunks that have these numbers, followed by new frames."""

    digest: str
    numbers: list[int]


def encode(context: Context, topic: TopicRow, partition: int, request: Append, now: int) -> ChunkFrame:
    schema = context.metadata(topic.id).physical_schema(request.version)
    sink = pa.BufferOutputStream()
    timestamps = stamp_array(request.stamps or [now] * request.rows, request.rows, False)
    with pa.ipc.new_stream(sink, schema) as stream:
        stream.write_batch(batch_for(request, schema, request.version).add_column(0, schema.field(0), timestamps))
    body = sink.getvalue().to_pybytes()
    header = json.dumps([topic.name, partition, len(body), crc32c(body)])
    return ChunkFrame(topic, request.rows, b"%b\n%b" % (header.encode(), body))


@contextlib.contextmanager
def spill_frames(context: Context, name: str, frames: Sequence[ChunkFrame]) -> Iterator[SpilledChunk]:
    """Stores a transaction's inline chunks and the new `frames` as one large object.

    Maintenance removes the object unless the `with` block adds it to the transaction.
    """
    inline_chunks = {number: data for number, _, data in context.catalog.driver.rows("held_chunks", id=name) if data}
    with objects.upload(context) as upload:
        upload.add(f"{uuid.uuid4().hex}\n".encode())  # so that no two objects are equal, and none can be guessed
        for data in (*inline_chunks.values(), *(frame.data for frame in frames)):
            upload.add(data)
        context.catalog.objects.reserve(upload.digest, upload.digest, upload.size, "", context.now_us())
        upload.keep()
        yield SpilledChunk(upload.digest, list(inline_chunks))


def read(context: Context, name: str) -> Iterator[tuple[str, int, pa.RecordBatch]]:
    """Yields the topic, partition and records of each pending batch, in each partition's order."""
    for _, digest, data in context.catalog.driver.rows("held_chunks", id=name):
        with io.BytesIO(data) if digest is None else objects.open_object(context, digest) as chunk:
            if digest is not None:
                # Skip the random line with which `spill_frames` begins an object.
                chunk.readline()
            while line := chunk.readline():
                try:
                    topic, partition, size, crc = json.loads(line)
                    if crc32c(body := chunk.read(size)) != crc:
                        raise ValueError("wrong checksum")
                except (ValueError, TypeError) as error:
                    message = f"the records of transaction {name!r} are damaged; run `jjq transaction abort`"
                    raise DamagedSegment(message, path=context.location, position=0, lost=None) from error
                yield topic, partition, pa.ipc.open_stream(body).read_next_batch()


def with_current_columns(batch: pa.RecordBatch, topic: TopicRow, partition: int) -> pa.RecordBatch:
    """Gives pending records the columns that their topic has now."""
    schema = physical_schema_of(topic.schema)
    if partition < topic.partitions and batch.schema.equals(schema):
        return batch
    if partition >= topic.partitions or not can_represent_fields(schema, batch.schema):
        raise SchemaMismatch(
            f"an older version of jjq has replaced topic {topic.name!r} by one that cannot store a transaction's "
            "records; revert the topic, or run `jjq transaction abort`"
        )
    columns_by_name = dict(zip(batch.schema.names, batch.columns, strict=True))
    columns = [convert_to_version(columns_by_name.get(field.name, pa.nulls(len(batch))), field) for field in schema]
    return pa.RecordBatch.from_arrays(columns, schema=schema)
