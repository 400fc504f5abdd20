"""`jjq segment`: inspection of segment files."""

from typing import Any

import click

from jjq.api.damage import DamageReports, describe_existing
from jjq.base.suggestions import command_line
from jjq.cli import arguments, output
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Group
from jjq.cli.usage import UsageError
from jjq.errors import JjqError
from jjq.model import SegmentInfo

group = Group("segment", "Inspect the files that hold the records.")


class SegmentNotFound(JjqError):
    code = "segment_not_found"


@group.command("list", examples=["jjq segment list flights --partition 2"])
@click.argument("topic")
@arguments.partition_filter
def list_segments(cli: Invocation, topic: str, partition: int | None) -> None:
    """List a topic's segments by partition and offset."""
    with cli.open() as store:
        segments = store.topic(topic).segments(partition)
    has_cold_files = any(segment.cold_path for segment in segments)
    rows = [
        {
            "PARTITION": segment.partition,
            "SEGMENT": segment.id,
            "STATE": segment.state,
            **({"STORED": _format_tiers(segment)} if has_cold_files else {}),
            "START": segment.start,
            "END": segment.end,
            "RECORDS": output.number(segment.rows),
            "SIZE": output.size(segment.bytes),
            "FROM": output.instant(segment.min_timestamp),
            "TO": output.instant(segment.max_timestamp),
            "APPENDED": output.ago(segment.appended_at or None),
        }
        for segment in segments
    ]
    cli.show(
        [_to_document(segment) for segment in segments],
        output.Table(rows, f"no segments; {command_line('push', topic)} creates one"),
    )


@group.command(examples=["jjq segment show 3f2a91"])
@click.argument("segment")
@arguments.topic_filter
def show(cli: Invocation, segment: str, topic: str | None) -> int:
    """Describe a segment, given its ID or a prefix of it."""
    damaged: DamageReports = []
    with cli.open() as store:
        segment_lists = describe_existing(
            [store.topic(topic)] if topic else store.topics(), lambda handle: handle.segments(), damaged
        )
    matches = [info for segments in segment_lists for info in segments if info.id.startswith(segment)]
    code = output.report_damage(damaged, as_json=cli.json)
    if not matches:
        raise SegmentNotFound(f"no segment begins with {segment!r}; see `jjq segment list TOPIC`")
    if len(matches) > 1:
        examples = ", ".join(match.id for match in matches[:3])
        raise UsageError(f"{len(matches)} segments begin with {segment!r} ({examples}, ...); use a longer prefix")
    info = matches[0]
    summary = {
        "segment": info.id,
        "topic": info.topic,
        "partition": info.partition,
        "state": info.state,
        "offsets": f"{info.start} to {info.end - 1}" if info.rows else "none",
        "records": output.number(info.rows),
        "size": output.size(info.bytes),
        "from": output.instant(info.min_timestamp),
        "to": output.instant(info.max_timestamp),
        "appended": output.instant(info.appended_at or None),
        "schema version": info.schema_version,
        "checksum": info.checksum,
        "path": info.path,
        **({"stored": _format_tiers(info), "cold path": info.cold_path} if info.cold_path else {}),
        "previous": info.previous,
        "next": info.next,
    }
    cli.show(_to_document(info), output.format_pairs(summary))
    return code


def _format_tiers(segment: SegmentInfo) -> str:
    return "+".join(name for name, used in (("local", segment.local), ("cold", segment.cold_path)) if used) or "-"


def _to_document(segment: SegmentInfo) -> dict[str, Any]:
    info = {**segment.to_dict(), "appended_at": segment.appended_at or None}
    return output.with_instants(info, "min_timestamp", "max_timestamp", "appended_at")
