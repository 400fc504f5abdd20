"""Routes that read or follow several topics by name or pattern.

A cursor covers all matching topics. Those missing from it, such as a recreated topic, are read from their start.
"""

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from jjq.access.by_name import across_replacements
from jjq.api.continued_reads import resume_positions
from jjq.api.topic import Topic
from jjq.base.patterns import check_pattern, compile_glob
from jjq.errors import DataLoss, JjqError, TopicDeleted
from jjq.model import LogPosition, Record, TopicOffsets, TopicRow, check_name
from jjq.scans.planning import omitted_base_rows
from jjq.server.http import cursors
from jjq.server.http.broadcasters import EventChunk, TopicBroadcaster
from jjq.server.http.cursors import LogPositions, format_cursor
from jjq.server.http.errors import RequestError
from jjq.server.http.long_poll import poll_listener
from jjq.server.http.parameters import LAST_EVENT_ID, TICKET, TIMEOUT, max_records
from jjq.server.http.records import RecordEncoding, parse_start_text, record_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import MULTI_PAGE
from jjq.server.http.routing import EVENTS, RouteTable, query
from jjq.server.http.sse import EventStream, TopicSource
from jjq.server.operations.internals import Fetcher, TopicHolder, internals
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of
from jjq.store import Store

table = RouteTable("Records")

_MAX_PARTITIONS = 1024  # the same limit as for one topic
_MAX_TERMS = 100
_MAX_CHARACTERS = 250
_IS_PATTERN = re.compile(r"[*?\[\\]")

TOPICS = query(
    "topics",
    "Comma-separated names and patterns (`*`, `?`, `[abc]`), such as `orders,log.*`. The topics need not exist yet. "
    "Patterns match only readable topics.",
    required=True,
    min_length=1,
    max_length=_MAX_TERMS * (_MAX_CHARACTERS + 1),
)
_START_FORMS = (
    "`earliest`, `latest`, -N for the last N records of each partition, an ISO-8601 time with a zone, `-10 "
    "minutes`, or `next` from a response"
)


class TopicSelection:
    """The requested topics. Named topics must be readable, while patterns skip unreadable ones."""

    def __init__(self, text: str) -> None:
        terms = list(dict.fromkeys(term.strip() for term in text.split(",")))
        if len(terms) > _MAX_TERMS:
            raise RequestError(f"topics has {len(terms)} names and patterns; the limit is {_MAX_TERMS}")
        self.names = frozenset(check_name(term, "topic") for term in terms if not _IS_PATTERN.search(term))
        self.patterns = [check_pattern(term) for term in terms if _IS_PATTERN.search(term)]
        if any(len(pattern) > _MAX_CHARACTERS for pattern in self.patterns):
            raise RequestError(f"a topic pattern is limited to {_MAX_CHARACTERS} characters")
        self._globs = [compile_glob(pattern) for pattern in self.patterns]

    def matches(self, name: str) -> bool:
        return name in self.names or any(pattern.match(name) for pattern in self._globs)

    def check(self, request: Request) -> None:
        """Raise unless the token is still valid and may read every named topic."""
        for name in sorted(self.names):
            request.authorize("read", name)
        request.caller.can("read", None)

    def matching_topics(self, request: Request) -> dict[str, TopicOffsets]:
        """Return the offsets of the matching topics by ID."""
        self.check(request)
        topics = request.store.offsets(
            None if self.patterns else sorted(self.names),
            matching=lambda name: self.matches(name) and request.can_read(name),
        )
        count = sum(len(topic.partitions) for topic in topics.values())
        if count > _MAX_PARTITIONS:
            raise RequestError(
                f"the {len(topics):,} matching topics have {count:,} partitions, over the limit of "
                f"{_MAX_PARTITIONS:,}; split them across several requests"
            )
        return {topic.id: topic for topic in topics.values()}

    def start_positions(self, request: Request, start: str) -> dict[str, LogPositions]:
        """Resolve `start` for each matching topic."""
        self.check(request)
        client_cursors = cursors.parse_cursor(start)
        if client_cursors is not None:
            return across_replacements(lambda: self._resume_cursor(request, client_cursors))
        position = parse_start_text(start)
        if isinstance(position, dict) or (isinstance(position, int) and position >= 0):
            raise RequestError(f"start {start!r} applies to a single topic; use {_START_FORMS}")
        starts_by_id: dict[
            str, LogPositions
        ] = {}  # kept between attempts, so that a repeat resolves only the new topics

        def resolve_all() -> dict[str, LogPositions]:
            topics = self.matching_topics(request)
            for topic_id, offsets in topics.items():
                if topic_id not in starts_by_id:
                    starts_by_id[topic_id] = _resolve_start(request, offsets, position)
            return {topic_id: starts_by_id[topic_id] for topic_id in topics}

        return across_replacements(resolve_all)

    def _resume_cursor(
        self, request: Request, client_cursors: Mapping[str, cursors.TopicCursor]
    ) -> dict[str, LogPositions]:
        """Return the positions at which a client's cursor continues in each matching topic.

        An orphan cursor matches no current topic ID. It may belong to a topic as it was before a correction or rename.
        """
        topics = self.matching_topics(request)
        resumption = cursors.Resumption()
        orphan_cursors = {key: client_cursors[key] for key in client_cursors.keys() - map(cursors.topic_key, topics)}
        for topic_id, offsets in topics.items():
            opener = functools.cache(functools.partial(request.store.topic_by_id, topic_id))
            cursor = client_cursors.get(cursors.topic_key(topic_id))
            if cursor is None and orphan_cursors:
                cursor = cursors.continued_cursor(opener(), orphan_cursors) or _translate_cursor(
                    opener().row, offsets, orphan_cursors
                )
            cursor = cursor or cursors.TopicCursor({}, {})
            resumption.add(topic_id, offsets.partitions, cursor, opener)
        return resumption.checked_positions()


