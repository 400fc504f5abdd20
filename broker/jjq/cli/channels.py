"""`jjq channel`: channel administration and consumption."""

import itertools
from collections.abc import Sequence
from typing import Any

import click

import jjq
from jjq.api.damage import DamageReports, describe_existing
from jjq.base.checks import check_byte_limit
from jjq.base.clock import format_duration, parse_duration
from jjq.base.suggestions import command_line
from jjq.cli import arguments, output
from jjq.cli.exits import NO_RECORDS, OK
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.overview import channel_counts
from jjq.cli.parsing import Group, SettingOption, option, setting_options
from jjq.cli.records import output_option, record_printer
from jjq.cli.usage import UsageError
from jjq.errors import InvalidArgument, JjqError

group = Group("channel", "Manage channels, which share records among consumers.")
_topic = click.argument("topic")
_name = click.argument("name")

_RECEIVE_BATCH = 100
_SETTINGS = (
    (
        "--max-attempts N",
        "Deliveries before a record goes to the dead-letter topic, or none for no limit.",
        arguments.or_none(arguments.positive),
        "5",
    ),
    (
        "--ack-timeout TIME",
        "Time a consumer has to acknowledge a record.",
        lambda text: parse_duration(text, "--ack-timeout") and text,
        "60 s",
    ),
    ("--dead-letter TOPIC", "Dead-letter topic.", None, "TOPIC.NAME.dead"),
)


class ChannelExists(JjqError):
    code = "channel_exists"


@group.command(
    examples=[
        "jjq channel create orders billing --max-attempts 3 --ack-timeout '5 min'",
        "jjq channel create orders audit --start latest --ordered",
    ]
)
@_topic
@_name
@arguments.start_option
@option("--ordered", "Deliver records with the same key one at a time, in order.", cls=SettingOption)
@setting_options(_SETTINGS)
@arguments.exist_ok_option
def create(cli: Invocation, topic: str, name: str, start: Any, exist_ok: bool, **options: Any) -> None:
    """Create a channel on a topic."""
    with cli.open() as store:
        existing_channel = next((channel for channel in store.channels(topic) if channel.name == name), None)
        if existing_channel is None:
            _show_outcome(cli, store.channel(topic, name, create=True, start=start, **options), "created")
        elif exist_ok:
            _check_settings(existing_channel, options)
            _show_outcome(cli, existing_channel, "already exists")
        else:
            raise ChannelExists(
                f"topic {topic!r} already has a channel {name!r}; add --exist-ok to keep it, or use `jjq channel alter`"
            )


def _check_settings(channel: jjq.Channel, options: dict[str, Any]) -> None:
    """Raise InvalidArgument if an existing channel's settings differ from the given options."""
    for name, requested_value in options.items():
        current_value = getattr(channel, name)
        if name == "ack_timeout":
            requested_value = format_duration(parse_duration(requested_value, name) or 0)
            current_value = format_duration(round(current_value * 1_000_000))
        if requested_value != current_value:
            difference = (
                "is not --ordered"
                if name == "ordered"
                else f"has --{name.replace('_', '-')} {current_value or 'none'}, not {requested_value or 'none'}"
            )
            alternative = "" if name == "ordered" else ", or change it with `jjq channel alter`"
            raise InvalidArgument(
                f"channel {channel.name!r} of topic {channel.topic.name!r} {difference}; omit the option{alternative}"
            )


@group.command(examples=["jjq channel alter orders billing --max-attempts none"])
@_topic
@_name
@setting_options(_SETTINGS, show_defaults=False)
def alter(cli: Invocation, topic: str, name: str, **options: Any) -> None:
    """Change a channel's settings for all its consumers.

    Omitted settings keep their values.
    """
    if not options:
        raise UsageError("nothing to alter: give a setting")
    with cli.open() as store:
        _show_outcome(cli, store.channel(topic, name, **options), "altered")


@group.command("list", examples=["jjq channel list --topic orders"])
@arguments.topic_filter
def list_channels(cli: Invocation, topic: str | None) -> int:
    """List channels and their delivery counts."""
    damaged: DamageReports = []
    with cli.open() as store:
        channels = describe_existing(store.channels(topic), _to_document, damaged)
    rows = [
        {
            "TOPIC": channel["topic"],
            "CHANNEL": channel["name"],
            "WAITING": output.number(channel["depth"]),
            **channel_counts(channel, "in_flight", "deferred", "acked", "requeued", "timed_out", "dead"),
            "CONSUMERS": len(channel["consumers"]),
            "STATE": _describe_state(channel),
        }
        for channel in channels
    ]
    advice = f"no channels; create one with {command_line('channel create', topic or 'TOPIC', 'NAME')}"
    cli.show(channels, output.Table(rows, "" if damaged else advice))
    return output.report_damage(damaged, as_json=cli.json)


@group.command(examples=["jjq channel show orders billing"])
@_topic
@_name
def show(cli: Invocation, topic: str, name: str) -> None:
    """Show a channel's settings, counts and consumers."""
    with cli.open() as store:
        info = _to_document(store.channel(topic, name))
    counts = ("in_flight", "deferred", "delivered", "acked", "requeued", "timed_out", "returned", "dead", "lost")
    summary = {
        "channel": info["name"],
        "id": info["id"],
        "topic": info["topic"],
        "created": info["created_at"],
        "state": _describe_state(info),
        "attempts": "no limit" if info["max_attempts"] is None else f"up to {info['max_attempts']}",
        "ack timeout": output.format_seconds(info["ack_timeout"]),
        "ordered by key": "yes" if info["ordered"] else "no",
        "dead letters": info["dead_letter"],
        "waiting": output.number(info["depth"]),
        **{key.replace("_", " "): output.number(info[key]) for key in counts},
    }
    rows = [
        {
            "CONSUMER": consumer["id"],
            "HOST": consumer["host"],
            "PROCESS": consumer["pid"],
            "SINCE": consumer["started_at"],
            "IN FLIGHT": consumer["in_flight"],
        }
        for consumer in info["consumers"]
    ]
    cli.show(info, output.format_pairs(summary), output.Table(rows))


