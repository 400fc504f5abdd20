"""The brokers of a shared store, and the assignment of segments to their caches.

Ownership only decides where a segment is cached. Any broker can read any segment, so brokers need not agree on it.
"""

import contextlib
import hashlib
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import asdict, fields
from typing import Any, NamedTuple, Protocol

from jjq.errors import JjqError
from jjq.model import StagedFile
from jjq.reports import BrokerInfo

BROKERS = "brokers"  # their scope in the registry
_REFRESH_S = 1.0
_RETIRED_S = 30.0  # by then, a session has expired anyway
_STALE_S = 10.0  # a broker that has not reached the database for this long sends its clients away


def owner_of(segment_id: str, brokers: Iterable[str]) -> str | None:
    """Chooses a segment's broker by rendezvous hashing, so that a change of brokers moves the fewest segments."""
    return max(brokers, key=lambda url: hashlib.blake2b(f"{url} {segment_id}".encode()).digest(), default=None)


class PipeShare(NamedTuple):
    """One broker's share of the pipes. `runners` has the IDs of all brokers that run any, or none outside a cluster."""

    broker_id: str | None = None
    runners: Sequence[str] = ()

    def includes(self, source: str) -> bool:
        return owner_of(source, self.runners) in (None, self.broker_id)


def _broker_info(body: dict[str, Any]) -> BrokerInfo:
    known_fields: dict[str, Any] = {field.name: body.get(field.name) for field in fields(BrokerInfo)}
    return BrokerInfo(**known_fields)


def _newest_by_address(brokers: Iterable[BrokerInfo]) -> list[BrokerInfo]:
    newest_brokers = {
        next(iter(broker.urls.values()), broker.id): broker
        for broker in sorted(brokers, key=lambda broker: broker.started_at)
    }
    return [newest_brokers[address] for address in sorted(newest_brokers)]


def describe_earlier_brokers(bodies: Iterable[dict[str, Any]], store_format: int) -> str:
    """Names the brokers among some registry entries that cannot use a format. Returns "" if there are none."""
    brokers = _newest_by_address(_broker_info(body) for body in bodies if body.get("format", 0) < store_format)
    return ", ".join(f"{next(iter(broker.urls.values()), broker.id)} ({broker.version})" for broker in brokers)


class RegistryEntry(Protocol):
    def update(self, body: object) -> None: ...
    def close(self) -> None: ...


class ProcessRegistry(Protocol):
    """Entries that disappear when their process does."""

    def join(self, scope: str, body: object) -> RegistryEntry: ...
    def members(self, scope: str) -> dict[str, Any]: ...


class Receipts(Protocol):
    def committed_at(self, staged: Sequence[StagedFile]) -> list[int] | None:
        """The first offset of each file if all were committed recently, even if compaction has replaced them."""


class Cluster:
    """One process's view of the brokers. Thread-safe. `store_format` is the latest format that it can use."""

    def __init__(self, registry: ProcessRegistry, receipts: Receipts, store_format: int) -> None:
        self._registry = registry
        self.receipts = receipts
        self.own_id: str | None = None  # set if this process is a broker
        self.own_url: str | None = None  # this process's Flight URL, if it is a broker
        self.end_session: Callable[[str], object] = lambda _: None  # called for sessions that any broker has retired
        self._retired_sessions: deque[tuple[str, float]] = deque(maxlen=2000)
        self._abilities = {"format": store_format}
        self._urls: list[str] = []
        self._pipe_runners: list[str] = []
        self._refreshed_at = self._returned_at = float("-inf")
        self._leaving = threading.Event()
        self._thread: threading.Thread | None = None

    def brokers(self) -> list[BrokerInfo]:
        """The live brokers, sorted by address. A restarted broker hides the entry of its predecessor."""
        return _newest_by_address(self._oldest_first())

    def brokers_serving(self, protocol: str) -> dict[str, BrokerInfo]:
        """The live broker that started last, for each URL that is advertised for a protocol."""
        return {broker.urls[protocol]: broker for broker in self._oldest_first() if protocol in broker.urls}

    def _oldest_first(self) -> list[BrokerInfo]:
        return sorted(map(_broker_info, self._registry.members(BROKERS).values()), key=lambda broker: broker.started_at)

    def urls(self) -> list[str]:
        """The brokers' Flight URLs, without a query. Empty unless this process is a broker that reaches the database."""
        return self._urls if time.monotonic() - self._refreshed_at < _STALE_S else []

    def was_absent_since(self, moment: float) -> bool:
        """Whether the other brokers may have taken this one for dead since a monotonic time. It makes no query."""
        return self.own_id is not None and (self._is_absent() or self._returned_at > moment)

    def _is_absent(self) -> bool:
        return time.monotonic() - self._refreshed_at > 0.7 * _STALE_S  # the entry was renewed a little earlier

    def owner(self, segment_id: str) -> str | None:
        return owner_of(segment_id, self._urls)

    def owns(self, segment_id: str) -> bool:
        return self.own_url is None or self.owner(segment_id) == self.own_url

    def pipe_share(self) -> PipeShare:
        """The pipes that this broker runs. Brokers that are set not to run any get none."""
        return PipeShare(self.own_id, self._pipe_runners)

    def retire_session(self, session_id: str) -> None:
        """Tells the other brokers that a session's client has moved here."""
        self._retired_sessions.append((session_id, time.monotonic() + _RETIRED_S))

    def join(self, describe: Callable[[], BrokerInfo], *, runs_pipes: bool = True) -> None:
        """Registers this process as a broker until `leave`."""
        self._abilities["pipes"] = runs_pipes
        self.own_url = describe().flight
        entry = self._registry.join(BROKERS, asdict(describe()) | self._abilities)
        self.own_id = describe().id
        self._refresh()
        self._thread = threading.Thread(target=self._run, args=(entry, describe), name="jjq-cluster", daemon=True)
        self._thread.start()

    def _refresh(self) -> None:
        """Reloads the live brokers from the registry, and ends the sessions that any broker has retired."""
        bodies = self._registry.members(BROKERS).values()
        self._urls = sorted(filter(None, {self.own_url, *(body["flight"] for body in bodies)}))
        runners = [_broker_info(body) for body in bodies if body.get("pipes")]
        self._pipe_runners = [broker.id for broker in _newest_by_address(runners)]
        if self._is_absent():
            self._returned_at = time.monotonic()
        self._refreshed_at = time.monotonic()
        for session_id in {*body.get("retired", ()) for body in bodies}:
            self.end_session(session_id)

    def _run(self, entry: RegistryEntry, describe: Callable[[], BrokerInfo]) -> None:
        with contextlib.closing(entry):
            while not self._leaving.wait(_REFRESH_S):
                with contextlib.suppress(JjqError):
                    retired_ids = {
                        session_id for session_id, until in list(self._retired_sessions) if time.monotonic() < until
                    }
                    entry.update(asdict(describe()) | self._abilities | {"retired": sorted(retired_ids)})
                    self._refresh()

    def leave(self) -> None:
        self._leaving.set()
        if self._thread is not None:
            self._thread.join(_REFRESH_S)  # without a database, the entry expires instead
