"""Creates, finds and alters channels. `settings` holds the arguments of `Store.channel` that the caller gave."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote

from jjq.api.consume.channel import dead_letter_name
from jjq.api.topic import Topic
from jjq.base.clock import parse_duration
from jjq.base.suggestions import suggest_name
from jjq.engine.channels import dead_letter_topics
from jjq.engine.consume.cursors import refuse_start_in_base, resolve_positions
from jjq.engine.topics import check_not_from_publish
from jjq.errors import ChannelNotFound, Hint, InvalidArgument, TopicDeleted
from jjq.model import EPHEMERAL, ChannelRow, LogPosition
from jjq.storage.context import Context

MAX_ATTEMPTS = 5
ACK_TIMEOUT_US = 60_000_000


def get(context: Context, topic: Topic, name: str, create: bool, settings: Mapping[str, Any]) -> ChannelRow:
    try:
        return _find_or_create(context, topic, name, create, settings)
    except ChannelNotFound, TopicDeleted:
        if not topic._switch(topic._log):  # a correction may just have moved the channel
            raise
    return get(context, topic, name, create, settings)


def _find_or_create(context: Context, topic: Topic, name: str, create: bool, settings: Mapping[str, Any]) -> ChannelRow:
    """Returns a channel's row after applying `settings` to it. With `create`, a missing channel is created."""
    catalog = context.catalog
    stored_row = catalog.channel(topic.id, name)
    append_only = isinstance(settings.get("dead_letter"), dead_letter_topics.AppendOnlyName)
    if stored_row is None and create:
        context.check_open(write=True)
        if not name.endswith(EPHEMERAL):
            check_not_from_publish(topic.row, f"channel {name!r}", f", or name the channel {name + EPHEMERAL!r}")
        dead_letter = dead_letter_topics.newly_used_topic(context, topic.name, name, None, settings)
        row, positions = plan_channel(topic, name, {**settings, "dead_letter": dead_letter})
        if row.max_attempts is not None:
            dead_letter_topics.check_fits(context, topic, row.dead_letter, append_only=append_only)
        channel_id = catalog.add_channel(row, positions, append_only)
        if channel_id is not None:
            return replace(row, id=channel_id)
        stored_row = catalog.channel(topic.id, name)
    if stored_row is None:
        suggestion = suggest_name(
            name, [channel.name for channel in catalog.channels() if channel.topic_id == topic.id]
        )
        hint = Hint(
            "pass create=True to create it",
            cli="create it with `jjq channel create`",
            http=f"create it with PUT /api/topics/{quote(topic.name)}/channels/{quote(name)}",
        )
        raise ChannelNotFound(
            f"topic {topic.name!r} has no channel {name!r}", hint=Hint(suggestion) if suggestion else hint, channel=name
        )
    if settings.get("ordered", stored_row.ordered) != stored_row.ordered:
        raise InvalidArgument(
            f"channel {name!r} of topic {topic.name!r} has ordered={stored_row.ordered}, which cannot be changed"
        )
    row = _apply_settings(stored_row, settings)
    if row != stored_row:
        context.check_open(write=True)
        state = catalog.channel_state(row)
        append_only |= row.dead_letter == stored_row.dead_letter and state.is_append_only()
        if row.max_attempts is not None and dead_letter_topics.newly_used_topic(
            context, topic.name, name, stored_row, settings
        ):
            dead_letter_topics.check_fits(context, topic, row.dead_letter, append_only=append_only)
        state.alter(row.ack_timeout_us, row.max_attempts, row.dead_letter, append_only)
    return row


def plan_channel(topic: Topic, name: str, settings: Mapping[str, Any]) -> tuple[ChannelRow, dict[int, LogPosition]]:
    """The row and start positions of a new channel. Writes nothing."""
    dead_letter = dead_letter_name(topic.name, name, settings.get("dead_letter"))
    ordered = settings.get("ordered", False)
    row = ChannelRow(
        0, topic.id, topic.name, name, ACK_TIMEOUT_US, MAX_ATTEMPTS, ordered, dead_letter, False, topic._log.now_us()
    )
    row = _apply_settings(row, settings)
    start = settings.get("start", "earliest")
    positions = resolve_positions(topic, start, "error")
    refuse_start_in_base(topic, start, positions, f"jjq channel create {topic.name} {name} --start")
    return row, positions


def _apply_settings(row: ChannelRow, settings: Mapping[str, Any]) -> ChannelRow:
    row = replace(row, **{name: settings[name] for name in ("max_attempts", "dead_letter") if name in settings})
    row = replace(row, dead_letter=str(row.dead_letter))  # not an AppendOnlyName
    if "ack_timeout" in settings:
        row = replace(row, ack_timeout_us=parse_duration(settings["ack_timeout"], "ack_timeout") or 0)
    if row.dead_letter == row.topic:
        raise InvalidArgument(f"topic {row.topic!r} cannot be the dead-letter topic for itself")
    return row
