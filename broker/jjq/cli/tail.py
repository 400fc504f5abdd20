"""`jjq tail`: prints the records of a topic, merged by time."""

import functools
import heapq
import logging
import sys
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import click

import jjq
from jjq.access.data_loss import (
    ON_DATA_LOSS,
    plan_before_loss,
    plan_skipping_loss,
    read_skipping_loss,
    resolve_skipping_loss,
)
from jjq.base.checks import counted
from jjq.base.suggestions import command_line
from jjq.cli import arguments, output
from jjq.cli.file_options import notifier, warnings_to
from jjq.cli.invocation import Invocation
from jjq.cli.parsing import Command, option
from jjq.cli.records import output_option, record_printer
from jjq.cli.usage import UsageError
from jjq.columns.records import METADATA, to_records
from jjq.model import LogPosition, Record
from jjq.scans.backdated import OffsetInterval, offset_ranges_by_time
from jjq.scans.planning import omitted_base_rows
from jjq.start import check_order

_DEFAULT_COUNT = 10
_CHUNK_RECORDS = 1000

_log = logging.getLogger("jjq.topic")


@click.command(
    cls=Command,
    examples=[
        "jjq tail flights -n 1000 --columns carrier,delay --output table",
        "jjq tail flights --where 'delay < 0'",
        "jjq tail flights --start '-10 minutes' --follow --json",
        "jjq tail flights --start 0=100,1=latest --end 2013-02-01T00:00:00Z",
        "jjq tail flights --start earliest | jjq push copy --format json",
    ],
)
@click.argument("topic")
@option("--start START", f"Where to start: {arguments.POSITION_HELP}", arguments.position)
@option("--end END", "Where to stop (exclusive), in the same forms.  [default: latest]", arguments.position)
@option(
    "-n --count N",
    f"Print the last N records ({_DEFAULT_COUNT} by default), or the first N from --start. "
    "With --follow, 0 prints only new records.",
    arguments.non_negative,
)
@option("-f --follow", "Keep printing new records until interrupted.")
@option("--columns NAMES", "Comma-separated columns to print.", lambda text: [name.strip() for name in text.split(",")])
@option("--where SQL", "Print only the records that match this predicate. -n counts the matches.")
@arguments.partition_filter
@option(
    "--on-data-loss",
    "What to do at deleted or damaged records. skip reports them on standard error.",
    tuple(ON_DATA_LOSS),
    default="error",
)
@output_option
def tail(cli: Invocation, topic: str, layout: str | None, **options: Any) -> None:
    """Print the last records of a topic, a range, or new records.

    On a terminal, a dead letter begins with its offset and the reason for its failure.
    """
    query = _TailQuery(**options)
    if query.follow and query.end is not None:
        raise UsageError("--follow and --end cannot be used together")
    if query.count == 0 and (not query.follow or query.start is not None):
        raise UsageError("-n 0 is for --follow without --start, where it prints only new records")
    limit = None if query.start is None else query.count
    print_records = record_printer(cli, layout, with_reasons=sys.stdout.isatty())
    records_read = 0
    with warnings_to(notifier(as_json=cli.json)), cli.open(maintenance=query.follow) as store:
        for records in _read_chunks(query, store, store.topic(topic)):
            records_to_print = records if limit is None else records[: limit - records_read]
            print_records(records_to_print)
            records_read += len(records)
            if limit is not None and records_read >= limit:
                break
    if records_read or query.follow or cli.json or layout == "json":
        return
    scope = "" if query.partition is None else f" in partition {query.partition}"
    if query.where is not None:
        scope += " that match --where"
    if query.start is not None or query.end is not None:
        advice = f" in that range; {command_line('topic describe', topic)} shows its offsets"
    else:
        advice = "; --follow waits for new ones"
    output.warn(f"topic {topic} has no records to show{scope}{advice}")


@dataclass(frozen=True)
class _TailQuery:
    start: Any
    end: Any
    count: int | None
    follow: bool
    columns: list[str] | None
    where: str | None
    partition: int | None
    on_data_loss: str


def _read_chunks(query: _TailQuery, store: jjq.Store, topic: jjq.Topic) -> Iterator[list[Record]]:
    """Yield the stored records, and then new ones if the query follows the topic."""
    topic.select(query.columns)  # rejects unknown columns even if the topic is empty
    partitions = range(topic.partitions) if query.partition is None else [topic.check_partition(query.partition)]
    if query.where is not None:  # likewise for an invalid predicate
        topic.read("latest", partitions=list(partitions), on_data_loss=query.on_data_loss, where=query.where).read_all()
    if query.start is not None and query.end is not None:
        check_order(query.start, query.end, topic.partitions, partitions)
    resolver = topic.resolve if query.on_data_loss == "error" else functools.partial(resolve_skipping_loss, topic)
    resolve = functools.partial(resolver, partitions=partitions)
    # offsets() fails on a damaged active segment, so call it only when following requires it.
    lineages = {bounds.partition: bounds.lineage for bounds in topic.offsets()} if query.follow else {}
    end_offsets = resolve("latest" if query.end is None else query.end, end=True)
    count = _DEFAULT_COUNT if query.count is None else query.count
    earliest_offsets = resolve("earliest")
    requested_offsets = resolve(query.start) if query.start is not None else None
    if requested_offsets is not None:
        _report_omitted_base(topic, query.start, partitions)
    elif sum(end_offsets[partition] - earliest_offsets[partition] for partition in partitions) < count:
        _report_omitted_base(topic, "earliest", partitions)
    start_offsets = earliest_offsets if requested_offsets is None else requested_offsets
    ranges = {
        partition: OffsetInterval(start_offsets[partition], max(start_offsets[partition], end_offsets[partition]))
        for partition in partitions
    }
    skip = query.on_data_loss != "error"
    ranges_by_time = offset_ranges_by_time(topic, query.start or "earliest", query.end or "latest", ranges, skip=skip)
    streams = []
    for partition in partitions:
        offset_ranges = ranges_by_time.get(partition, [ranges[partition]])
        if requested_offsets is None:
            streams.append(_read_last(query, store, topic, partition, offset_ranges, count))
        else:
            streams.append(_read_ranges(query, store, topic, partition, offset_ranges))
    # Each partition keeps its order; partitions are interleaved by timestamp.
    records = heapq.merge(*streams, key=lambda record: (record.timestamp, record.partition, record.offset))
    if requested_offsets is None:
        last_records = deque(records, maxlen=count)
        yield from _in_chunks(last_records)
    else:
        yield from _in_chunks(records)
    if query.follow:
        positions = {partition: LogPosition(end_offsets[partition], lineages[partition]) for partition in partitions}
        for new_records in store.follow(topic, positions, query.columns, new_partitions=query.partition is None):
            yield _filter_new_records(query, store, new_records)


