"""`jjq push`: loads files or standard input into a topic."""

import os
import random
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from datetime import timedelta
from functools import cached_property
from pathlib import Path
from typing import Any

import click
import pyarrow as pa

import jjq
from jjq.access import append, outcomes
from jjq.access.partitioning import column_name, to_physical_table
from jjq.base.checks import check_int, parse_size
from jjq.base.clock import check_timestamp_us, from_us, monotonic, now_us, parse_duration, parse_instant
from jjq.base.imports import hide_lazy_imports
from jjq.base.suggestions import add_key_hint, command_line
from jjq.cli import arguments, output
from jjq.cli.exits import interrupt_on_sigterm
from jjq.cli.file_options import file_options, map_option, notifier, open_sources, schema_for
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Command, option
from jjq.cli.progress import ReportProgress, progress_bar
from jjq.cli.usage import UsageError
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.columns.deferral import Delay, defer, due_time_us
from jjq.columns.headers import check_headers, header_column, headers_array
from jjq.errors import InvalidArgument, JjqError
from jjq.loading.conventions import Conventions
from jjq.loading.delta_order import RepeatedKeys
from jjq.loading.options import EmptyInput, ReadOptions
from jjq.loading.sources import InputSource, Notify, describe_unused_name
from jjq.model import PositionRange, Positions
lazy from jjq.loading import exported
lazy from jjq.loading.reader import check_text, read_tables

__dir__ = hide_lazy_imports(globals())

_MIN_RECORDS_FOR_RATE = 1000  # below this, a rate mostly measures start-up time
_MAX_TYPE_CHARS = 300  # a longer type would push the notes about it off the screen
type Header = tuple[str, bytes | None]


def _parse_header(text: str) -> Header:
    name, separator, value = text.partition("=")
    if not separator or not name:
        raise InvalidArgument(f"invalid header {text!r}; use NAME=VALUE, for example source=web")
    pairs = check_headers([(name, value.encode(errors="surrogateescape"))])
    assert pairs is not None
    return pairs[0]


def _parse_delay(text: str) -> Delay:
    """Parse seconds, a duration with a unit, or an ISO 8601 time."""
    delay: Delay
    if re.match(r"\d{4}-", text) and (due_us := parse_instant(text)) is not None:
        delay = from_us(check_timestamp_us(due_us))
    elif re.fullmatch(r"[\d.]+s?", text):
        delay = arguments.seconds(text.removesuffix("s"))
    else:
        delay = timedelta(microseconds=parse_duration(text.removeprefix("+"), "a delay") or 0)
    due_time_us(delay, now_us())  # refuse an excessive delay before a topic is created
    return delay


