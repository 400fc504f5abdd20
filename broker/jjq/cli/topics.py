"""`jjq topic`: topic administration."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

import jjq
from jjq.api.damage import DamageReports, describe_existing
from jjq.base.checks import parse_size
from jjq.cli import arguments, corrections, output
from jjq.cli.arguments import integer, or_none, positive
from jjq.cli.file_options import file_options, map_option, notifier, open_sources, schema_for
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.job_tables import job_blocks, job_document
from jjq.cli.limit_texts import format_local_retention, format_retention, format_segment_limits
from jjq.cli.parsing import Group, ParsedType, SettingOption, option, setting_options
from jjq.cli.usage import UsageError
from jjq.config import (
    CLEANUP_POLICIES,
    COMPRESSIONS,
    DEFAULT_COMPRESSION,
    SYNC_MODES,
    TIMESTAMPS,
)
from jjq.loading.options import ReadOptions
from jjq.model import is_hidden
from jjq.scans.backdated import times_of
from jjq.scans.trims import plan_trim

group = Group("topic", "Create, inspect, change and delete topics.")
_name = click.argument("topic")


def _parse_consumer_names(text: str) -> bool | list[str]:
    return {"all": True, "none": False}.get(text.strip().lower(), [name.strip() for name in text.split(",")])


def _parse_property(text: str) -> tuple[str, str | None]:
    name, separator, value = text.partition("=")
    if not separator or not name:
        raise jjq.InvalidArgument(f"invalid property {text!r}; use NAME=VALUE, or NAME= to remove it")
    return name, value or None


_property_option = option(
    "--property properties NAME=VALUE",
    "A property of your own, which an empty value removes; repeatable.",
    _parse_property,
    multiple=True,
    cls=SettingOption,
)
# Fields of TopicConfig.
_SETTINGS = (
    (
        "--sync",
        "When to sync to disk: before each acknowledgement, periodically, or not at all.",
        SYNC_MODES,
        "always",
    ),
    ("--sync-interval-ms MS", "Period of --sync interval. A power failure can lose this much.", integer, "1000"),
    ("--segment-bytes SIZE", "Start a new segment at this size.", parse_size, "64MB"),
    ("--segment-rows N", "Start a new segment at this many records.", or_none(integer), "none"),
    (
        "--segment-age TIME",
        "Start a new segment at this age.",
        or_none(str),
        "1 day, or a seventh of the retention if shorter",
    ),
    ("--retention TIME", "Delete records older than this, such as '7 days'; none keeps them.", or_none(str), "none"),
    ("--retention-bytes SIZE", "Size to retain per partition, or none for no limit.", or_none(parse_size), "none"),
    (
        "--retention-segments N",
        "Segments to retain per partition, including the active one, or none.",
        or_none(positive),
        "none",
    ),
    (
        "--retention-waits NAMES",
        "Keep records until these consumers have read them: comma-separated names, all (but Kafka groups) or none.",
        _parse_consumer_names,
        "none",
    ),
    (
        "--history TIME",
        "Keep replaced and deleted rows this long; none is forever with a key, and a day without one.",
        or_none(str),
        "none",
    ),
    (
        "--local-retention TIME",
        "Keep archived segments on local disk this long; none keeps them.",
        or_none(str),
        "none",
    ),
    (
        "--local-retention-bytes SIZE",
        "Local size per partition above which archived segments are evicted, or none.",
        or_none(parse_size),
        "none",
    ),
    ("--timestamps", "Source of record timestamps.", TIMESTAMPS, "broker"),
    (
        "--compression",
        "Compression of sealed segments.",
        tuple(codec or "none" for codec in COMPRESSIONS),
        DEFAULT_COMPRESSION,
    ),
    ("--max-record-bytes SIZE", "Maximum record size.", parse_size, "64MB"),
    ("--max-batch-bytes SIZE", "Maximum batch size.", parse_size, "1GB"),
    (
        "--cleanup-policy",
        "compact rules out retention, and makes --history drop the earlier records of each record key.",
        CLEANUP_POLICIES,
        "delete",
    ),
    ("--comment TEXT", "A description, or none.", or_none(str), "none"),
)


_sequence_option = option(
    "--sequence-by COLUMN", "The change of a key with the highest value in this column wins.", str, cls=SettingOption
)


def _column_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",")]


def _to_config(options: dict[str, Any]) -> dict[str, Any]:
    settings = dict(options)
    if settings.get("compression") == "none":
        settings["compression"] = None
    if "properties" in settings:
        settings["properties"] = dict(settings["properties"])  # a mapping is merged with the topic's properties
    return settings


@group.command(
    examples=[
        "jjq topic create greetings",
        "jjq topic create flights --partitions 4 --column carrier:string --column delay:int32 --retention '7 days'",
        "jjq topic create weather --schema-from weather.csv --column visib:double",
        "jjq topic create users --column id:int64 --column name:string --key id",
    ]
)
@_name
@option("--partitions N", "Number of partitions.  [default: 1]", positive, cls=SettingOption)
@option(
    "--column NAME:TYPE",
    "A column; repeatable. Types: string, binary, bool, int8 to int64, float, double, date, timestamp, "
    "timestamp_ntz, duration, decimal(p,s), list<t>, map<k,v>, struct<name:t>.",
    arguments.column,
    multiple=True,
)
@option(
    "--schema-from FILE",
    "Infer columns from a file or directory, read as by `jjq push`. --column overrides or adds to them.",
    arguments.INPUT,
)
@map_option
@option(
    "--key COLUMNS",
    "Comma-separated columns that identify a row. Once there is a key, it and the partitions cannot change.",
    _column_names,
    cls=SettingOption,
)
@_sequence_option
@arguments.exist_ok_option
@setting_options(_SETTINGS)
@_property_option
@file_options
def create(
    cli: Invocation,
    topic: str,
    column: Sequence[pa.Field],
    schema_from: Path | str | None,
    reading: ReadOptions,
    exist_ok: bool,
    **options: Any,
) -> None:
    """Create a topic, and the store if needed.

    A topic without columns stores plain values.
    """
    config = _to_config(options)
    config["schema"] = _build_schema(cli, column, schema_from, reading)
    with cli.open(create=True) as store:
        try:
            _show_outcome(cli, store.create_topic(topic, **config), "created")
        except jjq.TopicExists:
            if not exist_ok:
                raise
            _show_outcome(cli, store.create_topic(topic, exist_ok=True, **config), "already exists")


def _build_schema(
    cli: Invocation, columns: Sequence[pa.Field], path: Path | str | None, reading: ReadOptions
) -> pa.Schema | None:
    notify = notifier(as_json=cli.json)
    if path is None:
        if reading != ReadOptions():
            raise UsageError("options that describe a file need --schema-from FILE")
        return schema_for([], columns, notify)
    with open_sources([path], reading, notify) as sources:
        return schema_for(sources, columns, notify)


@group.command("list", examples=["jjq topic list --json"])
def list_topics(cli: Invocation) -> int:
    """List topics with their sizes and retention."""
    damaged: DamageReports = []
    with cli.open() as store:
        topics = describe_existing(store.topics(), _to_document, damaged)
    has_bases = any("base_rows" in topic for topic in topics)
    rows = [
        {
            "TOPIC": topic["name"],
            "PARTITIONS": len(topic["partitions"]),
            "RECORDS": output.number(topic["records"]),
            "SIZE": output.size(topic["bytes"]),
            **(_base_cells(topic) if has_bases else {}),
            "COLUMNS": topic["schema"] and len(topic["schema"]),
            "SYNC": topic["config"]["sync"],
            "RETENTION": format_retention(topic["config"]),
        }
        for topic in topics
    ]
    cli.show(topics, output.Table(rows, "" if damaged else "no topics; create one with `jjq topic create TOPIC`"))
    return output.report_damage(damaged, as_json=cli.json)


@group.command(examples=["jjq topic describe flights"])
@_name
def describe(cli: Invocation, topic: str) -> None:
    """Show a topic's settings, schema, consumers, jobs and partitions."""
    with cli.open() as store:
        info = _to_document(store.topic(topic)) | _list_consumers(store, topic)
        jobs = [] if is_hidden(topic) else store.backend.jobs().all(topic)
    info["jobs"] = [job_document(job) for job in jobs]
    config = info["config"]
    summary = {
        "topic": info["name"],
        "id": info["id"],
        "created": info["created_at"],
        **({"last redaction": info["redacted_at"]} if "redacted_at" in info else {}),
        **_format_contents(info),
        **({"replaced topic": _format_replaced(info["replaced"])} if "replaced" in info else {}),
        **{
            f"earlier topic {n}": _format_replaced(old_topic)
            for n, old_topic in enumerate(info.get("replaced_earlier", ()), 1)
        },
        **({"older topics": _format_older(info["replaced_older"])} if "replaced_older" in info else {}),
        **({"comment": config["comment"]} if config.get("comment") else {}),
        **{f"property {name}": value for name, value in config.get("properties", ())},
        "sync": config["sync"] + (f" {config['sync_interval_ms']} ms" if config["sync"] == "interval" else ""),
        "timestamps": config["timestamps"],
        "retention": format_retention(config),
        **format_local_retention(config),
        "compression": config["compression"],
        "segments": format_segment_limits(config),
        "subscribers": ", ".join(info["subscribers"]) or None,
        "channels": ", ".join(info["channels"]) or None,
        **({"Kafka groups": ", ".join(info["groups"])} if info["groups"] else {}),
        **({"key": ", ".join(config["key"])} if config.get("key") else {}),
        **({"sequence by": config["sequence_by"]} if config.get("sequence_by") else {}),
        "schema": "plain values" if info["schema"] is None else f"version {info['schema_version']}",
        **{f"  {name}": kind for name, kind in (info["schema"] or {}).items()},
    }
    rows = [
        {
            "PARTITION": partition["partition"],
            "START": partition["start"],
            "END": partition["end"],
            "RECORDS": output.number(partition["records"]),
            "SIZE": output.size(partition["bytes"]),
            "SEGMENTS": partition["segments"],
            "TO COMPACT": partition["to_compact"],
            "LINEAGE": partition["lineage"],
        }
        for partition in info["partitions"]
    ]
    drafts = [
        {"DRAFT": draft["name"], "SIZE": output.size(draft["bytes"]), "CREATED": draft["at"]}
        for draft in info.get("drafts", ())
    ]
    cli.show(info, output.format_pairs(summary), output.Table(rows), output.Table(drafts), *job_blocks(info["jobs"]))


