"""Large objects over Flight, uploaded and downloaded one chunk at a time."""

import weakref
from collections.abc import Iterator, Mapping
from dataclasses import astuple
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access.objects import CHUNK_BYTES, record_of
from jjq.base.checks import estimate_bytes, short_repr
from jjq.columns.buffers import binary_array
from jjq.columns.headers import check_headers
from jjq.columns.schema import RAW_SCHEMA
from jjq.errors import InvalidArgument
from jjq.server.flight.actions import FlightCall, action
from jjq.server.flight.sessions import raise_unknown_outcome
from jjq.server.operations import objects
from jjq.server.operations.internals import internals
from jjq.server.operations.limits import check_limit
from jjq.system import files

_RECORD = ("value", "key", "headers", "timestamp", "partition")


def push(call: FlightCall, fields: Mapping[str, Any], messages: Iterator[pa.Buffer]) -> Any:
    """Receive an object, push the record that refers to it, and return that record's position.

    `fields` holds `topic_id`, the record's fields and the retry fields of an action. Each message is a zero byte
    followed by a chunk, except the last, which gives the object's `sha256` and `bytes`.
    With `staged`, there is no record yet, because a later commit adds it.
    """
    topic = call.topic("push", fields.get("topic_id"))
    record = {name: fields.get(name) for name in _RECORD}
    call.store.check_open(write=True)
    value, headers = record_of(topic, b"", record["value"], check_headers(record["headers"]))
    settings = call.state.settings
    check_limit(
        "the object's record", estimate_bytes(list(record.values())), settings.max_record_bytes, "max_record_bytes"
    )
    session = call.state.sessions.get(str(fields.get("session")), call.caller.name)
    with session, internals(call.store).upload() as upload:
        for message in messages:
            if not message.size or message[0] != 0:
                if (end := wire.decode(message)) != {"sha256": upload.digest, "bytes": upload.size}:
                    raise InvalidArgument(f"the received object does not match {short_repr(end)}; push it again")
                break
            check_limit("the upload", upload.size + message.size - 1, settings.max_object_bytes, "max_object_bytes")
            call.authorize_push(topic.id, 0, message.size)
            with files.translate_errors("write an object to", "the store"):
                upload.add(message.slice(1).to_pybytes())
        else:
            raise flight.FlightUnavailableError("the upload ended without a final message giving sha256 and bytes")
        # Open a new handle, because the cached one would not switch to a topic that has replaced this one.
        topic = call.store.topic_by_id(topic.id)
        topic.refresh_for_write(if_stale=True)
        if fields.get("staged"):
            internals(call.store).stage_upload(topic.id, upload)
            return []
        call.authorize_push(topic.id, 1, 0, fields.get("name"))

        def act() -> list[Any]:
            return list(
                internals(call.store).push_upload(
                    topic, upload, value, headers, record["key"], record["timestamp"], record["partition"]
                )
            )

        return call.state.sessions.run_once(session, fields, act, raise_unknown_outcome)


def read(call: FlightCall, digest: object) -> tuple[pa.Schema, Iterator[pa.RecordBatch]]:
    """Return the schema and batches that stream a large object, with one chunk in each batch."""
    checked_digest, stream = objects.open_object(call.store, call.caller, f"sha256:{digest}")

    def batches() -> Iterator[pa.RecordBatch]:
        with stream:
            while chunk := stream.read(CHUNK_BYTES):
                objects.check_readable(call.store, call.caller, checked_digest)
                if call.state.stopping:
                    raise flight.FlightUnavailableError("the broker is stopping")
                yield pa.RecordBatch.from_arrays([binary_array([chunk])], schema=RAW_SCHEMA)

    batch_iterator = batches()
    # If the client disconnects before the generator starts, its `with` never closes the stream.
    weakref.finalize(batch_iterator, stream.close)
    return RAW_SCHEMA, batch_iterator


@action
def list_objects(call: FlightCall) -> list[Any]:
    """List each object's hash, size, creation time and reference count."""
    call.caller.authorize("read", None)
    return [list(astuple(info)) for info in call.store.list_objects()]
