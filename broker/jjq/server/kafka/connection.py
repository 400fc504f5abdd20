"""One Kafka socket: TLS, framing, flow control and timeouts."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
import time
from collections import deque
from collections.abc import Callable
from typing import Any, cast

from jjq.errors import JjqError, Unauthorized
from jjq.server.kafka.codes import ProtocolError
from jjq.server.kafka.session import Session
from jjq.server.memory import CHECK_S, TOO_SLOW, Hold
from jjq.server.tcp import start_tls

log = logging.getLogger("jjq.server.kafka")

HANDSHAKE_S = 10.0  # for TLS and SASL together
_PAUSE_S = 30.0  # longest pause within a frame, or in reading a response
_IDLE_S = 600.0  # Kafka's default; clients close idle connections sooner
_INPUT_BYTES = 4 << 20  # reading pauses when this much awaits execution
_PREFIX = 4
_CLOSE_S = 5.0
_ARRIVAL_S = 0.002  # how long a write waits for the next request, so that they share a sync


class Connection(asyncio.Protocol):
    """Answers requests in order. It executes none while the client is not reading its responses."""

    transport: asyncio.Transport

    def __init__(self, connected: Callable[[Connection], None], tls: ssl.SSLContext | None, memory: Hold) -> None:
        self._connected = connected
        self._tls = tls
        self.memory = memory
        self._input = bytearray()
        self._taken = 0  # the size of the frames that were last moved out of the input
        self._wanted = 0  # the size of an incomplete frame that is within the limit
        self._changed = asyncio.Event()
        self._lost = asyncio.Event()
        self._connected_at = self._active_at = time.monotonic()
        self._writable = True
        self._ended = False  # no more input will arrive, or be read
        self._session: Session | None = None
        self._waiting: asyncio.Task[Any] | None = None  # the running request or wait, if it can be abandoned
        self._answering: asyncio.Task[Any] | None = None
        self._checker: asyncio.TimerHandle | None = None
        self._is_delaying = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = self._socket_transport = cast(asyncio.Transport, transport)
        self.transport.pause_reading()  # until TLS has been set up
        self._connected(self)

    def data_received(self, data: bytes) -> None:
        if self._ended:  # the broker is stopping
            return
        self._input += data
        self._active_at = time.monotonic()
        was_large = self.memory.is_large
        self.memory.grow(len(data))
        if paused := len(self._input) >= self._input_limit() or not self.memory.has_room:
            self.transport.pause_reading()
        if paused or len(self._input) >= self._wanted or was_large != self.memory.is_large:
            self._changed.set()

    def _input_limit(self) -> int:
        established = self._session is not None and self._session.established
        return max(self._wanted, _INPUT_BYTES if established else 1 << 16)

    def connection_lost(self, exc: Exception | None) -> None:
        self._lost.set()
        self._writable = True  # records that were sent with acks=0 are still appended
        self.stop()

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable, self._active_at = True, time.monotonic()
        self._changed.set()

    def stop(self) -> None:
        """Close after answering the requests received so far, except for one that waits."""
        self._ended = True
        self._changed.set()
        if self._session is not None:
            self._session.throttle.end()
        if self._waiting is not None:
            self._waiting.cancel()

    async def serve(self, session: Session, host: str) -> None:
        self._session = session
        try:
            await session.start()
            await self._start_reading()
            await self._exchange(session)
        except (ProtocolError, Unauthorized) as error:
            log.info("closing the connection of %s: %s", host, error)
        except JjqError as error:  # the client connects again and retries
            log.warning("closing the connection of %s: %s", host, error)
        except OSError:  # a failed TLS handshake or a reset
            pass
        except Exception:
            log.exception("a Kafka connection failed")
        finally:
            self.memory.close()
            try:
                if not self.transport.is_closing():
                    self.transport.close()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_CLOSE_S if self._socket_transport.get_write_buffer_size() else 0):
                        await self._lost.wait()
            finally:
                session.close()
                self._socket_transport.abort()

    async def _start_reading(self) -> None:
        if self._tls is None:
            self.transport.resume_reading()
            return
        # uvloop reads in spite of the pause in `connection_made`, so the handshake may have begun to arrive.
        self.transport.pause_reading()
        early = bytes(self._input)
        self._input = bytearray()
        self.memory.settle()
        if self._ended:
            return
        upgraded = await start_tls(self.transport, self, self._tls, early, HANDSHAKE_S)
        if upgraded is None:
            raise ConnectionAbortedError("the client left during the TLS handshake")
        self.transport = upgraded

    async def _exchange(self, session: Session) -> None:
        frames: deque[bytes] = deque()
        while not session.failed:
            self._changed.clear()
            if session.responses.size and not self._unsent():
                session.responses.settle()
            if not frames:
                self.take_frames(session, frames)
            if frames and self._ended and session.may_wait(frames[0]):
                return
            if frames and self._writable:
                if not await self._answer(session, frames):
                    return
                continue
            if self._ended:
                return
            if not frames:
                await self._read_on()
            if not await self._wait(session):
                return

    async def _answer(self, session: Session, frames: deque[bytes]) -> bool:
        """Execute at least one request. Returns False if it was abandoned."""
        task = self._answering = asyncio.current_task()
        assert task is not None
        if session.may_wait(frames[0]):  # for as long as its client likes, so it must not overdraw
            self._waiting = task
            self.memory.settle(len(self._input) + self._taken - len(frames[0]))
        self._checker = self._checker or asyncio.get_running_loop().call_later(CHECK_S, self._check_delay, session)
        try:
            output = await session.step(frames, self)
        except asyncio.CancelledError:
            if not (self._ended or self._is_delaying) or task.uncancel():
                raise
            if self._is_delaying:
                raise ProtocolError("it is delaying requests while others wait for request_memory_bytes") from None
            return False
        finally:
            self._answering = self._waiting = None
        self._active_at = time.monotonic()
        self.memory.settle(len(self._input) + (self._taken if frames else 0))
        if output and not self.transport.is_closing():
            data = memoryview(output[0] if len(output) == 1 else b"".join(output))  # slicing a view copies nothing
            if session.responses.size:
                session.responses.settle(self._unsent() + len(data))
            self.transport.write(data)
        if frames:
            await asyncio.sleep(0)  # a request may finish without waiting, and other connections need their turn
        return True

    def _check_delay(self, session: Session) -> None:
        """Abandon the running request if it holds memory that others need."""
        self._checker = None
        if self._answering is None:
            return
        if (self._waiting is not None or session.is_throttled) and self.memory.is_overdue:
            self._is_delaying = True
            self._answering.cancel()
        else:
            self._checker = asyncio.get_running_loop().call_later(CHECK_S, self._check_delay, session)

    @property
    def has_input(self) -> bool:
        return bool(self._input)

    @property
    def is_open(self) -> bool:
        return not self._ended and self.transport.is_reading()

    async def take_arrived(self, session: Session, frames: deque[bytes]) -> None:
        # An oversized frame is refused again after the running request has been answered.
        with contextlib.suppress(ProtocolError, TimeoutError):
            async with asyncio.timeout(_ARRIVAL_S):
                self.take_frames(session, frames)
                while not frames and not self._ended:
                    self._changed.clear()
                    await self._changed.wait()
                    self.take_frames(session, frames)

    def _unsent(self) -> int:
        """TLS passes a whole response to the socket's transport, without calling `pause_writing`."""
        return sum(
            each.get_write_buffer_size() for each in {self.transport, self._socket_transport} if not each.is_closing()
        )

    async def _read_on(self) -> None:
        """Continue reading an incomplete frame once there is memory for it."""
        if not self.memory.try_admit():
            admitted = self._waiting = asyncio.create_task(self.memory.admit_async())
            await asyncio.wait([admitted])
            self._waiting, self._active_at = None, time.monotonic()
        if not self._ended:
            self.transport.resume_reading()

    def take_frames(self, session: Session, frames: deque[bytes]) -> None:
        """Move complete frames out of the input. Before authentication, each frame can change the limit of the next."""
        start = 0
        self._wanted = 0
        with memoryview(self._input) as data:
            while len(data) - start >= _PREFIX + 2 and (session.established or not frames):
                size = int.from_bytes(data[start : start + _PREFIX])
                limit = session.frame_limit(bytes(data[start + _PREFIX : start + _PREFIX + 2]))
                if size > limit and not frames:
                    raise ProtocolError(f"a request has {size:,} bytes, but the limit is {limit:,}")
                end = start + _PREFIX + size
                if size > limit or end > len(data):
                    self._wanted = 0 if size > limit else _PREFIX + size
                    break
                frames.append(bytes(data[start + _PREFIX : end]))
                start = end
        del self._input[:start]
        self._taken = start
        if not self._ended and len(self._input) < self._input_limit() and self.memory.has_room:
            self.transport.resume_reading()

    async def _wait(self, session: Session) -> bool:
        """Wait for the socket. Returns False after a timeout."""
        if self._writable and not self._input:
            session.throttle.reset()
        is_sending = not self._writable or session.responses.size > 0
        deadline = self._active_at + (_PAUSE_S if self._input or is_sending else _IDLE_S)
        if not session.established:
            deadline = self._connected_at + HANDSHAKE_S
        if (left := deadline - time.monotonic()) <= 0:
            return False
        if self.memory.is_overdue:
            raise ProtocolError(TOO_SLOW)
        left = min(left, CHECK_S) if self.memory.is_large or session.responses.size else left
        timer = asyncio.get_running_loop().call_later(left, self._changed.set)
        try:
            await self._changed.wait()
        finally:
            timer.cancel()
        return True