def _resolve_start(request: Request, topic_offsets: TopicOffsets, start: Any) -> LogPositions:
    """Return the positions of a start such as `latest` in one topic, and count the base rows that it omits."""
    topic = request.store.topic_by_id(topic_offsets.id)
    first_positions = _first_positions(topic_offsets)
    offsets = topic.resolve(start, partitions=list(first_positions))
    if any(bounds.start for bounds in topic_offsets.partitions):
        request.omitted_base_rows += omitted_base_rows(topic, start)
    return cursors.with_offsets(first_positions, offsets)


def _translate_cursor(
    row: TopicRow, topic_offsets: TopicOffsets, client_cursors: Mapping[str, cursors.TopicCursor]
) -> cursors.TopicCursor | None:
    """Convert a client's cursor from before a correction to the topic's current offsets. Returns None if it has none."""
    for old_id, cursor in cursors.earlier_cursors(row, client_cursors):
        old_positions = {partition: LogPosition(offset, 0) for partition, offset in cursor.offsets.items()}
        positions = resume_positions(row, topic_offsets.partitions, old_id, old_positions)
        return cursors.TopicCursor({partition: offset for partition, (offset, _) in positions.items()}, {})
    return None


def _first_positions(topic: TopicOffsets) -> LogPositions:
    return {bounds.partition: LogPosition(bounds.start, bounds.lineage) for bounds in topic.partitions}


class _MemberSource(TopicSource):
    """One topic of a multi-topic stream. Its event IDs include the positions of all topics."""

    def __init__(self, parent: _MultiTopicSource, topic: Topic, positions: LogPositions) -> None:
        super().__init__(topic, RecordEncoding(), positions)
        self.topic = topic
        self._parent = parent
        self.holder: TopicHolder | None = None

    def cursor(self) -> str:
        return cursors.offsets_text(self.positions).join(self._cursor_affixes)

    def keep_topic_alive(self, store: Store) -> None:
        if self.topic.config.ephemeral and not store.read_only:
            self.holder = internals(store).hold_topic(self.topic)

    async def start(self, stream: EventStream) -> None:
        await self.enter(stream)
        self._broadcaster = stream.request.state.hub.broadcaster_for(self.topic, self._encoding)
        await self._broadcaster.start(self)

    @property
    def broadcaster(self) -> TopicBroadcaster:
        assert self._broadcaster is not None
        return self._broadcaster

    def restart_catch_up(self) -> None:
        self._parent.restart_catch_up()

    def render_and_advance(self, chunk: EventChunk) -> bytes:
        data = super().render_and_advance(chunk)
        self._parent.update_cursor(self)
        if self.holder is not None:
            self.holder.advance_to(self.positions)
        return data

    def _id_affixes(self) -> tuple[str, str]:
        prefix, suffix = self._parent.id_affixes(self)
        return prefix + self._cursor_affixes[0], self._cursor_affixes[1] + suffix


