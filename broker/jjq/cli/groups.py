"""`jjq group`: Kafka's consumer groups."""

from __future__ import annotations

from typing import Any

import click

import jjq
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Group, Parsed, option

group = Group("group", "Inspect, reset and delete Kafka consumer groups.")
_name = click.argument("name", metavar="GROUP")


@group.command("list", examples=["jjq group list --topic orders"])
@arguments.topic_filter
def list_groups(cli: Invocation, topic: str | None) -> None:
    """List groups with their members and lag."""
    with cli.open() as store:
        found = store.groups(topic)
    rows = [
        {
            "GROUP": each.name,
            "STATE": each.state,
            "MEMBERS": len(each.members),
            "TOPICS": _topics(each),
            "LAG": output.number(each.records),
            "LOST": output.number(each.lost),
            "USED": _used(each),
            "PROTOCOL": each.protocol,
        }
        for each in found
    ]
    cli.show(list(map(_document, found)), output.Table(rows, "no groups; Kafka consumers create them with group.id"))


@group.command(examples=["jjq group show billing"])
@_name
def show(cli: Invocation, name: str) -> None:
    """Show a group's members and its lag in each partition.

    A partition without a POSITION has no commit, and all its records count as lag. LOST counts records that were
    deleted before the group committed them.
    """
    with cli.open() as store:
        found = store.group(name)
    summary = {
        "group": found.name,
        "state": found.state,
        "protocol": found.protocol,
        "used": _used(found),
        "topics": _topics(found),
        "lag": output.count(found.records, "record"),
    }
    members = [
        {
            "MEMBER": each.id,
            "INSTANCE": each.instance_id,
            "CLIENT": each.client_id,
            "HOST": each.host,
            "PARTITIONS": sum(map(len, each.partitions.values())),
        }
        for each in found.members
    ]
    partitions = [
        {
            "TOPIC": each.topic,
            "PARTITION": each.partition,
            "POSITION": each.position,
            "END": each.end,
            "LAG": output.number(each.records),
            "LOST": output.number(each.lost),
            "MEMBER": each.member,
        }
        for each in found.partitions
    ]
    cli.show(_document(found), output.pairs(summary), output.Table(members), output.Table(partitions))


@group.command(
    help=f"Move the offsets of a group whose consumers have stopped.\n\nSTART is {arguments.POSITION_HELP}",
    examples=["jjq group reset billing earliest", "jjq group reset billing '-1 hour' --topic orders"],
)
@_name
@click.argument("start", type=Parsed(arguments.position))
@option("--topic TOPIC", "Reset only this topic, which may be new to the group.  [default: all of its topics]")
@option("--create", "Create the group if it does not exist; needs --topic.")
def reset(cli: Invocation, name: str, start: Any, topic: str | None, create: bool) -> None:
    with cli.open() as store:
        found = store.reset_group(name, start, topic=topic, create=create)
    cli.show(_document(found), f"group {output.plain(name)} reset; {output.count(found.records, 'record')} to read")


@group.command(examples=["jjq group delete billing --yes", "jjq group delete billing --topic orders --yes"])
@_name
@option("--topic TOPIC", "Delete only the group's offsets in this topic.")
@arguments.yes_option
def delete(cli: Invocation, name: str, topic: str | None, yes: bool) -> None:
    """Delete a group whose consumers have stopped; the topics keep their records."""
    subject = output.plain(f"group {name}" if topic is None else f"offsets of group {name} in topic {topic}")
    with cli.open() as store:
        found = store.group(name)
        confirm(yes, f"This deletes the {subject}.")
        store.delete_group(name, topic=topic)
    cli.show(_document(found if topic is None else found.limited_to([topic])), f"{subject} deleted")


def _document(found: jjq.GroupInfo) -> dict[str, Any]:
    return output.with_instants(found.to_dict(), "used_at")


def _topics(found: jjq.GroupInfo) -> str | None:
    return ", ".join(each + " (damaged)" * (each in found.damaged) for each in found.topics) or None


def _used(found: jjq.GroupInfo) -> str | None:
    return "now" if found.members else None if found.used_at is None else output.ago(found.used_at)
