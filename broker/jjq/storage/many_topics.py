"""Takes the snapshots of several topics' readers, and fetches their records, in one round trip each."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from jjq.model import Slice
from jjq.storage.contracts import Coverage, OffsetRange, StreamRange
from jjq.storage.reader import LogReader


def snapshots(ranges: Sequence[tuple[LogReader, OffsetRange]], since: float | None) -> list[LogReader | None]:
    """`LogReader.snapshot` for ranges of any topics of a store, in one round trip. See `BulkReads.cover` for `since`.

    A range gets None if its reader needs no snapshot, or its topic was deleted.
    """
    if not ranges or (bulk := ranges[0][0].source.bulk) is None:
        return [None] * len(ranges)
    covered = bulk.cover([(reader.topic_id, each) for reader, each in ranges], since)
    by_reader: dict[LogReader, list[tuple[OffsetRange, Coverage]]] = {}
    for (reader, each), found in zip(ranges, covered, strict=True):
        if found is not None:
            by_reader.setdefault(reader, []).append((each, found))
    taken = {reader: reader._with_snapshot(*zip(*pairs, strict=True)) for reader, pairs in by_reader.items()}
    for snapshot in taken.values():  # they share one lookup of the bucket's address
        snapshot._cold = next(iter(taken.values()))._cold
    return [None if found is None else taken[reader] for (reader, _), found in zip(ranges, covered, strict=True)]


def fetch_streams(planned: Iterable[tuple[LogReader, Sequence[Slice]]]) -> None:
    """Fetches the stream records among the slices of snapshots in one round trip. Reading them then needs none."""
    wanted = [
        (reader, reader._snapshot, StreamRange(each.segment, each.start, each.end))
        for reader, slices in planned
        for each in slices
        if reader._snapshot is not None and each.segment is not None and each.segment.kind == "arrows"
    ]
    if wanted and (bulk := wanted[0][0].source.bulk) is not None:
        fetched = bulk.scan([(reader.topic_id, each) for reader, _, each in wanted])
        for (_, snapshot, each), batches in zip(wanted, fetched, strict=True):
            snapshot.streams[each] = batches
