"""Routes that read or follow several topics by name or pattern.

A cursor covers all matching topics. Those missing from it, such as a recreated topic, are read from their start.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from jjq.access.by_name import across_replacements
from jjq.api.continued_reads import resumed
from jjq.api.topic import Topic
from jjq.base.patterns import check_pattern, glob
from jjq.errors import DataLoss, JjqError, OffsetOutOfRange, TopicDeleted
from jjq.model import Record, TopicOffsets, TopicRow, check_name
from jjq.scans.planning import omitted_base_rows
from jjq.server.http import cursors
from jjq.server.http.cursors import Places, format_cursor
from jjq.server.http.errors import RequestError
from jjq.server.http.feeds import Chunk, TopicFeed
from jjq.server.http.long_poll import poll_listener
from jjq.server.http.parameters import LAST_EVENT_ID, TICKET, TIMEOUT, max_records
from jjq.server.http.records import RecordEncoding, record_json, start_of
from jjq.server.http.requests import Request
from jjq.server.http.responses import MULTI_PAGE
from jjq.server.http.routing import EVENTS, Table, query
from jjq.server.http.sse import Stream, TopicSource
from jjq.server.operations.internals import Feed, Holder, internals
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of
from jjq.store import Store

table = Table("Records")

_MAX_PARTITIONS = 1024  # the same limit as for one topic
_MAX_WANTED = 100
_MAX_CHARACTERS = 250
_IS_PATTERN = re.compile(r"[*?\[\\]")

TOPICS = query(
    "topics",
    "Comma-separated names and patterns (`*`, `?`, `[abc]`), such as `orders,log.*`. The topics need not exist yet. "
    "Patterns match only readable topics.",
    required=True,
    min_length=1,
    max_length=_MAX_WANTED * (_MAX_CHARACTERS + 1),
)
_STARTS = (
    "`earliest`, `latest`, -N for the last N records of each partition, an ISO-8601 time with a zone, `-10 "
    "minutes`, or `next` from a response"
)


class TopicSelection:
    """The requested topics. Named topics must be readable, while patterns skip unreadable ones."""

    def __init__(self, text: str) -> None:
        each = list(dict.fromkeys(part.strip() for part in text.split(",")))
        if len(each) > _MAX_WANTED:
            raise RequestError(f"topics has {len(each)} names and patterns; the limit is {_MAX_WANTED}")
        self.names = frozenset(check_name(part, "topic") for part in each if not _IS_PATTERN.search(part))
        self.patterns = [check_pattern(part) for part in each if _IS_PATTERN.search(part)]
        if any(len(pattern) > _MAX_CHARACTERS for pattern in self.patterns):
            raise RequestError(f"a topic pattern is limited to {_MAX_CHARACTERS} characters")
        self._globs = [glob(pattern) for pattern in self.patterns]

    def matches(self, name: str) -> bool:
        return name in self.names or any(each.match(name) for each in self._globs)

    def check(self, request: Request) -> None:
        """Raise unless the token is still valid and may read every named topic."""
        for name in sorted(self.names):
            request.allow("read", name)
        request.caller.can("read", None)

    def held(self, request: Request) -> dict[str, TopicOffsets]:
        """Return the offsets of the matching topics by ID."""
        self.check(request)
        found = request.store.offsets(
            None if self.patterns else sorted(self.names),
            matching=lambda name: self.matches(name) and request.can_read(name),
        )
        count = sum(len(each.partitions) for each in found.values())
        if count > _MAX_PARTITIONS:
            raise RequestError(
                f"the {len(found):,} matching topics have {count:,} partitions, over the limit of "
                f"{_MAX_PARTITIONS:,}; split them across several requests"
            )
        return {each.id: each for each in found.values()}

    def places(self, request: Request, start: str) -> dict[str, Places]:
        """Resolve `start` for each matching topic."""
        self.check(request)
        known = cursors.parse_cursor(start)
        if known is not None:
            return across_replacements(lambda: self._places_of_cursor(request, known))
        begin = start_of(start)
        if isinstance(begin, dict) or (isinstance(begin, int) and begin >= 0):
            raise RequestError(f"start {start!r} applies to a single topic; use {_STARTS}")
        resolved: dict[str, Places] = {}  # kept between attempts, so that a repeat resolves only the new topics

        def resolve_all() -> dict[str, Places]:
            held = self.held(request)
            for topic_id, offsets in held.items():
                if topic_id not in resolved:
                    resolved[topic_id] = _resolve_start(request, offsets, begin)
            return {topic_id: resolved[topic_id] for topic_id in held}

        return across_replacements(resolve_all)

    def _places_of_cursor(self, request: Request, known: Mapping[str, cursors.TopicCursor]) -> dict[str, Places]:
        """Return the positions at which a client's cursor continues in each matching topic."""
        held = self.held(request)
        resumption = cursors.Resumption()
        gone = {key: known[key] for key in known.keys() - map(cursors.topic_key, held)}
        for topic_id, offsets in held.items():
            opener = functools.cache(functools.partial(request.store.topic_by_id, topic_id))
            cursor = known.get(cursors.topic_key(topic_id))
            if cursor is None and gone:
                cursor = cursors.continued(opener(), gone) or _translated(opener().row, offsets, gone)
            cursor = cursor or cursors.TopicCursor({}, {})
            if not cursor.lineages:
                _check_range(offsets, cursor.offsets)
            resumption.add(topic_id, offsets.partitions, cursor, opener)
        return resumption.places()


