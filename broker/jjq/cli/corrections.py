"""The commands of `jjq topic` that correct rows."""

import contextlib
import math
import shlex
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

from jjq.api.backend import RedactionStep
from jjq.api.redaction import check_request, describe_copied_records, describe_copies, describe_effects, run_steps
from jjq.base.checks import check_number, short_repr
from jjq.base.imports import hide_lazy_imports
from jjq.cli import arguments, output
from jjq.cli.exits import interrupt_on_sigterm
from jjq.cli.file_options import file_options, notifier, open_sources
from jjq.cli.invocation import Invocation, confirm
from jjq.cli.parsing import Command, ParsedType, option
from jjq.cli.progress import progress_bar
from jjq.cli.usage import UsageError
from jjq.columns.declared_key import without_deleted
from jjq.filters.pruning import Filter
from jjq.loading.options import ReadOptions
from jjq.model import check_name
from jjq.plans.copies import RecordScan
from jjq.plans.corrections import EVERY_ROW, Correction
from jjq.plans.restoring import Restore
from jjq.reports import VacuumReport
lazy from jjq.cli.push import TopicLoad
lazy from jjq.cli.round_trip import RoundTripCheck
lazy from jjq.loading.conventions import Conventions

__dir__ = hide_lazy_imports(globals())

_name = click.argument("topic")


@contextlib.contextmanager
def _open_correction(cli: Invocation, topic: str) -> Iterator[Correction]:
    """Start a correction of the topic as it is now, so that rows written during the confirmation are never removed."""
    with interrupt_on_sigterm(), cli.open() as store:
        yield Correction(store, store.topic(check_name(topic, "topic")))


def _count_matches(cli: Invocation, correction: Correction, where: Filter) -> int:
    with progress_bar("count", quiet=cli.json, in_bytes=False) as report:
        return correction.count(where, report)


def _confirm_action(action: str, *, replaces: bool) -> None:
    if replaces:
        action += " The topic is replaced, so its streams must start again."
    confirm(False, action)


@click.command("delete-rows", cls=Command, examples=["jjq topic delete-rows flights --where 'delay < 0' --yes"])
@_name
@option("--where SQL", "The condition, such as \"name = 'Bob'\". Rows for which it is null stay.", required=True)
@arguments.yes_option
def delete_rows(cli: Invocation, topic: str, where: str, yes: bool) -> None:
    """Delete the rows that match a condition.

    A keyed topic gets deletes. Any other topic continues as a copy of its remaining records. The rows stay
    readable in the table's history until `jjq topic vacuum` erases them.
    """
    with _open_correction(cli, topic) as correction:
        row_filter = correction.parse(where)
        handle = correction.topic
        if not yes and (rows := _count_matches(cli, correction, row_filter)):
            _confirm_action(f"This deletes {output.count(rows, 'row')} of topic {topic}.", replaces=not handle.key)
        with progress_bar(f"delete-rows {topic}", quiet=cli.json, in_bytes=False) as report:
            rows = correction.delete(row_filter, report)
    text = f"{output.count(rows, 'row')} deleted from {topic}"
    if rows:
        text += f"; to erase deleted rows from its history too, run `jjq topic vacuum {shlex.quote(topic)} --hours 0`"
    cli.show({"topic": topic, "deleted": rows}, text)


@click.command(cls=Command, examples=["jjq topic vacuum flights --hours 168 --yes"])
@_name
@click.option(
    "--hours",
    type=float,
    metavar="N",
    help="Keep the changes of the last N hours. With 0, keep none.  [default: the table's period, or 168]",
)
@option("--force", "Erase the rows even if readers still need them. Those readers must start over.")
@arguments.yes_option
def vacuum(cli: Invocation, topic: str, hours: float | None, force: bool, yes: bool) -> None:
    """Erase replaced and deleted rows, and their files.

    Current rows and the changes of the period stay. It fails if a reader needs the old rows, and cannot be undone.
    Other topics and exports keep their copies, so it prints the commands that erase those.
    """
    if hours is not None:
        check_number(hours, "--hours", 0, math.inf)
    with interrupt_on_sigterm(), cli.open() as store:
        confirm(yes, f"This erases {_describe_old_rows(topic, hours)}, and cannot be undone.")
        report = store.vacuum(topic, hours, force=force)
    cli.show(report.to_dict(), "\n".join(_describe_vacuum(report)))


