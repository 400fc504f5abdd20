"""`jjq publish` and `jjq subscribe`: publish/subscribe messaging."""

import json
import sys
from collections.abc import Sequence
from typing import Any

import click

from jjq.cli import arguments, output
from jjq.cli.exits import NO_RECORDS, OK
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Command, option
from jjq.cli.usage import UsageError


@click.command(cls=Command, examples=["jjq publish news hello", "tail -f access.log | jjq publish log.web"])
@click.argument("name")
@click.argument("value", required=False)
def publish(cli: Invocation, name: str, value: str | None) -> None:
    """Send a message to the current subscriptions.

    Publishes VALUE, or each line of standard input, and prints the number of subscriptions reached.
    """
    messages = (
        (line.rstrip(b"\r\n") for line in sys.stdin.buffer)
        if value is None
        else [value.encode(errors="surrogateescape")]
    )
    with cli.open(create_topics=True) as store:
        for message in messages:
            subscriptions = store.publish(name, message)
            print(json.dumps({"name": name, "reached": subscriptions}) if cli.json else subscriptions, flush=True)


@click.command(
    cls=Command, examples=["jjq subscribe news sport -n 1 --timeout 10", "jjq subscribe --pattern 'log.*' --json"]
)
@click.argument("names", nargs=-1, metavar="[NAME]...")
@option("--pattern GLOB", "Subscribe to matching names; repeatable. Supports *, ? and [abc].", multiple=True)
@option("-n --count N", "Stop after this many messages.", arguments.positive)
@option(
    "--timeout SECONDS",
    "Stop after this long without a message. Exits with code 4 if none arrived at all.",
    arguments.timeout,
    default="none",
)
def subscribe(
    cli: Invocation, names: Sequence[str], pattern: Sequence[str], count: int | None, timeout: float | None
) -> int:
    """Print published messages as they arrive."""
    if not names and not pattern:
        raise UsageError("give a NAME or a --pattern; --pattern '*' matches every name")
    message_count = 0
    with cli.open(wait_s=timeout) as store, store.pubsub(ignore_subscribe_messages=True) as subscription:
        if names:
            subscription.subscribe(*names)
        if pattern:
            subscription.psubscribe(*pattern)
        while message_count != count and (message := subscription.get_message(timeout=timeout)):
            message_count += 1
            print(output.to_json(message) if cli.json else _format_message(message), flush=True)
    return OK if message_count else NO_RECORDS


def _format_message(message: dict[str, Any]) -> str:
    payload = message["data"]
    text = payload.decode(errors="backslashreplace") if isinstance(payload, bytes) else payload
    return output.printable_text(f"{message['channel'].decode()}  {text}")
