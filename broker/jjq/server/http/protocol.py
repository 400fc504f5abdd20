"""Extends uvicorn's HTTP/1 protocol with limits, JSON errors, declined upgrades and HTTP/1.0 streaming."""

import asyncio
import contextlib
import functools
import json
import logging
import math
import socket
import struct
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, NamedTuple

import httptools
from uvicorn.protocols.http.httptools_impl import HttpToolsProtocol, RequestResponseCycle

log = logging.getLogger("jjq.server.http")

HEADER_BYTES = 64 << 10  # the request line and all headers
_HEADERS_S = 30.0  # time to receive them
_CLOSE_S = 5.0  # time for a client to read the end of a closing response
_GRACE_MARGIN_S = 0.5  # uvicorn logs an error if a connection outlasts the grace period of a shutdown
_STALLED_S = 90.0  # disconnect a client that reads nothing for this long; event streams have a shorter limit
_LINGER_S = 1.0  # time for a refused client to finish sending and read the response
_MAX_LINGERING = 100
_DRAIN_S = 30.0  # total time for discarding the rest of a body after an early response
_DRAIN_IDLE_S = 5.0  # draining ends sooner when the client stops sending


def encode_refusal(status: int, code: str, message: str) -> bytes:
    """Build a complete error response outside the ASGI application."""
    return _final_response(status, {"code": code, "message": message, "retryable": status == 503})


def _final_response(status: int, content: dict[str, Any]) -> bytes:
    body = json.dumps(content).encode()
    head = (
        f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\ncontent-type: application/json\r\n"
        f"content-length: {len(body)}\r\nconnection: close\r\n\r\n"
    )
    return head.encode() + body


class _ResponseTransport(NamedTuple):
    """The transport methods that uvicorn's responses call, so that the connection can intercept `close`."""

    write: Callable[[bytes], None]
    is_closing: Callable[[], bool]
    close: Callable[[], None]


