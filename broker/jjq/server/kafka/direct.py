"""Answers the two requests of a busy client from callbacks: a small Produce, and the Fetch of a caught-up consumer.

Neither wakes its connection's task. A request that turns out to need more is passed to that task with what has been done.
"""

import contextlib
import functools
import time
from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from typing import Protocol

from jjq.base.blocking import WouldBlock, without_blocking
from jjq.errors import TooManyRequests
from jjq.server.kafka.codes import ProtocolError
from jjq.server.kafka.messages import FETCH, PRODUCE, api_of
from jjq.server.kafka.parked_fetch import ParkedFetch
from jjq.server.kafka.produce import NoMemory, ProduceGroup
from jjq.server.kafka.session import KafkaSession, PendingInput
from jjq.server.workers import LARGE_WRITE_BYTES

type Step = Callable[[], Awaitable[list[bytearray]]]

_LOOP_BYTES = LARGE_WRITE_BYTES  # of produce requests that the event loop decodes


class Responder(PendingInput, Protocol):
    """A connection. It gets exactly one of these calls for each direct request, unless it closes first."""

    def respond(self, output: Sequence[bytes | bytearray]) -> None: ...

    def resume_in_task(self, step: Step, *, may_wait: bool) -> None:
        """Finish the request with this step. With `may_wait`, it can be abandoned."""


class DirectRequests:
    """Runs one request of a connection at a time, from its `frames`. Used from the event loop."""

    def __init__(self, session: KafkaSession, connection: Responder, frames: deque[bytes]) -> None:
        self._session = session
        self._connection = connection
        self._frames = frames
        self._state = session.client.state
        self._fetch = ParkedFetch(session.client, self)
        self.running_api = ""  # the name of the running request, if any
        self._started_at = 0.0
        session.before_fetch = self._fetch.forget_positions

    @property
    def is_waiting(self) -> bool:
        """Whether the running request waits for other clients. It can then be abandoned."""
        return self._fetch.is_running

    def start(self) -> bool:
        """Begin the first request of the frames, which may end at once. Returns False if it needs the general path."""
        frame = self._frames[0]
        api = api_of(frame)
        if not self._session.is_ready or not (api is FETCH or (api is PRODUCE and self._has_small_writes())):
            return False
        self.running_api = api.name
        self._started_at = time.monotonic()
        self._session.requests.begin(api.name)
        try:
            if api is PRODUCE:
                self._start_produce()
            elif not self._fetch.start(self._frames.popleft(), self._started_at):
                self._frames.appendleft(frame)
                self._withdraw()
                return False
        except Exception as error:  # noqa: BLE001 - the connection's task reports it
            self.fail(error)
        return True

    def close(self) -> None:
        self._fetch.close()
        self._count("closed")

    def fail(self, error: Exception) -> None:
        """Close the connection because of an error, as its task would have."""

        async def report() -> list[bytearray]:
            raise error

        self._count("closed")
        self._connection.resume_in_task(report, may_wait=False)

    def _count(self, outcome: str) -> None:
        if self.running_api:
            self._session.requests.end(self.running_api, outcome, time.monotonic() - self._started_at)
            self.running_api = ""

    def _withdraw(self) -> None:
        """Stop counting the running request, because the general path counts it."""
        if self.running_api:
            self._session.requests.withdraw(self.running_api)
            self.running_api = ""

    # Fetch

    def answer_fetch(self, response: bytes) -> None:
        self._count("none")
        self._connection.respond((response,))

    def resume_fetch(self, frame: bytes) -> None:
        self._withdraw()
        step = functools.partial(self._session.resume_fetch, frame, self._connection, self._started_at)
        self._connection.resume_in_task(step, may_wait=True)

    # Produce

    def _has_small_writes(self) -> bool:
        return self._state.is_local and sum(map(len, self._frames)) <= _LOOP_BYTES

    def _start_produce(self) -> None:
        group = self._session.new_produce_group()
        if self._try_read(group):
            self._state.writer.call_when_ready(group.topics, functools.partial(self._write, group))
        else:
            self._resume_produce(group, is_read=False)

    def _try_read(self, group: ProduceGroup) -> bool:
        """Decode on the event loop. Returns False if the group must be read and written in a thread."""
        try:
            without_blocking(group.read, self._frames)
        except WouldBlock, NoMemory:
            return False
        return group.is_small

    def _write(self, group: ProduceGroup) -> None:
        """Write a group, with the requests that have arrived while it waited for the shared writer."""
        try:
            if self._connection.has_input and not self._frames:
                with contextlib.suppress(ProtocolError):  # it is raised again for the next request
                    self._connection.take_frames(self._session, self._frames)
                if not (self._has_small_writes() and self._try_read(group)):
                    self._resume_produce(group, is_read=False)
                    return
            self._write_on_loop_or_submit(group)
        except Exception as error:  # noqa: BLE001 - the connection's task reports it
            self.fail(error)

    def _write_on_loop_or_submit(self, group: ProduceGroup) -> None:
        """A change of thread costs more than a small append that needs no sync, so the event loop tries first."""
        try:
            rate_error = self._session.throttle.write(group, may_block=False)
        except WouldBlock:
            if not group.submit_shared(functools.partial(self._on_written, group)):
                self._resume_produce(group, is_read=True)
            return
        if rate_error is None:
            self._answer_produce(group)
        else:
            self._resume_produce(group, is_read=True, rate_error=rate_error)

    def _on_written(self, group: ProduceGroup, failure: Exception | None) -> None:
        if failure is not None:
            self.fail(failure)
            return
        try:
            group.answer_shared()
            self._session.throttle.announce(group)
            self._answer_produce(group)
        except Exception as error:  # noqa: BLE001 - the connection's task reports it
            self.fail(error)

    def _answer_produce(self, group: ProduceGroup) -> None:
        self._session.record_group(group, self._started_at)
        outcome, output = self._session.encode_replies(PRODUCE.name, group.replies, self._started_at)
        self._count(outcome)
        self._connection.respond(output)

    def _resume_produce(self, group: ProduceGroup, *, is_read: bool, rate_error: TooManyRequests | None = None) -> None:
        self._withdraw()
        session = self._session
        started_at = self._started_at
        if is_read:
            step = functools.partial(session.resume_writing, group, rate_error, started_at)
        else:
            step = functools.partial(session.resume_reading, group, self._frames, self._connection, started_at)
        self._connection.resume_in_task(step, may_wait=False)