@click.command(
    cls=Command,
    examples=[
        "echo hello | jjq push greetings --header source=web",
        "echo later | jjq push greetings --delay '10 minutes'",
        "tail -f app.log | jjq push logs",
        "jjq push flights flights.csv --key carrier --null NA",
        "jjq push orders exports/ late.csv.gz --create",
        "jjq push flights more.parquet --atomic",
        "jjq push flights day.jsonl --writer loader --batch 17",
        "jjq push users closed.csv --delete",
    ],
)
@click.argument("topic")
@click.argument("files", nargs=-1, type=arguments.INPUT, metavar="[FILE]...")
@option("--create", "Create the store and topic if needed, with a schema inferred from all input.")
@option("--column NAME:TYPE", "With --create, override or add a column; repeatable.", arguments.column, multiple=True)
@map_option
@option("--key COLUMN", "Column or JSON field that holds the record key. This does not declare a topic's key.")
@option("--from-export", "Load the keys and values that `jjq export` wrote for a topic without a schema.")
@option(
    "--delete",
    "Delete the keys of these rows from a keyed topic. Without a schema, or with --format lines for a text key, each line is a key.",
)
@option("--partition N", "Destination partition.  [default: by key, or else balanced]", arguments.integer)
@option("--timestamp COLUMN", "Column that holds the timestamp, for topics with producer timestamps.")
@option("-H --header headers NAME=VALUE", "Header for every record; repeatable.", _parse_header, multiple=True)
@option(
    "--delay TIME",
    "Make channels hold the records: seconds, a duration such as '10 minutes', or an ISO 8601 time with a zone. "
    "Other readers see them at once.",
    _parse_delay,
)
@option("--batch-bytes SIZE", "Amount of input per batch.", parse_size, default="4MB")
@option("--atomic", "Write all records or none.")
@option("--writer ID", "Write exactly once: skip the input if this writer has already committed --batch.")
@option("--batch N", "Batch number for --writer. Implies --atomic.", arguments.integer)
@file_options
def push(
    cli: Invocation,
    topic: str,
    files: Sequence[Path | str],
    reading: ReadOptions,
    create: bool,
    column: Sequence[pa.Field],
    atomic: bool,
    writer: str | None,
    batch: int | None,
    **metadata: Any,
) -> None:
    """Append records from files, directories or standard input.

    Standard input is read if FILE is omitted or is a dash. FILE can also be a Delta table's folder or bucket URL.
    """
    if (writer is None) != (batch is None):
        raise UsageError("--writer and --batch must be used together")
    if batch is not None:
        check_int(batch, "--batch")
    if reading.batch_bytes < 1:
        raise UsageError("--batch-bytes must be at least 1")
    if column and not create:
        raise UsageError("--column needs --create")
    if reading.maps and not create:
        raise UsageError("--map needs --create")
    if column and reading.from_export:
        raise UsageError("--from-export is for a topic without a schema; omit --column")
    if metadata["delete"] and create:
        raise UsageError("--delete needs an existing topic; omit --create")
    notify = notifier(as_json=cli.json)
    with interrupt_on_sigterm(), cli.open(create=create, maintenance=True) as store:
        # Look up the topic before opening the files, to give a useful error if the two arguments were swapped.
        target = _find_topic(store, topic, files, create=create)
        with open_sources(files, reading, notify) as sources:
            conventions = Conventions(sources)
            creation: dict[str, Any] = {"created": target is None} if create else {}
            if target is None:
                target = _create_topic(store, topic, conventions, column, notify, metadata)
                types = {arrow_field.name: str(arrow_field.type) for arrow_field in target.schema or ()}
                creation["schema"] = types or None
                if not cli.json:
                    rows = [{"COLUMN": name, "TYPE": _shorten_type(kind)} for name, kind in types.items()]
                    output.show(f"topic {topic} created{'' if types else ' without a schema'}", output.Table(rows))
            if reading.from_export and target.schema is not None:
                raise UsageError(f"topic {topic} has a schema, so it loads an export without --from-export")
            if create and metadata["key"] is not None and not target.key:
                notify(
                    f"--key sets the key of each record, but topic {topic} declares no key; {add_key_hint(topic).cli}"
                )
            for source in sources:
                source.options = replace(reading, max_record_bytes=target.config.max_record_bytes)
                if create and target.schema is not None:
                    # Detect the format as the run that created the topic did, so that a repeat reads the same way.
                    source.detect_format()
            # The bar would overwrite input that is being typed.
            is_interactive = os.isatty(0) and any(source.input_file.path is None for source in sources)
            with progress_bar(f"push {target.name}", quiet=cli.json or is_interactive) as report:
                load = TopicLoad(target, sources, conventions, report, **metadata)
                totals = load.commit(store, writer, batch) if atomic or writer is not None else load.stream()
            if warning := describe_unused_name(sources):
                notify(warning)
    duplicate_text = f"batch {batch} of writer {writer} was pushed before; nothing was pushed"
    cli.show(totals | creation, duplicate_text if totals["duplicate"] else _summarize_load(totals))


def _shorten_type(text: str) -> str:
    return text if len(text) <= _MAX_TYPE_CHARS else text[:_MAX_TYPE_CHARS] + "…"


def _summarize_load(totals: dict[str, Any]) -> str:
    records = totals["records"]
    seconds = totals["seconds"]
    rate = f"{records / max(seconds, 0.001):,.0f}/s, " if records >= _MIN_RECORDS_FOR_RATE else ""
    dropped_text = f", which is full and dropped {totals['dropped']:,}," if totals["dropped"] else ""
    return (
        f"{output.count(records, 'record')} pushed to {totals['topic']}{dropped_text} in "
        f"{output.format_seconds(seconds)} ({rate}{output.size(totals['bytes'])})"
    )


