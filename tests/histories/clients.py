"""What writers and readers share: the store's addresses, the form of the rows, and the recording of calls."""

from __future__ import annotations

import contextlib
import json
import random
import time
import traceback
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import jjq
from tests.histories.history import IDS_PER_DAY, Call, Read, Row

C = TypeVar("C", bound=Call)

TOPIC = "t"
SCHEMA = {"id": int, "day": int, "n": int, "note": str}
KEYED, TYPED, RAW = SHAPES = ("keyed", "typed", "raw")  # a raw topic has no schema, and holds JSON


@dataclass
class Site:
    """Where a history runs. The broker's addresses are set while it is up."""

    folder: Path
    location: str
    shape: str
    partitions: int
    is_marked: bool = False
    is_remote: bool = False
    spare_database: str | None = None  # the URL for a migration
    flight: str = ""
    http: str = ""
    kafka_port: int = 0

    @property
    def is_directory(self) -> bool:
        return "://" not in self.location

    def open(self) -> jjq.Store:
        if self.is_remote:
            return jjq.connect(self.flight, retry_s=300)
        return jjq.open(self.location, maintenance=False, create_topics=False)


class Refused(Exception):
    """An error code and a message from an interface that does not raise jjq's errors."""


class Client:
    """One thread's calls. It is pickled between rounds, so it keeps only its positions, as a restarted program does."""

    def __init__(self, name: str, seed: object) -> None:
        self.name, self.random = name, random.Random(f"{seed} {name}")
        self.calls: list[Call] = []

    @contextlib.contextmanager
    def connected(self, site: Site, store: jjq.Store | None) -> Iterator[None]:
        self.site, self.store = site, store
        self.handle: Any = None  # whatever the client keeps open between calls
        try:
            yield
        finally:
            self.close_handle()
            del self.store

    def close_handle(self) -> None:
        handle, self.handle = self.handle, None
        if hasattr(handle, "close"):
            handle.close()

    def topic(self) -> jjq.Topic:
        return self.store.topic(TOPIC)

    @contextlib.contextmanager
    def recording(self, call: C) -> Iterator[C]:
        """Times a call, and records its error instead of raising it."""
        call.began = time.monotonic()
        try:
            yield call
        except jjq.JjqError as error:
            call.error, call.message = error.code, str(error)
            call.is_retryable, call.is_uncertain = error.retryable, error.outcome is not None
            frames = traceback.extract_tb(error.__traceback__)[1:]
            call.message += f" [{' '.join(f'{Path(frame.filename).stem}:{frame.lineno}' for frame in frames)}]"
        except Refused as error:
            call.error, call.message = error.args
        except Exception:
            call.error, call.message = "exception", traceback.format_exc()
        call.ended = time.monotonic()
        self.calls.append(call)


def values_of(row: Row) -> dict[str, Any]:
    return {"id": row.id, "day": row.id // IDS_PER_DAY, "n": row.n, "note": f"note {row.n}"}


def decoded(value: Any) -> dict[str, Any] | None:
    """The columns in a row or a record's value from any interface, or None for a delete."""
    if isinstance(value, dict) and "value" in value:
        value = value["value"]
    if isinstance(value, bytes | str):
        value = json.loads(value)
    return None if value is None or value.get("_deleted") else {name: value.get(name) for name in SCHEMA}


def row_of(value: Any) -> Row:
    columns = decoded(value)
    return Row(columns["id"], columns["n"])


def collect(read: Read, values: Iterable[Any]) -> None:
    for columns in filter(None, map(decoded, values)):
        row = row_of(columns)
        assert columns in (values_of(row), values_of(row) | {"note": None}), columns
        read.rows.append(row)
        if columns["note"] is None:
            read.erased.add(row)


def table_of(topic: jjq.Topic, **options: Any) -> list[dict[str, Any]]:
    return (topic.table(**options) if topic.key else topic.read(**options).read_all()).to_pylist()
