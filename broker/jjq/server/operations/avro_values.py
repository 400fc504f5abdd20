"""Decodes a topic's Avro values for display, with the registry of a pipe that reads the topic."""

from __future__ import annotations

import functools
import threading
import time
from collections.abc import Sequence
from typing import Any

from jjq.decoding.avro_format import AvroFormat
from jjq.decoding.registry import PREFIX_BYTES, Registry
from jjq.decoding.rows import RECORD_ERRORS
from jjq.errors import JjqError
from jjq.model import Record
from jjq.store import Store

_WAIT_S = 1.0  # for one schema; its request then continues in the background
_PAGE_S = 3.0


def decoded_values(store: Store, records: Sequence[Record]) -> dict[int, Any]:
    """The values of one topic's records by their index, without those that cannot be decoded in time."""
    framed = {
        i: value for i, record in enumerate(records) if isinstance(value := record.value, bytes) and value[:1] == b"\0"
    }
    pipes = (pipe.to_dict() for pipe in (store.pipes() if framed else ()))
    url = next((pipe["registry"] for pipe in pipes if pipe["source"] == records[0].topic and pipe["registry"]), None)
    if url is None:
        return {}
    (lock, registry, avro), until = _format_of(url), time.monotonic() + _PAGE_S
    decoded, unavailable = {}, set()
    with lock:
        registry.forget_missing()
        for index, data in framed.items():
            if data[:PREFIX_BYTES] in unavailable or time.monotonic() > until:
                continue
            try:
                decoded[index] = avro.value(data, f"{records[0].topic}-value")
            except JjqError:
                unavailable.add(data[:PREFIX_BYTES])
            except RECORD_ERRORS:
                continue
    return decoded


@functools.lru_cache(16)
def _format_of(url: str) -> tuple[threading.Lock, Registry, AvroFormat]:
    """Keeps the schemas between pages. A format is for one thread at a time."""
    registry = Registry(url, _WAIT_S)
    return threading.Lock(), registry, AvroFormat(registry, has_epoch_unit=False)
