"""Requeues a channel's dead letters, each at most once.

The channel stores an offset in its dead-letter topic below which all are revived, and the chosen ones above that offset.
After reviving 0, 1 and 5, that is the offset 2 and the set {5}. One transaction requeues the records and changes this
state, and only if no other call has changed it first.

A correction or repair of the dead-letter topic can give an offset to another dead letter, so the set also has a digest of
each one.
"""

import hashlib
import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Literal

from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.channels import ChannelState, RevivalState
from jjq.engine.channels.dead_letter_sources import SourcePosition, find_surviving, source_positions
from jjq.engine.channels.lookahead import key_hash
from jjq.engine.topic_log import find_topic
from jjq.errors import InvalidArgument, TopicNotFound
from jjq.storage.context import Context

_log = logging.getLogger("jjq.channel")
_READ_AT_ONCE = 1000

type DeadLetterState = Literal["revivable", "revived", "expired"]


def revive_all(context: Context, topic: Topic, state: ChannelState, now: int) -> int:
    """Requeues the dead letters that have not been revived before. Returns their number.

    They are delivered from the source topic with a fresh attempt count, so those that have expired there are skipped.
    """
    count = 0
    last_dead_at = state.last_dead_letter_at()
    while True:
        try:
            revival = _Revival(context, topic, state)
        except TopicNotFound:
            if last_dead_at is not None:  # the dead letters were deleted with their topic
                state.forget_last_dead_letter(last_dead_at)
            return count
        dead_letters = revival.take_next()
        revived_count = revival.commit(dead_letters, now)
        if revived_count is not None:
            count += revived_count
            if revival.is_complete:
                return count


def revive_chosen(context: Context, topic: Topic, state: ChannelState, offsets: Sequence[int], now: int) -> int:
    """Like `revive_all`, for the dead letters at these ascending offsets of the dead-letter topic.

    Raises InvalidArgument, without changes, if one of them is not a dead letter of this channel.
    """
    if not offsets:
        return 0
    while True:
        try:
            revival = _Revival(context, topic, state)
        except TopicNotFound:
            raise _no_dead_letter_error(state.row().name, offsets[0]) from None
        dead_letters = revival.take_chosen(offsets)
        revived_count = revival.commit(dead_letters, now)
        if revived_count is not None:
            return revived_count


def find_revivable(context: Context, topic: Topic, state: ChannelState) -> Iterator[SourcePosition]:
    """Yields the current positions of the records that `revive_all` would requeue. It changes nothing."""
    try:
        revival = _Revival(context, topic, state)
    except TopicNotFound:
        return
    while not revival.is_complete:
        yield from find_surviving(topic, revival.take_next())


def dead_letter_states(
    context: Context, topic: Topic, state: ChannelState, offsets: Sequence[int]
) -> dict[int, DeadLetterState]:
    """Returns the state of each of the channel's dead letters among these ascending offsets. It changes nothing."""
    try:
        revival = _Revival(context, topic, state)
    except TopicNotFound:
        return {}
    return revival.states(offsets)