def _resolve_start(request: Request, held: TopicOffsets, begin: Any) -> Places:
    """Return the positions of a start such as `latest` in one topic, and count the base rows that it omits."""
    topic = request.store.topic_by_id(held.id)
    earliest = _from_start(held)
    offsets = topic.resolve(begin, partitions=list(earliest))
    if any(bounds.start for bounds in held.partitions):
        request.omitted_base_rows += omitted_base_rows(topic, begin)
    return cursors.moved(earliest, offsets)


def _translated(
    row: TopicRow, held: TopicOffsets, known: Mapping[str, cursors.TopicCursor]
) -> cursors.TopicCursor | None:
    """Convert a client's cursor from before a correction to the topic's current offsets. Returns None if it has none."""
    for old_id, cursor in cursors.earlier_cursors(row, known):
        reached = {partition: (offset, 0) for partition, offset in cursor.offsets.items()}
        places = resumed(row, held.partitions, old_id, reached)
        return cursors.TopicCursor({partition: offset for partition, (offset, _) in places.items()}, {})
    return None


def _from_start(held: TopicOffsets) -> Places:
    return {each.partition: (each.start, each.lineage) for each in held.partitions}


def _check_range(held: TopicOffsets, offsets: Mapping[int, int]) -> None:
    for partition, offset in offsets.items():
        end = held.partitions[partition].end if partition < len(held.partitions) else 0
        if offset > end:
            raise OffsetOutOfRange(
                f"offset {offset} is beyond the end ({end}) of partition {partition} of topic {held.name!r}; restart "
                "from a time or from the last records"
            )


class _Member(TopicSource):
    """One topic of a multi-topic stream. Its event IDs include the positions of all topics."""

    def __init__(self, all_: _MultiTopicSource, topic: Topic, places: Places) -> None:
        super().__init__(topic, RecordEncoding(), places)
        self.topic = topic
        self._all = all_
        self.holder: Holder | None = None

    def cursor(self) -> str:
        return cursors.offsets_text(self.positions).join(self._frame)

    def open(self, store: Store) -> None:
        if self.topic.config.ephemeral and not store.read_only:
            self.holder = internals(store).hold(self.topic)

    async def start(self, stream: Stream) -> None:
        await self.enter(stream)
        self._feed = stream.request.state.hub.feed(self.topic, self._encoding)
        await self._feed.start(self)

    @property
    def feed(self) -> TopicFeed:
        assert self._feed is not None
        return self._feed

    def again(self) -> None:
        self._all.again()

    def taken(self, chunk: Chunk) -> bytes:
        data = super().taken(chunk)
        self._all.moved(self)
        if self.holder is not None:
            self.holder.at(self.positions)
        return data

    def _around(self) -> tuple[str, str]:
        before, after = self._all.around(self)
        return before + self._frame[0], self._frame[1] + after