def _describe_old_rows(topic: str, hours: float | None) -> str:
    rows = f"every row of topic {output.printable_text(topic)} that was replaced or deleted"
    if hours is None:
        return f"{rows} before its default period"
    return f"{rows} more than {hours:g} {'hour' if hours == 1 else 'hours'} ago" if hours else rows


def _describe_vacuum(report: VacuumReport) -> Iterator[str]:
    yield f"erased {_describe_old_rows(report.topic, report.hours)}"
    if report.stranded:
        yield f"These readers have lost changes that they needed: {', '.join(report.stranded)}"
    if not report.copies:
        return
    yield "Copies may remain downstream. Erase them in this order:"
    for copy in report.copies:
        if copy["delete_command"] is not None:
            yield f"  {copy['delete_command']}  # unless its job has passed the deletes on"
        if copy["command"] is None:
            yield f"  # a copy that this token may not see ({copy['kind'].replace('_', ' ')})"
        else:
            yield f"  {output.printable_text(copy['command'])}"


@click.command(cls=Command, examples=["jjq topic overwrite flights flights.csv --null NA --yes"])
@_name
@click.argument("files", nargs=-1, required=True, type=arguments.INPUT, metavar="FILE...")
@option("--where SQL", "Replace only the rows that match this condition. The new rows must match it too.")
@option("--key COLUMN", "Column or JSON field that holds the record key.")
@option(
    "--raw", "Read CSV as `jjq export --raw` writes it: keep a leading ', NaN and empty rows; empty fields are null."
)
@arguments.yes_option
@file_options
def overwrite(
    cli: Invocation,
    topic: str,
    files: Sequence[Path | str],
    where: str | None,
    key: str | None,
    raw: bool,
    yes: bool,
    reading: ReadOptions,
) -> None:
    """Replace rows with those of files, read as by `jjq push`.

    A keyed topic gets changes. Any other topic is replaced or, with --where, continues as a corrected copy.
    """
    if raw:
        reading = replace(reading, null=(*reading.null, ""), keep_empty_rows=not reading.skip_empty_rows)
    round_trip = RoundTripCheck(raw=raw, reads_nulls=bool(reading.null))

    def tables() -> Iterator[pa.Table]:
        blank_columns = set(without_deleted(handle.select(None)).names)
        for table, column in load.tables():
            blank_columns -= {name for name in table.schema.names if table[name].null_count < len(table)}
            if load.source.file_format == "csv":
                round_trip.record_suspects(table, handle.select(None).names)
            yield table.append_column("_key", table[column]) if column and handle.schema is None else table
            load.advance(len(table))
        if not load.records:  # probably the output of a failed export
            raise UsageError("the input has no rows, so nothing was changed; `jjq topic delete-rows` only deletes")
        stored_records = RecordScan(handle, correction.point._end_positions(), bool(handle.key))
        round_trip.check(lambda names: stored_records.read_matching(row_filter, names))
        # The JSON reader fills missing fields with nulls, so a forgotten column would otherwise go unnoticed.
        if blank_columns and any(source.file_format == "json" for source in sources):
            output.warn(
                f"the input has no value for {', '.join(map(short_repr, sorted(blank_columns)))}, so the new rows get nulls; "
                "`jjq topic restore` undoes the overwrite"
            )

    with (
        _open_correction(cli, topic) as correction,
        open_sources(files, reading, notifier(as_json=cli.json)) as sources,
    ):
        row_filter = EVERY_ROW if where is None else correction.parse(where, for_new_rows=True)
        # Pin the topic, because a concurrent overwrite of other rows may replace it.
        handle = correction.topic.pinned()
        if not yes:
            count = _count_matches(cli, correction, row_filter)
            only_appends = bool(handle.key) or (where is not None and not count)
            _confirm_action(
                f"This overwrites {output.count(count, 'row')} of topic {topic}.", replaces=not only_appends
            )
        with progress_bar(f"overwrite {topic}", quiet=cli.json, in_bytes=False) as report:
            load = TopicLoad(handle, sources, Conventions(sources), report, key, None, None, (), False)
            is_piped = any(source.size is None for source in sources)
            correction.overwrite(tables(), row_filter, None if handle.schema is None else key, report, is_lazy=is_piped)
    cli.show(
        {"topic": topic, "written": load.records}, f"topic {topic} overwritten with {output.count(load.records, 'row')}"
    )