class _Revival:
    """One attempt to revive some dead letters: read the state, take the dead letters, and commit."""

    def __init__(self, context: Context, topic: Topic, state: ChannelState) -> None:
        self._topic = topic
        self._state = state
        self._channel = state.row()
        self._last_dead_at = state.last_dead_letter_at()  # before the bounds, so that they include that dead letter
        self._stored_state = state.revivals()
        self._dead_letter_topic = find_topic(context, self._channel.dead_letter)
        self._bounds = self._dead_letter_topic.offsets()[0]
        topic.catch_up()

        self._next_offset = self._bounds.start
        if self._stored_state.topic_id == self._dead_letter_topic.id:
            self._next_offset = max(self._bounds.start, self._stored_state.next_offset)
        self._was_complete = self.is_complete
        self._chosen_digests = dict(self._stored_state.chosen_digests)
        if self._chosen_digests and self._stored_state.chosen_topic_id != self._dead_letter_topic.id:
            self._chosen_digests = self._find_moved_digests()

    @property
    def is_complete(self) -> bool:
        return self._next_offset >= self._bounds.end

    def take_next(self) -> list[SourcePosition]:
        """Returns the next dead letters that have not been revived, and counts them as revived."""
        if self.is_complete:
            return []
        end = min(self._bounds.end, self._next_offset + _READ_AT_ONCE)
        dead_letters = [source for source in self._read(self._next_offset, end) if not self._is_revived(source)]
        self._next_offset = end
        return dead_letters

    def take_chosen(self, offsets: Sequence[int]) -> list[SourcePosition]:
        """Like `take_next`, for the dead letters at these ascending offsets."""
        dead_letters = [source for source in self._read_chosen(offsets) if not self._is_revived(source)]
        for source in dead_letters:
            self._chosen_digests[source.dead_letter.offset] = _digest(source)
        for source in self._read(self._next_offset, self._bounds.end):
            if not self._is_revived(source):
                self._next_offset = source.dead_letter.offset
                break
        else:
            self._next_offset = max(self._next_offset, self._bounds.end)
        return dead_letters

    def states(self, offsets: Sequence[int]) -> dict[int, DeadLetterState]:
        """See `dead_letter_states`. Expiry takes precedence, because a revival also passes the expired dead letters."""
        dead_letters = list(self._find(offsets))
        states: dict[int, DeadLetterState] = {source.dead_letter.offset: "expired" for source in dead_letters}
        surviving_offsets = {source.dead_letter.offset for source in find_surviving(self._topic, dead_letters)}
        for source in dead_letters:
            if source.dead_letter.offset in surviving_offsets:
                states[source.dead_letter.offset] = "revived" if self._is_revived(source) else "revivable"
        return states

    def commit(self, dead_letters: Sequence[SourcePosition], now: int) -> int | None:
        """Requeues the records that remain, and returns their number. Returns None if another call was first."""
        records = []
        for source in find_surviving(self._topic, dead_letters):
            key = key_hash(source.dead_letter.key) if self._channel.ordered else None
            records.append((source.partition, source.offset, key))
        if not self._was_complete and not self._state.revive(self._stored_state, self._new_state(), records, now):
            return None
        if self.is_complete and self._last_dead_at is not None:
            self._state.forget_last_dead_letter(self._last_dead_at)
        if expired_count := len(dead_letters) - len(records):
            _log.warning(
                "channel %r cannot revive %s whose records have left topic %r; read them from topic %r",
                self._channel.name,
                counted(expired_count, "dead letter"),
                self._topic.name,
                self._dead_letter_topic.name,
            )
        return len(records)

    def _new_state(self) -> RevivalState:
        digests = {offset: digest for offset, digest in self._chosen_digests.items() if offset >= self._next_offset}
        return RevivalState(
            topic_id=self._dead_letter_topic.id,
            next_offset=self._next_offset,
            chosen_topic_id=self._dead_letter_topic.id,
            chosen_digests=digests,
        )

    def _is_revived(self, source: SourcePosition) -> bool:
        offset = source.dead_letter.offset
        return offset < self._next_offset or self._chosen_digests.get(offset) == _digest(source)

    def _find_moved_digests(self) -> dict[int, str]:
        """Returns the digests of the chosen dead letters by their current offsets, after a correction.

        With producers' timestamps, a record that has died twice has one digest. Its earlier dead letter is the revived one.
        """
        sought_counts = Counter(self._chosen_digests.values())
        digests = {}
        for source in self._read(self._next_offset, self._bounds.end):
            digest = _digest(source)
            if sought_counts[digest]:
                sought_counts[digest] -= 1
                digests[source.dead_letter.offset] = digest
        return digests

    def _read_chosen(self, offsets: Sequence[int]) -> Iterator[SourcePosition]:
        """Like `_find`, but raises InvalidArgument for an offset that is not a dead letter of this channel."""
        sources = self._find(offsets)
        for offset in offsets:
            source = next(sources, None)
            if source is None or source.dead_letter.offset != offset:
                raise _no_dead_letter_error(self._channel.name, offset)
            yield source

    def _find(self, offsets: Sequence[int]) -> Iterator[SourcePosition]:
        """Yields this channel's dead letters among these ascending offsets."""
        nearby_sources: dict[int, SourcePosition] = {}
        read_end = self._bounds.start
        for offset in offsets:
            if read_end <= offset < self._bounds.end:
                read_end = min(offset + _READ_AT_ONCE, offsets[-1] + 1, self._bounds.end)
                nearby_sources = {source.dead_letter.offset: source for source in self._read(offset, read_end)}
            if offset in nearby_sources:
                yield nearby_sources[offset]

    def _read(self, start: int, end: int) -> Iterator[SourcePosition]:
        """Yields this channel's dead letters in a range. Other channels may share their topic."""
        for chunk_start in range(start, end, _READ_AT_ONCE):
            chunk_end = min(end, chunk_start + _READ_AT_ONCE)
            slices = self._dead_letter_topic.plan(0, chunk_start, chunk_end, skip_lost=True)
            yield from source_positions(self._topic, self._channel, self._dead_letter_topic.records(slices))


def _digest(source: SourcePosition) -> str:
    identity = f"{source.topic_id} {source.partition} {source.offset} {source.dead_letter.timestamp}"
    return hashlib.blake2b(identity.encode(), digest_size=8).hexdigest()


def _no_dead_letter_error(channel: str, offset: int) -> InvalidArgument:
    return InvalidArgument(
        f"channel {channel!r} has no dead letter at offset {offset}, so none was revived; give the offsets that its dead "
        "letters have in the dead-letter topic",
        offset=offset,
    )