@group.command(examples=["jjq channel receive orders billing -n 100 --timeout 5 --json"])
@_topic
@_name
@arguments.count_option
@arguments.timeout_option
@option(
    "--max-bytes SIZE",
    "Receive a single batch of at most this size, such as 1MB. A larger record is delivered alone.",
    lambda text: check_byte_limit(text, "the limit"),
)
@option("--no-ack", "Requeue the records instead of acknowledging them. This counts as an attempt.")
@output_option
def receive(
    cli: Invocation,
    topic: str,
    name: str,
    count: int,
    timeout: float | None,
    max_bytes: int | None,
    no_ack: bool,
    layout: str | None,
) -> int:
    """Print records from a channel, then acknowledge them."""
    print_records = record_printer(cli, layout)
    records_left = count
    batch_size, limit = (_RECEIVE_BATCH, {}) if max_bytes is None else (count, {"max_bytes": max_bytes})
    with cli.open(wait_s=timeout) as store, store.channel(topic, name, max_in_flight=count) as channel:
        if channel.paused:
            output.warn(f"channel {name} is paused; resume it with {command_line('channel unpause', topic, name)}")
        elif channel.topic.paused:
            output.warn(f"topic {topic} is paused; resume it with {command_line('topic unpause', topic)}")
        unacked_deliveries: list[jjq.Delivery] = []  # requeued only at the end, or this loop would receive them again
        while records_left and (batch := channel.receive(min(records_left, batch_size), timeout, **limit)):
            records_left -= len(batch)
            print_records(delivery.record for delivery in batch)
            if no_ack:
                unacked_deliveries += batch
            else:
                channel.ack_many(batch)
            if max_bytes is not None:
                break  # another call would return a record even if it exceeded the limit
        channel.requeue_many(unacked_deliveries)
    return NO_RECORDS if records_left == count else OK


@group.command(examples=["jjq channel pause orders billing"])
@_topic
@_name
def pause(cli: Invocation, topic: str, name: str) -> None:
    """Stop delivery on a channel."""
    with cli.open() as store:
        channel = store.channel(topic, name)
        channel.pause()
        _show_outcome(cli, channel, "paused")


@group.command(examples=["jjq channel unpause orders billing"])
@_topic
@_name
def unpause(cli: Invocation, topic: str, name: str) -> None:
    """Resume delivery on a channel."""
    with cli.open() as store:
        channel = store.channel(topic, name)
        channel.unpause()
        _show_outcome(cli, channel, "unpaused")


@group.command(examples=["jjq channel empty orders billing --yes"])
@_topic
@_name
@arguments.yes_option
def empty(cli: Invocation, topic: str, name: str, yes: bool) -> None:
    """Skip all records pushed so far."""
    with cli.open() as store:
        channel = store.channel(topic, name)
        confirm(yes, f"This makes channel {name} skip its backlog of {_describe_backlog(channel)}.")
        channel.empty()
        _show_outcome(cli, channel, "emptied")


@group.command(examples=["jjq channel revive orders billing"])
@_topic
@_name
@option(
    "--offsets OFFSETS",
    "Retry only the dead letters at these comma-separated offsets of the dead-letter topic, which `jjq tail` shows.",
    lambda text: [arguments.non_negative(word.strip()) for word in text.split(",")],
    multiple=True,
)
def revive(cli: Invocation, topic: str, name: str, offsets: Sequence[list[int]]) -> None:
    """Retry dead letters that have not been revived before."""
    with cli.open() as store:
        channel = store.channel(topic, name)
        revived_count = channel.revive(itertools.chain(*offsets) if offsets else None)
        _show_outcome(cli, channel, f"revived {output.count(revived_count, 'dead letter')}", revived=revived_count)


@group.command(examples=["jjq channel delete orders billing --yes"])
@_topic
@_name
@arguments.yes_option
def delete(cli: Invocation, topic: str, name: str, yes: bool) -> None:
    """Delete a channel, even if in use; the topic keeps its records."""
    with cli.open() as store:
        channel = store.channel(topic, name)
        confirm(
            yes, f"This deletes channel {name} of topic {topic}, which has a backlog of {_describe_backlog(channel)}."
        )
        info = _to_document(channel)
        store.delete_channel(topic, name)
        cli.show(info, f"channel {name} of topic {topic} deleted")


def _show_outcome(cli: Invocation, channel: jjq.Channel, outcome: str, **extra: int) -> None:
    cli.show(
        _to_document(channel) | extra if cli.json else None,
        f"channel {channel.name} of topic {channel.topic.name} {outcome}",
    )


def _to_document(channel: jjq.Channel) -> dict[str, Any]:
    info = output.with_instants(channel.describe(), "created_at")
    counts = info.pop("counts")
    consumers = info.pop("consumers")
    return {**info, **counts, "consumers": [output.with_instants(consumer, "started_at") for consumer in consumers]}


def _describe_state(info: dict[str, Any]) -> str:
    return "paused" if info["paused"] else "topic paused" if info["topic_paused"] else "open"


def _describe_backlog(channel: jjq.Channel) -> str:
    counts = channel.counts()
    return output.count(counts.depth + counts.in_flight + counts.deferred, "record")