@group.command(
    examples=[
        "jjq topic alter flights --retention '30 days'",
        "jjq topic alter flights --add-column gate:string --partitions 8",
        "jjq topic alter users --key id",
    ]
)
@_name
@option("--add-column NAME:TYPE", "Append a nullable column; repeatable.", arguments.column, multiple=True)
@option("--partitions N", "Grow to N partitions. Keys are then spread over all of them.", positive, cls=SettingOption)
@option(
    "--key COLUMNS",
    "Give a key to a topic that has none, by replacing it with a copy. Refused if a key is null or occurs twice.",
    _column_names,
    cls=SettingOption,
)
@_sequence_option
@setting_options(_SETTINGS, show_defaults=False)
@_property_option
def alter(cli: Invocation, topic: str, add_column: Sequence[pa.Field], **options: Any) -> None:
    """Change settings, or add columns, partitions or a key.

    Omitted settings keep their values. Running clients need no restart.
    """
    if not options and not add_column:
        raise UsageError("nothing to alter: give a setting, --add-column or --partitions")
    with cli.open() as store:
        old_topic = store.topic(topic)
        old_state = (old_topic.partitions, old_topic.schema, old_topic.config)
        handle = store.alter_topic(
            topic, add_columns=pa.schema(add_column) if add_column else None, **_to_config(options)
        )
        _show_outcome(
            cli, handle, "unchanged" if (handle.partitions, handle.schema, handle.config) == old_state else "altered"
        )


