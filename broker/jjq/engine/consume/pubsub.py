"""Subscriptions in the engine: one fetcher for each matching topic, and a registration that publishers can see."""

import contextlib
import threading
import time
import weakref
from dataclasses import dataclass, field
from typing import Any

from jjq.api.consume.pubsub import Message, PubSub
from jjq.api.continued_reads import resume_positions
from jjq.api.topic import Topic
from jjq.base.forks import register_at_fork
from jjq.base.patterns import compile_glob
from jjq.engine.consume.fetcher import Fetcher
from jjq.engine.topic_log import all_topics
from jjq.engine.write import ephemeral
from jjq.errors import DataLoss, JjqError, TopicDeleted
from jjq.model import LogPosition, TopicRow
from jjq.storage.context import Context
from jjq.storage.tailing.tail_cache import Wait
from jjq.storage.tailing.waiting import WaitLoop, wait_for_records

_subscriptions: weakref.WeakSet[EnginePubSub] = weakref.WeakSet()


@dataclass(slots=True)
class _TopicReading:
    """One topic that a subscription reads, for its name, for patterns, or for both."""

    topic: Topic
    fetcher: Fetcher
    holder: ephemeral.TopicHolder | None
    is_named: bool = False
    patterns: list[str] = field(default_factory=list)
    idle_until: float = 0.0  # a topic that had no records comes after the others until then


