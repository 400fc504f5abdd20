"""The event bus at `/api/events`, backed by a single-partition topic with the columns `type` and `body`."""

import base64
import bisect
import copy
import functools
import unicodedata
import uuid
from collections.abc import Sequence
from typing import Any, Literal

import pyarrow as pa
import pyarrow.compute as pc
from starlette.responses import Response

from jjq.api.topic import Topic
from jjq.model import LogPosition, Record
from jjq.server.http.batching import PendingRecord
from jjq.server.http.errors import RequestError
from jjq.server.http.event_ids import event_id, parse_event_id
from jjq.server.http.parameters import LAST_EVENT_ID, TICKET
from jjq.server.http.requests import Request
from jjq.server.http.responses import shape
from jjq.server.http.routing import BINARY, BYTES, EVENTS, JSON, TEXT, RouteTable, as_integer, query
from jjq.server.http.sse import EventStream, TopicSource, field_lines
from jjq.server.operations.internals import store_time_us
from jjq.store import Store

table = RouteTable("Events")

BASE64 = "base64"
_HEADER = "encoding"  # marks records that the sender declared binary
_MAX_CACHED_TYPES = 10_000
_BASE64_FIELD = b"encoding: base64\n"


@table.operation(
    "POST",
    "/api/events",
    "push",
    "Post an event. The body is stored unchanged, and the response is sent once it is durable.",
    parameters=[
        query("type", "Event type, without control characters.", required=True, min_length=1, max_length=1000),
        query("encoding", "Accept a binary body and serve it as base64.", Literal["base64"]),
    ],
    body={TEXT: str, BYTES: BINARY, JSON: Any},
    returns=shape("EventId", "A version 6 UUID. IDs sort in event order.", id=uuid.UUID),
    scope="events",
)
async def post_event(request: Request) -> Response:
    state = request.state
    name = state.settings.events_topic
    request.authorize("push", name)
    event_type = check_event_type(request.arguments["type"])
    body = await request.body()
    headers = None
    if request.arguments["encoding"] == BASE64:
        headers = {_HEADER: BASE64}
    elif not _is_utf8(body):
        raise RequestError("the body is not UTF-8; add encoding=base64 to store it unchanged and serve it as base64")
    request.admit_record(len(body))
    if (cached_topic := state.cached_topic(name)) is None or cached_topic.schema is None:
        await request.run(state.open_events_topic)
    position = await state.batcher.push(
        name, PendingRecord({"type": event_type, "body": body}, None, headers, len(body) + 64)
    )
    assert position.timestamp is not None  # None only for a duplicate writer batch
    new_id = event_id(position.timestamp, position.partition, position.offset)
    return Response(b'{"id":"%b"}' % new_id.encode(), media_type=JSON)


def check_event_type(event_type: str) -> str:
    if not event_type.isprintable() and any(unicodedata.category(character) == "Cc" for character in event_type):
        raise RequestError("the type must not contain control characters, such as line breaks")
    return event_type


def _is_utf8(body: bytes) -> bool:
    try:
        body.decode()
    except UnicodeDecodeError:
        return False
    return True


class EventEncoding:
    """The format of the event bus: id, event and data."""

    name = "events"
    has_own_ids = True

    def encode(self, records: Sequence[Record]) -> list[bytes]:
        return [encode_event(record) for record in records]

    def event_types(self, records: Sequence[Record]) -> list[str] | None:
        return [str(record.value["type"] or "") for record in records]


def encode_event(record: Record) -> bytes:
    """Encode an event so that no record content can inject fields."""
    event_type = record.value["type"]
    body = record.value["body"] or b""
    head = f"id: {event_id(record.timestamp, record.partition, record.offset)}\n"
    if event_type:
        head += f"event: {_replace_controls(event_type)}\n"
    is_text = (_HEADER, BASE64.encode()) not in (record.headers or ()) and _is_utf8(body)
    if is_text:
        if b"\n" not in body and b"\r" not in body:  # the common case
            return b"%bdata: %b\n\n" % (head.encode(), body)
        return head.encode() + field_lines("data", body.decode()) + b"\n"
    return head.encode() + _BASE64_FIELD + b"data: " + base64.b64encode(body) + b"\n\n"


def _replace_controls(event_type: str) -> str:
    """Replace control characters, which records pushed through other interfaces may contain."""
    if event_type.isprintable():
        return event_type
    return "".join("�" if unicodedata.category(character) == "Cc" else character for character in event_type)


class TypeFilter:
    """Filters events by type with RE2, whose matching time is linear."""

    column = "type"

    def __init__(self, pattern: str) -> None:
        self.key = pattern
        self._match_cache: dict[str, bool] = {}
        try:
            self._matches_null = bool(self._match(pa.array([""], pa.string()))[0].as_py())
        except pa.ArrowInvalid as error:
            raise RequestError(f"typeMatcher is not a valid RE2 pattern: {str(error).splitlines()[0]}") from error

    def _match(self, types: pa.Array) -> pa.Array:
        return pc.match_substring_regex(types, pattern=self.key)

    def matching_rows(self, event_types: Sequence[str]) -> list[int]:
        match_cache = self._match_cache
        new_types = [kind for kind in set(event_types) if kind not in match_cache]
        if new_types:
            if len(match_cache) + len(new_types) > _MAX_CACHED_TYPES:
                match_cache.clear()
                new_types = list(set(event_types))
            match_cache.update(zip(new_types, self._match(pa.array(new_types, pa.string())).to_pylist(), strict=True))
        return [i for i, kind in enumerate(event_types) if match_cache[kind]]

    def mask(self, column: pa.Array) -> pa.Array:
        """Return a boolean array that marks the matching types. Each distinct type is matched only once."""
        encoded = column.dictionary_encode()
        matches = self._match(encoded.dictionary).take(encoded.indices)
        return pc.fill_null(matches, self._matches_null)


