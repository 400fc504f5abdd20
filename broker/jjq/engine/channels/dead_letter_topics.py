"""Chooses, checks and creates the topics that receive a channel's dead letters.

The catalog records for which channel a topic was created. Dead letters may always change the schema of such a topic.
They may change another topic's schema unless a caller without that right chose it.
"""

import contextlib
import itertools
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.consume.channel import dead_letter_name
from jjq.api.topic import Topic
from jjq.catalog.meta_keys import Meta
from jjq.catalog.pipes import PipeCatalog
from jjq.columns.casting import conform
from jjq.columns.evolution import merge_schemas
from jjq.columns.json_fields import has_json
from jjq.columns.schema import RAW_SCHEMA
from jjq.config import TopicConfig
from jjq.engine import topics
from jjq.engine.topic_log import find_topic, open_topic
from jjq.errors import DamagedSegment, SchemaMismatch, TopicExists
from jjq.model import EPHEMERAL, ChannelRow, Record, TopicRow, check_name
from jjq.storage.context import Context

PREFIX = "jjq-dead-"
EARLIER_TOPICS = "earlier-topic-ids"  # a header of a letter of a letter: the topics that had the record before


class LetterRoute(NamedTuple):
    """A topic has had dead letters with the records of another. Before release 0.18.0, `table_id` was not recorded."""

    source_id: str
    target_id: str
    table_id: str | None  # of the source


class AppendOnlyName(str):
    """The name of a dead-letter topic, chosen by a caller who may not alter that topic."""

    __slots__ = ()


def source_headers_of(record: Record) -> dict[str, bytes]:
    """The `jjq-dead-*` headers of a dead letter, without the prefix."""
    return {name.removeprefix(PREFIX): value or b"" for name, value in record.headers or () if name.startswith(PREFIX)}


def find_owning_channel(context: Context, row: TopicRow) -> tuple[str, str] | None:
    """Returns the names of the topic and channel for whose dead letters the topic `row` was created, or None."""
    owner = context.catalog.driver.row("meta", key=Meta.DEAD_LETTERS.key(row.id))
    if owner is not None:
        topic, channel = owner[0].split()
        return topic, channel
    if not row.name.endswith(".dead"):
        return None
    # Release 0.2.0 did not store the owner, so a topic with a default name is recognised by its oldest dead letter.
    handle = open_topic(context, row)
    with contextlib.suppress(DamagedSegment):
        bounds = handle.offsets()[0]
        for record in handle.records(handle.plan(0, bounds.start, min(bounds.end, bounds.start + 1), skip_lost=True)):
            topic, channel = (
                source_headers_of(record).get(header, b"").decode("ascii", "replace") for header in ("topic", "channel")
            )
            if is_default_name(row.name, topic, channel):
                return topic, channel
    return None


def is_default_name(name: str, topic: str, channel: str) -> bool:
    """Whether a name has the form of this channel's default dead-letter topic."""
    unnumbered_name = f"{topic.removesuffix(EPHEMERAL)}.{channel.removesuffix(EPHEMERAL)}.dead"
    return re.fullmatch(rf"{re.escape(unnumbered_name)}(-\d+)?", name) is not None


def topics_named_by_pipes(context: Context) -> set[str]:
    return {str(pipe.settings.dead_letter) for pipe in PipeCatalog(context.catalog.driver).all()}


def topics_used_by_channels(context: Context) -> set[str]:
    """The topics that a channel names for its dead letters, or to which one has sent any."""
    return {name for (name,) in context.catalog.driver.rows("channel_letter_topics")}


def default_name(context: Context, topic: str, channel: str, *, unused: bool = False) -> str:
    """Returns the first free name among `<topic>.<channel>.dead`, `<topic>.<channel>.dead-2` and so on.

    A name is taken if a pipe or another channel uses it for dead letters. With `unused`, the name of any existing topic
    is taken too.
    """
    unnumbered_name = dead_letter_name(topic, channel, None)
    used_names = {row.dead_letter for row in context.catalog.channels() if (row.topic, row.name) != (topic, channel)}
    used_names |= topics_named_by_pipes(context)

    def is_free(name: str) -> bool:
        if name in used_names:
            return False
        existing_topic = context.catalog.topic(name)
        return existing_topic is None or (
            not unused and find_owning_channel(context, existing_topic) in (None, (topic, channel))
        )

    numbered_names = (check_name(f"{unnumbered_name}-{number}", "topic") for number in itertools.count(2))
    return next(filter(is_free, itertools.chain([unnumbered_name], numbered_names)))