class HttpConnection(HttpToolsProtocol):
    """One client connection."""

    # Set by each server's subclass.
    max_connections: int
    counters: Any
    lingering: set[HttpConnection]  # refused but not yet closed

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        super().connection_made(transport)
        self._encrypted = transport.get_extra_info("sslcontext") is not None
        self._head_bytes = 0
        self._alarm: asyncio.TimerHandle | None = self.loop.call_later(_HEADERS_S, self._on_header_timeout)
        self._stall_timer: asyncio.TimerHandle | None = None
        self._drain_until: float | None = None
        self._close_delimited = False
        self._over_limit = len(self.connections) - len(self.lingering) > self.max_connections
        # Wait briefly for the request before refusing a connection over the limit, because it may be a liveness probe.
        if self._over_limit and len(self.lingering) < _MAX_LINGERING:
            self.lingering.add(self)
            self._cancel_alarm()
            self._alarm = self.loop.call_later(_LINGER_S, self._answer_over_limit)
        elif self._over_limit:
            self._answer_over_limit()

    def _answer_over_limit(self, request: bytes = b"") -> None:
        """Refuse a connection beyond max_connections, unless `request` is a liveness probe.

        A probe gets a success, because otherwise a broker that is merely busy would be restarted.
        """
        self._over_limit = False
        if self.transport.is_closing():
            return
        self.lingering.discard(self)
        if request.startswith(b"GET /livez "):
            self._end_with(_final_response(200, {"status": "ok"}))
        else:
            self.counters.refused_connections += 1
            self._end_with(
                encode_refusal(503, "too_many_connections", "the broker has reached max_connections; retry later")
            )

    def shutdown(self) -> None:
        """Close the connection at shutdown. An idle TLS client may never confirm the close, so it is aborted."""
        super().shutdown()
        if self._encrypted and self._is_idle():
            grace_s = self.config.timeout_graceful_shutdown or math.inf
            self.loop.call_later(min(_CLOSE_S, grace_s - _GRACE_MARGIN_S), self.transport.abort)

    def connection_lost(self, exc: Exception | None) -> None:
        self._cancel_alarm()
        self._cancel_stall_timer()
        self.lingering.discard(self)
        super().connection_lost(exc)

    def pause_writing(self) -> None:
        super().pause_writing()
        self._start_stall_timer(self.transport.get_write_buffer_size())

    def resume_writing(self) -> None:
        super().resume_writing()
        self._cancel_stall_timer()

    def _start_stall_timer(self, unread_bytes: int) -> None:
        self._stall_timer = self.loop.call_later(_STALLED_S, self._check_progress, unread_bytes)

    def _check_progress(self, previous_bytes: int) -> None:
        """Disconnect a client that has stopped reading, because its response stays in memory."""
        unread_bytes = self.transport.get_write_buffer_size()
        if unread_bytes < previous_bytes:
            self._start_stall_timer(unread_bytes)
            return
        self.counters.slow_clients += 1
        log.warning("disconnecting a stalled client with %d bytes unread", unread_bytes)
        self.transport.abort()

    def _cancel_stall_timer(self) -> None:
        if self._stall_timer is not None:
            self._stall_timer.cancel()
            self._stall_timer = None

    def data_received(self, data: bytes | memoryview) -> None:
        data = bytes(data)
        if self._over_limit:
            self._answer_over_limit(data)
        if self._is_ending():
            return
        if self._drain_until is not None:
            self._keep_draining(self._drain_until)
            return
        if self._alarm is None and self._is_idle():
            self._alarm = self.loop.call_later(_HEADERS_S, self._on_header_timeout)
        # The parser buffers incomplete headers, including trailers and those of pipelined requests, so everything
        # between two bodies counts towards the limit.
        while data and not self._is_ending():
            room = HEADER_BYTES - self._head_bytes
            if room == 0:
                self._refuse(431, "the request line and headers exceed 64 KiB")
                return
            chunk, data = (data, b"") if len(data) <= room else (data[:room], data[room:])
            self._head_bytes += len(chunk)
            data = self._parse(chunk) + data

    def _parse(self, data: bytes) -> bytes:
        """Feeds the parser and returns the bytes that are still to be parsed."""
        self._unset_keepalive_if_required()
        try:
            self.parser.feed_data(data)
        except httptools.HttpParserError:
            self._refuse(400, "malformed HTTP request")
        except httptools.HttpParserUpgrade as upgrade:
            return self._decline_upgrade() + data[upgrade.args[0] :]
        return b""

    def _decline_upgrade(self) -> bytes:
        """Resets the parser and returns the request's head without its Upgrade header (RFC 9110, section 7.8).

        httptools assumes that every upgrade is accepted and skips the body, so the request must be parsed again.
        """
        headers = [b"%b:%b\r\n" % (name, value) for name, value in self.headers if name != b"upgrade"]
        if len(headers) == len(self.headers):  # httptools also reports CONNECT as an upgrade
            self._refuse(400, "CONNECT is not supported; the broker is not a proxy")
            return b""
        line = b"%b %b HTTP/%b\r\n" % (self.parser.get_method(), self.url, self.parser.get_http_version().encode())
        self.parser = httptools.HttpRequestParser(self)
        self.parser.set_dangerous_leniencies(lenient_data_after_close=True)  # as uvicorn configures its parser
        return b"".join([line, *headers, b"\r\n"])

    def _is_ending(self) -> bool:
        return self.transport.is_closing() or self in self.lingering

    def _is_idle(self) -> bool:
        cycle: Any = self.cycle  # None before the first request, despite its annotation
        return cycle is None or bool(cycle.response_complete)

    def on_body(self, body: bytes) -> None:
        self._head_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._head_bytes = 0
        if not self.parser.should_upgrade():
            super().on_message_complete()

    def on_headers_complete(self) -> None:
        self._cancel_alarm()
        self._head_bytes = 0
        if self.parser.should_upgrade() or self._is_ending():
            return
        self.scope["extensions"] = {"jjq.connection": self}  # type: ignore[dict-item]
        try:
            super().on_headers_complete()
        except httptools.HttpParserInvalidURLError, UnicodeDecodeError, TypeError, AttributeError:
            self._refuse(400, "invalid request URL")

    def _start_asgi_task(self, cycle: RequestResponseCycle, app: Any) -> None:
        transport: Any = _ResponseTransport(self.transport.write, self.transport.is_closing, self._close_after_response)
        cycle.transport = transport
        if cycle.scope["http_version"] == "1.0":
            cycle.waiting_for_100_continue = False  # HTTP/1.0 has no interim responses
            send = functools.partial(self._send_unchunked, cycle)
            super()._start_asgi_task(cycle, lambda scope, receive, _: app(scope, receive, send))
        else:
            super()._start_asgi_task(cycle, app)

    async def _send_unchunked(self, cycle: RequestResponseCycle, message: Any) -> None:
        """Send an ASGI message to an HTTP/1.0 client, which does not support chunked encoding.

        A body of unknown length ends when the connection closes. Until the body is complete, a close sends a TCP reset.
        """
        if message["type"] == "http.response.start":
            if all(name.lower() != b"content-length" for name, _ in message["headers"]):
                self._close_delimited = True
                cycle.chunked_encoding = False
                self._reset_on_close(True)
        elif self._close_delimited:
            # uvicorn checks an unchunked body against its remaining length, so declare each message's own length.
            cycle.expected_content_length = len(message.get("body", b""))
            if not message.get("more_body"):
                self._reset_on_close(False)
        await cycle.send(message)

    def _reset_on_close(self, enabled: bool) -> None:
        """Choose whether closing the socket sends a TCP reset.

        A TCP reset is the only way to tell an HTTP/1.0 client that a body of unknown length is incomplete.
        """
        if not self.transport.is_closing() and (sock := self.transport.get_extra_info("socket")) is not None:
            with contextlib.suppress(OSError):  # the client has disconnected
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", enabled, 0))

    def _close_after_response(self) -> None:
        """Closes the connection, after discarding any request body that is still arriving.

        Closing with unread input resets the connection, and a client that sends before it reads loses the response.
        """
        if self.transport.is_closing():
            return
        if self.cycle.response_complete and self.cycle.more_body:
            self._drain_until = self.loop.time() + _DRAIN_S
            self._keep_draining(self._drain_until)
            if not self._encrypted:
                self.transport.write_eof()
        elif self._close_delimited and not self.cycle.response_complete:
            self.transport.abort()  # an orderly TLS shutdown would mark the body as complete
        else:
            self.transport.close()

    def _keep_draining(self, deadline: float) -> None:
        self._cancel_alarm()
        remaining_s = deadline - self.loop.time()
        if remaining_s > 0:
            self._alarm = self.loop.call_later(min(remaining_s, _DRAIN_IDLE_S), self.transport.close)
        else:
            self.transport.close()

    def _refuse(self, status: int, message: str) -> None:
        if not self._is_ending():
            self._end_with(encode_refusal(status, "invalid_request", message))

    def _end_with(self, answer: bytes) -> None:
        """Send a final response and close.

        Closing with unread input resets the connection and may lose the response, so the connection lingers unless an
        earlier request is still running.
        """
        self._cancel_alarm()
        self.transport.write(answer)
        if not self._is_idle():
            self.cycle.disconnected = True  # the client is told of a failure, so the handler must not get the body
        if self._is_idle() and len(self.lingering) < _MAX_LINGERING:
            self.lingering.add(self)
            if self._encrypted:
                self.transport.close()  # waits for the client's close_notify
            else:
                self.transport.write_eof()
            self.loop.call_later(_LINGER_S, self.transport.abort)
        elif self._encrypted and self._is_idle():
            self.transport.abort()
        else:
            self.transport.close()

    def _on_header_timeout(self) -> None:
        self._alarm = None
        self.transport.abort()

    def _cancel_alarm(self) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None

    def write_now(self, data: bytes) -> bool:
        """Write one chunk of a streamed response. Return False, writing nothing, if the client is not ready."""
        cycle = self.cycle
        transport = self.transport
        if self.flow.write_paused or cycle.disconnected or not cycle.chunked_encoding or transport.is_closing():
            return False
        # Many clients get the same `data`. Joining the parts would keep a copy for each that has not read it yet.
        transport.writelines((b"%x\r\n" % len(data), data, b"\r\n"))
        return True

    def end_stream(self, ending: bytes) -> None:
        """End a stalled stream with `ending`, which the client has a few seconds to read."""
        self.cycle.response_complete = True
        if self.transport.is_closing():
            return
        self._reset_on_close(False)
        with contextlib.suppress(RuntimeError):
            self.transport.write(ending if self._close_delimited else b"%x\r\n%b\r\n0\r\n\r\n" % (len(ending), ending))
        self.transport.close()
        self.loop.call_later(_CLOSE_S, self.transport.abort)