def _create_topic(
    store: jjq.Store,
    name: str,
    conventions: Conventions,
    columns: Sequence[pa.Field],
    notify: Notify,
    metadata: dict[str, Any],
) -> jjq.Topic:
    """Create the topic for `--create`, with a schema that is inferred from the input and `columns`.

    `metadata` has the command's options, of which `key` and `timestamp` must name columns of that schema.
    """
    sources = conventions.sources
    timestamps = "broker" if metadata["timestamp"] is None else "producer"
    schema = None if sources[0].options.from_export else _infer_columns(conventions, columns, notify, metadata)
    for source in sources:
        check_text(source, schema, conventions)
    return store.create_topic(name, schema=schema, timestamps=timestamps, exist_ok=True)


def _infer_columns(
    conventions: Conventions, columns: Sequence[pa.Field], notify: Notify, metadata: dict[str, Any]
) -> pa.Schema | None:
    sources = conventions.sources
    if not columns and all(
        source.detect_format() == "lines" and not source.consumed_bytes and source.file_format is None
        for source in sources
    ):
        raise EmptyInput(f"{sources[0].name} is empty; use --column NAME:TYPE, or --format lines for plain values")
    has_columns = any(source.detect_format() != "lines" for source in sources)
    schema = schema_for(sources if has_columns else [], columns, notify, conventions)
    for flag in ("key", "timestamp"):
        if metadata[flag] is not None and (schema is None or metadata[flag] not in schema.names):
            raise UsageError(f"--{flag}: the input has no column {metadata[flag]!r}")
    return schema


def _find_topic(store: jjq.Store, name: str, files: Sequence[Path | str], *, create: bool) -> jjq.Topic | None:
    """Return the topic, or None if it is to be created."""
    try:
        return store.topic(name)
    except (jjq.InvalidName, jjq.TopicNotFound) as error:
        # The topic and a file were probably swapped if the topic's name is a file, and the files are missing.
        are_swapped = os.path.isfile(name) and not (  # best effort: only for a hint
            files and all(str(file) == "-" or os.path.exists(file) for file in files)  # best effort: only for a hint
        )
        if create and not are_swapped and isinstance(error, jjq.TopicNotFound):
            return None
        if are_swapped:
            hint = f"{name} is a file, and the topic comes before it: jjq push {files[0] if files else 'TOPIC'} {name}"
        elif isinstance(error, jjq.TopicNotFound):
            hint = f"{command_line('topic create', name)} or --create creates it"
        else:
            raise
        separator = " " if error.message.endswith("?") else "; "
        raise type(error)(error.message + separator + hint, **error.details) from error


def _defer_column(column: pa.ChunkedArray, due_us: int) -> pa.Array:
    """Add the time of delivery to each row of a column of headers."""
    deferred_headers = []
    for entries in header_column(column).to_pylist():
        headers = [(entry["key"], entry["value"]) for entry in entries or ()]
        deferred_headers.append(defer(headers, due_us))
    return headers_array(deferred_headers)


