"""Long DoExchange streams for the frequent requests of consumers. A message costs a third of a gRPC call."""

import atexit
import contextlib
import math
import threading
import time
from collections.abc import Sequence
from typing import Any

import pyarrow as pa
from pyarrow import flight

from jjq import wire
from jjq.base.forks import register_at_fork
from jjq.client.brokers import BrokerLink, leak
from jjq.client.greenlets import call_blocking

_IDLE_S = 1.0  # an open stream occupies a broker's thread, and delays its shutdown
_LIFE_S = 600.0  # a stream's gRPC deadline, which frees that thread if the client vanishes
_TICK_S = 0.25
_REFUSED = b""  # the broker ended the stream without reading the request
_FAILURES = (flight.FlightError, pa.ArrowException, OSError)


class _ConsumerStream:
    """A stream that carries one request at a time. Between requests, it is in the list `idle_streams`."""

    def __init__(
        self, link: BrokerLink, idle_streams: list[_ConsumerStream], hello_options: flight.FlightCallOptions
    ) -> None:
        self.link = link
        self._idle_streams = idle_streams
        self._call_link = link.link_for_consumer(self, hello_options)
        self.ends_at = time.monotonic() + _LIFE_S
        self.due_at = math.inf  # when the request times out, or the idle stream is closed
        self.has_timed_out = False
        self._call: list[Any] = []  # the writer and reader, as one pair

    def exchange(self, message: bytes, headers: Sequence[tuple[bytes, bytes]]) -> bytes:
        """Sends a request and returns the reply. After any exception, the stream must be closed."""
        if not self._call:
            _watchdog.add(self)
            options = flight.FlightCallOptions(timeout=_LIFE_S, headers=headers)
            # Open and store the stream in one C call, so that an interrupt cannot lose it.
            lazy_call = map(
                self._call_link.do_exchange, (flight.FlightDescriptor.for_command(b""),), (options,), strict=False
            )
            call_blocking(self._call.extend, lazy_call, cleanup=self.close)
        writer, reader = self._call[0]

        def ask() -> bytes:
            writer.write_metadata(message)
            reply: bytes = reader.read_chunk().app_metadata.to_pybytes()
            return reply

        try:
            return call_blocking(ask)
        except flight.FlightError, pa.ArrowException, OSError, StopIteration:
            if self.has_timed_out:
                raise flight.FlightTimedOutError("Deadline Exceeded") from None
            writer.close()  # raises the cause, if there is one
            return _REFUSED

    def expire(self) -> None:
        """Closes the stream if it is idle. If the stream is busy with an overdue request, cancels that request."""
        try:
            self._idle_streams.remove(self)
        except ValueError:
            # Allow a margin, because a request may just have taken the idle stream without updating `due_at` yet.
            if time.monotonic() >= self.due_at + _IDLE_S:
                self.has_timed_out = True
                for _, reader in self._call:
                    reader.cancel()
                    _watchdog.streams.discard(self)
        else:
            self.close()

    def close(self) -> None:
        """Cancels and closes the stream, without waiting for the broker."""
        with contextlib.suppress(*_FAILURES):
            for writer, reader in self._call:
                reader.cancel()
                writer.close()
        self._call_link.consumer_calls.discard(self)
        _watchdog.streams.discard(self)


class ConsumerStreams:
    """A connection's streams, one for each concurrent request. Thread-safe."""

    def __init__(self, headers: Sequence[tuple[bytes, bytes]], hello_options: flight.FlightCallOptions) -> None:
        self._hello_options = hello_options  # the options with which a further connection is checked
        self._headers = [*headers, (wire.STREAM_HEADER.encode(), b"1")]
        self._idle_streams: list[_ConsumerStream] = []
        self.is_offered = True  # false from a refusal until the next `ping`

    def send(self, link: BrokerLink, name: str, body: bytes, answer_s: float) -> bytes | None:
        """Sends an encoded request on a stream and returns the encoded reply, or None if the broker has declined it.

        Failures raise the same Flight errors as an ordinary action.
        """
        if not self.is_offered:
            return None
        message = b"%b\n%b" % (name.encode(), body)
        reply = _REFUSED
        stream = self._take_stream(link, time.monotonic() + answer_s)
        try:
            reply = stream.exchange(message, self._headers)
        finally:
            self._release(stream, is_intact=reply not in (_REFUSED, wire.STOPPING))
        match reply[:1]:
            case wire.RESULT:
                return reply[1:]
            case wire.FAILED:
                raise flight.FlightServerError("the request failed", reply[1:])
            case wire.CRASHED:
                raise flight.FlightInternalError("the request failed", reply[1:])
            case wire.STOPPING:
                raise flight.FlightUnavailableError("the broker is stopping, or does not have this session")
        self.is_offered &= reply != _REFUSED
        return None

    def _take_stream(self, link: BrokerLink, due_at: float) -> _ConsumerStream:
        try:
            while (stream := self._idle_streams.pop()).link is not link or stream.ends_at < due_at:
                stream.close()
        except IndexError:
            stream = _ConsumerStream(link, self._idle_streams, self._hello_options)
        stream.due_at = due_at
        return stream

    def _release(self, stream: _ConsumerStream, *, is_intact: bool) -> None:
        if is_intact and self.is_offered and not stream.has_timed_out:
            stream.due_at = time.monotonic() + _IDLE_S
            self._idle_streams.append(stream)
        else:
            stream.close()

    def close(self) -> None:
        self.is_offered = False
        for stream in self._idle_streams.copy():
            stream.expire()


class _Watchdog:
    """Enforces the deadlines of all the process's streams, because gRPC has none for a single message."""

    def __init__(self) -> None:
        self.streams: set[_ConsumerStream] = set()
        self._mutex = threading.RLock()
        self._thread: threading.Thread | None = None

    def add(self, stream: _ConsumerStream) -> None:
        with self._mutex:
            self.streams.add(stream)
            if self._thread is None or not self._thread.is_alive():
                self._thread = threading.Thread(target=self._run, name="jjq-streams", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            time.sleep(_TICK_S)
            with self._mutex:
                self.expire(time.monotonic())
                if not self.streams:
                    self._thread = None
                    return

    def expire(self, now: float) -> None:
        with self._mutex:
            for stream in self.streams.copy():
                if stream.due_at <= now:
                    stream.expire()

    def after_fork(self) -> None:
        if self.streams:
            leak(self.streams)
        self.streams, self._mutex = set(), threading.RLock()


_watchdog = _Watchdog()
register_at_fork(after_in_child=_watchdog.after_fork)
atexit.register(_watchdog.expire, math.inf)  # Arrow's destructor would wait for the broker, or print a warning
