"""Server-sent event streams.

A client reads history at its own pace until it catches up with the topic's broadcaster, and then receives its
encoded chunks. Idle streams occupy no thread.
"""

import asyncio
import hashlib
import json
import logging
from collections.abc import Callable, Mapping
from typing import Any, Protocol

from jjq.api.continued_reads import locate_in_successor
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.errors import JjqError, TopicDeleted
from jjq.model import LogPosition
from jjq.server.http.broadcasters import EventChunk, RecordFilter, StreamEncoding, TopicBroadcaster
from jjq.server.http.cursors import check_position, cursor_affixes, offsets_of
from jjq.server.http.errors import error_body
from jjq.server.http.outbox import Outbox
from jjq.server.http.requests import Receive, Request, Scope, Send
from jjq.server.http.state import HttpState

log = logging.getLogger("jjq.server.http")

_POSITION_BYTES = 12  # estimated length of one partition's position in an event ID
_RETRY_MS = 1000
_STALLED_S = 60.0  # disconnect a client that reads nothing for this long
_HEARTBEAT = b": heartbeat\n\n"
# Some clients, such as npm's eventsource, keep an ID only from an event with data. Without a colon, the empty field
# is invisible to scripts that pick out the lines that start with "data:".
_START_EVENT = "event: jjq-start\ndata\n"
HEADERS = [
    (b"content-type", b"text/event-stream; charset=utf-8"),
    (b"cache-control", b"no-store"),
    (b"x-accel-buffering", b"no"),  # disables proxy buffering
]


def field_lines(name: str, text: str) -> bytes:
    """Encode a field, repeating its name on each line so that line breaks cannot inject fields."""
    lines = text.replace("\r\n", "\n").replace("\r", "\n").split("\n")
    return "".join(f"{name}: {line}\n" for line in lines).encode("utf-8", "backslashreplace")


def encode_control_event(event: str, content: dict[str, Any]) -> bytes:
    """Encode a control event."""
    return f"event: {event}\n".encode() + field_lines("data", json.dumps(content, ensure_ascii=False)) + b"\n"


class StreamSource(Protocol):
    """Produces a stream's events."""

    async def enter(self, stream: EventStream) -> None:
        """Called before the response starts, so errors get an ordinary error response."""

    async def begin(self, stream: EventStream) -> None:
        """Send the history, then arrange for new events to be put into the stream."""

    def leave(self, stream: EventStream) -> None:
        """Stop producing events. Called even if `begin` was not."""