@dataclass
class TopicLoad:
    """Writes the inputs to a topic and counts the records."""

    topic: jjq.Topic
    sources: Sequence[InputSource]
    conventions: Conventions
    report: ReportProgress
    key: str | None
    partition: int | None
    timestamp: str | None
    headers: Sequence[Header]
    delete: bool
    delay: Delay = None
    records: int = 0
    dropped: int = 0
    partitions: dict[int, dict[str, int]] = field(default_factory=dict)
    started: float = field(default_factory=monotonic)
    files: list[dict[str, Any]] = field(default_factory=list)  # progress of each input that was started
    finished_bytes: int = 0

    def __post_init__(self) -> None:
        if self.topic.schema is None and self.timestamp == "_timestamp":
            self.timestamp = "timestamp"  # its name in the records of an export

    @property
    def source(self) -> InputSource:
        return self.sources[len(self.files) - 1]

    @cached_property
    def total_bytes(self) -> int | None:
        sizes = [source.size for source in self.sources if source.size is not None]
        return sum(sizes) if len(sizes) == len(self.sources) else None

    def tables(self) -> Iterator[tuple[pa.Table, str | None]]:
        """Yield each batch with the name of its key column."""
        schema = self.topic.schema
        if self.delete and schema is not None and not self.topic.key:
            raise UsageError(
                f"topic {self.topic.name} has a schema but no declared key, so it cannot hold deletes; "
                f"{add_key_hint(self.topic.name).cli}"
            )
        for source in self.sources:
            self.files.append({"file": source.name, "records": 0, "complete": False})
            delta = source.input_file.delta
            repeated_keys = None if delta is None else RepeatedKeys(delta.order)
            try:
                for table in read_tables(source, self._input_schema(source), self.key, self.conventions):
                    key = self.key
                    if schema is None:
                        table, key = self._to_plain_records(table)
                    if delta and repeated_keys and (columns := self._replacing_key(table, key)):
                        repeated_keys.add(table.select(columns), delta.current_file)
                    yield self._to_deletes(table, key) if self.delete else (table, key)
            except EmptyInput:
                if len(self.sources) == 1:
                    raise
                source.warn_once("skipped because it is empty")
            if repeated_keys and (warning := repeated_keys.warning()):
                source.warn_once(warning)
            self.files[-1]["complete"] = True
            self.finished_bytes += source.consumed_bytes

    def _replacing_key(self, table: pa.Table, key: str | None) -> list[str]:
        """Return the key columns by which a later row replaces an earlier one, or none if row order does not matter."""
        config = self.topic.config
        if self.delete or config.sequence_by:
            return []
        if self.topic.key:
            return [name for name in self.topic.key if name in table.column_names]
        if key is not None and key in table.column_names and config.cleanup_policy != "delete":
            return [key]
        return []

    def _to_plain_records(self, table: pa.Table) -> tuple[pa.Table, str | None]:
        """Convert a batch for a topic without a schema. Return it with its key column, which chooses the partitions."""
        key = self.key
        if exported.has_export_columns(table.column_names):
            timestamps = self.timestamp is not None or self.topic.config.timestamps == "producer"
            table = exported.as_records(self.source, table, timestamps=timestamps)
            key = None if key == "_key" else key
        elif self.source.file_format == "json":
            key = None  # the reader has put the field into the column `key`
        return table, key or ("key" if "key" in table.column_names else None)

    def _input_schema(self, source: InputSource) -> pa.Schema | None:
        """Return the columns that an input can fill.

        Lines, and CSV fields without a header, have no names, so they never fill `_deleted`.
        """
        schema = self.topic.schema
        key = self.topic.key
        if not key:
            return schema
        # Lines are read as keys only with an explicit --format lines. A guess could take a CSV header for a key.
        if self.delete and source.options.file_format == "lines":
            return self.topic.select(key)
        return without_deleted(schema) if source.options.no_header or source.detect_format() == "lines" else schema

    def _to_deletes(self, table: pa.Table, key: str | None) -> tuple[pa.Table, str | None]:
        """Turn rows into deletes of their keys, and return them with the name of their key column.

        A keyed topic's rows get `_deleted`. Without a schema, each record gets a null value.
        """
        if self.topic.key:
            return table.select(without_deleted(table.schema).names).append_column(
                DELETED, pa.repeat(True, len(table))
            ), key
        column = key or ("key" if "key" in table.column_names else "value")
        if column not in table.column_names or table[column].null_count:
            raise UsageError(f"--delete needs a key in every record of {self.source.name}")
        metadata = table.drop_columns([name for name in ("key", "value") if name in table.column_names])
        return metadata.append_column("key", table[column]).append_column("value", pa.nulls(len(table))), "key"

    def _progress_by_file(self) -> str:
        if len(self.sources) == 1 or not self.records:
            return ""
        return (
            f"; loaded {len(self.files) - 1:,} of {len(self.sources):,} files completely and the first "
            f"{output.count(self.files[-1]['records'], 'record')} of {self.source.name}"
        )

    def stream(self) -> dict[str, Any]:
        """Check the text of all files, and then push each table as soon as it is read."""
        rows_in_flight = 0
        written_ranges: list[PositionRange] = []
        try:
            for source in self.sources:
                if source.size is not None:  # choosing the columns would wait for a pipe
                    check_text(source, self._input_schema(source), self.conventions)
            for table, key in self.tables():
                rows_in_flight = len(table)
                receipt = self._push_table(table, key)
                outcomes.extend_ranges(written_ranges, receipt.ranges)
                for offsets in receipt.ranges:
                    self._add_range(offsets.partition, offsets.start, offsets.end)
                self.advance(len(table))
                rows_in_flight = 0
        except KeyboardInterrupt:
            caveat = f", perhaps {rows_in_flight:,} more" if rows_in_flight else ""
            output.warn(
                f"stopped; {output.count(self.records - self.dropped, 'record')} written{caveat}{self._progress_by_file()}"
            )
            raise
        except JjqError as error:
            # Drop `unwritten`, whose indexes refer to one batch and would mislead about the whole input.
            error.details.pop("unwritten", None)
            error.details["files"] = self.files
            if not error.outcome:
                error.message += self._progress_by_file() if self.records else "; nothing was written"
            raise outcomes.as_partial_error(error, written_ranges)  # noqa: B904 - it sets the cause
        return self._build_totals()

    def _push_table(self, table: pa.Table, key: str | None) -> Positions:
        topic = self.topic
        partition = self._next_partition(key)
        headers = self._header_column(table)
        if headers is None:
            return topic.push_table(table, key=key, partition=partition, timestamp=self.timestamp)
        # `push_table` has no argument for headers.
        timestamps = self._timestamp_column(table)
        rows = topic.retry_schema(
            lambda: to_physical_table(topic, table, key=key, headers=headers, timestamps=timestamps)
        )
        return append.push_prepared(topic, topic._log, rows, partition, merge_schema=False)

    def commit(self, store: jjq.Store, writer: str | None, batch: int | None) -> dict[str, Any]:
        """Stage all tables and commit them atomically."""
        outcome = "nothing written"
        staged_files = None
        try:
            with store.stage(owner=None if writer is None or batch is None else (writer, batch)) as stage:
                for table, key in self.tables():
                    stage.write(
                        self.topic,
                        table,
                        partition=self.partition,
                        key=key,
                        headers=self._header_column(table),
                        timestamps=self._timestamp_column(table),
                    )
                    self.advance(len(table))
                staged_files = stage.finish()
                outcome = f"either all {output.count(self.records, 'record')} written or none"
                receipt = store.commit(staged_files, writer_id=writer, batch_id=batch)
        except KeyboardInterrupt:
            output.warn(f"stopped; {outcome}")
            raise
        except JjqError as error:
            if staged_files is None and not error.outcome:
                error.message += "; nothing was written"
            raise
        for partition, (start, end) in receipt.positions.get(self.topic.name, {}).items():
            self._add_range(partition, start, end)
        return self._build_totals(duplicate=receipt.duplicate)

    def _next_partition(self, key: str | None) -> int | None:
        if self.partition is not None or key is not None or self.topic.key or self.delete:
            return self.partition
        # Break ties at random, or every command that pushes a single record would choose partition 0.
        count = self.topic.partitions
        return min(
            random.sample(range(count), count),
            key=lambda partition: self.partitions.get(partition, {}).get("records", 0),
        )

    def _timestamp_column(self, table: pa.Table) -> pa.ChunkedArray | None:
        if self.timestamp is None:
            return None
        name = column_name(table, self.timestamp)
        if name not in table.schema.names:
            raise UsageError(f"--timestamp {self.timestamp} is not a column of {self.source.name}")
        return table.column(name)

    def _header_column(self, table: pa.Table) -> pa.Array | None:
        """Return each row's headers, or None if neither --header nor --delay was given."""
        has_own_headers = self.topic.schema is None and "headers" in table.schema.names
        if has_own_headers and self.headers:
            raise UsageError(f"{self.source.name} has a column of headers; omit --header")
        headers = list(self.headers)
        if self.delay is not None:
            due_us = self.topic.check_delay(self.delay, self.topic._log.now_us())
            if has_own_headers:
                return _defer_column(table["headers"], due_us)
            headers = defer(headers, due_us)
        return headers_array([headers]).take(pa.repeat(0, len(table))) if headers else None

    def advance(self, records: int) -> None:
        self.records += records
        self.files[-1]["records"] += records
        self.report(
            self.finished_bytes + self.source.consumed_bytes, self.total_bytes, output.count(self.records, "row")
        )

    def _add_range(self, partition: int, start: int, end: int) -> None:
        if start < 0:
            self.dropped += end - start
        else:
            totals = self.partitions.setdefault(partition, {"records": 0, "first": start})
            totals.update(records=totals["records"] + end - start, last=end - 1)

    def _build_totals(self, *, duplicate: bool = False) -> dict[str, Any]:
        return {
            "topic": self.topic.name,
            "records": 0 if duplicate else self.records,
            "dropped": self.dropped,
            "bytes": self.finished_bytes,
            "duplicate": duplicate,
            "partitions": {str(partition): totals for partition, totals in sorted(self.partitions.items())},
            "seconds": round(monotonic() - self.started, 3),
        }