def _report_omitted_base(topic: jjq.Topic, start: Any, partitions: Sequence[int]) -> None:
    if rows := omitted_base_rows(topic, start, partitions):
        _log.warning(
            "this is the log of topic %r without its base, %s from before its history; %s has all current rows",
            topic.name,
            counted(rows, "row"),
            command_line("export --latest-by-key", topic.name),
        )


def _read_ranges(
    query: _TailQuery, store: jjq.Store, topic: jjq.Topic, partition: int, offset_ranges: list[OffsetInterval]
) -> Iterator[Record]:
    for start, end in offset_ranges:
        if query.where is None:
            yield from _read_range(store, topic, query.columns, partition, start, end, query.on_data_loss)
        else:
            yield from _read_matches(query, topic, partition, start, end)


def _read_last(
    query: _TailQuery,
    store: jjq.Store,
    topic: jjq.Topic,
    partition: int,
    offset_ranges: list[OffsetInterval],
    count: int,
) -> Iterator[Record]:
    """Return a partition's last `count` records. With a filter, it searches further back until it has enough."""
    if query.where is None or not count:
        return _read_ranges(query, store, topic, partition, _last_offsets(offset_ranges, count))
    total_count = sum(end - start for start, end in offset_ranges)
    searched_count = max(count, _CHUNK_RECORDS)
    while True:
        last_ranges = _last_offsets(offset_ranges, searched_count)
        matches = deque(_read_ranges(query, store, topic, partition, last_ranges), maxlen=count)
        if len(matches) == count or searched_count >= total_count:
            return iter(matches)
        searched_count *= 8


def _read_matches(query: _TailQuery, topic: jjq.Topic, partition: int, start: int, end: int) -> Iterator[Record]:
    batches = topic.read(
        {partition: start},
        {partition: end},
        query.columns,
        METADATA,
        [partition],
        query.on_data_loss,
        where=query.where,
    )
    for batch in batches:
        yield from to_records(topic.name, batch, raw=topic.schema is None and query.columns is None)


def _filter_new_records(query: _TailQuery, store: jjq.Store, records: list[Record]) -> list[Record]:
    """Apply the query's filter to followed records. It may test any column, so the store reads their ranges again."""
    if query.where is None or not records:
        return records
    topic = store.topic(records[0].topic)  # a correction may have replaced it
    offsets_by_partition: dict[int, list[int]] = {}
    for record in records:
        offsets_by_partition.setdefault(record.partition, []).append(record.offset)
    matches: list[Record] = []
    for partition, offsets in offsets_by_partition.items():
        matches += _read_matches(query, topic, partition, offsets[0], offsets[-1] + 1)
    return matches


def _last_offsets(offset_ranges: list[OffsetInterval], count: int) -> list[OffsetInterval]:
    """Return the ranges that cover the last `count` offsets of the ordered `offset_ranges`."""
    last_ranges: list[OffsetInterval] = []
    for start, end in reversed(offset_ranges):
        first_offset = max(start, end - count)
        last_ranges.insert(0, OffsetInterval(first_offset, end))
        count -= end - first_offset
        if not count:
            break
    return last_ranges


def _read_range(
    store: jjq.Store,
    topic: jjq.Topic,
    columns: list[str] | None,
    partition: int,
    start: int,
    end: int,
    on_data_loss: str,
) -> Iterator[Record]:
    """Yield a partition's records in `[start, end)`. Unless loss is skipped, it is raised after the earlier records."""
    read = functools.partial(store.read_slices, columns=topic._with_deleted(columns), metadata=METADATA)
    loss_error = None
    if on_data_loss == "error":
        slices, loss_error = plan_before_loss(topic, partition, start, end)
        batches = read(slices)
    else:
        batches = read_skipping_loss(topic, plan_skipping_loss(topic, partition, start, end), read)
    for batch in batches:
        yield from to_records(topic.name, batch, raw=topic.schema is None and columns is None)
    if loss_error is not None:
        raise loss_error


def _in_chunks(records: Iterable[Record]) -> Iterator[list[Record]]:
    chunk: list[Record] = []
    try:
        for record in records:
            chunk.append(record)
            if len(chunk) == _CHUNK_RECORDS:
                yield chunk
                chunk = []
    except jjq.JjqError:
        yield chunk  # the records read before the error
        raise
    yield chunk
