"""Per-client state: open handles and cached responses.

A client names its session and numbers its requests. A retried request gets the cached response, so it never runs twice.
A silent session expires, which closes its handles and releases its subscribers and deliveries.
"""

import copy
import logging
import re
import threading
import time
import uuid
from collections.abc import Callable, Mapping, Set
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, NoReturn, Protocol

from pyarrow import flight

from jjq.base.checks import check_int, estimate_bytes
from jjq.errors import BrokerUnavailable, Forbidden, InvalidArgument, JjqError, StoreClosed, StoreError, TooManyRequests
from jjq.wire import flag_as_settled

SILENCE_S = 30.0  # clients ping four times per period
_POLL_S = 2.0
_MAX_RESPONSES = 100_000  # unacknowledged responses per client
_MAX_RESPONSE_BYTES = 256 << 20  # across clients; beyond it, those above their share are refused
_SHARE_BYTES = 1 << 20  # always allowed per client
_RESPONSE_BYTES = 100  # overhead per response
_ERROR_BYTES = 500  # overhead per error
_MAX_HANDLES = 10_000  # per client
_MAX_CLOSED_IDS = 10_000  # closed sessions and handles, so that late requests cannot reopen them
_BROKER_PREFIX = re.compile(r"([0-9a-f]{32}):")  # in a cluster, a session ID starts with the ID of its broker

log = logging.getLogger("jjq.server")
# The body of the running request.
envelope: ContextVar[Mapping[str, Any]] = ContextVar("envelope")
# Tells whether the client of the running action has gone.
is_cancelled: ContextVar[Callable[[], bool]] = ContextVar("is_cancelled", default=bool)


class SessionHandle(Protocol):
    def close(self) -> None: ...


@dataclass(slots=True)
class _CachedResponse:
    """The cached result of a request."""

    value: Any = None
    error: BaseException | None = None
    size: int = 0
    finished: bool = False
    acknowledged: bool = False


def trim_oldest(entries: dict[Any, Any], limit: int) -> None:
    """Remove the oldest entries beyond `limit`."""
    while len(entries) > limit:
        del entries[next(iter(entries))]


