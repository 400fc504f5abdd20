"""Channels named `...#ephemeral`, which are deleted when their last consumer leaves."""

import contextlib

from jjq.engine.write import ephemeral
from jjq.errors import ChannelNotFound, StoreClosed, TopicDeleted
from jjq.model import EPHEMERAL, ChannelRow
from jjq.storage.context import Context


def reap(context: Context, row: ChannelRow) -> None:
    """Deletes an ephemeral channel without live consumers, and then its ephemeral topic if that is unused too."""
    if not row.name.endswith(EPHEMERAL):
        return
    state = context.catalog.channel_state(row)
    now = context.now_us()
    with contextlib.suppress(ChannelNotFound, TopicDeleted, StoreClosed):
        for consumer, *_ in state.consumers(now):
            if not context.coordinator.dead_consumers(row.id, [consumer]):
                return
            state.release(consumer, now, "its consumer died")
        if not state.drop(if_unused=True):
            return
        context.coordinator.forget_channel(row.id)
        topic = context.topic_row(row.topic_id)
        is_unused_ephemeral_topic = topic.settings.ephemeral and all(
            channel.topic_id != topic.id for channel in context.catalog.channels()
        )
        if is_unused_ephemeral_topic:
            ephemeral.reap(context, topic)
