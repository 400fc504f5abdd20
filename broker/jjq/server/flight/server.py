"""The Flight server: authenticates requests, dispatches them to actions and streams, and encodes errors."""

import contextlib
import logging
import os
import socket
import stat
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.base.checks import short_repr
from jjq.errors import Forbidden, InvalidArgument, JjqError, StoreClosed, Unauthorized
from jjq.format.codec import compact_slice
from jjq.server.auth.guard import Guard
from jjq.server.counters import ConcurrencyLimit, RequestCounters
from jjq.server.flight import (  # noqa: F401
    channels,
    groups,
    jobs,
    naming,
    objects,
    pipes,
    planning,
    redacting,
    subscribers,
    table_tickets,
    writer_positions,
)
from jjq.server.flight.actions import ACTIONS, FlightCall, FlightState, argument_names, report_error, run_action
from jjq.server.flight.cluster import split_ticket
from jjq.server.flight.sessions import is_cancelled, raise_unknown_outcome
from jjq.server.flight.streams import FlightUpload, plan_read, put, read
from jjq.server.operations.internals import describe_existing
from jjq.server.operations.limits import check_limit
from jjq.server.protocols import ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.store import Store
from jjq.system import platform

_TOKEN = "token"  # noqa: S105 - the middleware's name
_ERROR_CLASSES = {Unauthorized: flight.FlightUnauthenticatedError, Forbidden: flight.FlightUnauthorizedError}
_DISCONNECT_S = 5.0  # time for requests to end after their connections are closed
# pyarrow sends errors from these methods with a traceback and local paths, so the middleware refuses them first.
_NOT_SERVED = {
    flight.FlightMethod.GET_SCHEMA: "GetSchema is not supported; GetFlightInfo returns the schema",
    flight.FlightMethod.DO_EXCHANGE: "DoExchange is not supported; see ListActions",
}
log = logging.getLogger("jjq.server")


class FlightServer:
    """Serves a store over Flight until it is stopped."""

    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        ended: Callable[[], object] = lambda: None,
        peers: Mapping[str, ProtocolServer] | None = None,
    ) -> None:
        """Create the server without starting it. `ended` is called if the server exits unexpectedly."""
        self.requests = RequestCounters()
        self._store = store
        self._settings = settings
        self._guard = guard
        self._on_exit = ended
        self._state: FlightState | None = None
        self._server: _Server | None = None

    def start(self) -> int:
        """Serve in background threads and return the port. Raises OSError if it cannot listen."""
        settings = self._settings
        host = f"[{settings.host}]" if ":" in settings.host else settings.host
        tls: dict[str, Any] = {}
        if settings.tls_cert is not None and settings.tls_key is not None:
            tls["tls_certificates"] = [(settings.tls_cert.read_bytes(), settings.tls_key.read_bytes())]
            if settings.tls_client_ca is not None:
                tls |= {"verify_client": True, "root_certificates": settings.tls_client_ca.read_bytes()}
        state = FlightState(self._store, settings, self._guard, self.requests)
        try:
            self._server = _Server(f"grpc{'+tls' if tls else ''}://{host}:{settings.flight_port}", state, tls)
        except (pa.ArrowException, OSError) as error:
            state.sessions.close()
            _check_port_free(settings.host, settings.flight_port)
            raise OSError(str(error)) from error
        self._state = state
        if settings.shared_core:
            state.shared_core.start()
        if state.cluster is not None:
            state.cluster.end_session = state.sessions.end
        threading.Thread(target=self._watch, args=(self._server,), name="jjq-flight-watch", daemon=True).start()
        return int(self._server.port)

    @property
    def session_count(self) -> int:
        return 0 if self._state is None else len(self._state.sessions)

    def _watch(self, server: _Server) -> None:
        server.wait()
        if self._server is server:
            log.error("the Flight server ended")
            self._on_exit()

    def stop(self, grace: float) -> None:
        """Tell waiting clients to retry, and give running requests `grace` seconds. Idempotent."""
        server = self._server
        self._server = None
        if server is None or self._state is None:
            return
        self._state.stopping = True
        self._state.shared_core.stop()
        self._state.sessions.close()
        # shutdown() waits for every request, so a silent client would block it forever.
        port = int(server.port)
        stop_thread = threading.Thread(target=server.shutdown, name="jjq-flight-stop", daemon=True)
        stop_thread.start()
        stop_thread.join(grace)
        if stop_thread.is_alive():
            log.warning("disconnecting Flight clients that did not finish within %.1f s", grace)
            _disconnect_clients(port)
            stop_thread.join(_DISCONNECT_S)


def _check_port_free(host: str, port: int) -> None:
    """Raise the OSError behind a failed bind, which gRPC does not report."""
    family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
    socket.create_server((host, port), family=family).close()


def _disconnect_clients(port: int) -> None:
    """Shut down this process's connections on a port.

    pyarrow has no call for this, and an open connection keeps the process from exiting.
    """
    for number in platform.open_descriptors():
        with contextlib.suppress(OSError):
            if not stat.S_ISSOCK(os.fstat(number).st_mode):
                continue
            with socket.socket(fileno=os.dup(number)) as sock:
                if sock.family in (socket.AF_INET, socket.AF_INET6) and sock.getsockname()[1] == port:
                    sock.getpeername()  # raises for the listening socket
                    sock.shutdown(socket.SHUT_RDWR)