@group.command(examples=["jjq topic empty greetings --yes"])
@_name
@arguments.yes_option
def empty(cli: Invocation, topic: str, yes: bool) -> None:
    """Discard all records of a topic.

    Its replaced topics go too. Offsets are not reset, and subscribers skip to the end.
    """
    with cli.open() as store:
        handle = store.topic(topic)
        counts = _count_records(handle)
        confirm(yes, f"This discards {_format_counts(counts)} of topic {handle.name}, and its earlier versions.")
        handle.empty()
    cli.show({"topic": handle.name, **counts}, f"topic {handle.name} emptied of {_format_counts(counts)}")


@group.command(
    help="Discard the records before a position.\n\nConsumers that have not read them report the loss. BEFORE is "
    + arguments.POSITION_HELP,
    examples=["jjq topic trim greetings 0=1 --yes", "jjq topic trim greetings '-7 days' --yes"],
)
@_name
@click.argument("before", type=ParsedType(arguments.position))
@arguments.yes_option
def trim(cli: Invocation, topic: str, before: Any, yes: bool) -> None:
    with cli.open() as store:
        handle = store.topic(topic)
        # Resolve the position only once, so that records written during the confirmation prompt are kept.
        plan = plan_trim(handle, before)
        records = sum(max(plan.offsets.get(bounds.partition, 0) - bounds.start, 0) for bounds in handle.offsets())
        records += plan.backdated_count
        cutoffs = set(times_of(handle, before).values())
        cutoff_text = f", from before {output.instant(*cutoffs)}" if len(cutoffs) == 1 else ""
        confirm(yes, f"This discards {output.count(records, 'record')} of topic {handle.name}{cutoff_text}.")
        start_offsets = handle.trim(plan.position)
    document = {
        "topic": handle.name,
        "records": records,
        "starts": {str(partition): offset for partition, offset in start_offsets.items()},
    }
    cli.show(document, f"topic {handle.name} trimmed by {output.count(records, 'record')}")