def newly_used_topic(
    context: Context, topic: str, channel: str, stored_row: ChannelRow | None, settings: Mapping[str, Any]
) -> str | None:
    """Returns the name of the dead-letter topic that `settings` newly choose or enable, or None.

    `stored_row` is None for a new channel. Setting `max_attempts` enables the topic that a channel already names.
    """
    requested_name: str | None = settings.get("dead_letter")
    if stored_row is None:
        return requested_name or default_name(context, topic, channel)
    if requested_name not in (None, stored_row.dead_letter):
        return requested_name
    enables_dead_letters = stored_row.max_attempts is None and settings.get("max_attempts") is not None
    return stored_row.dead_letter if enables_dead_letters else None


def may_alter(context: Context, source: str, target: TopicRow, *, append_only: bool) -> bool:
    return not append_only or (find_owning_channel(context, target) or ("", ""))[0] == source


def check_fits(context: Context, topic: Topic, name: str, *, append_only: bool) -> None:
    """Raises SchemaMismatch if a topic with this name exists and cannot hold the records of `topic`."""
    if (row := context.catalog.topic(name)) is None:
        return
    if row.settings.key:
        raise SchemaMismatch(f"topic {name!r} is keyed, so it cannot hold dead letters; choose another name")
    source, target = (RAW_SCHEMA if schema is None else schema for schema in (topic.schema, row.schema))
    try:
        if None not in (topic.schema, row.schema) and may_alter(context, topic.name, row, append_only=append_only):
            target = merge_schemas(target, source)
        conform(pa.table([pa.nulls(0, field.type) for field in source], schema=source), target)
    except SchemaMismatch as error:
        reason = "it has no schema" if row.schema is None else "it has a schema" if topic.schema is None else error
        raise SchemaMismatch(
            f"topic {name!r} cannot hold the dead letters of topic {topic.name!r} ({reason}); choose a topic with the "
            "same columns, or a new name"
        ) from None


def find_or_create(context: Context, topic: Topic, channel: ChannelRow) -> Topic:
    """Returns a channel's dead-letter topic, and creates it if needed. An existing topic keeps its settings."""
    limits = ("max_record_bytes", "max_batch_bytes")
    settings = {limit: max(getattr(topic.config, limit), getattr(TopicConfig(), limit)) for limit in limits}
    try:
        row = topics.create(
            context, channel.dead_letter, None, topic.schema, False, settings | {"sync": topic.config.sync}
        )
    except TopicExists:
        existing_topic = find_topic(context, channel.dead_letter)
        if context.catalog.meta(key := Meta.CHANNEL_DEAD_LETTERS.key(existing_topic.id)) is None:
            context.catalog.set_meta(key, "")
        record_source(context, topic.row, existing_topic.row)
        return existing_topic
    context.catalog.driver.run(
        "set_meta", durable=True, key=Meta.DEAD_LETTERS.key(row.id), value=f"{topic.name} {channel.name}"
    )
    record_source(context, topic.row, row)
    return open_topic(context, row)


def record_source(context: Context, source: TopicRow, target: TopicRow) -> None:
    """Lets a redaction find a topic's dead letters after their channel or pipe has been deleted."""
    key = Meta.DEAD_LETTER_ROUTE.key(source.id, target.id)
    value = f"{source.name} {source.table_id}"
    if context.catalog.meta(key) != value:
        context.catalog.set_meta(key, value)


def find_routes(context: Context) -> list[LetterRoute]:
    """Returns what `record_source` has recorded."""
    routes = []
    for key, value in context.catalog.driver.rows("letter_routes"):
        _, source_id, target_id = key.split()
        _, _, table_id = value.partition(" ")
        routes.append(LetterRoute(source_id, target_id, table_id or None))
    return routes


def convert_json_columns(context: Context, channel: ChannelRow, target: Topic, source_schema: pa.Schema) -> None:
    """Declares as JSON the text columns that were converted in the source, so that `Record.to` parses both alike.

    A topic that was not created for this channel is left unchanged, because it may hold other text.
    """
    text_names = {field.name for field in target.schema or () if field.type == pa.string() and not has_json(field)}
    text_fields = [field for field in source_schema if field.name in text_names and field.type == pa.string()]
    converted_fields = list(filter(has_json, text_fields))
    if converted_fields and find_owning_channel(context, target.row) == (channel.topic, channel.name):
        topics.alter(context, target, None, None, {}, pa.schema(converted_fields))