@table.operation(
    "GET",
    "/api/events",
    "read",
    "Follow events. Each server-sent event has `id`, `event` (the type) and one `data` field per line of the body. "
    "Binary bodies are sent as base64 after the field `encoding: base64`. Idle streams receive heartbeat comments.",
    parameters=[
        query("typeMatcher", "Send only events whose type contains a match of this RE2 pattern.", max_length=1000),
        query(
            "start",
            "An event ID, an offset, -N for the last N events, `earliest`, `latest`, an ISO-8601 time with a zone, "
            "or a relative time such as `-10 minutes`.",
            default="latest",
        ),
        LAST_EVENT_ID,
        TICKET,
    ],
    returns={EVENTS: str},
    scope="events",
)
async def follow_events(request: Request) -> EventStream:
    state = request.state
    request.authorize("read", state.settings.events_topic)
    pattern = request.arguments["typematcher"]
    record_filter = None if not pattern else TypeFilter(pattern)
    # Use a copy that stays with this topic, because a post can switch the cached handle to a replacement topic.
    topic = copy.copy(await request.run(state.open_events_topic)).stay()
    lineage = await request.run(lambda: topic.reader.offsets(0).lineage)
    position = await request.run(
        start_offset, topic, request.arguments["last_event_id"] or None, request.arguments["start"]
    )
    first_id = await request.run(id_before, request.store, topic, position)
    check = functools.partial(request.authorize, "read", topic.name)
    return EventStream(
        request,
        TopicSource(topic, EventEncoding(), {0: LogPosition(position, lineage)}, record_filter),
        check,
        first_id,
    )


def start_offset(topic: Topic, last_event_id: str | None, start: str) -> int:
    """Return the offset after the event ID `last_event_id` if given, or else the offset of `start`."""
    if last_event_id is not None:
        offset = offset_after_id(topic, last_event_id)
        if offset is None:
            raise RequestError("invalid Last-Event-ID: expected a version 6 UUID from this broker")
        return offset
    offset = offset_after_id(topic, start, including=True)
    return topic.resolve(as_integer(start))[0] if offset is None else offset


def offset_after_id(topic: Topic, text: str, *, including: bool = False) -> int | None:
    """Return the offset of the first event after the event ID `text`, or at that ID with `including`.

    The event need not exist. Returns None if the text is not an ID.
    """
    event = parse_event_id(text)
    if event is None:
        return None
    bounds = topic.offsets()[0]
    next_offset = event.offset if including else event.offset + 1
    # Records have timestamps in whole microseconds, so an ID with a fraction lies between records.
    stamp, fraction = divmod(event.time_100ns, 10)
    record = _read_record(topic, event.offset) if bounds.start <= event.offset < bounds.end and not fraction else None
    if record is not None and record.timestamp == stamp:
        return next_offset
    # No stored record has this ID, so find where the ID would sort: by time, then by offset.
    seek = functools.partial(_seek_time, topic, bounds.end)
    later_offset = seek(stamp + 1)
    if fraction:
        return later_offset
    same_time_offset = max(seek(stamp), next_offset)
    offset = min(same_time_offset, later_offset)
    if not including and event.partition == 0 and (record is not None or event.offset >= bounds.end):
        # The event was lost. After a failover to a slower clock, the events that replaced it have earlier times.
        restart = _last_restart(topic, event.offset)
        return offset if restart is None else min(offset, restart)
    return offset


def _last_restart(topic: Topic, offset: int) -> int | None:
    """Return the start of the latest lineage that began at or before an offset."""
    reuse_start = functools.partial(topic.reader.check_lineage, 0, offset + 1)
    if reuse_start(0) is None:
        return None
    lineages = range(topic.reader.offsets(0).lineage)
    return reuse_start(bisect.bisect_left(lineages, True, key=lambda lineage: reuse_start(lineage) is None) - 1)


def id_before(store: Store, topic: Topic, position: int) -> str:
    """Return an ID from which a stream resumes at `position`."""
    bounds = topic.offsets()[0]
    if position <= bounds.start:
        return event_id(0, 0, 0)  # precedes every event, whatever clock stamps it
    record = _read_record(topic, position - 1)
    if record is not None:
        return event_id(record.timestamp, 0, record.offset)
    record = _read_record(topic, position) if position < bounds.end else None
    return event_id((store_time_us(store) if record is None else record.timestamp) - 1, 0, 0)


def _read_record(topic: Topic, offset: int) -> Record | None:
    return next(iter(topic.records(topic.plan(0, offset, offset + 1, skip_lost=True))), None)


def _seek_time(topic: Topic, end: int, stamp: int) -> int:
    offset = topic.reader.seek_time(0, max(min(stamp, 1 << 61), -(1 << 61)))
    return end if offset is None else offset
