"""Decodes a topic's Avro or Protobuf values for display, with the schemas of a pipe that reads the topic."""

from __future__ import annotations

import functools
import json
import threading
import time
from collections.abc import Sequence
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
    """Decode the Avro or Protobuf values of one topic's records, and return them by their index in `records`.

    The schemas come from a pipe that reads the topic. A value is omitted if it cannot be decoded in time, or does not
    fit the response.
    """
    values = {index: record.value for index, record in enumerate(records) if isinstance(record.value, bytes)}
    if not values or (pipe := internals(store).pipes.decoding_of(records[0].topic)) is None:
        return {}
    kind = PROTOBUF if pipe.format == PROTOBUF else "avro"
    lock, decoder = _decoder(Decoding(format=kind, registry=pipe.registry, proto=pipe.proto, message=pipe.message))
    deadline = time.monotonic() + _PAGE_S
    values_by_index = {}
    missing_schemas = set()
    room = RESPONSE_BYTES
    with lock:
        decoder.end_batch()
        for index, value in values.items():
            # A value normally begins with its schema ID. If the ID is in a header instead, put it in front.
            message = (
                header_prefix(dict(records[index].headers or ()).get(VALUE_HEADER) if pipe.registry else None) + value
            )
            if prefix_of(message) in missing_schemas or time.monotonic() > deadline:
                continue
            try:
                decoded_value = decoder.value(message, f"{records[0].topic}-value")
                if (room_left := _room_after(decoded_value, room)) >= 0:
                    values_by_index[index] = decoded_value
                    room = room_left
            except JjqError:
                missing_schemas.add(prefix_of(message))
            except RECORD_ERRORS:
                continue
    return values_by_index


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
