"""Looks up keys through a broker, with one request for up to 1 MiB of them."""

from collections.abc import Iterator

import pyarrow as pa

from jjq.access.topic_log import KeyRead
from jjq.client.session import ClientSession
from jjq.client.table_stream import KEYS_BYTES
from jjq.format.projection import output_schema

_ANSWER_S = 300.0  # the broker may have to read a long tail first


def read_keys(session: ClientSession, request: KeyRead) -> list[pa.RecordBatch] | None:
    """Returns the current rows of the requested keys, or None if the caller must fall back to a table read."""
    schema = output_schema(request.user_schema, request.metadata)
    batches = []
    for keys in _key_groups(request.keys):
        _, key_offsets, key_bytes = keys.buffers()
        reply = session.connection.ask_on_stream(
            "look_up",
            answer_s=_ANSWER_S,
            topic_id=request.definition.id,
            name=request.definition.name,
            schema_version=request.definition.schema_version,
            keys=key_bytes or b"",
            key_offsets=key_offsets[: 4 * (len(keys) + 1)],
            columns=request.user_schema.names,
            metadata=request.metadata,
            skip=request.skip,
        )
        if reply is None:
            return None
        rows = pa.ipc.open_stream(reply)
        if rows.schema != schema:
            return None
        batches += list(rows)
    return batches


def _key_groups(keys: pa.Array) -> Iterator[pa.Array]:
    """Yields arrays that each fit a request, and have buffers of their own."""
    if len(keys) == 1 or keys.nbytes <= KEYS_BYTES:
        yield pa.concat_arrays([keys])
    else:
        yield from _key_groups(keys[: len(keys) // 2])
        yield from _key_groups(keys[len(keys) // 2 :])