class EventStream:
    """An ASGI response that continues until either side ends it."""

    def __init__(
        self, request: Request, source: StreamSource, check_access: Callable[[], object], start_id: str = ""
    ) -> None:
        """Prepare a stream of the events that `source` produces.

        `check_access` raises if the caller has lost access, and runs once per heartbeat interval. `start_id` is the
        resume ID for a client that disconnects before its first event.
        """
        self.request = request
        self._source = source
        self._check_access = check_access
        self._state: HttpState = request.state
        self.outbox = Outbox(self._state.settings.buffer_bytes)
        self._task: asyncio.Task[Any] | None = None
        self._start_id = start_id
        self._clock = asyncio.get_running_loop().time
        self._checked_at = self._sent_at = self._clock()
        self._writing_since: float | None = None
        self._beat_is_due = False
        self._timer: asyncio.TimerHandle | None = None
        self._is_disconnected = False
        self._is_idle = False  # nothing is queued or being written
        self._must_begin_again = False
        self._connection: Any = request.scope.get("extensions", {}).get("jjq.connection")

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        # Taken first, so that exceeding the limit gets an ordinary error response.
        with self._state.guard.subscription_slot(self.request.caller):
            if scope["method"] == "HEAD":
                await send({"type": "http.response.start", "status": 200, "headers": HEADERS})
                await send({"type": "http.response.body", "body": b""})
                return
            await self._run(send)

    async def _run(self, send: Send) -> None:
        """Send the headers, the history and then live events, until the stream ends."""
        self._task = asyncio.current_task()
        client_gone = asyncio.ensure_future(self.request.wait_until_gone())
        client_gone.add_done_callback(self._on_client_gone)
        try:
            await self._source.enter(self)
            await send({"type": "http.response.start", "status": 200, "headers": HEADERS})
            self._state.hub.streams.add(self)
            self._tick()
            await self.send(f"retry: {_RETRY_MS}\n{self._opening_fields()}: jjq\n\n".encode())
            try:
                await self._source.begin(self)
                await self._send_live_events()
            except JjqError as error:
                await self._send_end(error_body(error, self._state.store))
        except asyncio.CancelledError:
            if not self._is_disconnected:
                raise
        finally:
            self._state.hub.streams.discard(self)
            self._source.leave(self)
            client_gone.cancel()
            if self._timer is not None:
                self._timer.cancel()

    def _opening_fields(self) -> str:
        """Return the fields that give a client the event ID of its start position.

        Some clients remember an ID only from a complete event. A relative start, such as `latest`, therefore gets an
        event, because reconnecting without an ID would begin at a different position.
        """
        if not self._start_id:
            return ""
        arguments = self.request.arguments
        start = (arguments["start"] or "latest").strip().lower()
        is_relative = not arguments["last_event_id"] and (start in ("latest", "end") or start.startswith(("-", "+")))
        return f"id: {self._start_id}\n{_START_EVENT if is_relative else ''}"

    def choose_first_index(self, salt: str, count: int) -> int:
        """Choose which of `count` topics or partitions catches up first. `salt` keeps the choices independent.

        The index varies with the resume ID, so that a client that keeps reconnecting starves no topic or partition.
        """
        resume_id = self.request.arguments.get("last_event_id")
        digest = hashlib.blake2b(f"{salt} {resume_id}".encode(errors="replace"), digest_size=8).digest()
        return int.from_bytes(digest, "big") % count if resume_id and count else 0

    async def _send_live_events(self) -> None:
        while True:
            self._is_idle = not self.outbox.size
            await self.outbox.ready.wait()
            self._is_idle = False
            data = self.outbox.take()
            if data:
                await self.send(data)
            elif self.outbox.end_reason is not None:
                await self._send_end(self.outbox.end_reason)
                return
            elif self._must_begin_again:
                self._must_begin_again = False
                await self._source.begin(self)
            elif self._beat_is_due:
                self._beat_is_due = False
                await self.send(_HEARTBEAT)

    def _tick(self) -> None:
        """Schedule heartbeats and detect stalls with one timer. A timer per write would double a write's cost."""
        now = self._clock()
        heartbeat_s = self._state.settings.heartbeat_s
        if self._writing_since is None:
            delay_s = self._sent_at + heartbeat_s - now
            if delay_s <= 0:
                self._beat_is_due = True
                delay_s = heartbeat_s
                self.outbox.ready.set()
        else:
            delay_s = self._writing_since + _STALLED_S - now
            if delay_s <= 0:
                self.disconnect("it read nothing for a minute")
                return
        self._timer = asyncio.get_running_loop().call_later(min(delay_s, _STALLED_S), self._tick)

    def begin_again(self) -> None:
        """Call the source's `begin` again once the outbox is empty. The source must put nothing until then."""
        self._must_begin_again = True
        self.outbox.ready.set()

    async def _send_end(self, reason: dict[str, Any]) -> None:
        await self._write(encode_control_event("jjq-end", reason) if reason else b"", more=False)

    async def send(self, data: bytes) -> None:
        """Send data at the client's pace. Raises Unauthorized or Forbidden if access was revoked."""
        now = self._clock()
        if now - self._checked_at >= self._state.settings.heartbeat_s:
            self._checked_at = now
            self.request.check_ticket()
            self._check_access()
        await self._write(data, more=True)

    async def _write(self, data: bytes, *, more: bool) -> None:
        self._writing_since = self._clock()
        try:
            await self.request.send({"type": "http.response.body", "body": data, "more_body": more})
        finally:
            self._sent_at = self._clock()
            self._writing_since = None

    def put(self, data: bytes) -> None:
        """Queue live data, and disconnect the client if its outbox is full."""
        if self._is_disconnected or not data or self._write_now(data):
            return
        self._is_idle = False
        if not self.outbox.put(data):
            self.disconnect(f"more than {self._state.settings.buffer_bytes:,} bytes were queued (buffer_bytes)")

    def _write_now(self, data: bytes) -> bool:
        """Write directly when idle, because waking the task costs more than the write."""
        now = self._clock()
        if not self._is_idle or now - self._checked_at >= self._state.settings.heartbeat_s or self._connection is None:
            return False
        if not self._connection.write_now(data):
            return False
        self._sent_at = now
        return True

    def disconnect(self, reason: str) -> None:
        """Disconnect a slow client. It can resume from its last event ID."""
        if self._is_disconnected:
            return
        self._is_disconnected = True
        self._state.counters.slow_clients += 1
        log.warning("disconnecting a slow client of %s: %s", self.request.scope["path"], reason)
        if self._connection is not None:
            self._connection.end_stream(
                encode_control_event(
                    "jjq-end", {"code": "too_slow", "message": f"this client is too slow: {reason}", "retryable": True}
                )
            )
        if self._task is not None:
            self._task.cancel()

    def _on_client_gone(self, client_gone: asyncio.Future[None]) -> None:
        """Handle a client disconnect or broker shutdown."""
        if self._state.stopping.is_set():
            self.outbox.finish(
                {"code": "stopping", "message": "the broker is stopping; connect again in a moment", "retryable": True}
            )
        else:
            self.outbox.finish({})