for _command in corrections.COMMANDS:
    group.add_command(_command)


@group.command(examples=["jjq topic delete greetings --yes"])
@_name
@arguments.yes_option
def delete(cli: Invocation, topic: str, yes: bool) -> None:
    """Delete a topic with its records, subscribers and channels."""
    with cli.open() as store:
        handle = store.topic(topic)
        # The count is None if the topic is damaged, which must not prevent its deletion.
        counts = next(iter(describe_existing([handle], _count_records, [])), {"records": None})
        consumers = _list_consumers(store, topic)
        contents = (
            f"{'damaged records' if counts['records'] is None else _format_counts(counts)}, "
            f"{output.count(len(consumers['subscribers']), 'subscriber')} and "
            f"{output.count(len(consumers['channels']), 'channel')}"
        )
        if groups := consumers["groups"]:
            contents += f", and the offsets of {output.count(len(groups), 'Kafka group')}"
        confirm(yes, f"This deletes topic {handle.name} with {contents}.")
        store.delete_topic(handle.name)
    cli.show({"topic": handle.name, **counts, **consumers}, f"topic {handle.name} deleted, with {contents}")


@group.command(examples=["jjq topic rename greetings hellos"])
@_name
@click.argument("new_name")
def rename(cli: Invocation, topic: str, new_name: str) -> None:
    """Rename a topic that has no subscribers, channels, groups or pipes."""
    with cli.open() as store:
        _show_outcome(cli, store.rename_topic(topic, new_name), f"renamed from {topic}")


@group.command(examples=["jjq topic versions flights --limit 10"])
@_name
@click.option("--limit", type=int, metavar="N", help="Show only the last N versions.")
def versions(cli: Invocation, topic: str, limit: int | None) -> None:
    """List a table's history, newest first.

    To roll back, pass a version to `jjq topic restore`. Recent pushes first get a version, if you may write to the topic.
    """
    with cli.open() as store:
        history = [
            output.with_instants(version.to_dict(), "timestamp") for version in store.topic(topic).versions(limit)
        ]
    rows = [
        {
            "VERSION": str(version["version"]),
            "TIME": version["timestamp"],
            "OPERATION": version["operation"],
            "ADDED": output.number(version["rows_added"]),
            "REMOVED": output.number(version["rows_removed"]),
            "WRITER": version["writer"],
            "READABLE": "yes" if version["readable"] else "no",
        }
        for version in history
    ]
    cli.show(history, output.Table(rows, "no versions"))


@group.command(compared_in="Undo or start again", examples=["jjq topic revert totals"])
@_name
@click.option("--force", is_flag=True, help="Revert even if the topic has gained records since it was swapped in.")
def revert(cli: Invocation, topic: str, force: bool) -> None:
    """Replace a topic with a copy of the one that it replaced.

    An overwritten or replaced topic is kept for a day, or for the table's history. Reverting again undoes this. If the
    last overwrite only appended, the copy has the topic's earlier records. Its offsets follow the present end.
    """
    with cli.open() as store:
        _show_outcome(cli, store.revert_topic(topic, force=force), "reverted")


@group.command("erase-replaced", examples=["jjq topic erase-replaced flights --yes"])
@_name
@arguments.yes_option
def erase_replaced(cli: Invocation, topic: str, yes: bool) -> None:
    """Delete all topics that this one replaced, and all its drafts.

    An overwrite or rebuild that is still running fails. To delete one draft, pass its name to `jjq topic delete`.
    """
    with cli.open() as store:
        confirm(
            yes,
            f"This deletes every earlier topic {output.printable_text(topic)} and all drafts. It cannot be reverted.",
        )
        erased = store.erase_replaced(topic)
    text = f"the earlier topic {topic} and any drafts were erased" if erased else f"no earlier topic {topic} is kept"
    cli.show({"topic": topic, "erased": erased}, text)


