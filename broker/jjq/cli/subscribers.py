"""`jjq subscriber`, `jjq pop` and `jjq peek`: durable cursors."""

import itertools
import sys
from typing import Any

import click

import jjq
from jjq.api.damage import DamageReports, describe_existing
from jjq.base.clock import is_time_unit
from jjq.base.suggestions import command_line
from jjq.cli import arguments, output
from jjq.cli.exits import NO_RECORDS, OK
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.overview import lag_columns
from jjq.cli.parsing import Command, Group, ParsedType, option
from jjq.cli.records import output_option, record_printer
from jjq.cli.usage import UsageError

group = Group("subscriber", "Manage subscribers, which are durable cursors on a topic.")
_subscriber = click.argument("subscriber")


@click.command(
    cls=Command, examples=["jjq pop billing -n 100 --json", "while jjq pop billing --timeout none; do :; done"]
)
@_subscriber
@arguments.count_option
@arguments.timeout_option
@output_option
def pop(cli: Invocation, subscriber: str, count: int, timeout: float | None, layout: str | None) -> int:
    """Take a subscriber's next records and advance its cursor."""
    print_records = record_printer(cli, layout)
    code = NO_RECORDS
    with cli.open(wait_s=timeout) as store, store.subscriber(subscriber) as handle:
        records = itertools.islice(iter(lambda: handle.pop(timeout=timeout), None), min(count, sys.maxsize))
        for record in records:
            # With --timeout 0, print all remaining records in one call. Otherwise flush each record, because the next
            # pop can block.
            print_records(itertools.chain([record], records) if timeout == 0 else [record])
            code = OK
    return code


@click.command(cls=Command, examples=["jjq peek billing --json"])
@_subscriber
@arguments.timeout_option
@output_option
def peek(cli: Invocation, subscriber: str, timeout: float | None, layout: str | None) -> int:
    """Print a subscriber's next record without advancing its cursor."""
    with cli.open(wait_s=timeout) as store, store.subscriber(subscriber) as handle:
        if (record := handle.peek(timeout=timeout)) is None:
            return NO_RECORDS
        record_printer(cli, layout)([record])
    return OK


@group.command(
    examples=[
        "jjq subscriber create flights billing",
        "jjq subscriber create flights --start '-1 hour' --on-data-loss skip",
    ]
)
@click.argument("topic")
@click.argument("name", required=False)
@arguments.start_option
@option(
    "--on-data-loss",
    "What to do if retention deletes unread records. Damage is an error until `jjq repair`.  [default: error]",
    ("error", "skip"),
)
@arguments.exist_ok_option
def create(cli: Invocation, topic: str, name: str | None, start: Any, **options: Any) -> None:
    """Create a subscriber, generating a name if none is given."""
    if name is not None and isinstance(start, int) and is_time_unit(name):
        raise UsageError(
            f"the name {name!r} looks like part of --start; quote a time that contains a space: '{start} {name}'"
        )
    with cli.open() as store:
        subscriber = store.create_subscriber(topic, name, start=start, **options)
        cli.show(
            _to_document(subscriber) if cli.json else None,
            subscriber.name if name is None else f"subscriber {subscriber.name} of topic {subscriber.topic.name}",
        )


@group.command("list", examples=["jjq subscriber list --topic flights"])
@arguments.topic_filter
def list_subscribers(cli: Invocation, topic: str | None) -> int:
    """List subscribers and their lag."""
    damaged: DamageReports = []
    with cli.open() as store:
        subscribers = describe_existing(store.subscribers(topic), _to_document, damaged)
    rows = [
        {"SUBSCRIBER": info["name"], "TOPIC": info["topic"], **lag_columns(info), "CREATED": info["created_at"]}
        for info in subscribers
    ]
    advice = f"no subscribers; create one with {command_line('subscriber create', topic or 'TOPIC', 'NAME')}"
    cli.show(subscribers, output.Table(rows, "" if damaged else advice))
    return output.report_damage(damaged, as_json=cli.json)


@group.command(examples=["jjq subscriber show billing"])
@_subscriber
def show(cli: Invocation, subscriber: str) -> None:
    """Show a subscriber's position and lag in each partition.

    LOST counts deleted records that the subscriber has not yet skipped.
    """
    with cli.open() as store:
        info = _to_document(store.subscriber(subscriber))
    summary = {
        "subscriber": info["name"],
        "id": info["id"],
        "topic": info["topic"],
        "created": info["created_at"],
        "on data loss": info["on_data_loss"],
        "lag": output.count(info["records"], "record"),
    }
    rows = [
        {"PARTITION": lag["partition"], "POSITION": lag["position"], "END": lag["end"], **lag_columns(lag)}
        for lag in info["partitions"]
    ]
    cli.show(info, output.format_pairs(summary), output.Table(rows))


@group.command(
    help=f"Move the cursor of a subscriber that is not being polled.\n\nSTART is {arguments.POSITION_HELP}",
    compared_in="Undo or start again",
    examples=["jjq subscriber seek billing earliest", "jjq subscriber seek billing -100"],
)
@_subscriber
@click.argument("start", type=ParsedType(arguments.position))
def seek(cli: Invocation, subscriber: str, start: Any) -> None:
    with cli.open() as store, store.subscriber(subscriber) as handle:
        handle.seek(start)
        info = _to_document(handle)
    cli.show(info, f"subscriber {info['name']} moved; {output.count(info['records'], 'record')} to read")


@group.command(examples=["jjq subscriber delete billing --yes"])
@_subscriber
@arguments.yes_option
def delete(cli: Invocation, subscriber: str, yes: bool) -> None:
    """Delete a subscriber, even if in use; the topic keeps its records."""
    with cli.open() as store:
        handle = store.subscriber(subscriber)
        confirm(yes, f"This deletes subscriber {handle.name} of topic {handle.topic.name}.")
        store.delete_subscriber(handle.name)
    cli.show({"name": handle.name, "id": handle.id, "topic": handle.topic.name}, f"subscriber {handle.name} deleted")


def _to_document(subscriber: jjq.Subscriber) -> dict[str, Any]:
    info = output.with_instants(subscriber.describe(), "created_at")
    return {key: value for key, value in info.items() if key != "positions"}