class TopicSource:
    """Produces one stream's events from a topic, starting at the given positions and optionally filtered."""

    def __init__(
        self,
        topic: Topic,
        encoding: StreamEncoding,
        positions: Mapping[int, LogPosition],
        record_filter: RecordFilter | None = None,
    ) -> None:
        self._encoding = encoding
        self.record_filter = record_filter
        self._move_to(topic, positions)
        self.history_partition = -1
        self._stream: EventStream | None = None
        self._broadcaster: TopicBroadcaster | None = None

    def _move_to(self, topic: Topic, positions: Mapping[int, LogPosition]) -> None:
        self._topic, self.positions = topic, offsets_of(positions)
        self.lineages = {partition: lineage for partition, (_, lineage) in positions.items()}
        self._cursor_affixes = cursor_affixes(topic.id, self.lineages)

    async def enter(self, stream: EventStream) -> None:
        self._stream = stream
        self.history_partition = stream.choose_first_index(self._topic.id, len(self.positions)) - 1

    async def begin(self, stream: EventStream) -> None:
        """Send the history and start live delivery. If a correction replaces the topic, continue in its successor."""
        while True:
            try:
                return await self._catch_up(stream)
            except TopicDeleted:
                self.leave(stream)
                self._broadcaster = None
                if (successor := await asyncio.to_thread(locate_in_successor, self._topic, self.positions)) is None:
                    raise
                self._move_to(*successor)

    async def _catch_up(self, stream: EventStream) -> None:
        if self._broadcaster is not None:
            self._broadcaster.suspend(self)
        broadcaster = self._broadcaster = stream.request.state.hub.broadcaster_for(self._topic, self._encoding)
        await broadcaster.start(self)
        while stream.outbox.end_reason is None and not broadcaster.join(self):
            await self.send_history(stream)

    async def send_history(self, stream: EventStream) -> None:
        """Send the next chunk of history, if any. Raises DataLoss if the log has lost records that the client got."""
        assert self._broadcaster is not None
        chunk = await self._broadcaster.next_history_chunk(self, self.record_filter)
        if chunk is None:
            return
        partition = chunk.partition
        if chunk.lineage != self.lineages.get(partition):
            position = LogPosition(self.positions.get(partition, 0), self.lineages.get(partition, 0))
            _, loss = await asyncio.to_thread(check_position, self._topic, partition, position)
            if loss is not None:
                raise loss
            self.lineages[partition] = chunk.lineage
            self._cursor_affixes = cursor_affixes(self._topic.id, self.lineages)
        if data := self.render_and_advance(chunk):
            await stream.send(data)

    def put(self, chunk: EventChunk) -> None:
        """Send a live chunk. If its IDs make it too large, the rest is read as history at the client's pace."""
        assert self._stream is not None
        if chunk.lineage != self.lineages.get(chunk.partition):
            self.restart_catch_up()  # the position must be checked first, which needs a thread
            return
        self._stream.put(self.render_and_advance(chunk))
        if self.positions[chunk.partition] < chunk.end:
            self.restart_catch_up()

    def restart_catch_up(self) -> None:
        assert self._stream is not None
        assert self._broadcaster is not None
        self._broadcaster.suspend(self)
        self._stream.begin_again()

    def finish(self, reason: dict[str, Any]) -> None:
        if reason.get("code") == TopicDeleted.code:  # `begin` looks for a successor
            self.restart_catch_up()
        elif self._stream is not None:
            self._stream.outbox.finish(reason)

    def leave(self, stream: EventStream) -> None:
        if self._broadcaster is not None:
            self._broadcaster.leave(self)

    def _id_affixes(self) -> tuple[str, str]:
        """Return the prefix and suffix of the positions in an event ID."""
        return self._cursor_affixes

    def render_and_advance(self, chunk: EventChunk) -> bytes:
        """Render as much of a chunk as fits one write, and advance past it."""
        position = self.positions.get(chunk.partition, 0)
        if self._encoding.has_own_ids:
            data = chunk.render(position, self.record_filter, None)
        else:
            id_affixes = self._id_affixes()
            id_bytes = sum(map(len, id_affixes)) + _POSITION_BYTES * len(self.positions)
            chunk = chunk.truncate(position, id_bytes)
            data = chunk.render(position, self.record_filter, self.positions, id_affixes)
        lost_count = min(chunk.earliest_offset, chunk.end) - position
        if lost_count > 0:
            data = f": {counted(lost_count, 'record is gone', 'records are gone')}\n\n".encode() + data
        self.positions[chunk.partition] = max(position, chunk.end)
        return data
