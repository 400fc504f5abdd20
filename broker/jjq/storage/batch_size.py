"""The size of the batches in a topic's sealed files."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

import pyarrow as pa

from jjq.config import TopicConfig, has_snapshots
from jjq.format import type_index
from jjq.format.sealed import COMPRESSED_ROWS, SEALED_BATCH_BYTES, rebatch
from jjq.model import Segment, TopicRow

TOPIC_BYTES = 96 << 20  # divided among the partitions, because a consumer holds one decoded batch of each
_LARGEST_BYTES = 16 << 20


class BatchSize:
    """Compressed batches are large for scans of columns, but small in a topic that is searched by key or event type."""

    def __init__(self, topic: TopicRow, config: TopicConfig) -> None:
        is_scanned = topic.schema is not None and not (has_snapshots(topic.config) or type_index.covers(topic.schema))
        self._share = 0  # a partition's part of `TOPIC_BYTES`, if the topic has large batches
        if config.compression and is_scanned:
            self._share = min(_LARGEST_BYTES, TOPIC_BYTES // topic.partitions)
        self._rows = COMPRESSED_ROWS if config.compression and not self._share else 1 << 20
        self.bytes = min(max(SEALED_BATCH_BYTES, self._share), config.segment_bytes)

    def cut(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in rebatch(batches, self.bytes, self._rows):
            if 0 < self._share < self.bytes:
                rows = max(COMPRESSED_ROWS, len(batch) * self._share // batch.nbytes)
                yield from rebatch([batch], self.bytes, rows)
            elif self.bytes > SEALED_BATCH_BYTES and len(batch) <= COMPRESSED_ROWS:
                yield from rebatch([batch], SEALED_BATCH_BYTES)  # readers detect large batches only by row count
            else:
                yield batch


def estimate_bytes(segment: Segment, start: int, end: int) -> int:
    """The stored size of a segment's records `[start, end)`."""
    return int(segment.length * (end - start) / max(1, segment.rows))