class _MultiTopicSource:
    """Produces one stream's events from several topics.

    It reads their histories in turn, then joins their broadcasters. When a topic is created or deleted, it repeats this
    from its current positions.
    """

    def __init__(self, request: Request, selection: TopicSelection, positions: dict[str, LogPositions]) -> None:
        self._request = request
        self._selection = selection
        self._start_positions = positions
        self._former_topics: dict[
            str, tuple[TopicRow, LogPositions]
        ] = {}  # by name, the topics that may have a successor
        self._subscription = internals(request.store).subscription()
        self._members: dict[str, _MemberSource] = {}  # by topic id
        self._cursors: dict[str, str] = {}  # rendered positions, in event ID order
        self._stream: EventStream | None = None
        self._is_stale = False  # the topic list has changed since it was read
        self._first_index = 0  # the index of the topic that begins each pass over the history

    async def enter(self, stream: EventStream) -> None:
        self._stream, self._first_index = stream, stream.choose_first_index("topics", len(self._start_positions))
        if not self._request.store.read_only:
            await self._request.run(self._subscription.announce, self._selection.names, self._selection.patterns)
        await self._request.state.hub.watcher.start(self)

    async def begin(self, stream: EventStream) -> None:
        """Send the history of the topics in turn, until all have caught up and live delivery starts."""
        self._suspend_live_delivery()
        self._is_stale = True
        while stream.outbox.end_reason is None and (self._is_stale or not self._join_broadcasters()):
            if self._is_stale:
                self._is_stale = False
                await self._refresh_topics(stream)
            members = list(self._members.values())
            for member in members[self._first_index :] + members[: self._first_index]:
                try:
                    await member.send_history(stream)
                except TopicDeleted:
                    await self._request.run(_release, [self._forget(member.topic.id)])

    async def _refresh_topics(self, stream: EventStream) -> None:
        """Make the stream's members match the selected topics: drop deleted and renamed topics, and open new ones."""
        topics = await self._request.run(self._selection.matching_topics, self._request)
        gone_ids = [
            key for key, member in self._members.items() if key not in topics or topics[key].name != member.topic.name
        ]
        await self._request.run(_release, list(map(self._forget, gone_ids)))
        for topic_id, offsets in topics.items():
            if topic_id not in self._members:
                with contextlib.suppress(TopicDeleted):
                    positions = self._start_positions.get(topic_id)
                    if not positions:
                        predecessor = self._former_topics.get(offsets.name)
                        positions = await self._request.run(
                            _find_start_positions, self._request, offsets, self._start_positions, predecessor
                        )
                    self._members[topic_id] = await self._open_member(stream, topic_id, positions)
                    self._start_positions.pop(topic_id, None)
        # A topic is missed if a correction replaced it before it could be opened. Keep its earlier positions for the
        # next refresh.
        missed_names = {topic.name for topic_id, topic in topics.items() if topic_id not in self._members}
        if not missed_names:
            self._start_positions.clear()
        self._former_topics = {name: state for name, state in self._former_topics.items() if name in missed_names}
        self._members = dict(sorted(self._members.items()))
        self._cursors = {topic_id: member.cursor() for topic_id, member in self._members.items()}

    async def _open_member(self, stream: EventStream, topic_id: str, positions: LogPositions) -> _MemberSource:
        store = self._request.store
        member = _MemberSource(self, await self._request.run(lambda: store.topic_by_id(topic_id)), positions)
        try:
            await member.start(stream)
            await self._request.run(member.keep_topic_alive, store)
        except BaseException:
            member.leave(stream)
            raise
        return member

    def _join_broadcasters(self) -> bool:
        """Join all broadcasters or none. No record can arrive in between, because this never yields."""
        if not all(member.broadcaster.is_caught_up(member) for member in self._members.values()):
            return False
        return all(member.broadcaster.join(member) for member in self._members.values())

    def _suspend_live_delivery(self) -> None:
        for member in self._members.values():
            member.broadcaster.suspend(member)

    def restart_catch_up(self) -> None:
        assert self._stream is not None
        self._is_stale = True
        self._suspend_live_delivery()
        self._stream.begin_again()

    def topics_changed(self, created: Collection[str], deleted: Collection[str]) -> None:
        if any(topic_id in self._members for topic_id in deleted) or any(map(self._selection.matches, created)):
            self.restart_catch_up()

    def update_cursor(self, member: _MemberSource) -> None:
        self._cursors[member.topic.id] = member.cursor()

    def id_affixes(self, member: _MemberSource) -> tuple[str, str]:
        """Return the text of an event ID before and after one topic's cursor."""
        topic_cursors = list(self._cursors.values())
        index = list(self._cursors).index(member.topic.id)
        prefix = "".join(f"{cursor};" for cursor in topic_cursors[:index])
        suffix = "".join(f";{cursor}" for cursor in topic_cursors[index + 1 :])
        return prefix, suffix

    def check(self) -> None:
        """Raise if the caller has lost access to any streamed topic."""
        self._selection.check(self._request)
        for member in self._members.values():
            self._request.authorize("read", member.topic.name)

    def finish(self, reason: dict[str, Any]) -> None:
        if self._stream is not None:
            self._stream.outbox.finish(reason)

    def leave(self, stream: EventStream) -> None:
        self._request.state.hub.watcher.leave(self)
        holders = [self._forget(topic_id) for topic_id in list(self._members)]
        self._request.state.executor.submit(_release, holders, self._subscription.withdraw)

    def _forget(self, topic_id: str) -> TopicHolder | None:
        assert self._stream is not None
        member = self._members.pop(topic_id)
        self._cursors.pop(topic_id, None)
        positions = {partition: LogPosition(offset, 0) for partition, offset in member.positions.items()}
        self._former_topics[member.topic.name] = member.topic.row, positions
        member.leave(self._stream)
        return member.holder


