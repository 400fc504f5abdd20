"""What writers and readers share: the store's addresses and the recording of calls."""

import contextlib
import http.client
import json
import random
import traceback
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import jjq
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.histories.history import Call, Read
from tests.histories.rows import columns_of, record_of

TOPIC = "t"
DISCONNECTED = "disconnected"


@dataclass
class Site:
    """Where a history runs. The broker's addresses are set while it is up."""

    folder: Path
    location: str
    shape: str
    partitions: int
    is_remote: bool = False
    is_cold: bool = False  # maintenance moves all its closed segments to a cold store
    has_history: bool = False  # only for a table without a key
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

    @contextlib.contextmanager
    def serving(self, **settings: Any) -> Iterator[None]:
        """Runs a broker in this process."""
        defaults = {"store": self.location, "auto_create": False, "flight": self.is_remote, "shared_core": False}
        defaults |= {"flight_port": 0, "http_port": 0, "kafka_port": 0}
        defaults["child_processes"] = 0  # those would not have the settings of `scale_down`
        broker = Broker(load(defaults | settings, {}))
        addresses = broker.start()
        try:
            self.flight = addresses.flight
            self.http = addresses.http
            self.kafka_port = int(addresses.kafka.split(":")[-1])
            yield
        finally:
            broker.stop()


class Refused(Exception):
    """An error code and a message from an interface that does not raise jjq's errors."""


class Client:
    """One thread's calls. It is pickled between rounds, so it keeps only its positions, as a restarted program does."""

    def __init__(self, name: str, seed: object) -> None:
        self.name, self.random = name, random.Random(f"{seed} {name}")
        self.calls: list[Call] = []
        self.current: Call | None = None  # the call that is running

    def __getstate__(self) -> dict[str, Any]:
        return {name: value for name, value in vars(self).items() if name not in ("store", "handle", "opened")}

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

    def http(self, route: str, data: bytes | None = None, **query: Any) -> Any:
        """Calls one of the topic's routes. With `data`, the request is a POST."""
        with self.http_response(route, query, data) as response:
            return json.load(response)

    def http_response(
        self, route: str, query: dict[str, Any], data: bytes | None = None, headers: dict[str, str] | None = None
    ) -> Any:
        url = f"{self.site.http}/api/topics/{TOPIC}/{route}?{urllib.parse.urlencode(query)}"
        try:
            return urllib.request.urlopen(urllib.request.Request(url, data, headers or {}))
        except urllib.error.HTTPError as error:
            with error:
                body = json.load(error)
            body = body.get("error", body)
            self.current.is_uncertain |= "outcome" in body.get("details", {})
            raise Refused(body["code"], body["message"]) from None

    @contextlib.contextmanager
    def recording[C: Call](self, call: C) -> Iterator[C]:
        """Times a call, and records its error instead of raising it."""
        call.begin()
        self.current = call
        try:
            yield call
        except jjq.JjqError as error:
            call.error, call.message = error.code, str(error)
            call.is_retryable = error.retryable
            call.is_uncertain |= error.outcome is not None
            frames = traceback.extract_tb(error.__traceback__)[1:]
            call.message += f" [{' '.join(f'{Path(frame.filename).stem}:{frame.lineno}' for frame in frames)}]"
        except Refused as error:
            call.error, call.message = error.args
        except (ConnectionError, urllib.error.URLError, http.client.IncompleteRead) as error:
            call.error = DISCONNECTED
            call.message = repr(error)
            call.is_uncertain = True
        except Exception:
            call.error, call.message = "exception", traceback.format_exc()
        call.end()
        self.current = None
        self.calls.append(call)

    def collect(self, read: Read, found: Iterable[dict[str, Any]]) -> None:
        """Adds rows or records to a read, and leaves out deletes. It keeps those that came before an error."""
        for fields in found:
            if columns_of(fields) is not None:
                read.records.append(record_of(fields, self.site.shape))
