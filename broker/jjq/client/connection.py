"""The connection to a broker: requests, replies, errors and reconnection."""

import contextlib
import itertools
import logging
import os
import re
import threading
import time
import uuid
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.access import outcomes
from jjq.base.backoff import Backoff, retry_limit
from jjq.base.checks import check_number
from jjq.base.forks import register_at_fork
from jjq.client.address import (
    UNREACHABLE_ADVICE,
    Address,
    broker_error_of,
    client_options,
    failure_reason,
    is_unsent,
    probe_tls,
    setting_hint,
)
from jjq.client.brokers import BrokerLink, KnownBrokers, leak
from jjq.client.consumer_streams import ConsumerStreams
from jjq.client.processes import FORK_ADVICE, prepare_for_grpc
from jjq.errors import (
    BrokerUnavailable,
    InvalidArgument,
    JjqError,
    ProtocolMismatch,
    StoreClosed,
    StoreError,
    TooManyRequests,
)

type StateCallback = Callable[[str], object]

_FIRST_PAUSE_S = 0.05
_LONGEST_PAUSE_S = 2.0
ANSWER_S = 60.0  # timeout of an action that does not wait for records
_MARGIN_S = 15.0  # added to the timeout of one that does
_PING_S = 7.0  # a broker drops a session after 30 s of silence
_PING_ANSWER_S = 5.0
_MAX_WAITING_NUMBERS = 100  # the most unanswered requests to list in a request
_WAIT_S = 5.0  # the longest wait of one request
_WAIT_MAIN_S = 1.0  # shorter in the main thread, which handles signals only between requests
# gRPC delivers batches at any address, and Arrow's query engine warns about each unaligned buffer.
_READ_OPTIONS = pa.ipc.IpcReadOptions(ensure_alignment=pa.ipc.Alignment.DataTypeSpecific)
_connections: weakref.WeakSet[Connection] = weakref.WeakSet()
log = logging.getLogger("jjq.client")


class _RequestNumber:
    """Numbers a request for the duration of a `with` block. All requests below `done` have been answered."""

    __slots__ = ("__weakref__", "_connection", "_first_attempt", "done", "id")

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._first_attempt: tuple[str, str] | None = (
            None  # the session and broker of the first attempt that may have run
        )

    def retry_fields(self, client: BrokerLink, repeated: bool) -> dict[str, Any]:
        """Returns the fields by which the broker recognises a retry of this request.

        `repeated` means that an earlier attempt may have run. The field `broker` names the broker of that attempt, and
        is empty if the attempt went to another session.
        """
        if self._first_attempt is None or not repeated:
            self._first_attempt = client.session, self._connection.broker
        session, broker = self._first_attempt
        broker = broker if session == client.session else ""
        fields = {"session": client.session, "broker": broker, "id": self.id, "done": self.done, "again": repeated}
        if self._connection._lost_replies:
            with self._connection._mutex:
                return fields | {"lost": list(self._connection._lost_replies)}
        return fields

    def __enter__(self) -> _RequestNumber:
        connection = self._connection
        with connection._mutex:
            self.id = next(connection._numbers)
            connection._unanswered_numbers[self.id] = None
            self.done = next(iter(connection._unanswered_numbers))
        return self

    def __exit__(self, *_: object) -> None:
        with self._connection._mutex:
            del self._connection._unanswered_numbers[self.id]


class LostReply:
    """A request that may have run without its reply arriving. The broker keeps the reply while this object lives."""

    def __init__(self, number: int) -> None:
        self.number = number


def _check_token(token: object) -> str:
    """Strips and checks a token without ever showing it. gRPC would report a bad one as a connection failure."""
    if not isinstance(token, str):
        raise InvalidArgument(f"token must be a str, not {type(token).__name__}")
    stripped_token = token.strip()
    if not re.fullmatch("[!-~]*", stripped_token):
        raise InvalidArgument("token contains invalid characters; pass exactly what `jjq token create` printed")
    return stripped_token


