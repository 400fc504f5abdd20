"""Decodes a topic's Avro values for display, with the registry of a pipe that reads the topic."""

from __future__ import annotations

import functools
import json
import threading
import time
from collections.abc import Sequence
from typing import Any

from jjq.decoding.avro_format import AvroFormat
from jjq.decoding.registry import PREFIX_BYTES, Registry
from jjq.decoding.rows import RECORD_ERRORS
from jjq.errors import JjqError
from jjq.model import Record
from jjq.server.operations.limits import RESPONSE_BYTES
from jjq.store import Store

_WAIT_S = 1.0  # for one schema; its request then continues in the background
_PAGE_S = 3.0


def decoded_values(store: Store, records: Sequence[Record]) -> dict[int, Any]:
    """The values of one topic's records by their index, without those that cannot be decoded in time or do not fit a page."""
    framed = {
        i: value for i, record in enumerate(records) if isinstance(value := record.value, bytes) and value[:1] == b"\0"
    }
    pipes = (pipe.to_dict() for pipe in (store.pipes() if framed else ()))
    url = next((pipe["registry"] for pipe in pipes if pipe["source"] == records[0].topic and pipe["registry"]), None)
    if url is None:
        return {}
    (lock, registry, avro), until = _format_of(url), time.monotonic() + _PAGE_S
    decoded, unavailable, room = {}, set(), RESPONSE_BYTES
    with lock:
        registry.forget_missing()
        for index, data in framed.items():
            if data[:PREFIX_BYTES] in unavailable or time.monotonic() > until:
                continue
            try:
                shown = avro.value(data, f"{records[0].topic}-value")
                if (left := _room_after(shown, room)) >= 0:
                    decoded[index], room = shown, left
            except JjqError:
                unavailable.add(data[:PREFIX_BYTES])
            except RECORD_ERRORS:
                continue
    return decoded


def _room_after(value: Any, room: int) -> int:
    """Subtracts a value's size as JSON. It stops below zero, because names from the schema can multiply that size."""
    for text in json.JSONEncoder(ensure_ascii=False, default=str).iterencode(value):
        if (room := room - len(text.encode(errors="replace"))) < 0:
            break
    return room


@functools.lru_cache(16)
def _format_of(url: str) -> tuple[threading.Lock, Registry, AvroFormat]:
    """Keeps the schemas between pages. A format is for one thread at a time."""
    registry = Registry(url, _WAIT_S)
    return threading.Lock(), registry, AvroFormat(registry, has_epoch_unit=False)
