"""The size of the batches in a topic's sealed files."""

from collections.abc import Iterable, Iterator

import pyarrow as pa

from jjq.config import TopicConfig
from jjq.format import type_index
from jjq.format.sealed import COMPRESSED_ROWS, SEALED_BATCH_BYTES, rebatch
from jjq.model import Segment, TopicRow

TOPIC_BYTES = 96 << 20  # divided among the partitions, because a consumer holds one decoded batch of each
SMALLEST_BYTES = 1 << 20  # a random read decompresses a whole batch, but smaller ones slow scans down
_LARGEST_BYTES = 16 << 20


class BatchSize:
    """Sizes the batches of a topic's sealed files.

    Compressed batches are large for scans of columns, but small in a topic that is searched by key or event type.
    """

    def __init__(self, topic: TopicRow, config: TopicConfig) -> None:
        is_scanned = topic.schema is not None and not (
            topic.has_snapshots or type_index.has_event_columns(topic.schema)
        )
        share = min(_LARGEST_BYTES, TOPIC_BYTES // topic.partitions) if is_scanned else 0
        batch_bytes = max(SMALLEST_BYTES, share) if config.compression else SEALED_BATCH_BYTES
        self._batch_bytes = min(batch_bytes, config.roll_bytes)
        self._rows = COMPRESSED_ROWS if config.compression and not share else 1 << 20
        self.bytes = min(max(SEALED_BATCH_BYTES, batch_bytes), config.roll_bytes)  # how much to collect for `cut`

    def cut(self, batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in rebatch(batches, self._batch_bytes, self._rows):
            if self._batch_bytes > SEALED_BATCH_BYTES and len(batch) <= COMPRESSED_ROWS:
                # Long rows stay in smaller batches, because reading one row decompresses its whole batch.
                yield from rebatch([batch], SEALED_BATCH_BYTES)
            else:
                yield batch


def estimate_bytes(segment: Segment, start: int, end: int) -> int:
    """The stored size of a segment's records `[start, end)`."""
    return int(segment.length * (end - start) / max(1, segment.rows))
