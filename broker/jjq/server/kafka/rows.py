"""The values of a topic with a schema, which are JSON objects. In a keyed topic, a null value is a delete."""

from collections.abc import Sequence
from typing import Any

import pyarrow as pa

from jjq.access.partitioning import partition_of_each
from jjq.access.topic_state import partition_of
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.columns.json_encoding import columns_to_json, row_to_json
from jjq.columns.json_rows import JsonRow
from jjq.format.requests import Append, as_batch, keys_of
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.operations.json_rows import encode_json


def to_rows(topic: Topic, keys: Sequence[bytes | None], values: Sequence[bytes | None]) -> list[JsonRow]:
    key_format = KeyFormat(topic.schema, topic.key) if topic.key and None in values else None
    return [
        JsonRow(_encode_delete(topic, key_format, keys[index], index) if value is None else value)
        for index, value in enumerate(values)
    ]


def _encode_delete(topic: Topic, key_format: KeyFormat | None, key: bytes | None, index: int) -> bytes:
    if key_format is None:
        reason = f"a null value is a delete, but topic {topic.name!r} has a schema without a declared key"
    elif key is None:
        reason = "a null value is a delete, which needs a key"
    else:
        try:
            return encode_json(key_format.decode_key(key, topic.schema) | {DELETED: True})
        except ValueError as error:
            reason = f"{short_repr(key)} is not a key of the columns {', '.join(topic.key or ())}: {error}"
    raise KafkaError(Code.INVALID_RECORD, f"record {index}: {reason}", index)


def check_partition(topic: Topic, request: Append, partition: int) -> None:
    """Raise KafkaError unless jjq's hash assigns every key to this partition, as a keyed topic requires."""
    if request.is_small and all(partition_of(key or b"", topic.partitions) == partition for key in keys_of(request)):
        return
    if topic.partitions > 1:
        owners = partition_of_each(as_batch(request).column(0), topic.partitions, partition)
        if (index := pc.index(pc.equal(owners, partition), False).as_py()) >= 0:
            message = (
                f"record {index}: its key belongs to partition {owners[index]} of the keyed topic {topic.name!r}, not "
                f"{partition}; send it to CRC32C(key) modulo {topic.partitions}, or use a topic with one partition"
            )
            raise KafkaError(Code.INVALID_RECORD, message, index)


def lists_to_values(
    topic: Topic, types: dict[str, pa.DataType], columns: Sequence[Sequence[Any]]
) -> list[bytes | None]:
    """`to_values` for lists of Python values."""
    rows = [dict(zip(types, row, strict=True)) for row in zip(*columns, strict=True)]
    return [None if topic.key and row.pop(DELETED) else row_to_json(row, types) for row in rows]


def to_values(topic: Topic, columns: dict[str, pa.Array]) -> pa.Array:
    is_deleted = columns.pop(DELETED) if topic.key else None
    values = columns_to_json(list(columns), list(columns.values()))
    if is_deleted is None or not is_deleted.true_count:
        return values
    return pc.if_else(pc.fill_null(is_deleted, False), pa.scalar(None, pa.binary()), values)
