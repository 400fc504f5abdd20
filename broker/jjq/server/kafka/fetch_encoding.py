"""Stored records as the record batches of a Fetch response."""

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.server.kafka.record_arrays import RecordColumns, to_milliseconds
from jjq.server.kafka.records import Buffer, encode_batches, encode_columns, encode_sparse
from jjq.server.kafka.rows import lists_to_values, to_values
from jjq.server.operations.internals import RecentBatch

METADATA = ("_timestamp", "_key", "_headers")


def encode_recent(topic: Topic, partition: int, recent_batch: RecentBatch, epoch: int) -> bytes:
    """Encode all records of a batch from the tail cache, using its Python values if available and otherwise Arrow."""
    if value_lists := recent_batch.values(topic.schema_version):
        timestamps, keys, headers, *data_columns = value_lists
        values = (
            data_columns[0] if topic.schema is None else lists_to_values(topic, recent_batch.codec.types, data_columns)
        )
        records = zip([stamp // 1000 for stamp in timestamps], keys, values, headers, strict=True)
        return encode_batches(
            recent_batch.base_offset, epoch, records, topic.config.timestamps == "broker", MAX_INT
        ).data
    batch = recent_batch.columns(topic.name, partition, topic.select(None), METADATA)
    all_chunks = []
    encoded_rows = 0
    while encoded_rows < len(batch):
        chunks, count, _ = encode_stored(
            topic, batch.slice(encoded_rows), recent_batch.base_offset + encoded_rows, epoch, 1 << 30
        )
        all_chunks += chunks
        encoded_rows += count
    return b"".join(all_chunks)


def encode_stored(
    topic: Topic, batch: pa.RecordBatch, offset: int, epoch: int, max_bytes: int
) -> tuple[list[Buffer], int, int]:
    """Encode the records that fit `max_bytes`, but at least one. Return the data, the count and the next offset.

    Records are numbered from `offset`, except for the rows of a base snapshot, which have an `_offset` column.
    """
    append_time = topic.config.timestamps == "broker"
    if batch.schema.names[-1] != "_offset":
        chunks, count = encode_columns(offset, epoch, _to_kafka_columns(topic, batch), append_time, max_bytes)
        return chunks, count, offset + count
    offsets = batch["_offset"].to_pylist()  # the rows of a base snapshot
    data, count = encode_sparse(
        offsets, epoch, _to_kafka_columns(topic, batch.drop_columns("_offset")), append_time, max_bytes
    )
    return [data], count, offsets[count - 1] + 1


def _to_kafka_columns(topic: Topic, batch: pa.RecordBatch) -> RecordColumns:
    *columns, timestamps, keys, headers = batch.columns
    values = (
        columns[0] if topic.schema is None else to_values(topic, dict(zip(batch.schema.names, columns, strict=False)))
    )
    return RecordColumns(to_milliseconds(timestamps), keys, values, headers)
