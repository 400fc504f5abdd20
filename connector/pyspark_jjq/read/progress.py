"""Subscribers that mirror a query's committed offsets, so that its lag is visible outside Spark."""

import contextlib
import functools
import logging
from collections.abc import Iterable, Mapping
from dataclasses import replace

from jjq import (
    DataLoss,
    InvalidArgument,
    InvalidName,
    JjqError,
    OffsetOutOfRange,
    PartitionOffsets,
    Subscriber,
    SubscriberBusy,
    SubscriberExists,
    SubscriberNotFound,
    Topic,
    TopicDeleted,
    TopicNotFound,
)
from jjq.api.writer_positions import SubscriberOwner
from jjq.history.stream_state import StreamState
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.model import check_name
from jjq.scans.feed_route import records_are_rows
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.translation import translate_positions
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

    The start of a new query is provisional until its first micro-batch has finished, because its sink may refuse it.
    """

    def __init__(self, *, asynchronous: bool) -> None:
        self.offsets: StreamOffsets | None = None
        self.is_provisional = False
        self._asynchronous = asynchronous
        self._first_trigger = True
        self._expected_commit: StreamOffsets | None = None

    def record_initial_request(self) -> None:
        """Records that Spark needs the initial offsets, so the query has committed nothing."""
        if self.offsets is None:
            self.is_provisional = True

    def record_start(self, start: StreamOffsets) -> None:
        """Records that Spark has processed everything before `start`."""
        if self._expected_commit is not None and self._expected_commit != start:
            self._asynchronous = True
        if self.offsets is None:
            self.offsets = start
        elif not self._asynchronous:
            self.offsets = start
            self.is_provisional = False

    def record_replay(self, start: StreamOffsets) -> None:
        """Records the start of a micro-batch, which matters if a restart repeats it before the first trigger."""
        if self.offsets is None:
            self.offsets = start

    def record_trigger(self, start: StreamOffsets, end: StreamOffsets, *, new_query: bool) -> None:
        """Records the result of a trigger."""
        if end != start and not (new_query and self._first_trigger):
            self._expected_commit = start
        self._first_trigger = False
        if end.since and self.offsets is not None:  # a restart needs newly discovered topics from their beginning
            self.offsets = _add_missing_positions(self.offsets, end.since)

    def record_commit(self, end: StreamOffsets) -> None:
        """Records that Spark will never ask for anything before `end` again."""
        if end == self._expected_commit:
            self._expected_commit = None
        previous_offsets = self.offsets or end
        self.offsets = _add_missing_positions(end, previous_offsets.topics)
        self.is_provisional = False


def _add_missing_positions(offsets: StreamOffsets, other_topics: Mapping[str, TopicPositions]) -> StreamOffsets:
    """Add the topics and partitions that only `other_topics` has."""
    topics = {**other_topics, **offsets.topics}
    for name, other_topic in other_topics.items():
        topic = topics[name]
        if topic.id == other_topic.id and other_topic.partitions.keys() - topic.partitions.keys():
            topics[name] = replace(topic, partitions={**other_topic.partitions, **topic.partitions})
    return StreamOffsets(topics)


def _clamp_offsets(positions: TopicPositions, bounds: Mapping[int, PartitionOffsets]) -> dict[int, int]:
    """Return the nearest offsets that exist. Retention may have passed a query, and a restored store may end before it."""
    return {p: min(max(positions.partitions[p].offset, extent.start), extent.end) for p, extent in bounds.items()}


def _is_lost(topic: Topic, bounds: PartitionOffsets, position: StreamPosition, cursor: int) -> bool:
    """Return whether a subscriber must stay at `cursor`, because a seek towards `position` would hide a loss."""
    if position.offset > bounds.end:
        return True
    if position.offset < bounds.start:
        return cursor < bounds.start
    if position.lineage < bounds.lineage:
        return topic.reader.check_lineage(bounds.partition, position.offset, position.lineage) is not None
    return False


def _is_single_topic(selection: Selection) -> bool:
    return selection.pattern is None and len(selection.names) == 1


def _qualified_name(name: str, topic: str) -> str:
    return f"{name}:{topic.replace('#', ':')}"


def subscriber_names(name: str, selection: Selection, topics: Iterable[str]) -> list[str]:
    """Return the subscribers that a source with the option `subscriber=name` moves in these topics."""
    if _is_single_topic(selection):
        return [name]
    names = []
    for topic in filter(selection.selects, topics):
        with contextlib.suppress(InvalidName):  # `ProgressReporter` warns of it
            names.append(check_name(_qualified_name(name, topic), "subscriber"))
    return names


class ProgressReporter:
    """Moves the subscribers of one query. The query itself always resumes from its checkpoint.

    A query on a single named topic uses the subscriber `name`. Other queries use `name:topic` for each topic.
    If a writer owns a subscriber, no other query moves it beyond that writer's last commit.
    """

    def __init__(self, options: SourceOptions, name: str) -> None:
        self._skips_corrections = options.skip_change_commits
        self._is_feed = options.change_feed
        self._path = options.path
        self._name = name
        self._selection = options.selection
        self._single_topic = _is_single_topic(options.selection)
        self._subscribers: dict[str, Subscriber] = {}  # by topic name
        self._reported_positions: dict[str, TopicPositions] = {}
        self._last_seek: dict[str, dict[int, int]] = {}  # the last seek, by topic name
        self._saved_states: dict[str, tuple[str, StreamState]] = {}  # with the subscriber's ID, by topic name
        self._logged_warnings: set[tuple[str, str]] = set()
        self._provisional_topics: set[str] = set()  # the topics whose provisional offsets were reported
        self._has_reported = False

    def report(
        self, offsets: StreamOffsets, *, is_provisional: bool, respects_owner: bool, query_id: str | None
    ) -> None:
        """Move the subscribers to `offsets`, forwards or backwards, creating any that are missing.

        Provisional offsets leave existing subscribers as they are.
        Raises StoreReadOnly, or InvalidArgument if a subscriber belongs to another topic.
        """
        if not self._has_reported and not is_provisional:
            self._warn_of_abandoned(offsets)
        self._has_reported = True
        moved_topics = {}
        for topic, positions in offsets.topics.items():
            needs_no_move = (
                positions.is_gone
                or not self._selection.selects(topic)
                or self._reported_positions.get(topic) == positions
            )
            if needs_no_move:
                continue
            if is_provisional and topic in self._provisional_topics:
                continue
            moved_topics[topic] = positions
        owners = self._find_owners(moved_topics, query_id) if respects_owner else {}
        for topic, positions in moved_topics.items():
            try:
                owner = owners.get(self.name_for(topic))
                if is_provisional or owner is None or self._is_committed(owner, topic, positions):
                    self._move_subscriber(topic, positions, is_provisional)
                if is_provisional:
                    self._provisional_topics.add(topic)
                else:
                    self._reported_positions[topic] = positions
            except TopicDeleted, TopicNotFound, SubscriberNotFound, DataLoss:
                continue  # the read path applies the data loss policy
            except SubscriberBusy:
                self._warn_once(
                    "subscriber %r is polled by a consumer and cannot show the query's progress; use a dedicated subscriber",
                    self.name_for(topic),
                )
            except InvalidName as error:
                self._warn_once("no subscriber shows the query's progress in topic %r: %s", topic, error)

    def _find_owners(self, topics: Mapping[str, TopicPositions], query_id: str | None) -> dict[str, SubscriberOwner]:
        """Return the writers that own the subscribers of these topics, by subscriber."""
        if not topics:
            return {}
        names = subscriber_names(self._name, self._selection, topics)
        owners = open_store(self._path).backend.writer_positions().owners(names, query_id)
        return {subscriber: owner for owner in owners for subscriber in owner.subscribers}

    def _is_committed(self, owner: SubscriberOwner, topic: str, positions: TopicPositions) -> bool:
        """Return whether the writer that owns a subscriber has committed up to `positions`. Warn if it is behind."""
        sources = [source for source in owner.sources if source.id == positions.id]
        # If the writer read another topic of this name, as before a correction, the offsets cannot be compared.
        if not sources:
            return all(source.name != topic for source in owner.sources)
        for source in sources:
            leading_partitions = {
                p for p, position in positions.partitions.items() if position.offset > source.offsets.get(p, 0)
            }
            if self._selection.assignment:
                leading_partitions &= source.offsets.keys()  # other partitions are newly assigned, and still unread
            if not leading_partitions:
                return True
        self._warn_once(
            "subscriber %r belongs to writer %r, which has not committed as far as this query, so this query does not "
            "move it until it writes to the same target. If it is another job, give it another subscriber, or if the "
            "first job has ended, run `jjq writer retire %s`",
            self.name_for(topic),
            owner.writer,
            owner.writer,
        )
        return False

    def name_for(self, topic: str) -> str:
        """Return the name of a topic's subscriber. Only topic names may contain `#`."""
        if self._single_topic:
            return self._name
        return check_name(_qualified_name(self._name, topic), "subscriber")

    def _warn_of_abandoned(self, checkpoint: StreamOffsets) -> None:
        """Warn of the subscribers that this query used while it selected other topics."""
        if self._single_topic:
            names = [_qualified_name(self._name, topic) for topic in checkpoint.topics]
        else:
            dropped_topics = [topic for topic in checkpoint.topics if not self._selection.selects(topic)]
            names = [self._name, *(_qualified_name(self._name, topic) for topic in dropped_topics)]
        for name in names:
            with contextlib.suppress(JjqError):  # usually, the subscriber does not exist
                if open_store(self._path).subscriber(name).topic.name in checkpoint.topics:
                    self._warn_once(
                        "this query's topics have changed, and it no longer moves subscriber %r, for which retention "
                        "may wait; unless something else uses it, run `jjq subscriber delete %s`",
                        name,
                        name,
                    )

    def _move_subscriber(self, name: str, positions: TopicPositions, is_provisional: bool) -> None:
        """Move the subscriber of the topic `name`, and open or create it if necessary."""
        topic = find_topic(open_store(self._path), name)
        if topic is None:
            return
        passes_swaps = self._skips_corrections or (self._is_feed and records_are_rows(topic))
        stream = self._stream_state(name, positions if passes_swaps else None)
        if topic.row.keeps_offsets_of(positions.id):
            positions, _ = translate_positions(positions, topic)
        elif passes_swaps and topic.row.tenure.last_replaced_at:
            positions = TopicPositions(topic.id, {})  # no cursor moves until the stream reaches the current topic
        else:
            return
        bounds = {extent.partition: extent for extent in topic.offsets() if extent.partition in positions.partitions}
        cached_subscriber = self._subscribers.get(name)
        if cached_subscriber is not None and cached_subscriber.topic.id == topic.id:
            with contextlib.suppress(SubscriberNotFound):  # deleted in the meantime; recreate it
                self._save_stream_state(cached_subscriber, topic, passes_swaps, stream)
                self._seek(cached_subscriber, topic, positions, bounds)
                return
        subscriber, is_new = self._open_subscriber(topic, _clamp_offsets(positions, bounds))
        if is_provisional and not is_new:
            return
        self._subscribers[name] = subscriber
        self._last_seek.pop(name, None)
        self._save_stream_state(subscriber, topic, passes_swaps, stream)
        self._seek(subscriber, topic, positions, bounds)

    def _stream_state(self, name: str, positions: TopicPositions | None) -> StreamState:
        assignment = self._selection.assignment
        partitions = None if assignment is None else list(assignment[name])
        if self._is_feed:
            return StreamState("feed", positions, partitions)
        return StreamState("skipping" if self._skips_corrections else "plain", positions, partitions)

    def _save_stream_state(self, subscriber: Subscriber, topic: Topic, passes_swaps: bool, stream: StreamState) -> None:
        """Tell the store which corrections the stream has yet to cross. In the current topic, that is needed only once."""
        state = subscriber.id, stream.without_position_in(topic.id)
        if self._saved_states.get(topic.name) != state:
            topic.set_following(subscriber.name, passes_swaps, stream)
            self._saved_states[topic.name] = state

    def _seek(
        self, subscriber: Subscriber, topic: Topic, positions: TopicPositions, bounds: Mapping[int, PartitionOffsets]
    ) -> None:
        """Move a subscriber to `positions`, except in partitions where that would hide a loss of records."""
        cursors = subscriber.positions()
        self._warn_if_moved(subscriber, cursors, {p: extent.start for p, extent in bounds.items()})
        targets = {
            p: offset
            for p, offset in _clamp_offsets(positions, bounds).items()
            if not _is_lost(topic, bounds[p], positions.partitions[p], cursors.get(p, offset))
        }
        if targets:
            subscriber.seek(targets)
        self._last_seek[topic.name] = targets

    def _warn_if_moved(
        self, subscriber: Subscriber, cursors: Mapping[int, int], start_offsets: Mapping[int, int]
    ) -> None:
        """Warn if something else moved the subscriber. Emptying the topic moves it to the start, which is expected."""
        seek_targets = self._last_seek.get(subscriber.topic.name, {})
        was_moved = any(
            cursors.get(p, offset) not in (offset, start_offsets.get(p)) for p, offset in seek_targets.items()
        )
        if was_moved:
            self._warn_once(
                "another query or client has moved subscriber %r, so its lag is unreliable; "
                "give each query a subscriber of its own",
                subscriber.name,
            )

    def _open_subscriber(self, topic: Topic, start: dict[int, int]) -> tuple[Subscriber, bool]:
        """Return a topic's subscriber, and whether it had to be created at `start`."""
        name = self.name_for(topic.name)
        # Unassigned partitions start at their end, so they add no lag.
        start_offsets = {bounds.partition: bounds.end for bounds in topic.offsets()} | start
        create = functools.partial(open_store(self._path).create_subscriber, topic.name, name, start=start_offsets)
        try:
            with contextlib.suppress(SubscriberExists):
                return create(on_data_loss="skip"), True
            return create(exist_ok=True), False  # an existing subscriber keeps its settings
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
        if (message, subject) not in self._logged_warnings:
            self._logged_warnings.add((message, subject))
            log.warning(message, subject, *arguments)
