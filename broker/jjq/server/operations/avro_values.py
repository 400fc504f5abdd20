"""Decodes a topic's Avro or Protobuf values for display, with the schemas of a pipe that reads the topic."""

import contextlib
import functools
import json
import threading
import time
from collections.abc import Generator, Sequence
from typing import Any

from jjq.decoding.decoder import Decoder
from jjq.decoding.framing import VALUE_HEADER, header_prefix, prefix_of
from jjq.decoding.rows import RECORD_ERRORS
from jjq.errors import JjqError
from jjq.model import Record
from jjq.pipe_settings import PROTOBUF, Decoding
from jjq.server.operations.internals import internals
from jjq.server.operations.limits import RESPONSE_BYTES
from jjq.store import Store

_WAIT_S = 1.0  # for one schema; its request then continues in the background
_PAGE_S = 3.0


def decoded_values(store: Store, records: Sequence[Record]) -> dict[int, Any]:
    """Return the results of `decode_each` for a page, without those that come too late or do not fit the response."""
    deadline = time.monotonic() + _PAGE_S
    values_by_index = {}
    room = RESPONSE_BYTES
    with contextlib.closing(decode_each(store, records)) as values:
        for index, value in values:
            with contextlib.suppress(*RECORD_ERRORS):
                if (room_left := _room_after(value, room)) >= 0:
                    values_by_index[index] = value
                    room = room_left
            if time.monotonic() > deadline:
                break
    return values_by_index


def has_decoder(store: Store, topic: str) -> bool:
    return internals(store).pipes.decoding_of(topic) is not None


def decode_each(store: Store, records: Sequence[Record]) -> Generator[tuple[int, Any]]:
    """Decode the Avro or Protobuf values of one topic's records, and yield each with its index in `records`.

    The schemas come from a pipe that reads the topic. A value is omitted if it is invalid, or its schema does not
    arrive in time. The generator holds a lock until it is exhausted or closed.
    """
    values = {index: record.value for index, record in enumerate(records) if isinstance(record.value, bytes)}
    if not values or (pipe := internals(store).pipes.decoding_of(records[0].topic)) is None:
        return
    kind = PROTOBUF if pipe.format == PROTOBUF else "avro"
    lock, decoder = _decoder(Decoding(format=kind, registry=pipe.registry, proto=pipe.proto, message=pipe.message))
    deadline = time.monotonic() + _PAGE_S
    missing_schemas = set()
    known_schemas = set()
    with lock:
        decoder.end_batch()
        for index, value in values.items():
            # A value normally begins with its schema ID. If the ID is in a header instead, put it in front.
            message = (
                header_prefix(dict(records[index].headers or ()).get(VALUE_HEADER) if pipe.registry else None) + value
            )
            prefix = prefix_of(message)
            may_wait = pipe.registry is not None and prefix not in known_schemas
            if prefix in missing_schemas or (may_wait and time.monotonic() > deadline):
                continue
            try:
                decoded_value = decoder.value(message, f"{records[0].topic}-value")
            except JjqError:
                missing_schemas.add(prefix)
                continue
            except RECORD_ERRORS:
                continue
            known_schemas.add(prefix)
            yield index, decoded_value


def _room_after(value: Any, room: int) -> int:
    """Subtracts a value's size as JSON. It stops below zero, because names from the schema can multiply that size."""
    for text in json.JSONEncoder(ensure_ascii=False, default=str).iterencode(value):
        if (room := room - len(text.encode(errors="replace"))) < 0:
            break
    return room


@functools.lru_cache(16)
def _decoder(settings: Decoding) -> tuple[threading.Lock, Decoder]:
    """Return a cached decoder, which keeps its schemas between pages, and the lock that its user must hold."""
    return threading.Lock(), Decoder(settings, wait_s=_WAIT_S)