def _find_start_positions(
    request: Request,
    topic: TopicOffsets,
    old_positions: Mapping[str, LogPositions],
    predecessor: tuple[TopicRow, LogPositions] | None = None,
) -> LogPositions:
    """Return the positions at which the client starts reading a topic.

    These are normally the first offsets. If the client read the topic before a correction, it resumes where it stopped.
    """
    if predecessor or old_positions:
        row = request.store.topic_by_id(topic.id).row
        if predecessor and row.continues(predecessor[0]):
            return resume_positions(row, topic.partitions, *predecessor)
        for old_id in filter(row.continues, old_positions):
            return resume_positions(row, topic.partitions, old_id, old_positions[old_id])
    return _first_positions(topic)


def _release(holders: Iterable[TopicHolder | None], withdraw: Callable[[], None] | None = None) -> None:
    with contextlib.ExitStack() as cleanup:  # releases all of them even if one fails
        for holder in holders:
            if holder is not None:
                cleanup.callback(holder.release)
        if withdraw is not None:
            cleanup.callback(withdraw)  # runs first, because a subscription also keeps topics alive


@table.operation(
    "GET",
    "/api/stream",
    "read",
    "Follow several topics. Topics created later are included from their start. To resume, reconnect with the same "
    "topics and the last event ID.",
    parameters=[TOPICS, query("start", f"{_START_FORMS}.", default="latest"), LAST_EVENT_ID, TICKET],
    returns={EVENTS: str},
    scope="list",
)
async def follow_several(request: Request) -> EventStream:
    arguments = request.arguments
    selection = TopicSelection(arguments["topics"])
    start = arguments["last_event_id"] or arguments["start"] or "latest"
    positions = await request.run(selection.start_positions, request, start)
    source = _MultiTopicSource(request, selection, positions)
    return EventStream(request, source, source.check, format_cursor(positions))