@group.command(examples=["jjq topic pause orders"])
@_name
def pause(cli: Invocation, topic: str) -> None:
    """Stop delivery on all channels of a topic; pushes continue."""
    with cli.open() as store:
        handle = store.topic(topic)
        handle.pause()
        cli.show({"name": handle.name, "paused": handle.paused}, f"topic {handle.name} paused")


@group.command(examples=["jjq topic unpause orders"])
@_name
def unpause(cli: Invocation, topic: str) -> None:
    """Resume delivery on the channels of a topic."""
    with cli.open() as store:
        handle = store.topic(topic)
        handle.unpause()
        cli.show({"name": handle.name, "paused": handle.paused}, f"topic {handle.name} unpaused")


def _describe_with_base(topic: jjq.Topic) -> dict[str, Any]:
    """Describe a topic. Its `records` and `bytes` are those of the log, so add those of a base, if there is one."""
    info = topic.describe()
    try:
        snapshots = topic._log.snapshots() if info.get("snapshot_bytes") else []
    except jjq.Forbidden:  # a token that may only write can describe a topic, but cannot list its snapshots
        return info
    if bases := [snapshot for snapshot in snapshots if snapshot.is_base]:
        info["base_rows"] = sum(base.rows for base in bases)
        info["base_bytes"] = sum(base.length for base in bases)
    return info


def _count_records(topic: jjq.Topic) -> dict[str, Any]:
    info = _describe_with_base(topic)
    return {name: info[name] for name in ("records", "base_rows") if name in info}


def _format_counts(counts: dict[str, Any]) -> str:
    records = output.count(counts["records"], "record")
    return f"{output.count(counts['base_rows'], 'base row')} and {records}" if "base_rows" in counts else records


def _format_contents(info: dict[str, Any]) -> dict[str, str]:
    records = output.number(info["records"])
    size = output.size(info["bytes"])
    if "base_rows" in info:
        records = f"{output.count(info['base_rows'], 'row')} in the base, {records} in the log"
        size = f"{output.size(info['base_bytes'])} in the base, {size} in the log"
    lines = {"records": records, "size": size}
    cache_bytes = info.get("snapshot_bytes", 0) - info.get("base_bytes", 0)
    if cache_bytes > 0:
        lines["snapshots"] = output.size(cache_bytes)
    return lines


def _base_cells(info: dict[str, Any]) -> dict[str, str | None]:
    if "base_rows" not in info:
        return {"BASE ROWS": None, "BASE SIZE": None}
    return {"BASE ROWS": output.number(info["base_rows"]), "BASE SIZE": output.size(info["base_bytes"])}


def _to_document(topic: jjq.Topic) -> dict[str, Any]:
    info = output.with_instants(_describe_with_base(topic), "created_at")
    for old_topic in filter(
        None, (info.get("replaced"), info.get("replaced_older"), *info.get("replaced_earlier", ()))
    ):
        old_topic.update(output.with_instants(old_topic, "at", "kept_until"))
    if "redacted_at" in info:
        info = output.with_instants(info, "redacted_at")
    if "drafts" in info:
        info["drafts"] = [output.with_instants(draft, "at") for draft in info["drafts"]]
    return info


def _format_replaced(topic: dict[str, Any]) -> str:
    size = output.size(topic["bytes"] + topic.get("base_bytes", 0))
    return f"{_format_counts(topic)}, {size}, kept until {topic['kept_until']}"


def _format_older(topics: dict[str, Any]) -> str:
    return f"{output.number(topics['count'])}, the oldest kept until {topics['kept_until']}"


def _list_consumers(store: jjq.Store, topic: str) -> dict[str, Any]:
    if is_hidden(topic):
        return {"groups": [], "subscribers": [], "channels": []}
    return {
        "groups": [info.name for info in store.groups(topic)],
        "subscribers": [subscriber.name for subscriber in store.subscribers(topic)],
        "channels": [channel.name for channel in store.channels(topic)],
    }


def _show_outcome(cli: Invocation, topic: jjq.Topic, outcome: str) -> None:
    columns = (
        ", ".join(output.printable_text(f"{field.name} {field.type}") for field in topic.schema or ()) or "plain values"
    )
    columns += output.printable_text(f"; key {', '.join(topic.key)}") if topic.key else ""
    cli.show(
        _to_document(topic) if cli.json else None,  # describing reads every partition
        f"topic {topic.name} {outcome}: {output.count(topic.partitions, 'partition')}, {columns}; "
        f"sync {topic.config.sync}, kept {format_retention(topic.config.to_dict())}",
    )
