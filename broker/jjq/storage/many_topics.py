"""Pins several topics' readers, and fetches their records, in one round trip each."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from jjq.model import Slice
from jjq.storage.contracts import Coverage, OffsetRange, StreamRange
from jjq.storage.reader import LogReader


def pin_readers(ranges: Sequence[tuple[LogReader, OffsetRange]]) -> list[LogReader | None]:
    """`LogReader.pinned` for ranges of any topics of a store, in one round trip.

    A range gets None if its reader needs no pinning, or its topic was deleted.
    """
    if not ranges or (bulk := ranges[0][0].source.bulk) is None:
        return [None] * len(ranges)
    covered, names = bulk.cover([(reader.topic_id, each) for reader, each in ranges])
    by_reader: dict[LogReader, list[tuple[OffsetRange, Coverage]]] = {}
    for (reader, each), found in zip(ranges, covered, strict=True):
        if found is not None:
            by_reader.setdefault(reader, []).append((each, found))
    taken = {reader: reader._pinned_to(*zip(*pairs, strict=True)) for reader, pairs in by_reader.items()}
    for pinned in taken.values():  # they share one lookup of the bucket's address
        pinned._cold = next(iter(taken.values()))._cold
        pinned.pinned_name = names.get(pinned.topic_id)
    return [None if found is None else taken[reader] for (reader, _), found in zip(ranges, covered, strict=True)]


def fetch_streams(planned: Iterable[tuple[LogReader, Sequence[Slice]]]) -> None:
    """Fetches the stream records among the slices of pinned readers in one round trip. Reading them then needs none."""
    wanted = [
        (reader, reader._pinned, StreamRange(each.segment, each.start, each.end))
        for reader, slices in planned
        for each in slices
        if reader._pinned is not None and each.segment is not None and each.segment.kind == "arrows"
    ]
    if wanted and (bulk := wanted[0][0].source.bulk) is not None:
        fetched = bulk.scan([(reader.topic_id, each) for reader, _, each in wanted])
        for (_, pinned, each), batches in zip(wanted, fetched, strict=True):
            pinned.streams[each] = batches
