"""`jjq group`: Kafka's consumer groups."""

from typing import Any

import click

import jjq
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Group, ParsedType, option

group = Group("group", "Inspect, reset and delete Kafka consumer groups.")
_name = click.argument("name", metavar="GROUP")


@group.command("list", examples=["jjq group list --topic orders"])
@arguments.topic_filter
def list_groups(cli: Invocation, topic: str | None) -> None:
    """List groups with their members and lag."""
    with cli.open() as store:
        groups = store.groups(topic)
    rows = [
        {
            "GROUP": info.name,
            "STATE": info.state,
            "MEMBERS": len(info.members),
            "TOPICS": _format_topics(info),
            "LAG": output.number(info.records),
            "LOST": output.number(info.lost),
            "USED": _format_last_use(info),
            "PROTOCOL": info.protocol,
        }
        for info in groups
    ]
    cli.show(
        list(map(_to_document, groups)), output.Table(rows, "no groups; Kafka consumers create them with group.id")
    )


@group.command(examples=["jjq group show billing"])
@_name
def show(cli: Invocation, name: str) -> None:
    """Show a group's members and its lag in each partition.

    A partition without a POSITION has no commit, and all its records count as lag. LOST counts records that were
    deleted before the group committed them.
    """
    with cli.open() as store:
        info = store.group(name)
    summary = {
        "group": info.name,
        "state": info.state,
        "protocol": info.protocol,
        "used": _format_last_use(info),
        "topics": _format_topics(info),
        "lag": output.count(info.records, "record"),
    }
    members = [
        {
            "MEMBER": member.id,
            "INSTANCE": member.instance_id,
            "CLIENT": member.client_id,
            "HOST": member.host,
            "PARTITIONS": sum(map(len, member.partitions.values())),
        }
        for member in info.members
    ]
    partitions = [
        {
            "TOPIC": partition.topic,
            "PARTITION": partition.partition,
            "POSITION": partition.position,
            "END": partition.end,
            "LAG": output.number(partition.records),
            "LOST": output.number(partition.lost),
            "MEMBER": partition.member,
        }
        for partition in info.partitions
    ]
    cli.show(_to_document(info), output.format_pairs(summary), output.Table(members), output.Table(partitions))


@group.command(
    help=f"Move the offsets of a group whose consumers have stopped.\n\nSTART is {arguments.POSITION_HELP}",
    compared_in="Undo or start again",
    examples=["jjq group reset billing earliest", "jjq group reset billing '-1 hour' --topic orders"],
)
@_name
@click.argument("start", type=ParsedType(arguments.position))
@option("--topic TOPIC", "Reset only this topic, which may be new to the group.  [default: all of its topics]")
@option("--create", "Create the group if it does not exist; needs --topic.")
def reset(cli: Invocation, name: str, start: Any, topic: str | None, create: bool) -> None:
    with cli.open() as store:
        info = store.reset_group(name, start, topic=topic, create=create)
    cli.show(
        _to_document(info), f"group {output.printable_text(name)} reset; {output.count(info.records, 'record')} to read"
    )


@group.command(examples=["jjq group delete billing --yes", "jjq group delete billing --topic orders --yes"])
@_name
@option("--topic TOPIC", "Delete only the group's offsets in this topic.")
@arguments.yes_option
def delete(cli: Invocation, name: str, topic: str | None, yes: bool) -> None:
    """Delete a group whose consumers have stopped; the topics keep their records."""
    subject = output.printable_text(f"group {name}" if topic is None else f"offsets of group {name} in topic {topic}")
    with cli.open() as store:
        info = store.group(name)
        confirm(yes, f"This deletes the {subject}.")
        store.delete_group(name, topic=topic)
    cli.show(_to_document(info if topic is None else info.limited_to([topic])), f"{subject} deleted")


def _to_document(info: jjq.GroupInfo) -> dict[str, Any]:
    return output.with_instants(info.to_dict(), "used_at")


def _format_topics(info: jjq.GroupInfo) -> str | None:
    return ", ".join(topic + " (damaged)" * (topic in info.damaged) for topic in info.topics) or None


def _format_last_use(info: jjq.GroupInfo) -> str | None:
    return "now" if info.members else None if info.used_at is None else output.ago(info.used_at)
