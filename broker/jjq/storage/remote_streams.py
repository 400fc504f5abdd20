"""Fetches the unsealed records of many slices from a shared store in one round trip."""

from collections.abc import Iterator, Sequence

from jjq.model import Slice
from jjq.storage.batch_size import estimate_bytes
from jjq.storage.contracts import SegmentSource, StreamRange
from jjq.storage.pinned import PinnedState
from jjq.storage.upkeep import Batches

_FETCH_BYTES = 8 << 20  # of streams that one read fetches together
_FETCH_RANGES = 1024


def fetch_remote_streams(
    source: SegmentSource, topic_id: str, pinned: PinnedState | None, slices: Sequence[Slice]
) -> Iterator[Batches | None]:
    """Yields one item for each slice: its batches if it is in an unsealed segment of a remote store, or else None.

    Each round trip also fetches the following slices, within a budget of bytes.
    """
    bulk = source.bulk
    if bulk is None:
        yield from (None for _ in slices)
        return
    streams = {} if pinned is None else pinned.streams
    ranges = [
        StreamRange(log_slice.segment, log_slice.start, log_slice.end)
        if log_slice.segment and log_slice.segment.kind == "arrows"
        else None
        for log_slice in slices
    ]
    for index, current_range in enumerate(ranges):
        if current_range is not None and current_range not in streams:
            group: list[StreamRange] = []
            budget_bytes = _FETCH_BYTES
            for next_range in ranges[index : index + _FETCH_RANGES]:
                if next_range is not None and next_range not in streams:
                    budget_bytes -= estimate_bytes(*next_range)
                    if budget_bytes < 0 and group:
                        break
                    group.append(next_range)
            requests = [(topic_id, stream_range) for stream_range in group]
            streams.update(zip(group, bulk.scan(requests), strict=True))
        yield None if current_range is None else streams.pop(current_range)