class _MultiTopicSource:
    """Feeds one stream from several topics.

    It reads their histories in turn, then joins all live feeds. When a topic is created or deleted, it repeats this
    from its current positions.
    """

    def __init__(self, request: Request, selection: TopicSelection, places: dict[str, Places]) -> None:
        self._request = request
        self._selection = selection
        self._begins_at = places
        self._left: dict[str, tuple[TopicRow, Places]] = {}  # by name, the topics that may have a successor
        self._subscription = internals(request.store).subscription()
        self._members: dict[str, _Member] = {}  # by topic id
        self._cursors: dict[str, str] = {}  # rendered positions, in event ID order
        self._stream: Stream | None = None
        self._stale = False  # the topic list has changed since it was read
        self._first = 0  # the index of the topic that begins each pass over the history

    async def enter(self, stream: Stream) -> None:
        self._stream, self._first = stream, stream.first_turn("topics", len(self._begins_at))
        if not self._request.store.read_only:
            await self._request.run(self._subscription.announce, self._selection.names, self._selection.patterns)
        await self._request.state.hub.watcher.start(self)

    async def begin(self, stream: Stream) -> None:
        self._part()
        self._stale = True
        while stream.outbox.end is None and (self._stale or not self._join()):
            if self._stale:
                self._stale = False
                await self._refresh_topics(stream)
            members = list(self._members.values())
            for member in members[self._first :] + members[: self._first]:
                try:
                    await member.send_history(stream)
                except TopicDeleted:
                    await self._request.run(_release, [self._forget(member.topic.id)])

    async def _refresh_topics(self, stream: Stream) -> None:
        held = await self._request.run(self._selection.held, self._request)
        gone = [key for key, each in self._members.items() if key not in held or held[key].name != each.topic.name]
        await self._request.run(_release, list(map(self._forget, gone)))
        for topic_id, each in held.items():
            if topic_id not in self._members:
                with contextlib.suppress(TopicDeleted):
                    places = self._begins_at.get(topic_id)
                    if not places:
                        left = self._left.get(each.name)
                        places = await self._request.run(_begin, self._request, each, self._begins_at, left)
                    self._members[topic_id] = await self._opened(stream, topic_id, places)
                    self._begins_at.pop(topic_id, None)
        missed = {topic.name for topic_id, topic in held.items() if topic_id not in self._members}  # corrected again
        if not missed:
            self._begins_at.clear()
        self._left = {name: left for name, left in self._left.items() if name in missed}
        self._members = dict(sorted(self._members.items()))
        self._cursors = {topic_id: each.cursor() for topic_id, each in self._members.items()}

    async def _opened(self, stream: Stream, topic_id: str, places: Places) -> _Member:
        store = self._request.store
        member = _Member(self, await self._request.run(lambda: store.topic_by_id(topic_id)), places)
        try:
            await member.start(stream)
            await self._request.run(member.open, store)
        except BaseException:
            member.leave(stream)
            raise
        return member

    def _join(self) -> bool:
        """Join all feeds or none. No record can arrive in between, because this never yields."""
        if not all(each.feed.reached(each) for each in self._members.values()):
            return False
        return all(each.feed.join(each) for each in self._members.values())

    def _part(self) -> None:
        for each in self._members.values():
            each.feed.part(each)

    def again(self) -> None:
        assert self._stream is not None
        self._stale = True
        self._part()
        self._stream.begin_again()

    def topics_changed(self, created: Collection[str], gone: Collection[str]) -> None:
        if any(topic_id in self._members for topic_id in gone) or any(map(self._selection.matches, created)):
            self.again()

    def moved(self, member: _Member) -> None:
        self._cursors[member.topic.id] = member.cursor()

    def around(self, member: _Member) -> tuple[str, str]:
        """Return the parts of an event ID before and after one topic's cursor."""
        each = list(self._cursors.values())
        at = list(self._cursors).index(member.topic.id)
        before = "".join(f"{cursor};" for cursor in each[:at])
        after = "".join(f";{cursor}" for cursor in each[at + 1 :])
        return before, after

    def check(self) -> None:
        """Raise if the caller has lost access to any streamed topic."""
        self._selection.check(self._request)
        for each in self._members.values():
            self._request.allow("read", each.topic.name)

    def finish(self, reason: dict[str, Any]) -> None:
        if self._stream is not None:
            self._stream.outbox.finish(reason)

    def leave(self, stream: Stream) -> None:
        self._request.state.hub.watcher.leave(self)
        holders = [self._forget(topic_id) for topic_id in list(self._members)]
        self._request.state.calls.submit(_release, holders, self._subscription.withdraw)

    def _forget(self, topic_id: str) -> Holder | None:
        assert self._stream is not None
        member = self._members.pop(topic_id)
        self._cursors.pop(topic_id, None)
        places = {partition: (offset, 0) for partition, offset in member.positions.items()}
        self._left[member.topic.name] = member.topic.row, places
        member.leave(self._stream)
        return member.holder


