"""Planning for the option latestByKey. All records of a key are in one partition, so tasks need no shuffle."""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime, timedelta

from jjq import DataLoss, Slice, Topic, TopicDeleted
from jjq.integration import TablePart, check_history, check_parts, store_time_us
from pyspark_jjq.options.boundaries import EARLIEST, LATEST, Boundary, ByTopic, Edge, Instant, TimesByTopic
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import ranges
from pyspark_jjq.read.offsets import TopicPositions
from pyspark_jjq.read.planning import cut_rows, tasks
from pyspark_jjq.stores import TopicView, open_store, open_topics, snapshot_named

log = logging.getLogger("jjq.spark")

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_LAST_US = 253_402_300_799_999_999  # of a datetime


def await_ending(options: SourceOptions) -> None:
    """Wait for the writes that belong to the table at the ending time. Call this before reading the partitions' ends."""
    if not options.latest_by_key or not isinstance(ending := options.ending, Instant | TimesByTopic):
        return
    for topic in open_topics(options.path, options.selection):
        if isinstance(ending, Instant):
            us = ending.at_us(store_time_us(open_store(options.path)))
        else:
            us = max(ending.topics.get(topic.name, {}).values(), default=0)
        if 0 < us < _LAST_US:
            topic.resolve(_EPOCH + timedelta(microseconds=us), end=True)


def end_times(options: SourceOptions, view: TopicView) -> dict[int, int]:
    """Return the ending time of each partition, if the topic has producer timestamps.

    These are in any order, so the partitions are read to their ends and `read_before` leaves out the later records.
    """
    if not options.latest_by_key or not isinstance(options.ending, Instant | TimesByTopic):
        return {}
    store = open_store(options.path)
    with contextlib.suppress(TopicDeleted):  # reported when the topic is checked
        if (topic := store.topic_by_id(view.id)).config.timestamps == "producer":
            if isinstance(options.ending, TimesByTopic):
                return dict(options.ending.topics[view.name])
            partitions = {*range(topic.partitions), *view.offsets}
            return dict.fromkeys(partitions, options.ending.at_us(store_time_us(store)))
    return {}


def check_expiry(
    options: SourceOptions, topic: Topic, view: TopicView, start: TopicPositions, end: TopicPositions
) -> None:
    """Report expired records that the read may cover, because their keys would be missing."""
    if not any(each.start for each in view.offsets.values()):
        return
    first = _positions(options, options.starting or EARLIEST, view, start)
    last = _positions(options, options.ending or LATEST, view, end)
    try:
        check_history(
            topic, view.offsets.values(), first, last, lambda: {p: at.offset for p, at in start.partitions.items()}
        )
    except DataLoss as loss:
        if options.fail_on_data_loss:
            raise
        log.warning("%s; continuing because failOnDataLoss is false", loss.message)


def _positions(options: SourceOptions, boundary: Boundary, view: TopicView, resolved: TopicPositions) -> object:
    """Express a boundary as a `start` or `end` of `Topic.read`."""
    if isinstance(boundary, Instant):
        return _EPOCH + timedelta(microseconds=boundary.at_us(store_time_us(open_store(options.path))))
    if isinstance(boundary, TimesByTopic):
        return {p: _EPOCH + timedelta(microseconds=us) for p, us in boundary.topics[view.name].items()}
    inside = boundary.topics[view.name] if isinstance(boundary, ByTopic) else boundary
    if isinstance(inside, Edge):
        return inside.word
    return {p: EARLIEST.word if inside[p] == -2 else at.offset for p, at in resolved.partitions.items()}


def table_parts(
    options: SourceOptions,
    topic: Topic,
    view: TopicView,
    start: TopicPositions,
    end: TopicPositions,
    times: Mapping[int, int],
) -> dict[int, TablePart]:
    """Return the part of each selected partition, after the checks of `Topic.read`."""
    first = _positions(options, options.starting or EARLIEST, view, start)
    asked = _positions(options, options.ending or LATEST, view, end)
    last = {p: view.offsets[p].end if times else at.offset for p, at in end.partitions.items()}
    skip, chosen = not options.fail_on_data_loss, list(view.offsets) if topic.key else range(topic.partitions)
    parts = topic.table_parts(first, asked, last, chosen, skip, times)
    check_parts(topic, list(parts.values()), topic.read_table, skip)
    return {p: parts[p]._replace(lineage=each.lineage) for p, each in view.offsets.items()}


def unassigned_slices(options: SourceOptions, view: TopicView, policy: ranges.LossPolicy) -> dict[int, list[Slice]]:
    """Plan the partitions that `assign` leaves out. Options by partition do not name them, so they are read whole."""
    found = None if options.selection.assigned is None else snapshot_named(options.path, [view.name]).get(view.name)
    if found is None or found.id != view.id:
        return {}
    others = replace(found, offsets={p: each for p, each in found.offsets.items() if p not in view.offsets})
    starting = options.starting if isinstance(options.starting, Instant) else EARLIEST
    ending = options.ending if isinstance(options.ending, Instant) else LATEST
    start = ranges.resolve(others, starting, replace(options, starting_without_match="latest"), end=False)
    end = ranges.resolve(others, ending, options, end=True)
    return ranges.plan_all(others, ranges.between(start, end), policy)


def table_tasks(
    options: SourceOptions,
    history: Sequence[Sequence[Slice]],
    candidates: Sequence[Sequence[Slice]],
    open_bytes: Callable[[Slice], int],
) -> Iterator[tuple[list[Slice], Sequence[Slice]]]:
    """Yield the history and the candidates of each task, given those of each partition.

    A task returns the candidates that no later record of the history replaces. It reads the keys from its first
    candidate to the end, so a partition is split only if an option asks for that.
    """
    wanted = {_partition(each[0]): each for each in candidates if each}
    whole = {_partition(each[0]): each for each in history if each}

    @functools.cache
    def is_sequenced(topic_id: str) -> bool:
        with contextlib.suppress(TopicDeleted):  # the tasks report it
            return open_store(options.path).topic_by_id(topic_id).config.sequence_by is not None
        return False

    def since(first: Slice) -> list[Slice]:
        if first.start > whole[_partition(first)][0].start and is_sequenced(
            first.topic_id
        ):  # an earlier record can win too
            return list(whole[_partition(first)])
        later = (each for each in whole[_partition(first)] if each.end > first.start)
        return [each.part(first.start, each.end) if each.start < first.start else each for each in later]

    def indivisible(first: Slice) -> Slice:
        return replace(first, start=0, end=1, bytes=sum(each.bytes + open_bytes(each) for each in since(first)))

    packed = tasks([[indivisible(each[0])] for each in wanted.values()], lambda _: 0)
    limit = rows = sum(piece.end - piece.start for each in wanted.values() for piece in each)
    if options.min_partitions is not None and len(packed) < options.min_partitions:
        limit = max(1, rows // options.min_partitions)
    for group in packed:
        pieces = [piece for each in group for piece in wanted[_partition(each)]]
        for task in cut_rows(pieces, min(limit, options.max_records_per_partition or limit)):
            yield [each for _, own in itertools.groupby(task, _partition) for each in since(next(own))], task


def _partition(piece: Slice) -> tuple[str, int]:
    return piece.topic_id, piece.partition
