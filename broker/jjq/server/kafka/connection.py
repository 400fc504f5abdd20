"""One Kafka socket: TLS, framing, flow control and timeouts."""

import asyncio
import contextlib
import functools
import logging
import ssl
import time
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, cast

from jjq.errors import JjqError, Unauthorized
from jjq.server.kafka.codes import ProtocolError
from jjq.server.kafka.direct import DirectRequests, Step
from jjq.server.kafka.session import KafkaSession
from jjq.server.memory import CHECK_S, TOO_SLOW, Reservation
from jjq.server.tcp import start_tls

log = logging.getLogger("jjq.server.kafka")

HANDSHAKE_S = 10.0  # for TLS and SASL together
_PAUSE_S = 30.0  # longest pause within a frame, or in reading a response
_IDLE_S = 600.0  # Kafka's default; clients close idle connections sooner
_INPUT_BYTES = 4 << 20  # reading pauses when this much awaits execution
_UNBUFFERED_BYTES = 4 << 10  # such a request takes less memory than its connection does anyway
_PREFIX_BYTES = 4
_CLOSE_S = 5.0
_ARRIVAL_S = 0.002  # how long a write waits for the next request, so that they share a sync
_DELAYING = "it is delaying requests while others wait for request_memory_bytes"


class KafkaConnection(asyncio.Protocol):
    """Answers requests in order. It executes none while the client is not reading its responses.

    Its task serves one request at a time. While that task is idle, callbacks may serve a direct request instead.
    """

    transport: asyncio.Transport

    def __init__(
        self, on_connected: Callable[[KafkaConnection], None], tls: ssl.SSLContext | None, memory: Reservation
    ) -> None:
        self._on_connected = on_connected
        self._tls = tls
        self.memory = memory
        self._input = bytearray()
        self._frames: deque[bytes] = deque()
        self._taken_bytes = 0  # the size of the frames that were last moved out of the input
        self._awaited_frame_bytes = 0  # the size of an incomplete frame that is within the limit
        self._state_changed = asyncio.Event()
        self._socket_lost = asyncio.Event()
        self._connected_at = self._active_at = time.monotonic()
        self._is_writable = True
        self._input_ended = False  # no more input will arrive, or be read
        self._session: KafkaSession | None = None
        self._waiting_task: asyncio.Task[Any] | None = None  # the running request or wait, if it can be abandoned
        self._answering_task: asyncio.Task[Any] | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self._is_delaying = False
        self._direct: DirectRequests | None = None
        self._is_idle = False  # the task is waiting for the socket or for a direct request
        self._is_starting = False  # a direct request
        self._unbuffered_bytes = 0
        self._resumed_step: tuple[Step, bool] | None = None  # the rest of a direct request, and whether it may wait

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = self._socket_transport = cast(asyncio.Transport, transport)
        self.transport.pause_reading()  # until TLS has been set up
        self._on_connected(self)

    def data_received(self, data: bytes) -> None:
        if self._input_ended:  # the broker is stopping
            return
        self._active_at = time.monotonic()
        is_one_frame = _PREFIX_BYTES + 2 <= len(data) == _PREFIX_BYTES + int.from_bytes(data[:_PREFIX_BYTES])
        if is_one_frame and len(data) <= self._unbuffered_bytes and self._try_unbuffered(data):
            return
        self._input += data
        was_large = self.memory.is_large
        self.memory.grow(len(data))
        if must_pause := len(self._input) >= self._input_limit() or not self.memory.has_room:
            self.transport.pause_reading()
        # Wake the serving task only if reading paused, a frame may be complete, or the reservation became large.
        if must_pause or was_large != self.memory.is_large:
            self._state_changed.set()
        elif len(self._input) >= self._awaited_frame_bytes:
            self._advance()

    def _try_unbuffered(self, data: bytes) -> bool:
        """Start a small request without buffering or charging it, if the connection has nothing else to do."""
        session = self._session
        direct = self._direct
        if session is None or direct is None or not self._is_idle or direct.running_api or self._has_work(session):
            return False
        self._frames.append(data[_PREFIX_BYTES:])
        if not self._start_direct(direct):
            self._frames.pop()
            return False
        self._wake_task_if_needed(session, direct)
        return True

    def _wake_task_if_needed(self, session: KafkaSession, direct: DirectRequests) -> None:
        if not direct.running_api and self._has_work(session):
            self._state_changed.set()

    def _has_work(self, session: KafkaSession) -> bool:
        """Whether any request, response or memory is pending, or the connection is ending."""
        has_requests = bool(self._input or self._frames or self._resumed_step or self.memory.size)
        is_sending = not self._is_writable or session.responses.size > 0
        return has_requests or is_sending or self._input_ended or session.has_failed or session.throttle.is_delayed

    def _advance(self) -> None:
        """Start the next request from this callback if possible, and wake the task if it has anything to do."""
        session = self._session
        direct = self._direct
        if session is None or direct is None or not self._is_idle:
            self._state_changed.set()
            return
        if direct.running_api:
            return
        if (self._frames or self._input) and not self._needs_task(session):
            with contextlib.suppress(ProtocolError):  # the task gets it again
                if not self._frames:
                    self.take_frames(session, self._frames)
                if self._frames:
                    self._start_direct(direct)
        self._wake_task_if_needed(session, direct)

    def _needs_task(self, session: KafkaSession) -> bool:
        is_sending = not self._is_writable or session.responses.size > 0
        is_ending = self._input_ended or session.has_failed
        return (
            is_sending
            or is_ending
            or self._resumed_step is not None
            or self.memory.is_large
            or session.throttle.is_delayed
        )

    def _start_direct(self, direct: DirectRequests) -> bool:
        self._is_starting = True
        try:
            return direct.start()
        finally:
            self._is_starting = False

    def respond(self, output: Sequence[bytes | bytearray]) -> None:
        assert self._session is not None
        self._send(self._session, output)
        if not self._is_starting:
            self._advance()

    def resume_in_task(self, step: Step, *, may_wait: bool) -> None:
        self._resumed_step = step, may_wait
        self._state_changed.set()

    def _input_limit(self) -> int:
        established = self._session is not None and self._session.is_established
        return max(self._awaited_frame_bytes, _INPUT_BYTES if established else 1 << 16)

    def connection_lost(self, exc: Exception | None) -> None:
        self._socket_lost.set()
        self._is_writable = True  # records that were sent with acks=0 are still appended
        self.stop()

    def pause_writing(self) -> None:
        self._is_writable = False

    def resume_writing(self) -> None:
        self._is_writable, self._active_at = True, time.monotonic()
        self._state_changed.set()

    def stop(self) -> None:
        """Close after answering the requests received so far, except for one that waits."""
        self._input_ended = True
        self._state_changed.set()
        if self._session is not None:
            self._session.throttle.end()
        if self._waiting_task is not None:
            self._waiting_task.cancel()

    async def serve(self, session: KafkaSession, host: str) -> None:
        self._session = session
        self._direct = direct = DirectRequests(session, self, self._frames)
        try:
            await session.start()
            await self._start_reading()
            self._unbuffered_bytes = min(_UNBUFFERED_BYTES, session.client.state.settings.max_request_bytes)
            await self._serve_requests(session, direct)
        except (ProtocolError, Unauthorized) as error:
            log.info("closing the connection of %s: %s", host, error)
        except JjqError as error:  # the client connects again and retries
            log.warning("closing the connection of %s: %s", host, error)
        except OSError:  # a failed TLS handshake or a reset
            pass
        except Exception:
            log.exception("a Kafka connection failed")
        finally:
            direct.close()
            self._direct = None  # a cycle would keep the buffers until a full garbage collection
            self.memory.close()
            try:
                if not self.transport.is_closing():
                    self.transport.close()
                with contextlib.suppress(TimeoutError):
                    flush_timeout_s = _CLOSE_S if self._socket_transport.get_write_buffer_size() else 0
                    async with asyncio.timeout(flush_timeout_s):
                        await self._socket_lost.wait()
            finally:
                session.close()
                self._socket_transport.abort()

    async def _start_reading(self) -> None:
        if self._tls is None:
            self.transport.resume_reading()
            return
        # uvloop reads in spite of the pause in `connection_made`, so the handshake may have begun to arrive.
        self.transport.pause_reading()
        early_input = bytes(self._input)
        self._input = bytearray()
        self.memory.settle()
        if self._input_ended:
            return
        tls_transport = await start_tls(self.transport, self, self._tls, early_input, HANDSHAKE_S)
        if tls_transport is None:
            raise ConnectionAbortedError("the client left during the TLS handshake")
        self.transport = tls_transport

    async def _serve_requests(self, session: KafkaSession, direct: DirectRequests) -> None:
        """Read and answer requests in order, until the input ends, the session fails or the client times out."""
        frames = self._frames
        while not session.has_failed:
            self._state_changed.clear()
            if direct.running_api:
                if direct.is_waiting and self._input_ended:
                    return
                await self._wait_for_direct(direct)
                continue
            if self._resumed_step is not None:
                step, may_wait = self._resumed_step
                self._resumed_step = None
                if (may_wait and self._input_ended) or not await self._run_step(session, step, may_wait):
                    return
                continue
            if session.responses.size and not self._unsent_bytes():
                # All responses have been sent, so release their memory.
                session.responses.settle()
            if not frames:
                self.take_frames(session, frames)
            if frames and self._input_ended and session.may_wait(frames[0]):
                return
            if frames and self._is_writable:
                if not await self._answer_requests(session, direct):
                    return
                continue
            if self._input_ended:
                return
            if not frames:
                await self._resume_when_admitted()
            if not await self._wait_for_socket(session):
                return

    async def _wait_for_direct(self, direct: DirectRequests) -> None:
        """Wait for a change while a direct request runs. Raises ProtocolError if it holds memory that others need."""
        if direct.is_waiting and self.memory.is_overdue:
            raise ProtocolError(_DELAYING)
        await self._idle(CHECK_S if self.memory.is_large else _PAUSE_S)

    async def _answer_requests(self, session: KafkaSession, direct: DirectRequests) -> bool:
        """Begin at least one request of the frames. Returns False if it was abandoned because the connection is closing."""
        frames = self._frames
        may_wait = session.may_wait(frames[0])
        # A request such as Fetch can wait for as long as its client likes. Release its frame's memory first, so that
        # the wait does not keep the memory budget overdrawn.
        if may_wait:
            self.memory.settle(len(self._input) + self._taken_bytes - len(frames[0]))
        if self._start_direct(direct):
            await asyncio.sleep(0)  # other connections need their turn
            return True
        return await self._run_step(session, functools.partial(session.step, frames, self), may_wait)

    async def _run_step(self, session: KafkaSession, step: Step, may_wait: bool) -> bool:
        """Execute requests, and write the responses. Returns False if they were abandoned."""
        task = self._answering_task = asyncio.current_task()
        assert task is not None
        if may_wait:
            self._waiting_task = task
        self._watchdog = self._watchdog or asyncio.get_running_loop().call_later(CHECK_S, self._check_delay, session)
        try:
            output = await step()
        except asyncio.CancelledError:
            was_cancelled_elsewhere = not (self._input_ended or self._is_delaying) or task.uncancel()
            if was_cancelled_elsewhere:
                raise
            if self._is_delaying:
                raise ProtocolError(_DELAYING) from None
            return False
        finally:
            self._answering_task = self._waiting_task = None
        self._send(session, output)
        if self._frames:
            await asyncio.sleep(0)  # a request may finish without waiting, and other connections need their turn
        return True

    def _send(self, session: KafkaSession, output: Sequence[bytes | bytearray]) -> None:
        """End the running requests: release their memory, and write their responses."""
        self._active_at = time.monotonic()
        if self.memory.size and not self.memory.is_closed:
            self.memory.settle(len(self._input) + (self._taken_bytes if self._frames else 0))
        if output and not self.transport.is_closing():
            data = memoryview(output[0] if len(output) == 1 else b"".join(output))  # slicing a view copies nothing
            if session.responses.size:
                session.responses.settle(self._unsent_bytes() + len(data))
            self.transport.write(data)

    def _check_delay(self, session: KafkaSession) -> None:
        """Abandon the running request if it holds memory that others need."""
        self._watchdog = None
        if self._answering_task is None:
            return
        if (self._waiting_task is not None or session.is_throttled) and self.memory.is_overdue:
            self._is_delaying = True
            self._answering_task.cancel()
        else:
            self._watchdog = asyncio.get_running_loop().call_later(CHECK_S, self._check_delay, session)

    @property
    def has_input(self) -> bool:
        return bool(self._input)

    @property
    def is_open(self) -> bool:
        return not self._input_ended and self.transport.is_reading()

    async def wait_for_frames(self, session: KafkaSession, frames: deque[bytes]) -> None:
        # An oversized frame is refused again after the running request has been answered.
        with contextlib.suppress(ProtocolError, TimeoutError):
            async with asyncio.timeout(_ARRIVAL_S):
                self.take_frames(session, frames)
                while not frames and not self._input_ended:
                    self._state_changed.clear()
                    await self._state_changed.wait()
                    self.take_frames(session, frames)

    def _unsent_bytes(self) -> int:
        """Return the unsent bytes of both the TLS transport and the socket's.

        TLS passes a whole response to the socket's transport, without calling `pause_writing`.
        """
        return sum(
            transport.get_write_buffer_size()
            for transport in {self.transport, self._socket_transport}
            if not transport.is_closing()
        )

    async def _resume_when_admitted(self) -> None:
        """Continue reading an incomplete frame once there is memory for it."""
        if not self.memory.try_admit():
            admission = self._waiting_task = asyncio.create_task(self.memory.admit_async())
            await asyncio.wait([admission])
            self._waiting_task, self._active_at = None, time.monotonic()
        if not self._input_ended:
            self.transport.resume_reading()

    def take_frames(self, session: KafkaSession, frames: deque[bytes]) -> None:
        """Move complete request frames from the input buffer to `frames`.

        A frame begins with its size and a two-byte API key, which determines the size limit. Before authentication,
        only one frame is taken at a time, because each frame can change the limit of the next.
        """
        start = 0
        self._awaited_frame_bytes = 0
        with memoryview(self._input) as data:
            while len(data) - start >= _PREFIX_BYTES + 2 and (session.is_established or not frames):
                size = int.from_bytes(data[start : start + _PREFIX_BYTES])
                limit = session.frame_limit(bytes(data[start + _PREFIX_BYTES : start + _PREFIX_BYTES + 2]))
                if size > limit and not frames:
                    raise ProtocolError(f"a request has {size:,} bytes, but the limit is {limit:,}")
                end = start + _PREFIX_BYTES + size
                if size > limit or end > len(data):
                    self._awaited_frame_bytes = 0 if size > limit else _PREFIX_BYTES + size
                    break
                frames.append(bytes(data[start + _PREFIX_BYTES : end]))
                start = end
        del self._input[:start]
        self._taken_bytes = start
        if not self._input_ended and len(self._input) < self._input_limit() and self.memory.has_room:
            self.transport.resume_reading()

    async def _wait_for_socket(self, session: KafkaSession) -> bool:
        """Wait until the socket's state changes or a check is due. Return False if the client has timed out."""
        if self._is_writable and not self._input:
            session.throttle.reset()
        is_sending = not self._is_writable or session.responses.size > 0
        deadline = self._active_at + (_PAUSE_S if self._input or is_sending else _IDLE_S)
        if not session.is_established:
            deadline = self._connected_at + HANDSHAKE_S
        if (timeout_s := deadline - time.monotonic()) <= 0:
            return False
        if self.memory.is_overdue:
            raise ProtocolError(TOO_SLOW)
        # A connection that holds much request memory, or any response memory, is checked at short intervals.
        timeout_s = min(timeout_s, CHECK_S) if self.memory.is_large or session.responses.size else timeout_s
        await self._idle(timeout_s)
        return True

    async def _idle(self, timeout_s: float) -> None:
        timer = asyncio.get_running_loop().call_later(timeout_s, self._state_changed.set)
        self._is_idle = True
        try:
            await self._state_changed.wait()
        finally:
            self._is_idle = False
            timer.cancel()