def _begin(
    request: Request, topic: TopicOffsets, earlier: Mapping[str, Places], left: tuple[TopicRow, Places] | None = None
) -> Places:
    """Return the positions at which the client starts reading a topic.

    These are normally the first offsets. If the client read the topic before a correction, it resumes where it stopped.
    """
    if left or earlier:
        row = request.store.topic_by_id(topic.id).row
        if left and row.continues(left[0]):
            return resumed(row, topic.partitions, *left)
        for old_id in filter(row.continues, earlier):
            return resumed(row, topic.partitions, old_id, earlier[old_id])
    return _from_start(topic)


def _release(holders: Iterable[Holder | None], withdraw: Callable[[], None] | None = None) -> None:
    with contextlib.ExitStack() as rest:  # releases all of them even if one fails
        for holder in holders:
            if holder is not None:
                rest.callback(holder.release)
        if withdraw is not None:
            rest.callback(withdraw)  # runs first, because a subscription also keeps topics alive


@table.operation(
    "GET",
    "/api/stream",
    "read",
    "Follow several topics. Topics created later are included from their start. To resume, reconnect with the same "
    "topics and the last event ID.",
    parameters=[TOPICS, query("start", f"{_STARTS}.", default="latest"), LAST_EVENT_ID, TICKET],
    returns={EVENTS: str},
    scope="list",
)
async def follow_several(request: Request) -> Stream:
    given = request.arguments
    selection = TopicSelection(given["topics"])
    start = given["last_event_id"] or given["start"] or "latest"
    places = await request.run(selection.places, request, start)
    source = _MultiTopicSource(request, selection, places)
    return Stream(request, source, source.check, format_cursor(places))