class EnginePubSub(PubSub):
    def __init__(self, context: Context, **settings: Any) -> None:
        super().__init__(context, **settings)
        self._context = context
        self._readings: dict[str, _TopicReading] = {}  # by topic ID
        # By name, the topics that may have a successor.
        self._departures: dict[str, tuple[TopicRow, dict[int, LogPosition]]] = {}
        self._registration = context.coordinator.registration()
        self._first_index = 0  # the index of the topic to try first; rotates for fairness
        self._listed_topics: tuple[tuple[str, str], ...] = ()
        self._is_inherited = False  # forked from a parent process and not yet used in this one
        self._renew_locks()
        _subscriptions.add(self)

    def _renew_locks(self) -> None:
        self._mutex = threading.RLock()
        # The listener's `other_wakes` at the last check of the topics, and when that check expires.
        self._last_listing = (-1, 0.0)
        self._listener = self._context.listen(
            lambda: [reading.topic for reading in list(self._readings.values())], topic_list=True
        )

    @property
    def id(self) -> str | None:
        return self._registration.id

    def _change(self, kind: str, name: str) -> None:
        if kind == "unsubscribe":
            self._names.discard(name)
        elif kind == "punsubscribe":
            self._patterns.pop(name, None)
        self._update_readings()  # new topics that match the existing interest must be read from their start
        if kind == "subscribe":
            self._names.add(name)
        elif kind == "psubscribe":
            self._patterns[name] = compile_glob(name)
        if kind in ("subscribe", "psubscribe"):
            self._start_and_announce()
        elif self.subscribed:
            self._registration.announce(self._names, self._patterns)
        else:
            self._registration.withdraw()

    def _reply(self, message: Message) -> None:
        super()._reply(message)
        self._listener.wake()

    def _get_message(self, seconds: float | None) -> Message | None:
        return wait_for_records(self._next_message, seconds, self._listener)

    async def _prefetch(self) -> None:
        await WaitLoop(self._listener).until_in_thread(lambda wait: self._has_message(wait) or not self.subscribed)

    def _start_and_announce(self) -> None:
        """Takes positions before announcing, so that every message that `publish` counts is delivered."""
        self._update_readings(joining=True)
        self._registration.announce(self._names, self._patterns)

    def _update_readings(self, joining: bool = False) -> None:
        """Opens a fetcher for each newly matching topic, and drops the fetchers of topics that no longer match.

        A newly created topic is read from its start. With `joining`, a name or pattern has just been subscribed to, so
        the topics that it adds are read from their end.
        """
        topics = all_topics(self._context)
        missed_names = set()
        previous_names = dict(self._listed_topics)
        names = {topic.id: topic.name for topic in topics.values()}
        departed_topic_ids = [
            topic_id for topic_id, reading in self._readings.items() if names.get(topic_id) != reading.topic.name
        ]
        for topic_id in departed_topic_ids:
            self._leave_topic(topic_id)
        for topic_id, topic in topics.items():
            is_named = topic.name in self._names
            patterns = [pattern for pattern, regex in self._patterns.items() if regex.match(topic.name)]
            reading = self._readings.get(topic_id)
            if not is_named and not patterns:
                if reading is not None:
                    self._leave_topic(topic_id)
                continue
            if reading is None:
                is_new = not joining and previous_names.get(topic_id) != topic.name
                with contextlib.suppress(TopicDeleted):
                    holder = ephemeral.TopicHolder(self._context, topic) if topic.config.ephemeral else None
                    positions = self._start_positions(topic, is_new)
                    self._readings[topic_id] = reading = _TopicReading(topic, Fetcher(topic, positions), holder)
            if reading is not None:
                reading.is_named = is_named
                reading.patterns = patterns
            else:  # it may have been corrected again
                missed_names.add(topic.name)
        self._listed_topics = tuple(names.items())
        self._departures = {name: departure for name, departure in self._departures.items() if name in missed_names}

    def _start_positions(self, topic: Topic, is_new: bool) -> dict[int, LogPosition]:
        offsets = topic.offsets()
        departure = self._departures.get(topic.name)
        if departure and topic.row.continues(departure[0]):
            return resume_positions(topic.row, offsets, *departure)
        return {
            bounds.partition: LogPosition(bounds.start if is_new else bounds.end, bounds.lineage) for bounds in offsets
        }

    def _leave_topic(self, topic_id: str) -> None:
        reading = self._readings.pop(topic_id)
        self._departures[reading.topic.name] = reading.topic.row, reading.fetcher.positions()
        if reading.holder is not None:
            reading.holder.release()

    def _next_message(self, wait: Wait | None = None) -> Message | None:
        with self._mutex:
            return self._pending_messages.popleft() if self._has_message(wait) else None

    def _has_message(self, wait: Wait | None) -> bool:
        """Buffers the next message if there is one."""
        with self._mutex:
            self._check_open()
            return bool(self._pending_messages or self._buffer_next(wait))

    def _buffer_next(self, wait: Wait | None = None) -> Message | None:
        if not self.subscribed:
            return None
        if self._buffer_record(wait):
            return self._pending_messages[-1]
        if self._have_topics_changed(wait):
            self._update_readings()
            if self._buffer_record(wait):
                return self._pending_messages[-1]
            self._listener.wake()  # the caller must rearm the listener to include the new topics
        return None

    def _have_topics_changed(self, wait: Wait | None) -> bool:
        """Whether the list of topics has changed.

        A waiting call relies on notifications until its last attempt, so a live message costs no query.
        """
        listener = self._listener
        tail_cache = self._context.tail_caches
        wakes = listener.other_wakes
        now = time.monotonic()
        if wait is not None and not wait.is_last and wakes == self._last_listing[0] and now < self._last_listing[1]:
            return False
        is_armed = listener.is_notified and tail_cache.has_reader(listener)
        has_changed = tuple(self._context.catalog.topic_names_by_id().items()) != self._listed_topics
        self._last_listing = wakes if is_armed and not has_changed else -1, now + tail_cache.watch.poll_s
        return has_changed

    def _buffer_record(self, wait: Wait | None) -> bool:
        """Buffers the next record of some topic, as one message for each match."""
        readings = list(self._readings.values())
        now = time.monotonic()
        order = [(self._first_index + step) % len(readings) for step in range(len(readings))]
        order.sort(key=lambda index: readings[index].idle_until > now)
        for index in order:
            reading = readings[index]
            try:
                partition = self._find_next_partition(reading, wait)
            except TopicDeleted:
                self._leave_topic(reading.topic.id)
                continue
            reading.idle_until = time.monotonic() + reading.fetcher.recheck_s if partition is None else 0.0
            if partition is None:
                continue
            record = reading.fetcher.take(partition)
            channel = reading.topic.name.encode()
            if reading.is_named:
                self._pending_messages.append(self._message("message", None, channel, record.value))
            self._pending_messages.extend(
                self._message("pmessage", pattern.encode(), channel, record.value) for pattern in reading.patterns
            )
            self._first_index = index + 1
            if reading.holder is not None:  # after buffering, because this can fail
                reading.holder.advance_to({partition: record.offset + 1})
            return True
        return False

    def _find_next_partition(self, reading: _TopicReading, wait: Wait | None) -> int | None:
        """A partition with a record, if any. Skips and counts records that a bounded topic has dropped."""
        while True:
            try:
                partition = reading.fetcher.next_buffered_partition()
                return reading.fetcher.next_partition(wait) if partition is None else partition
            except DataLoss as loss:
                self.dropped += loss.lost
                reading.fetcher.move(
                    loss.partition, LogPosition(loss.earliest, reading.fetcher.position(loss.partition).lineage)
                )

    def close(self) -> None:
        self._listener.close()
        with self._mutex:
            if self._closed:
                return
            self._closed = True
            with contextlib.suppress(JjqError):
                if not self._is_inherited:
                    self._update_readings()  # so that recently created ephemeral topics are released too
            with contextlib.ExitStack() as cleanup:  # runs in reverse order, and continues after a failure
                for topic_id in list(self._readings):
                    cleanup.callback(self._leave_topic, topic_id)
                cleanup.callback(self._registration.withdraw)  # first, or it would keep the topics alive
            super().close()

    def _check_open(self, write: bool = False) -> None:
        super()._check_open(write)
        if self._is_inherited:
            self._is_inherited = False
            self._start_and_announce()

    def _after_fork(self) -> None:
        """The parent keeps the subscription. On first use, the child gets its own with the same names and patterns."""
        self._renew_locks()
        self._registration.forget()
        for reading in self._readings.values():
            if reading.holder is not None:
                reading.holder.forget()
        self._readings.clear()
        self._pending_messages.clear()
        self._is_inherited = self.subscribed and not self._closed


def _after_fork_in_child() -> None:
    for subscription in list(_subscriptions):
        subscription._after_fork()


register_at_fork(after_in_child=_after_fork_in_child)
