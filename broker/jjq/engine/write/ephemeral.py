"""Ephemeral topics: never synced, bounded to about `max_records`, and deleted on reboot or with their last holder.

A holder is a live reader. It publishes its position, so that a full topic knows which records are still unread.
"""

import contextlib
import threading
from collections.abc import Sequence

from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.garbage import segment_keys
from jjq.engine import topics
from jjq.errors import JjqError, RecordTooLarge, TopicDeleted, TopicFull
from jjq.format.requests import MorePartitions
from jjq.model import TopicRow
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format


class TopicHolder:
    """One reader's hold on an ephemeral topic, for one thread at a time."""

    def __init__(self, context: Context, topic: Topic) -> None:
        self._context = context
        self.topic = topic
        end_offsets = {bounds.partition: bounds.end for bounds in topic.offsets()}
        self._hold = context.coordinator.hold_topic(topic.id, publish=topic.config.when_full != "drop_oldest")
        self._is_released = False
        self.advance_to(end_offsets)

    def advance_to(self, positions: dict[int, int]) -> None:
        """Records the next offset that this holder will read in these partitions."""
        self._hold.advance(positions, publish=self.topic.config.when_full != "drop_oldest")

    def release(self) -> None:
        """Ends the hold. The last holder deletes the topic."""
        if not self._is_released:
            self._is_released = True
            self._hold.close(remove=True)
            reap(self._context, self.topic.row)

    def forget(self) -> None:
        """In a forked child, leaves the hold with the parent."""
        self._is_released = True
        self._hold.close(remove=False)


def reap(context: Context, row: TopicRow) -> bool:
    """Deletes an ephemeral topic without holders, subscriptions or channel consumers. Returns whether it did."""
    coordinator = context.coordinator
    if coordinator.holders(row.id):
        return False
    if any(subscription.matches(row.name) for subscription in coordinator.subscriptions()):
        return False
    if _has_channel_consumers(context, row):
        return False
    context.check_open(write=True)
    try:
        current_row = context.topic_row(row.id)
        if not current_row.settings.ephemeral:  # it was altered while it had a holder
            return False
        topics.delete(context, current_row)
    except TopicDeleted:
        return False
    return True


def _has_channel_consumers(context: Context, row: TopicRow) -> bool:
    for channel in context.catalog.channels():
        if channel.topic_id != row.id:
            continue
        for consumer, *_ in context.catalog.channel_state(channel).consumers(context.now_us()):
            if not context.coordinator.dead_consumers(channel.id, [consumer]):
                return True
    return False


def reap_all(context: Context, idle_us: int, names: Sequence[str] | None = None) -> list[str]:
    """Reaps the ephemeral topics, or the named ones, that have been idle for `idle_us`. Returns their names."""
    if names is None:
        names = [name for name, _ in context.catalog.ephemeral_topics()]
    reaped_names = []
    subscriptions = context.coordinator.subscriptions() if names else []
    for name in names:
        if any(subscription.matches(name) for subscription in subscriptions):
            continue
        with contextlib.suppress(JjqError, OSError):
            row = topics.find(context, name)
            now = context.now_us()
            last_used = max(context.storage.topics.modified_us(row.id), row.created_at)
            is_idle = now - last_used >= idle_us
            if is_idle and row.settings.ephemeral and reap(context, row):
                reaped_names.append(name)
    return reaped_names


class RecordLimit:
    """Enforces `max_records` before and after each append. Thread-safe."""

    def __init__(self, context: Context, topic: TopicState) -> None:
        self._context = context
        self._topic = topic
        self._max_records = topic.config.max_records or topics.DEFAULT_MAX_RECORDS
        self._policy = topic.config.when_full
        # Cached lower bounds, by partition, of the first unread offset and the first stored offset.
        self._floors: dict[int, int] = {}
        self._start_offsets: dict[int, int] = {}
        self._mutex = threading.Lock()

    def admits(self, partition: int, rows: int, partition_count: int) -> bool:
        """Returns whether `rows` more records fit in a partition, and counts them as dropped if they do not.

        With the policy "refuse", it raises TopicFull or RecordTooLarge instead of returning False.
        """
        if self._policy == "drop_oldest":
            return True
        self._topic.catch_up()
        # The log normally detects an outdated partition count, but a dropped push never reaches it.
        if 0 < partition_count < self._topic.partitions:
            raise MorePartitions
        end = self._context.reader(self._topic.id, self._topic.name).offsets(partition).end
        if end + rows - self._floors.get(partition, 0) <= self._max_records:
            return True
        floor = self._first_unread_offset(partition, end)
        self._floors[partition] = floor
        if end + rows - floor <= self._max_records or self._has_become_durable():
            return True
        if self._policy == "refuse" and rows > self._max_records:
            raise RecordTooLarge(
                f"{rows} records can never fit in topic {self._topic.name!r}, which holds at most {self._max_records} "
                "(max_records); push fewer at once, or create a larger topic"
            )
        if self._policy == "refuse":
            raise TopicFull(
                f"topic {self._topic.name!r} is full: {end - floor:,} of at most {counted(self._max_records, 'record')} still to be read; "
                f"push again when its readers have caught up"
            )
        self._context.coordinator.add_dropped(self._topic.id, rows)
        return False

    def _has_become_durable(self) -> bool:
        """Returns whether `alter_topic` has ended the limit since this handle was opened."""
        if self._topic.config.ephemeral:
            with contextlib.suppress(TopicDeleted):
                self._topic.refresh()
        return not self._topic.config.ephemeral

    def _first_unread_offset(self, partition: int, end: int) -> int:
        """The lowest offset that a live holder has yet to read, or the earliest offset without holders."""
        holders = self._context.coordinator.holders(self._topic.id)
        # A holder without positions has only just arrived. One without this partition has read none of it.
        offsets = [positions.get(partition, 0) if positions else end for positions in holders]
        if offsets:
            return min(offsets)
        return self._context.reader(self._topic.id, self._topic.name).offsets(partition).start

    def trim_after_append(self, partition: int, end: int) -> None:
        """Drops the oldest segments that exceed the bound."""
        start = self._start_offsets.get(partition, 0)
        if end - start <= self._max_records or self._has_become_durable():
            return
        with self._mutex:
            row, segments = self._context.catalog.segments(self._topic.id, partition, 0, end)
            start = row.start_offset
            for segment in segments:
                if end - segment.end >= self._max_records and segment.end > start:
                    start = segment.end
            self._start_offsets[partition] = start if end - start <= self._max_records else end - self._max_records
            if start > row.start_offset:
                dropped_segments = (segment for segment in segments if segment.end <= start)
                garbage_keys = segment_keys(self._topic.id, partition, dropped_segments)
                self._context.catalog.advance_start(
                    self._topic.id, partition, start, garbage_keys, self._context.now_us()
                )


def forget_other_boots(context: Context) -> None:
    """Deletes the ephemeral topics from before the last reboot."""
    for name, boot_id in context.catalog.ephemeral_topics():
        if boot_id != context.boot_id:
            with contextlib.suppress(JjqError), keeping_format():
                topics.delete(context, topics.find(context, name))