class FlightSession:
    """The state of one client. Thread-safe."""

    def __init__(
        self,
        session_id: str,
        caller: str,
        last_forgotten_request: int = 0,
        is_full: Callable[[int], bool] = lambda size: False,
    ) -> None:
        """Create a session without handles or cached responses.

        `last_forgotten_request` is the last request number of an expired session with this ID. `is_full` tells whether
        a response cache of the given size in bytes is over budget.
        """
        self.id = session_id
        self.caller = caller
        self._in_cluster = _BROKER_PREFIX.match(session_id) is not None
        self._is_full = is_full
        self.response_bytes = 0
        self._mutex = threading.Lock()
        self._answered = threading.Condition(self._mutex)
        self._handles: dict[int, SessionHandle] = {}
        self._closed_handles: dict[int, None] = {}
        self._closing_handles: set[int] = set()
        self._responses: dict[int, _CachedResponse] = {}  # by request number
        self._answered_below = 0  # the client has every response below this number
        self.highest_request = self.last_forgotten_request = last_forgotten_request
        self._running_requests = 0
        self._last_seen_at = time.monotonic()
        self._closed = False

    def __repr__(self) -> str:
        return f"<Session {self.id} of {self.caller}, {len(self._handles)} handles>"

    def __enter__(self) -> FlightSession:
        """Keep the session from expiring during a request."""
        with self._mutex:
            if self._closed:
                raise StoreClosed("this connection to the broker was closed; connect again with jjq.connect")
            self._running_requests += 1
        return self

    def __exit__(self, *_: object) -> None:
        with self._mutex:
            self._running_requests -= 1
            self._last_seen_at = time.monotonic()

    def record_activity(self) -> None:
        self._last_seen_at = time.monotonic()

    def renew(self) -> bool:
        """Record activity and return True, unless the session has been silent for so long that it may be expiring."""
        now = time.monotonic()
        if is_recent := now - self._last_seen_at < SILENCE_S / 2:
            self._last_seen_at = now
        return is_recent

    def silent_s(self) -> float:
        with self._mutex:
            return 0.0 if self._running_requests else time.monotonic() - self._last_seen_at

    def run_once(
        self,
        number: int,
        done: int,
        act: Callable[[], Any],
        fallback: Callable[[], Any] | None = None,
        waiting: Set[int] | None = None,
        lost: Set[int] = frozenset(),
    ) -> Any:
        """Run `act` once per request number, and replay its result or error on retries.

        Three arguments say which cached responses can be freed. The client has received every response below `done`. If
        `waiting` is given, the client has also received every response below `number` that is not in `waiting`. The
        responses in `lost` never arrived and must be kept, because the client will ask for them again.

        `fallback` replaces `act` for a retry whose first attempt may have run before a broker restart or session
        expiry.
        """
        with self._mutex:
            if done > self._answered_below:
                self._answered_below = done
                for old_number in [key for key in self._responses if key < done and key not in lost]:
                    self.response_bytes -= self._responses.pop(old_number).size
            if waiting is not None and self.response_bytes >= _SHARE_BYTES:
                self._release_locked(number, {*waiting, *lost})
            if number < self._answered_below and number not in lost:
                raise InvalidArgument(f"request {number} was already answered")
            self.highest_request = max(self.highest_request, number)
            response = self._responses.get(number)
            if response is not None:
                while not response.finished:
                    self._answered.wait()
                if response.acknowledged:
                    raise InvalidArgument(f"request {number} was already answered")
                if response.error is not None:
                    raise copy.copy(response.error)
                return response.value
            if len(self._responses) >= _MAX_RESPONSES or self._is_full(self.response_bytes):
                raise TooManyRequests(
                    f"this client has {len(self._responses):,} unacknowledged responses ({self.response_bytes:,} "
                    "bytes); "
                    "try again later",
                    retry_after=1.0,
                )
            response = self._responses[number] = _CachedResponse()
        size = _RESPONSE_BYTES
        try:
            value = response.value = (fallback or act)()
            size += estimate_bytes(value)
            return value
        except BaseException as error:
            response.error = error
            if isinstance(error, JjqError):
                flag_as_settled(error)
            # Cache a copy: the original's traceback keeps the request data alive.
            response.error = copy.copy(error)
            size += _ERROR_BYTES + estimate_bytes([*map(str, error.args), getattr(error, "details", None)])
            raise
        finally:
            with self._mutex:
                response.finished = True
                if self._in_cluster and isinstance(response.error, StoreError):
                    # A cluster's clients retry after an outage, and the request must then run again.
                    self._responses.pop(number, None)
                    self.last_forgotten_request = max(self.last_forgotten_request, number)
                elif number in self._responses:  # otherwise the client has abandoned it
                    response.size = size
                    self.response_bytes += size
                self._answered.notify_all()

    def _release_locked(self, number: int, waiting: Set[int]) -> None:
        """Free acknowledged responses, keeping their numbers so that the requests cannot run again."""
        for key, response in self._responses.items():
            if key < number and response.finished and not response.acknowledged and key not in waiting:
                self.response_bytes -= response.size - _RESPONSE_BYTES
                response.value = None
                response.error = None
                response.size = _RESPONSE_BYTES
                response.acknowledged = True

    def handle[HandleT: SessionHandle](
        self, number: int, kind: type[HandleT], create: Callable[[], HandleT]
    ) -> HandleT:
        """Return a handle, creating it on first use."""
        check_int(number, "handle")
        with self._mutex:
            if self._is_closed_locked(number):
                raise StoreClosed("this handle was closed; get another from the store")
            handle = self._handles.get(number)
            if handle is None and len(self._handles) >= _MAX_HANDLES:
                raise TooManyRequests(
                    f"this client has reached the limit of {_MAX_HANDLES:,} open handles; close unused subscribers and "
                    "channels",
                    retry_after=1.0,
                )
        if handle is None:
            new_handle = create()
            with self._mutex:
                if not self._is_closed_locked(number):
                    handle = self._handles.setdefault(number, new_handle)
            if handle is not new_handle:
                new_handle.close()
            if handle is None:
                raise StoreClosed("this handle was closed; get another from the store")
        if not isinstance(handle, kind):
            raise InvalidArgument(f"handle {number} is not a {kind.__name__}")
        return handle

    def find_handle(self, number: int) -> SessionHandle | None:
        return self._handles.get(number)

    def _is_closed_locked(self, number: int) -> bool:
        return self._closed or number in self._closed_handles

    def close_handle(self, number: int) -> None:
        """Close a handle and wait until it has released its locks, even if another request is already closing it."""
        check_int(number, "handle")
        with self._mutex:
            while number in self._closing_handles:
                self._answered.wait()
            self._closed_handles[number] = None
            trim_oldest(self._closed_handles, _MAX_CLOSED_IDS)
            handle = self._handles.pop(number, None)
            if handle is None:
                return
            self._closing_handles.add(number)
        try:
            handle.close()
        finally:
            with self._mutex:
                self._closing_handles.remove(number)
                self._answered.notify_all()

    def close(self) -> None:
        """Close all handles, interrupting requests that wait on them. Idempotent."""
        with self._mutex:
            self._closed = True
            handles = list(self._handles.values())
            self._handles = {}
        for handle in handles:
            try:
                handle.close()
            except Exception:  # still close the others
                log.warning("failed to close a handle of session %s", self.id, exc_info=True)


