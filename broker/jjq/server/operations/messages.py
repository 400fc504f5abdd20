"""Messages that consist only of a body. In a topic with a schema, the body is the row as a JSON object."""

from collections.abc import Sequence

from jjq.api.topic import Topic
from jjq.columns.json_rows import JsonRow
from jjq.model import Record
from jjq.server.operations.json_rows import encode_json
from jjq.server.operations.large_json_rows import to_json_row


def push_bodies(topic: Topic, bodies: Sequence[bytes], delay: float | None = None) -> None:
    """Push all of the messages or none."""
    schema = topic.schema
    if schema is not None:
        topic.push_many([to_json_row(body, schema) for body in bodies], delay=delay)
    elif len(bodies) == 1:  # much cheaper
        topic.push(bodies[0], delay=delay)
    else:
        topic.push_many(bodies, delay=delay)


def value_of(topic: Topic, value: object) -> object:
    """Return the value to push. A topic without a schema takes a `JsonRow` as plain bytes."""
    if not isinstance(value, JsonRow):
        return value
    schema = topic.schema
    return bytes(value) if schema is None else to_json_row(value, schema)


def body_of(record: Record) -> bytes:
    value = record.value
    if isinstance(value, bytes):
        return value
    return b"" if value is None else encode_json(value)