class Connection:
    """A thread-safe connection that reconnects when needed. In a cluster, it fails over to another broker."""

    def __init__(
        self,
        url: str,
        *,
        token: str | None,
        tls_ca: str | os.PathLike[str] | None,
        tls_cert: str | os.PathLike[str] | None,
        tls_key: str | os.PathLike[str] | None,
        retry_s: float,
        on_state: StateCallback | None,
    ) -> None:
        seeds = Address.parse_list(url)
        prepare_for_grpc()
        self.address = seeds[0]  # of the broker in use
        self.retry_s = check_number(retry_s, "retry_s", 0, 1e9)
        self._on_state = on_state
        self._headers = (
            [] if token is None else [(wire.TOKEN_HEADER.encode(), f"Bearer {_check_token(token)}".encode())]
        )
        self.brokers = KnownBrokers(seeds, client_options(self.address, tls_ca, tls_cert, tls_key))
        self.hello_options = self.options(_PING_ANSWER_S)  # for checking a further connection
        self._streams = ConsumerStreams(self._headers, self.hello_options)
        self.failed_over_at = float("-inf")
        self._old_sessions: list[str] = []
        self._connect_lock = threading.Lock()
        self._connect_failures = 0
        self.session = uuid.uuid4().hex
        self.broker = ""  # the ID of the broker instance that last replied; it changes on restart
        self._pid = os.getpid()
        self._mutex = threading.Lock()
        self._link: BrokerLink | None = None
        self._state = ""
        self.ping_now = False
        self._closed = threading.Event()
        self._numbers = itertools.count(1)
        self._unanswered_numbers: dict[int, None] = {}  # unanswered request numbers, ascending
        self._lost_replies: weakref.WeakValueDictionary[int, LostReply] = weakref.WeakValueDictionary()
        self.idle_callbacks: list[Callable[[], None]] = []  # called periodically to free unused resources
        self.fork_callbacks: list[Callable[[], None]] = []  # called in a forked child
        _connections.add(self)

    def __repr__(self) -> str:
        return f"<Connection to {self.address} {self._state or 'not yet made'}>"

    def ask(self, name: str, /, *, answer_s: float = ANSWER_S, **args: Any) -> Any:
        """Runs a read-only action, which is safe to repeat."""
        return self.call_with_retries(lambda client, _: client.action(name, {"args": args}, self.options(answer_s)))

    def ask_on_stream(self, name: str, /, *, answer_s: float = ANSWER_S, **args: Any) -> Any:
        """Runs a frequent read-only action, on a consumer's stream unless the broker refuses one."""

        def send(client: BrokerLink, _: bool) -> Any:
            reply = self._streams.send(client, name, wire.encode_action({"args": args}), answer_s)
            if reply is None:
                return client.action(name, {"args": args}, self.options(answer_s))
            return wire.decode(reply)

        return self.call_with_retries(send)

    def act(
        self,
        name: str,
        /,
        *,
        wait_s: float = 0.0,
        answer_s: float = ANSWER_S,
        once: bool = False,
        envelope: dict[str, Any] | None = None,
        **args: Any,
    ) -> Any:
        """Runs an action that the broker deduplicates within this session. It may wait `wait_s` seconds for records.

        A restarted broker cannot deduplicate a resent action, and runs it again. With `once`, BrokerUnavailable is
        raised instead. `envelope` has further fields of the request's body.
        """
        with self.next_request_number() as number:
            body = {"args": args, "once": once, **(envelope or {})}
            return self._send(name, body, number, number.id, wait_s + _MARGIN_S if wait_s else answer_s)

    def take(
        self,
        name: str,
        args: dict[str, Any],
        wait_s: float,
        store_reply: Callable[[Any], object],
        lost_replies: list[LostReply],
    ) -> None:
        """Runs a deduplicated action that consumes records on the broker, and passes its reply to `store_reply`.

        If the call fails before the reply is stored, the request joins `lost_replies`. The next call then fetches that
        reply instead of consuming more.
        """
        with self.next_request_number() as number:
            with self._mutex:
                request = lost_replies.pop(0) if lost_replies else LostReply(number.id)
            try:
                answer_s = wait_s + _MARGIN_S if wait_s else ANSWER_S
                store_reply(self._send(name, {"args": args}, number, request.number, answer_s))
            except BaseException as error:
                # A request that the broker rejects as invalid has no reply to fetch.
                is_final_error = isinstance(error, JjqError) and (error._settled or isinstance(error, InvalidArgument))
                if not is_final_error:
                    with self._mutex:
                        self._lost_replies[request.number] = request
                        lost_replies.append(request)
                raise
            with self._mutex:
                self._lost_replies.pop(request.number, None)

    def _send(self, name: str, body: dict[str, Any], number: _RequestNumber, request: int, answer_s: float) -> Any:
        """Sends an action with retries, and returns its reply. `request` is `number.id`, or a lost reply's number."""
        if len(waiting_numbers := list(self._unanswered_numbers)) <= _MAX_WAITING_NUMBERS:
            body["waiting"] = waiting_numbers  # lets the broker drop other saved replies during a long wait

        def send(client: BrokerLink, repeated: bool) -> Any:
            message = body | number.retry_fields(client, repeated) | {"id": request}
            if name not in wire.STREAMED_ACTIONS:
                return client.action(name, message, self.options(answer_s))
            if (reply := self._streams.send(client, name, wire.encode_action(message), answer_s)) is not None:
                return wire.decode(reply)
            call_link = client.link_for_consumer(number, self.hello_options)
            try:
                return call_link.action(name, message, self.options(answer_s))
            finally:
                call_link.consumer_calls.discard(number)

        return self.call_with_retries(send, read_only=False, repeatable=not body.get("once"))

    def grant_credit(self, credit: list[Any], wait_s: float) -> bytes | None:
        """Grants credit for one live delivery, and returns its encoded records, or None if live delivery has ended."""
        return self.call_with_retries(
            lambda client, _: self._streams.send(
                client, wire.CREDIT, wire.encode([client.session, *credit]), wait_s + _MARGIN_S
            )
        )

    def tell(self, name: str, /, **args: Any) -> None:
        """Sends a cleanup action once and ignores failures; the broker also cleans up when the session expires."""
        with self._mutex:
            client = self._link
        if client is not None and not self.closed and os.getpid() == self._pid:
            self._send_once(client, name, args)

    def _send_once(self, client: BrokerLink, name: str, args: dict[str, Any]) -> None:
        with contextlib.suppress(flight.FlightError, pa.ArrowException, OSError):
            client.action(name, {"args": args, "session": client.session}, self.options(_PING_ANSWER_S))

    def next_request_number(self) -> _RequestNumber:
        """Allocates the next request number."""
        return _RequestNumber(self)

    def wait_s(self, remaining_s: float | None, *, in_thread: bool = False) -> float:
        """Returns how long the next request may wait for records. With `in_thread`, another thread sends it."""
        max_s = _WAIT_S if in_thread or threading.current_thread() is not threading.main_thread() else _WAIT_MAIN_S
        return max_s if remaining_s is None else min(max_s, remaining_s)

    def waits(self, seconds: float | None, *, in_thread: bool = False) -> Iterator[float]:
        """Splits a timeout into the waits of successive requests, which may end early. Yields at least once."""
        deadline = None if seconds is None else time.monotonic() + seconds
        while True:
            yield self.wait_s(None if deadline is None else max(0.0, deadline - time.monotonic()), in_thread=in_thread)
            if deadline is not None and time.monotonic() >= deadline:
                return

    def options(self, timeout: float | None = None) -> flight.FlightCallOptions:
        return flight.FlightCallOptions(timeout=timeout, headers=self._headers, read_options=_READ_OPTIONS)

    def call_with_retries[Answer](
        self, act: Callable[[BrokerLink, bool], Answer], *, read_only: bool = True, repeatable: bool = True
    ) -> Answer:
        """Calls `act(client, repeated)`, retrying after connection failures. `read_only` means that it changes nothing.

        `repeated` means that an earlier attempt may have reached a broker.

        In a cluster, a `repeatable` request is also retried while its broker cannot reach the database or the bucket.
        """
        deadline: float | None = None
        backoff = Backoff(_FIRST_PAUSE_S, _LONGEST_PAUSE_S, jitter=True)
        repeated = False
        while True:
            self._check_open_after(sent=repeated and not read_only)
            client = None
            try:
                client = self._get_link()
                answer = act(client, repeated)
                self._set_state("connected")
                return answer
            except (flight.FlightError, pa.ArrowException, OSError) as error:
                broker_error = broker_error_of(error)
                # If the client has failed over and retired this attempt's session, the request is resent.
                is_retired = (
                    isinstance(broker_error, StoreClosed) and client is not None and client.session != self.session
                )
                # If another release has taken a broker's place, the rest of its cluster may still serve this client.
                is_replaced = (
                    isinstance(broker_error, ProtocolMismatch) and client is not None and self.brokers.clustered
                )
                if broker_error is not None and not (is_retired or is_replaced):
                    self._set_state("connected")
                    if repeatable and self.is_outage(broker_error):
                        deadline = deadline or time.monotonic() + self.retry_s
                        may_have_run = (repeated or broker_error.outcome is not None) and not read_only
                        caller_deadline = retry_limit.deadline_for(may_have_run=may_have_run)
                        if time.monotonic() + (pause := backoff.next()) < min(deadline, caller_deadline):
                            repeated = repeated or broker_error.outcome is not None
                            self._closed.wait(pause)
                            self.ping()  # leaves the broker if it has dropped out of the cluster
                            continue
                    if (
                        read_only
                        or broker_error._settled
                        or not (repeated or isinstance(error, flight.FlightInternalError))
                    ):
                        raise broker_error from None
                    # This error says nothing about an attempt whose reply was lost. Only a resend under the same
                    # request number is safe, so the caller must not retry.
                    if isinstance(broker_error, TooManyRequests) and time.monotonic() + broker_error.retry_after < (
                        deadline or 0
                    ):
                        self._closed.wait(broker_error.retry_after)
                        continue
                    raise outcomes.as_unknown_error(broker_error) from None
                failure = error
            self.drop_link(client)
            repeated = repeated or not (client is None or is_replaced or is_unsent(failure))
            self._check_open_after(sent=repeated and not read_only)
            if isinstance(failure, pa.ArrowNotImplementedError):
                raise BrokerUnavailable(f"the server at {self.address} is not a jjq broker") from failure
            now = time.monotonic()
            hint = setting_hint(failure, self.address)
            if deadline is None:
                deadline = now + self.retry_s
                hint = hint or ("" if self.broker else probe_tls(failure, self.address))
                now = time.monotonic()
            pause = backoff.next()
            may_have_run = repeated and not read_only
            is_misconfigured = hint and not self.broker  # retrying cannot fix a wrong setting
            if now + pause > min(deadline, retry_limit.deadline_for(may_have_run=may_have_run)) or is_misconfigured:
                caveat = "; the request may have been executed" if may_have_run else ""
                raise BrokerUnavailable(
                    f"the broker at {self.brokers} cannot be reached ({failure_reason(failure)}){caveat}; "
                    f"{hint or UNREACHABLE_ADVICE[self.address.tls]}",
                    outcome="unknown" if may_have_run else "not done",
                ) from failure
            log.info(
                "the connection to %s was lost (%s); trying again in %.2f s",
                self.address,
                failure_reason(failure),
                pause,
            )
            self._closed.wait(pause)

    def _check_open_after(self, *, sent: bool) -> None:
        """Raises if the connection is closed. With `sent`, a write is unanswered, so its outcome is unknown."""
        try:
            self.check_open()
        except StoreClosed as error:
            if sent:
                raise outcomes.as_unknown_error(error) from None
            raise

    def is_outage(self, error: JjqError) -> bool:
        """Whether a broker of a cluster reports a temporary failure of its database or bucket."""
        is_temporary = error.retryable or error.outcome == "unknown"
        return self.brokers.clustered and isinstance(error, StoreError) and is_temporary

    def _get_link(self) -> BrokerLink:
        """Returns the current link, connecting first if there is none. Only one thread connects at a time."""
        self.check_open()
        if (client := self._link) is not None:
            return client
        earlier_failures = self._connect_failures
        with self._connect_lock:
            self.check_open()
            if (client := self._link) is not None:
                return client
            if self.brokers.clustered and self._connect_failures != earlier_failures:
                # Share the attempt that failed during the wait, so that timeouts do not add up.
                raise flight.FlightUnavailableError("no broker responds")
            try:
                return self._switch_to(*self.brokers.connect(self.options(_PING_ANSWER_S)))
            except flight.FlightError, pa.ArrowException, OSError:
                self._connect_failures += 1
                raise

    def greet(self) -> dict[str, Any]:
        """Makes the first request, and returns the broker's description of itself."""

        def hello(client: BrokerLink, _: bool) -> dict[str, Any]:
            reply = client.hello(self.options(ANSWER_S))
            self.brokers.record_first_broker(client.address, reply)
            self._switch_to(client, reply["broker"])
            return reply

        return self.call_with_retries(hello)

    def _switch_to(self, client: BrokerLink, broker: str | None) -> BrokerLink:
        """Makes `client` the current link, and returns it.

        Each change of broker starts a new session, because an earlier session on that broker has stale positions.
        """
        if self.brokers.clustered and broker is not None and not self.session.startswith(broker):
            had_cluster_session = ":" in self.session
            if had_cluster_session:
                log.info("failing over from %s to %s", self.address, client.address)
                self.failed_over_at = time.monotonic()
                self._old_sessions = [*self._old_sessions[-7:], self.session]
            self.session = f"{broker}:{os.urandom(12).hex()}"
        client.session, self.address, self.broker = self.session, client.address, broker or self.broker
        # The previous brokers may still run, and hold this client's subscribers and deliveries.
        if self._old_sessions:
            self._send_once(client, "retire_sessions", {"sessions": self._old_sessions})
        self._link = client
        return client

    def drop_link(self, client: BrokerLink | None) -> None:
        """Discards a failed link, so that the next request reconnects."""
        with self._mutex:
            if self._link is not client:
                return
            self._link = None
        self._set_state("reconnecting")

    def _set_state(self, state: str) -> None:
        if self._state == state:
            return
        with self._mutex:
            if self._state in (state, "closed"):
                return
            if self._state == "reconnecting" and state == "connected":
                self.ping_now = True
            self._state = state
        if self._on_state is not None:
            try:
                self._on_state(state)
            except Exception:
                log.exception("a connection's on_state callback failed")

    def _after_fork(self) -> None:
        self._mutex = threading.Lock()
        client = self._link
        self._link = None
        leak((client, self.brokers))
        for callback in self.fork_callbacks:
            callback()

    def start_heartbeat(self) -> None:
        """Starts the heartbeat that keeps the session alive and detects a lost broker."""
        threading.Thread(
            target=_keep_alive, args=(weakref.ref(self), self._closed), name="jjq-alive", daemon=True
        ).start()

    def ping(self) -> None:
        """Runs the idle callbacks and pings the broker. Drops the link if the broker or its database is unreachable."""
        for callback in self.idle_callbacks:
            callback()
        client = None
        try:
            client = self._get_link()
            reply = client.action("ping", {"args": {}, "session": client.session}, self.options(_PING_ANSWER_S))
            self._streams.is_offered = True
            if not self.brokers.clustered:
                self.broker = reply["broker"]
            elif not self.brokers.update_cluster(client.address, reply):
                self.drop_link(client)
                return
            self._set_state("connected")
        except JjqError:
            return
        except (flight.FlightError, pa.ArrowException, OSError) as error:
            if broker_error_of(error) is None:
                self.drop_link(client)

    def check_open(self) -> None:
        if self._closed.is_set():
            raise StoreClosed(f"the connection to {self.address} was closed; connect again with jjq.connect")
        if os.getpid() != self._pid:
            raise StoreClosed(f"the connection to {self.address} belongs to the parent process; {FORK_ADVICE}")

    @property
    def closed(self) -> bool:
        return self._closed.is_set()

    def close(self) -> None:
        """Ends the session if the broker is reachable, and closes. Safe to repeat."""
        with self._mutex:
            if self._closed.is_set():
                return
            self._closed.set()
            client = self._link
            self._link = None
        if os.getpid() == self._pid:
            self._streams.close()
            if client is not None:
                self._send_once(client, "close_session", {})
            self.brokers.close()
        self._set_state("closed")


def _after_fork_in_child() -> None:
    for connection in list(_connections):
        connection._after_fork()


register_at_fork(after_in_child=_after_fork_in_child)


def _keep_alive(reference: weakref.ref[Connection], closed: threading.Event) -> None:
    """Runs the heartbeat thread until the connection is closed or garbage-collected."""
    due_at = time.monotonic() + _PING_S
    while not closed.wait(0.5):
        connection = reference()
        if connection is None:
            return
        if time.monotonic() >= due_at or connection.ping_now:
            connection.ping_now = False
            connection.ping()
            due_at = time.monotonic() + _PING_S
        else:
            for callback in connection.idle_callbacks:
                callback()
        del connection