class _MultiTopicPage:
    """Collects one response. Used by one worker thread at a time."""

    def __init__(self, request: Request, selection: TopicSelection, start: str, limit: int) -> None:
        self._request = request
        self._selection = selection
        self._limit = limit
        self.positions = selection.start_positions(request, start)
        self._topics: dict[str, Topic] = {}
        self._fetchers: dict[str, Fetcher] = {}
        self.records: list[Record] = []
        self.losses: list[dict[str, Any]] = []

    def poll(self) -> bool:
        """Take the available records, and return whether there is anything to report."""
        topics = self._list_topics()
        ready_ids = [
            topic_id
            for topic_id, topic in sorted(topics.items())
            if any(
                self.positions[topic_id].get(bounds.partition, LogPosition(0, 0)).offset < bounds.end
                for bounds in topic.partitions
            )
        ]
        if not ready_ids:
            return False
        # The first topic changes as the offsets advance, so that single-record requests starve no topic.
        offset_sum = sum(offset for positions in self.positions.values() for offset, _ in positions.values())
        first_index = offset_sum % len(ready_ids)
        self._fetch_shares(ready_ids[first_index:] + ready_ids[:first_index], topics)
        return bool(self.records or self.losses)

    def _list_topics(self) -> dict[str, TopicOffsets]:
        return across_replacements(self._update_positions)

    def _update_positions(self) -> dict[str, TopicOffsets]:
        """Give each matching topic its positions, and return the topics' offsets. Raises TopicDeleted."""
        topics = self._selection.matching_topics(self._request)
        self.positions = {
            topic_id: self.positions.get(topic_id) or _find_start_positions(self._request, offsets, self.positions)
            for topic_id, offsets in topics.items()
        }
        return topics

    def _fetch_shares(self, ready_ids: list[str], topics: Mapping[str, TopicOffsets]) -> None:
        """Take an equal share from each topic. A read error is raised only if no other topic has records."""
        size = 0
        failure = None
        while ready_ids and len(self.records) < self._limit and size < RESPONSE_BYTES:
            # Divide the rest of the page among the topics, rounding up.
            share = -(-(self._limit - len(self.records)) // len(ready_ids))
            for topic_id in list(ready_ids):
                limit = min(share, self._limit - len(self.records))
                if limit == 0 or size >= RESPONSE_BYTES:
                    break
                try:
                    records = self._fetch_skipping_expired(topics[topic_id], limit, RESPONSE_BYTES - size)
                except TopicDeleted:
                    records = []
                except JjqError as error:
                    records = []
                    failure = error
                if not records:
                    ready_ids.remove(topic_id)
                self.records += records
                size += sum(map(bytes_of, records))
        if failure is not None and not self.records and not self.losses:
            raise failure

    def _fetch_skipping_expired(self, topic: TopicOffsets, limit: int, byte_limit: int) -> list[Record]:
        """Fetch a topic's next records and advance its positions. Deleted records are skipped and added to `losses`."""
        fetcher = self._fetcher_for(topic)
        while True:
            try:
                return fetcher.take_many(limit, byte_limit)
            except DataLoss as loss:
                if loss.earliest < loss.asked:  # the log was truncated
                    raise
                fetcher.move(loss.partition, LogPosition(loss.earliest, fetcher.position(loss.partition).lineage))
                self.losses.append(
                    {"topic": topic.name, "partition": loss.partition, "lost": loss.lost, "earliest": loss.earliest}
                )
            finally:
                self.positions[topic.id] = fetcher.positions()

    def _fetcher_for(self, topic_offsets: TopicOffsets) -> Fetcher:
        fetcher = self._fetchers.get(topic_offsets.id)
        if fetcher is None:
            topic = self._topic(topic_offsets.id)
            positions = _first_positions(topic_offsets) | self.positions[topic_offsets.id]
            fetcher = self._fetchers[topic_offsets.id] = Fetcher(topic, positions)
        return fetcher

    def _topic(self, topic_id: str) -> Topic:
        if topic_id not in self._topics:
            self._topics[topic_id] = self._request.store.topic_by_id(topic_id)
        return self._topics[topic_id]

    def _watched_topics(self) -> list[Topic]:
        topics = []
        for topic_id in self._list_topics():  # includes topics created since the last poll
            with contextlib.suppress(TopicDeleted):
                topics.append(self._topic(topic_id))
        return topics

    async def wait(self, timeout: float) -> None:
        """Wait for records. Meanwhile, publishers count this request as a receiver."""
        subscription = internals(self._request.store).subscription()
        run = self._request.run
        try:
            if not self._request.store.read_only:
                await run(subscription.announce, self._selection.names, self._selection.patterns)
            await poll_listener(
                self._request,
                internals(self._request.store).listen(self._watched_topics, topic_list=True),
                self.poll,
                timeout,
            )
        finally:
            await asyncio.shield(run(subscription.withdraw))


@table.operation(
    "GET",
    "/api/records",
    "read",
    "Read several topics. Records are ordered within each partition. Pass `next` as the following `start`, which "
    "also includes topics created meanwhile.",
    parameters=[TOPICS, query("start", f"{_START_FORMS}.", default="earliest"), max_records(100), TIMEOUT],
    returns=MULTI_PAGE,
    scope="list",
)
async def read_several(request: Request) -> Any:
    arguments = request.arguments
    page = await request.run(
        _MultiTopicPage,
        request,
        TopicSelection(arguments["topics"]),
        arguments["start"] or "earliest",
        arguments["max"],
    )
    if not await request.run(page.poll) and arguments["timeout"]:
        await page.wait(arguments["timeout"])
    body = {"records": list(map(record_json, page.records)), "next": format_cursor(page.positions), "lost": page.losses}
    return await request.json_response(body)