class _TokenMiddleware(flight.ServerMiddleware):  # type: ignore[misc] # pyarrow has no types
    def __init__(self, token: str | None) -> None:
        self.token = token


class _TokenMiddlewareFactory(flight.ServerMiddlewareFactory):  # type: ignore[misc]
    """Extracts the token. Handlers authenticate it, because only they can return structured errors."""

    def start_call(self, info: Any, headers: dict[str, list[Any]]) -> _TokenMiddleware:
        is_stream = wire.STREAM_HEADER in headers and info.method == flight.FlightMethod.DO_EXCHANGE
        if info.method in _NOT_SERVED and not is_stream:
            raise flight.FlightServerError(_NOT_SERVED[info.method])
        header = next(iter(headers.get(wire.TOKEN_HEADER, [])), "")
        text = header.decode(errors="replace") if isinstance(header, bytes) else str(header)
        return _TokenMiddleware(text.removeprefix("Bearer ").strip() or None)


class _Server(flight.FlightServerBase):  # type: ignore[misc]
    def __init__(self, location: str, state: FlightState, tls: dict[str, Any]) -> None:
        self._state = state
        self._stream_slots = ConcurrencyLimit(state.settings.max_subscriptions, "max_subscriptions", retry_after=1.0)
        super().__init__(location, middleware={_TOKEN: _TokenMiddlewareFactory()}, **tls)

    def _begin_call(self, context: flight.ServerCallContext, size: int = 0) -> FlightCall:
        """Authenticate a request and check its size before it is parsed."""
        if self._state.stopping:
            raise flight.FlightUnavailableError("the broker is stopping")
        token = context.get_middleware(_TOKEN)
        caller = self._state.guard.caller(None if token is None else token.token)
        check_limit("the request", size, self._state.settings.max_request_bytes, "max_request_bytes")
        return FlightCall(self._state, caller)

    @contextlib.contextmanager
    def _count_request(self, operation: str) -> Iterator[None]:
        """Count a request, and convert its errors to Flight errors without tracebacks or local paths."""
        started_at = time.perf_counter()
        outcome_code = "cancelled"  # remains if the client abandons a stream
        self._state.requests.begin(operation)
        try:
            yield
            outcome_code = "ok"
        except flight.FlightError as error:
            outcome_code = "cancelled" if isinstance(error, flight.FlightCancelledError) else "unavailable"
            raise
        except JjqError as error:
            outcome_code = error.code
            if self._state.stopping and isinstance(error, StoreClosed):
                raise flight.FlightUnavailableError("the broker is stopping") from None
            body = report_error(error, self._state)
            error_class = _ERROR_CLASSES.get(type(error), flight.FlightServerError)
            raise error_class(body["message"], extra_info=wire.encode(body)) from None
        except Exception:
            outcome_code = "internal"
            log.exception("Flight request failed")
            body = report_error(JjqError("internal error; see the broker's log"), self._state)
            raise flight.FlightInternalError(body["message"], extra_info=wire.encode(body)) from None
        finally:
            self._state.requests.end(operation, outcome_code, time.perf_counter() - started_at)

    def do_action(self, context: flight.ServerCallContext, action: flight.Action) -> list[flight.Result]:
        return [flight.Result(self._answer(context, action.type, action.body))]

    def do_exchange(
        self,
        context: flight.ServerCallContext,
        descriptor: flight.FlightDescriptor,
        reader: flight.MetadataRecordBatchReader,
        writer: flight.MetadataRecordBatchWriter,
    ) -> None:
        """Serve a consumer's stream. Each request gets one reply, which also carries any error."""
        # If the stream is refused, it just ends. The client continues with actions, which can report the reason.
        with (
            contextlib.suppress(StopIteration, JjqError, flight.FlightError, pa.ArrowException, OSError),
            self._stream_slots,
            self._state.shared_core.include_thread(),
        ):
            call = self._begin_call(context)
            while (message := reader.read_chunk().app_metadata) is not None:
                writer.write_metadata(self._reply(context, call, message.to_pybytes()))

    def _reply(self, context: flight.ServerCallContext, call: FlightCall, message: bytes) -> bytes:
        """Answer one message of a consumer's stream with a status byte, followed by the result or error.

        The message is the name of an action or `wire.CREDIT`, a newline, and the encoded body.
        """
        head, _, body = message.partition(b"\n")
        try:
            if (name := head.decode(errors="replace")) != wire.CREDIT:
                return wire.RESULT + self._answer(context, name, body)
            with self._count_request("poll"):
                return subscribers.deliver_live(call, body)
        except flight.FlightUnavailableError:
            return wire.STOPPING
        except flight.FlightError as error:
            status = wire.CRASHED if isinstance(error, flight.FlightInternalError) else wire.FAILED
            return status + bytes(error.extra_info)

    def _answer(self, context: flight.ServerCallContext, name: str, data: bytes | pa.Buffer) -> bytes:
        """Authenticate and run the action `name` with the encoded body `data`, and return its encoded result."""
        with self._count_request(name if name in ACTIONS else "unknown"):
            call = self._begin_call(context, len(data))
            with self._state.guard.memory.new_reservation() as memory:
                memory.grow(len(data))
                memory.admit()
                body = wire.decode(data) if len(data) else {}
                reset_token = is_cancelled.set(context.is_cancelled)
                try:
                    return self._run_action(call, name, body)
                except Exception as error:
                    call.caller.audit_failure(error)
                    raise
                finally:
                    is_cancelled.reset(reset_token)

    def _run_action(self, call: FlightCall, name: str, body: Any) -> bytes:
        """Run an action whose body is either its arguments, or `args` with session and retry fields.

        Return the encoded result, which is also the form in which the session keeps it for a retry.
        """
        if not isinstance(body, dict):
            raise InvalidArgument(f"the body of {name} must be an object, not {short_repr(body)}")

        args = body.get("args", body)
        if not isinstance(args, dict):
            raise InvalidArgument(f"the arguments of {name} must be an object")
        args = wire.check_protocol(args, is_required="args" in body)

        def act() -> bytes:
            return wire.encode(run_action(name, call, args))

        session = body.get("session") if "args" in body else None
        if session is None:
            return act()
        if not isinstance(session, str):
            raise InvalidArgument("session must be a random string chosen by the client")
        sessions = self._state.sessions
        call.session = sessions.get(session, call.caller.name)
        if name == "close_session":
            return act()
        with call.session:
            if body.get("id") is None:
                return act()
            call.is_resent = bool(body.get("again"))
            fallback = raise_unknown_outcome if body.get("once") else None
            reply: bytes = sessions.run_once(call.session, body, act, fallback)
            return reply

    def list_actions(self, context: flight.ServerCallContext) -> list[tuple[str, str]]:
        with self._count_request("list_actions"):
            self._begin_call(context)
            return [
                (name, f"({', '.join(argument_names(handler))}) {' '.join((handler.__doc__ or '').split())}".strip())
                for name, handler in ACTIONS.items()
            ]

    def list_flights(self, context: flight.ServerCallContext, criteria: bytes) -> Iterator[flight.FlightInfo]:
        with self._count_request("list_flights"):
            call = self._begin_call(context)
            topics = [topic for topic in call.store.topics() if call.can("read", topic.name)]
            return iter(
                # Damaged topics are left out, because ListFlights cannot report damage. GetFlightInfo reports it.
                describe_existing(
                    topics,
                    lambda topic: self._build_flight_info(call, flight.FlightDescriptor.for_path(topic.name)),
                    [],
                )
            )

    def get_flight_info(
        self, context: flight.ServerCallContext, descriptor: flight.FlightDescriptor
    ) -> flight.FlightInfo:
        with self._count_request("get_flight_info"):
            return self._build_flight_info(self._begin_call(context, len(descriptor.command or b"")), descriptor)

    def _build_flight_info(self, call: FlightCall, descriptor: flight.FlightDescriptor) -> flight.FlightInfo:
        schema, ticket, sharded = plan_read(call, descriptor)
        rows = sum(extent.end - extent.start for extent in ticket.ranges)
        # An endpoint without locations refers to this server.
        endpoints = [
            flight.FlightEndpoint(shard.pack(), [url.replace("jjq", "grpc", 1)] if url else [])
            for url, shard in (split_ticket(call, ticket) if sharded else [(None, ticket)])
        ]
        return flight.FlightInfo(schema, descriptor, endpoints, rows, -1)

    def do_get(self, context: flight.ServerCallContext, ticket: flight.Ticket) -> flight.GeneratorStream:
        with self._count_request("do_get"):
            call = self._begin_call(context, len(ticket.ticket))
            message = wire.decode(ticket.ticket)
            fields = wire.check_protocol(message) if isinstance(message, dict) else {}
            if fields.keys() == {"object"}:
                schema, batches = objects.read(call, fields["object"])
            elif "table" in fields:
                schema, batches = table_tickets.read(call, fields)
            elif fields.keys() == {"staged_keys"}:
                schema, batches = table_tickets.read_staged_keys(call, fields["staged_keys"])
            else:
                schema, batches = read(call, wire.Ticket.unpack(ticket.ticket))
            return flight.GeneratorStream(schema, self._stream_batches(batches))

    def _stream_batches(self, batches: Iterator[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        with self._count_request("do_get_batches"):
            yield from map(compact_slice, batches)

    def do_put(
        self,
        context: flight.ServerCallContext,
        descriptor: flight.FlightDescriptor,
        reader: flight.MetadataRecordBatchReader,
        writer: flight.FlightMetadataWriter,
    ) -> None:
        with self._count_request("do_put"):
            call = self._begin_call(context, len(descriptor.command or b""))
            with call.state.upload_slot(), self._state.guard.memory.new_reservation() as memory:
                put(call, descriptor, FlightUpload(call, reader, writer, memory))
