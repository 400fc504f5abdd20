"""One NSQ socket: flow control, heartbeats, timeouts and the upgrade to TLS."""

import asyncio
import contextlib
import logging
import math
import ssl
import time
from collections.abc import Callable
from typing import cast

from jjq.server.memory import CHECK_S, TOO_SLOW, Reservation
from jjq.server.nsq.protocol import HEARTBEAT, OK
from jjq.server.nsq.session import NsqSession
from jjq.server.workers import LARGE_WRITE_BYTES, WorkKind, work_kind

log = logging.getLogger("jjq.server.nsq")

HANDSHAKE_S = 10.0  # for the version, TLS and AUTH together
_COMMAND_PAUSE_S = 30.0  # longest pause within a command
_INPUT_BYTES = 1 << 20  # reading pauses when this much awaits execution
_LINGER_S = 5.0
_QUIET_S = 0.2
_CONSUMER_S = 1.0  # between a consumer's steps, which notice a revoked token and the room left by timeouts
_MAX_SLEEP_S = 60.0


class NsqConnection(asyncio.Protocol):
    """Passes input to a session, in a worker thread if it may block. Input that arrives meanwhile forms the next batch."""

    transport: asyncio.Transport

    def __init__(
        self,
        on_connected: Callable[[NsqConnection], None],
        tls: ssl.SSLContext | None,
        buffer_bytes: int,
        memory: Reservation,
    ) -> None:
        self._memory = memory
        self._on_connected = on_connected
        self._pending_tls = tls
        self._buffer_bytes = buffer_bytes
        self._input = bytearray()
        self._state_changed = asyncio.Event()
        self._connected_at = self._read_at = self._heartbeat_at = time.monotonic()
        self._is_writable = True
        self._blocked_bytes = 0  # written since the client stopped reading
        self._input_ended = False  # no more input will arrive
        self._is_stopping = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = self._socket_transport = cast(asyncio.Transport, transport)
        self._on_connected(self)

    def data_received(self, data: bytes) -> None:
        self._input += data
        self._read_at = time.monotonic()
        self._memory.grow(len(data))
        if len(self._input) >= _INPUT_BYTES or not self._memory.has_room:
            self.transport.pause_reading()
        self._state_changed.set()

    def eof_received(self) -> bool:
        self.connection_lost(None)
        return self.transport.can_write_eof()  # stay open for the replies, which TLS does not support

    def connection_lost(self, exc: Exception | None) -> None:
        self._input_ended = True
        self._state_changed.set()

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable = True
        self._blocked_bytes = 0
        self._state_changed.set()

    def stop(self) -> None:
        """Close after answering the commands received so far."""
        self._is_stopping = True
        self._state_changed.set()

    async def serve(self, session: NsqSession) -> None:
        loop = asyncio.get_running_loop()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is already closed
                loop.call_soon_threadsafe(self._state_changed.set)

        session.wake = wake
        try:
            with contextlib.suppress(OSError):  # a failed TLS handshake or a reset
                try:
                    await self._run_session(session)
                finally:
                    self._memory.close()
                    work_kind.set(WorkKind.OTHER)
                    await asyncio.to_thread(session.close)
                await self._linger()
        except Exception:
            log.exception("an NSQ connection failed")
        finally:
            if not self.transport.is_closing():
                self.transport.close()  # sends TLS's closing alert
            self._socket_transport.abort()

    async def _run_session(self, session: NsqSession) -> None:
        while True:
            is_last_step = self._input_ended or self._is_stopping
            data = self._take_input()
            if data or session.consumer is not None:
                await self._step(session, data, self._is_writable and not is_last_step)
            if is_last_step or session.has_failed:
                return
            if session.tls and self._pending_tls is not None:
                await self._start_tls(self._pending_tls)
            await self._await_memory(session)
            seconds = self._keep_alive(session)
            if seconds <= 0:
                return
            await self._sleep(seconds if session.consumer is None else min(seconds, _CONSUMER_S))

    async def _step(self, session: NsqSession, data: bytes, deliver: bool) -> None:
        started_at = time.monotonic()
        output, remaining_input = session.step_now(data, deliver)
        self._write(output)
        # The remaining commands may wait for a sync, a lock or a bucket, so they run in a worker thread.
        if remaining_input is not None:
            write_work = WorkKind.LARGE_WRITE if self._memory.size > LARGE_WRITE_BYTES else WorkKind.WRITE
            work_kind.set(write_work if session.consumer is None else WorkKind.READ)
            self._write(await asyncio.get_running_loop().run_in_executor(None, session.step, remaining_input, deliver))
        self._discount_broker_delay(started_at)

    def _discount_broker_delay(self, started_at: float) -> None:
        """Exclude the broker's own delay from the client's silence, because it also delays heartbeats and input."""
        if (now := time.monotonic()) - started_at > _QUIET_S:
            self._read_at = min(now, self._read_at + now - started_at)
            self._memory.restart_clock()

    async def _await_memory(self, session: NsqSession) -> None:
        """Give back the memory of executed commands, and continue reading once there is room."""
        memory = self._memory
        started_at = time.monotonic()
        if (buffered_bytes := session.parser.buffered_bytes + len(self._input)) < memory.size:
            memory.settle(buffered_bytes)
        if memory.is_overdue:
            log.info("closing an NSQ connection: %s", TOO_SLOW)
            raise ConnectionAbortedError(TOO_SLOW)
        if not (self._input or self._input_ended or self._is_stopping):
            await memory.admit_async()
            self._discount_broker_delay(started_at)
            self.transport.resume_reading()

    def _take_input(self) -> bytes:
        data = bytes(self._input)
        self._input.clear()
        self._state_changed.clear()
        if self._memory.has_room and not self._input_ended:
            self.transport.resume_reading()
        return data

    def _write(self, data: bytes) -> None:
        if not self._is_writable:
            self._blocked_bytes += len(data)
            if self._blocked_bytes > self._buffer_bytes:
                raise ConnectionAbortedError("the client does not read its replies")
        if data and not self.transport.is_closing():
            self.transport.write(data)

    async def _start_tls(self, context: ssl.SSLContext) -> None:
        if self._input or self._input_ended:
            raise ConnectionAbortedError("the client did not wait for the TLS handshake")
        tls_transport = await asyncio.get_running_loop().start_tls(
            self.transport, self, context, server_side=True, ssl_handshake_timeout=HANDSHAKE_S
        )
        if tls_transport is None:
            raise ConnectionAbortedError("the client left during the TLS handshake")
        self.transport = tls_transport
        self._pending_tls = None
        self._write(OK)

    def _keep_alive(self, session: NsqSession) -> float:
        """Send a heartbeat if one is due. Return the seconds until the next check, or at most 0 after a timeout."""
        now = time.monotonic()
        interval_ms = session.options.heartbeat_interval
        interval = interval_ms / 1000 if interval_ms > 0 else math.inf
        if now >= self._heartbeat_at + interval:
            self._heartbeat_at = now
            self._write(HEARTBEAT)
        deadlines = [now + _MAX_SLEEP_S, self._heartbeat_at + interval, self._read_at + 2 * interval]
        if not session.is_established:
            deadlines.append(self._connected_at + HANDSHAKE_S)
        if session.parser.incomplete_command is not None or session.parser.unparsed_bytes:
            deadlines.append(self._read_at + _COMMAND_PAUSE_S)
        if self._memory.is_large:
            deadlines.append(now + CHECK_S)
        return min(deadlines) - now

    async def _sleep(self, seconds: float) -> None:
        if self._state_changed.is_set():
            return
        timer = asyncio.get_running_loop().call_later(seconds, self._state_changed.set)
        try:
            await self._state_changed.wait()
        finally:
            timer.cancel()

    async def _linger(self) -> None:
        """Flush the output and discard input. Closing with unread input sends a reset, which can lose the last error."""
        deadline = time.monotonic() + _LINGER_S
        if not self.transport.is_closing() and self.transport.can_write_eof():
            self.transport.write_eof()
        while not self.transport.is_closing() and (now := time.monotonic()) < deadline:
            discarded_input = self._take_input()
            is_quiet = self._input_ended or (not discarded_input and now - self._read_at >= _QUIET_S)
            if is_quiet and not self.transport.get_write_buffer_size():
                return
            await self._sleep(_QUIET_S)