def raise_unknown_outcome() -> NoReturn:
    """Refuse to retry a non-idempotent request whose outcome is unknown."""
    raise BrokerUnavailable(
        "the broker restarted or the session expired before the response arrived; check whether the request took "
        "effect before repeating it",
        outcome="unknown",
    )


def _parse_numbers(waiting: object) -> frozenset[int]:
    if not isinstance(waiting, list) or len(waiting) > _MAX_RESPONSES:
        raise InvalidArgument(f"waiting must be a list of at most {_MAX_RESPONSES:,} request numbers")
    return frozenset(check_int(number, "waiting") for number in waiting)


class FlightSessions:
    """All sessions of a broker. A background thread expires silent ones."""

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._mutex = threading.Lock()
        self._sessions: dict[str, FlightSession] = {}
        self._ended_ids: dict[str, None] = {}
        self._expired_ids: dict[str, int] = {}  # with their highest request numbers
        self.broker = uuid.uuid4().hex  # lets clients detect a restart
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="jjq-sessions", daemon=True)
        self._thread.start()

    def __len__(self) -> int:
        return len(self._sessions)

    def get(self, session_id: str, caller: str) -> FlightSession:
        """Return a session, creating it on first use."""
        session = self._sessions.get(session_id)
        if session is not None and session.caller == caller and session.renew():
            return session  # without the mutex, for which a busy broker's threads would queue
        if not 8 <= len(session_id) <= 64:
            raise InvalidArgument("a session ID must have 8 to 64 random characters")
        if (match := _BROKER_PREFIX.match(session_id)) and match[1] != self.broker:
            # gRPC reconnects silently, and a load balancer may then choose another broker.
            raise flight.FlightUnavailableError("the session belongs to another broker")
        with self._mutex:
            session = self._sessions.get(session_id)
            if session is None:
                if session_id in self._ended_ids:
                    raise StoreClosed("this connection to the broker was closed; connect again with jjq.connect")
                if len(self._sessions) >= self._limit:
                    raise TooManyRequests(
                        f"the broker has reached max_connections ({self._limit} clients); try again later",
                        retry_after=5.0,
                    )
                session = self._sessions[session_id] = FlightSession(
                    session_id, caller, self._expired_ids.pop(session_id, 0), self._is_full
                )
            if session.caller != caller:
                raise Forbidden("this session belongs to another caller")
            session.record_activity()  # prevents expiry before the caller enters it
            return session

    def run_once(
        self,
        session: FlightSession,
        fields: Mapping[str, Any],
        act: Callable[[], Any],
        fallback: Callable[[], Any] | None = None,
    ) -> Any:
        """Run `act` at most once in a session, using the retry fields of the request body `fields`.

        `fallback` runs instead if the request is a retry whose first attempt this session cannot remember.
        """
        number = check_int(fields.get("id"), "id")
        done = check_int(fields.get("done", 0), "done")
        may_have_run = fields.get("again") and (
            fields.get("broker") != self.broker or number <= session.last_forgotten_request
        )
        waiting = None if fields.get("waiting") is None else _parse_numbers(fields["waiting"])
        lost = _parse_numbers(fields["lost"]) if "lost" in fields else frozenset()
        reset_token = envelope.set(fields)
        try:
            return session.run_once(number, done, act, fallback if may_have_run else None, waiting, lost)
        finally:
            envelope.reset(reset_token)

    def _is_full(self, cached_bytes: int) -> bool:
        """Return whether a session with `cached_bytes` of responses is above its share of a full response cache.

        This runs for every request, so it takes no lock. An approximate sum is enough.
        """
        if cached_bytes < _SHARE_BYTES:
            return False
        sessions = list(self._sessions.values())
        return (
            cached_bytes * len(sessions) > _MAX_RESPONSE_BYTES / 2
            and sum(session.response_bytes for session in sessions) > _MAX_RESPONSE_BYTES
        )

    def end(self, session_id: str) -> None:
        """Close a session at its client's request."""
        with self._mutex:
            session = self._sessions.pop(session_id, None)
            self._ended_ids[session_id] = None
            trim_oldest(self._ended_ids, _MAX_CLOSED_IDS)
        if session is not None:
            session.close()

    def _run(self) -> None:
        """Close the sessions that have been silent for too long, until the broker stops."""
        while not self._stop.wait(_POLL_S):
            with self._mutex:
                silent_sessions = [session for session in self._sessions.values() if session.silent_s() > SILENCE_S]
                for session in silent_sessions:
                    del self._sessions[session.id]
                    self._expired_ids[session.id] = session.highest_request
                trim_oldest(self._expired_ids, _MAX_CLOSED_IDS)
            for session in silent_sessions:
                log.info("client silent for %.0f s; closing %r", SILENCE_S, session)
                session.close()

    def close(self) -> None:
        self._stop.set()
        with self._mutex:
            sessions = list(self._sessions.values())
            self._sessions = {}
        for session in sessions:
            session.close()
        self._thread.join()
