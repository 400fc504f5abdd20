"""Computes the start positions and lag of cursors."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.rows import MAX_OFFSET
from jjq.engine.bases import bases_of, seek_in_bases
from jjq.engine.topic_log import log_reader
from jjq.errors import DamagedSegment, DataLoss
from jjq.model import PartitionLag, PartitionOffsets, Place, Slice
from jjq.start import At, Edge, offset_of, parse_for
from jjq.storage.bucket.reader import estimate_timestamp
from jjq.storage.contracts import OffsetRange
from jjq.storage.many_topics import fetch_streams, pin_readers
from jjq.storage.reader import LogReader


def resolve_positions(topic: Topic, start: Any, on_data_loss: str, *, with_base: bool = False) -> dict[int, Place]:
    """The offset and lineage of a start in each partition. Raises OffsetOutOfRange, or DataLoss if it has expired.

    `with_base` is for a consumer that reads with `Wanted.with_base`.
    """
    bounds = {each.partition: each for each in topic.offsets()}
    offsets = topic.resolve(start, partitions=list(bounds))
    bases = bases_of(topic) if with_base else {}  # last, so that they have any records that the log has just dropped
    if bases:
        bounds |= {p: replace(bounds[p], start=base.start) for p, base in bases.items()}
        asked = parse_for(start, topic.partitions, now=topic._log.now_us())
        found = seek_in_bases(topic, {p: each.us for p, each in asked.items() if isinstance(each, At)})
        offsets |= {p: offset for p, (offset, _) in found.items()}
        for p in bases:
            if not isinstance(one := asked.get(p, Edge.EARLIEST), (At, int)):
                offsets[p] = offset_of(one, bounds[p], topic.name, lambda _: None, False)
    places: dict[int, Place] = {}
    for partition, offset in offsets.items():
        earliest = bounds[partition].start
        if offset < earliest and on_data_loss != "skip":
            loss = log_reader(topic).lost(partition, offset, earliest, bounds[partition].end)
            raise DataLoss(f"{loss.message}; start at 'earliest' to read the remaining records", **loss.details)
        places[partition] = (max(offset, earliest), bounds[partition].lineage)
    return places


def lags_of(topic: Topic, positions: Mapping[int, Place]) -> list[PartitionLag]:
    """The lag from each position to the end of its partition, in the order of partitions."""
    ordered = sorted(positions.items())
    reader = log_reader(topic)
    pinned = pin_readers([(reader, OffsetRange(partition, at[0], MAX_OFFSET)) for partition, at in ordered])
    reader = next(filter(None, pinned), reader)
    if topic._switches == "to consume" and reader.pinned_name != topic.name:
        topic.catch_up()  # a subscriber asks again if this moves it to a successor
    unread = [_unread(reader, partition, at) for partition, at in ordered]
    fetch_streams((reader, _oldest(each.slices)) for each in unread)
    return [_lag(topic, reader, at[0], each) for (_, at), each in zip(ordered, unread, strict=True)]


class _Unread(NamedTuple):
    bounds: PartitionOffsets
    slices: list[Slice]
    lost: int


def _unread(reader: LogReader, partition: int, place: Place) -> _Unread:
    bounds = reader.offsets(partition)
    position = place[0]
    overtaken = reader.check_lineage(partition, position, place[1])
    first = min(max(position if overtaken is None else overtaken, bounds.start), bounds.end)
    slices = reader.plan(partition, first, bounds.end, skip_lost=True)
    before = max(0, bounds.start - position) if overtaken is None else position - overtaken
    # Includes records that retention removed between reading the offsets and planning.
    return _Unread(bounds, slices, before + bounds.end - first - sum(each.end - each.start for each in slices))


def _oldest(slices: list[Slice]) -> list[Slice]:
    return [each.part(each.start, each.start + 1) for each in slices[:1]]


def _lag(topic: Topic, reader: LogReader, position: int, unread: _Unread) -> PartitionLag:
    bounds, slices, lost = unread
    seconds: float | None = 0.0
    if slices and (segment := slices[0].segment) and segment.key:
        seconds = max(0, topic._log.now_us() - estimate_timestamp(segment, slices[0].start)) / 1_000_000
    elif slices:
        try:
            batch = next(reader.read(_oldest(slices), pa.schema([]), ("_timestamp",), 1 << 20))
            seconds = max(0, topic._log.now_us() - batch.column(0).cast(pa.int64())[0].as_py()) / 1_000_000
        except DamagedSegment:
            seconds = None
    return PartitionLag(
        partition=bounds.partition,
        position=position,
        start=bounds.start,
        end=bounds.end,
        records=sum(each.end - each.start for each in slices),
        bytes=sum(each.bytes for each in slices),
        seconds=seconds,
        lost=lost,
    )