@click.command(cls=Command, compared_in="Undo or start again", examples=["jjq topic restore flights '-10 minutes'"])
@_name
@click.argument("time", type=ParsedType(arguments.position), required=False)
@click.option("--version", type=int, metavar="N", help="A version from `jjq topic versions`, in place of TIME.")
@arguments.yes_option
def restore(cli: Invocation, topic: str, time: Any, version: int | None, yes: bool) -> None:
    """Undo every write after a time or a version.

    TIME is an ISO-8601 time with a zone, a time such as '-10 minutes', or end offsets such as 0=17,1=20.
    """
    if (time is None) == (version is None):
        raise UsageError("give either TIME or --version")
    with _open_correction(cli, topic) as correction:
        plan = Restore(correction, time, version)
        handle = correction.topic
        if not (yes or plan.changes_nothing):
            later_records = output.count(sum(correction.point.ends.values()) - sum(plan.end_offsets.values()), "record")
            undone_writes = (
                f"the last {later_records}" if plan.source is handle else "every later write and replacement"
            )
            retention_warning = plan.shortened_retention and f" It lowers {plan.shortened_retention}."
            _confirm_action(
                f"This undoes {undone_writes} of topic {topic}.{retention_warning}", replaces=plan.replaces_topic
            )
        with progress_bar(f"restore {topic}", quiet=cli.json, in_bytes=False) as report:
            plan.run(report)
    outcome = "has not changed since then" if plan.changes_nothing else "restored"
    cli.show({"topic": topic, "restored": not plan.changes_nothing}, f"topic {topic} {outcome}")


@click.command(cls=Command, examples=["jjq topic redact flights --where 'delay < 0' --columns carrier --yes"])
@_name
@option("--where SQL", "The condition, such as 'user_id = 17', or @FILE to read it from a file.", required=True)
@option("--columns NAMES", "Comma-separated columns to erase.  [default: all, with the key, headers and large object]")
@arguments.yes_option
def redact(cli: Invocation, topic: str, where: str, columns: str | None, yes: bool) -> None:
    """Erase the values of the records that match a condition.

    They become null, also in the topic's earlier versions and its channels' dead letters. Offsets and timestamps stay,
    so producers and consumers carry on. This cannot be undone.
    """

    def run(title: str, *, only_count: bool) -> RedactionStep:
        with progress_bar(title, quiet=cli.json, in_bytes=False) as report:
            return run_steps(store.backend.redact(*request, only_count), report)

    try:
        where = Path(where[1:]).read_text("utf-8-sig") if where.startswith("@") else where
    except (OSError, UnicodeError) as error:
        raise UsageError(f"cannot read the condition from {where[1:]}: {error}") from None
    request = check_request(topic, where, None if columns is None else [name.strip() for name in columns.split(",")])
    with interrupt_on_sigterm(), cli.open() as store:
        if not yes:
            preview = run("count", only_count=True)
            erased_values = f"{columns or 'all values'} of {output.count(preview.records, 'record')} of topic {topic}"
            erased_values += describe_copied_records(preview)
            effects = "".join(f" Also, {effect}." for effect in describe_effects(preview.copies or ()))
            confirm(False, f"This erases {erased_values}, and cannot be undone.{effects}")
        redaction = run(f"redact {topic}", only_count=False)
    text = f"{output.count(redaction.records, 'record')} of {topic}{describe_copied_records(redaction)} redacted"
    counts = {"redacted": redaction.records, "copied_records": redaction.copied_records}
    cli.show(
        {"topic": topic, **counts, "copies": redaction.copies},
        f"{text}; {describe_copies(redaction.copies)}" if redaction.copies else text,
    )


COMMANDS = (delete_rows, vacuum, overwrite, restore, redact)