class _Page:
    """Collects one response. Used by one worker thread at a time."""

    def __init__(self, request: Request, selection: TopicSelection, start: str, limit: int) -> None:
        self._request = request
        self._selection = selection
        self._limit = limit
        self.places = selection.places(request, start)
        self._topics: dict[str, Topic] = {}
        self._feeds: dict[str, Feed] = {}
        self.records: list[Record] = []
        self.lost: list[dict[str, Any]] = []

    def poll(self) -> bool:
        """Take the available records, and return whether there is anything to report."""
        held = self._held()
        waiting = [
            topic_id
            for topic_id, each in sorted(held.items())
            if any(self.places[topic_id].get(bounds.partition, (0, 0))[0] < bounds.end for bounds in each.partitions)
        ]
        if not waiting:
            return False
        # Rotate the first topic with the position, so that single-record requests starve no topic.
        first = sum(offset for places in self.places.values() for offset, _ in places.values()) % len(waiting)
        self._take(waiting[first:] + waiting[:first], held)
        return bool(self.records or self.lost)

    def _held(self) -> dict[str, TopicOffsets]:
        return across_replacements(self._update_places)

    def _update_places(self) -> dict[str, TopicOffsets]:
        """Give each matching topic its positions, and return the topics' offsets. Raises TopicDeleted."""
        held = self._selection.held(self._request)
        self.places = {
            topic_id: self.places.get(topic_id) or _begin(self._request, each, self.places)
            for topic_id, each in held.items()
        }
        return held

    def _take(self, waiting: list[str], held: Mapping[str, TopicOffsets]) -> None:
        """Take an equal share from each topic. A read error is raised only if no other topic has records."""
        size = 0
        failure = None
        while waiting and len(self.records) < self._limit and size < RESPONSE_BYTES:
            share = -(-(self._limit - len(self.records)) // len(waiting))
            for topic_id in list(waiting):
                limit = min(share, self._limit - len(self.records))
                if limit == 0 or size >= RESPONSE_BYTES:
                    break
                try:
                    more = self._taken(held[topic_id], limit, RESPONSE_BYTES - size)
                except TopicDeleted:
                    more = []
                except JjqError as error:
                    more = []
                    failure = error
                if not more:
                    waiting.remove(topic_id)
                self.records += more
                size += sum(map(bytes_of, more))
        if failure is not None and not self.records and not self.lost:
            raise failure

    def _taken(self, held: TopicOffsets, limit: int, byte_limit: int) -> list[Record]:
        feed = self._feed(held)
        while True:
            try:
                return feed.take_many(limit, byte_limit)
            except DataLoss as loss:
                if loss.earliest < loss.asked:  # the log was truncated
                    raise
                feed.move(loss.partition, (loss.earliest, feed.place(loss.partition)[1]))
                self.lost.append(
                    {"topic": held.name, "partition": loss.partition, "lost": loss.lost, "earliest": loss.earliest}
                )
            finally:
                self.places[held.id] = feed.places()

    def _feed(self, held: TopicOffsets) -> Feed:
        known = self._feeds.get(held.id)
        if known is None:
            topic = self._topic(held.id)
            places = _from_start(held) | self.places[held.id]
            known = self._feeds[held.id] = Feed(topic, places)
        return known

    def _topic(self, topic_id: str) -> Topic:
        if topic_id not in self._topics:
            self._topics[topic_id] = self._request.store.topic_by_id(topic_id)
        return self._topics[topic_id]

    def _watched(self) -> list[Topic]:
        topics = []
        for topic_id in self._held():  # includes topics created since the last poll
            with contextlib.suppress(TopicDeleted):
                topics.append(self._topic(topic_id))
        return topics

    async def wait(self, timeout: float) -> None:
        """Wait for records. Meanwhile, publishers count this request as a receiver."""
        known = internals(self._request.store).subscription()
        run = self._request.run
        try:
            if not self._request.store.read_only:
                await run(known.announce, self._selection.names, self._selection.patterns)
            await poll_listener(
                self._request, internals(self._request.store).listen(self._watched, topic_list=True), self.poll, timeout
            )
        finally:
            await asyncio.shield(run(known.withdraw))


@table.operation(
    "GET",
    "/api/records",
    "read",
    "Read several topics. Records are ordered within each partition. Pass `next` as the following `start`, which "
    "also includes topics created meanwhile.",
    parameters=[TOPICS, query("start", f"{_STARTS}.", default="earliest"), max_records(100), TIMEOUT],
    returns=MULTI_PAGE,
    scope="list",
)
async def read_several(request: Request) -> Any:
    given = request.arguments
    page = await request.run(
        _Page, request, TopicSelection(given["topics"]), given["start"] or "earliest", given["max"]
    )
    if not await request.run(page.poll) and given["timeout"]:
        await page.wait(given["timeout"])
    found = {"records": list(map(record_json, page.records)), "next": format_cursor(page.places), "lost": page.lost}
    return await request.answer(found)
