"""Pins several topics' readers, and fetches their records, in one round trip each."""

from collections.abc import Iterable, Sequence

from jjq.model import Slice
from jjq.storage.contracts import Coverage, OffsetRange, StreamRange
from jjq.storage.reader import LogReader


def pin_readers(ranges: Sequence[tuple[LogReader, OffsetRange]]) -> list[LogReader | None]:
    """Returns a reader for each range that is pinned to the store's current state, using one round trip in all.

    The ranges may belong to any topics of one store. A range gets None if its reader is local and needs no pinning, or
    if its topic was deleted.
    """
    if not ranges or (bulk := ranges[0][0].source.bulk) is None:
        return [None] * len(ranges)
    coverages, names = bulk.cover([(reader.topic_id, offsets) for reader, offsets in ranges])
    ranges_by_reader: dict[LogReader, list[tuple[OffsetRange, Coverage]]] = {}
    for (reader, offsets), coverage in zip(ranges, coverages, strict=True):
        if coverage is not None:
            ranges_by_reader.setdefault(reader, []).append((offsets, coverage))
    pinned_readers = {
        reader: reader._pinned_to(*zip(*pairs, strict=True)) for reader, pairs in ranges_by_reader.items()
    }
    for pinned_reader in pinned_readers.values():  # they share one lookup of the bucket's address
        pinned_reader._cold = next(iter(pinned_readers.values()))._cold
        pinned_reader.pinned_name = names.get(pinned_reader.topic_id)
    return [
        None if coverage is None else pinned_readers[reader]
        for (reader, _), coverage in zip(ranges, coverages, strict=True)
    ]


def fetch_streams(plans: Iterable[tuple[LogReader, Sequence[Slice]]]) -> None:
    """Prefetches the unsealed records in pinned readers' slices with one round trip, and stores them in the readers."""
    requests = [
        (reader, reader._pinned, StreamRange(log_slice.segment, log_slice.start, log_slice.end))
        for reader, slices in plans
        for log_slice in slices
        if reader._pinned is not None and log_slice.segment is not None and log_slice.segment.kind == "arrows"
    ]
    if requests and (bulk := requests[0][0].source.bulk) is not None:
        streams = bulk.scan([(reader.topic_id, stream_range) for reader, _, stream_range in requests])
        for (_, pinned_state, stream_range), batches in zip(requests, streams, strict=True):
            pinned_state.streams[stream_range] = batches
