"""Subscribers that mirror a query's committed offsets, so that its lag is visible outside Spark."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Mapping

from jjq import (
    DataLoss,
    InvalidArgument,
    InvalidName,
    OffsetOutOfRange,
    Subscriber,
    SubscriberBusy,
    SubscriberExists,
    SubscriberNotFound,
    Topic,
    TopicDeleted,
    TopicNotFound,
)
from jjq.integration import check_name
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.read.kept_offsets import moved
from pyspark_jjq.read.offsets import Offsets, TopicPositions
from pyspark_jjq.stores import find_topic, open_store

log = logging.getLogger("jjq.spark")


class CheckpointTracker:
    """Infers from Spark's calls the offsets at which a restarted query would resume.

    Offsets passed to `commit` are always in the checkpoint, but Spark reports a micro-batch only when it plans the
    next one, so an idle query would never reach zero lag. The start passed to `latestOffset` is current, but under
    asynchronous progress tracking it may exist only in memory, and Spark does not tell a source which mode it uses.

    A synchronous query commits the start of every micro-batch except the first before running it. Once a micro-batch
    has run without that call, the query is asynchronous and only commits are trusted. The inference can come too late
    (in the first micro-batch, or in a query with several sources), so `asynchronous` lets the user state the mode.
    """

    def __init__(self, *, asynchronous: bool) -> None:
        self.offsets: Offsets | None = None
        self._asynchronous = asynchronous
        self._first_trigger = True
        self._expected_commit: Offsets | None = None

    def started(self, start: Offsets) -> None:
        """Records that Spark has processed everything before `start`."""
        if self._expected_commit is not None and self._expected_commit != start:
            self._asynchronous = True
        if self.offsets is None or not self._asynchronous:
            self.offsets = start

    def replaying(self, start: Offsets) -> None:
        """Records the start of a micro-batch, which matters if a restart repeats it before the first trigger."""
        if self.offsets is None:
            self.offsets = start

    def planned(self, start: Offsets, end: Offsets, *, new_query: bool) -> None:
        """Records the result of a trigger."""
        if end != start and not (new_query and self._first_trigger):
            self._expected_commit = start
        self._first_trigger = False
        if end.since and self.offsets is not None:  # a restart needs newly discovered topics from their beginning
            self.offsets = Offsets({**end.since, **self.offsets.topics})

    def committed(self, end: Offsets) -> None:
        """Records that Spark will never ask for anything before `end` again."""
        if end == self._expected_commit:
            self._expected_commit = None
        self.offsets = Offsets({**(self.offsets or end).topics, **end.topics})


class ProgressReporter:
    """Moves the subscribers of one query. The query itself always resumes from its checkpoint.

    A query on a single named topic uses the subscriber `name`. Other queries use `name:topic` for each topic.
    """

    def __init__(self, path: str, name: str, selection: Selection, skips_corrections: bool = False) -> None:
        self._skips_corrections = skips_corrections
        self._path, self._name, self._selection = path, name, selection
        self._single_topic = selection.pattern is None and len(selection.names) == 1
        self._subscribers: dict[str, Subscriber] = {}  # by topic name
        self._at: dict[str, TopicPositions] = {}
        self._last_seek: dict[str, dict[int, int]] = {}  # the last seek, by topic name
        self._warned: set[tuple[str, str]] = set()

    def report(self, at: Offsets) -> None:
        """Move the subscribers to `at`, forwards or backwards, creating any that are missing.

        Raises StoreReadOnly, or InvalidArgument if a subscriber belongs to another topic.
        """
        for topic, positions in at.topics.items():
            if positions.gone or not self._selection.wants(topic) or self._at.get(topic) == positions:
                continue
            try:
                self._move(topic, positions)
                self._at[topic] = positions
            except (TopicDeleted, TopicNotFound, SubscriberNotFound, DataLoss):
                continue  # the read path applies the data loss policy
            except SubscriberBusy:
                self._warn_once(
                    "subscriber %r is polled by a consumer and cannot show the query's progress; use a dedicated subscriber",
                    self.name_for(topic),
                )
            except InvalidName as error:
                self._warn_once("no subscriber shows the query's progress in topic %r: %s", topic, error)

    def name_for(self, topic: str) -> str:
        """Return the name of a topic's subscriber. Only topic names may contain `#`."""
        if self._single_topic:
            return self._name
        return check_name(f"{self._name}:{topic.replace('#', ':')}", "subscriber")

    def _move(self, name: str, positions: TopicPositions) -> None:
        topic = find_topic(open_store(self._path), name)
        if topic is None or not topic.row.keeps_offsets_of(positions.id):
            return
        positions, _ = moved(positions, topic)
        offsets = [each for each in topic.offsets() if each.partition in positions.partitions]
        # Clamp: retention may have passed the query, and a restored store may end before it.
        start = {p.partition: min(max(positions.partitions[p.partition].offset, p.start), p.end) for p in offsets}
        known = self._subscribers.get(name)
        if known is not None and known.topic.id == topic.id:
            try:
                self._warn_if_moved(known, {p.partition: p.start for p in offsets})
                known.seek(start)
                self._last_seek[name] = start
                return
            except SubscriberNotFound:  # deleted in the meantime; recreate it
                pass
        created = self._subscribers[name] = self._create(topic, start)
        topic.set_following(created.name, self._skips_corrections)
        created.seek(start)
        self._last_seek[name] = start

    def _warn_if_moved(self, subscriber: Subscriber, earliest: Mapping[int, int]) -> None:
        """Warn if something else moved the subscriber. Emptying the topic moves it to the start, which is expected."""
        now, name = subscriber.positions(), subscriber.name
        sought = self._last_seek.get(subscriber.topic.name, {})
        if any(now.get(p, at) not in (at, earliest.get(p)) for p, at in sought.items()):
            self._warn_once(
                "another query or client has moved subscriber %r, so its lag is unreliable; "
                "give each query a subscriber of its own",
                name,
            )

    def _create(self, topic: Topic, start: dict[int, int]) -> Subscriber:
        name = self.name_for(topic.name)
        # Unassigned partitions start at their end, so they add no lag.
        everywhere = {each.partition: each.end for each in topic.offsets()} | start
        create = functools.partial(open_store(self._path).create_subscriber, topic.name, name, start=everywhere)
        try:
            with contextlib.suppress(SubscriberExists):
                return create(on_data_loss="skip")
            return create(exist_ok=True)  # an existing subscriber keeps its settings
        except OffsetOutOfRange:
            topic.refresh()  # raises TopicDeleted if the name has just passed to a shorter topic
            raise
        except SubscriberExists as error:
            topic.refresh()  # raises TopicDeleted if a replacement has just moved the subscriber
            raise InvalidArgument(
                f"subscriber {name!r} belongs to a topic other than {topic.name!r}; give the subscriber option "
                "another name"
            ) from error

    def _warn_once(self, message: str, subject: str, *arguments: object) -> None:
        if (message, subject) not in self._warned:
            self._warned.add((message, subject))
            log.warning(message, subject, *arguments)
