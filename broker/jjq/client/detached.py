"""Lets a worker read planned slices from object storage without opening their store."""

from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa

from jjq.access.topic_state import TopicState
from jjq.base.clock import now_us
from jjq.client.direct_read import DirectReader
from jjq.format.sealed import BATCH_BYTES
from jjq.model import Slice, TopicRow


class _FixedTopicSource:
    """Implements `DefinitionSource`."""

    def __init__(self, row: TopicRow) -> None:
        self._row = row

    def row(self) -> TopicRow:
        return self._row

    def is_stale(self, row: TopicRow) -> bool:
        return False

    def now_us(self) -> int:
        return now_us()


class DetachedTopic(TopicState):
    """A topic as its planner saw it. `fallback`, like `Store.read_slices`, reads what is not in a readable object."""

    def __init__(self, row: TopicRow, fallback: Callable[..., Iterator[pa.RecordBatch]]) -> None:
        super().__init__(_FixedTopicSource(row), row)
        self._fallback = fallback
        self.reader = DirectReader()
        self.reader.use_bucket = True
        self.has_fallen_back = False

    def read_slices(
        self,
        slices: Sequence[Slice],
        columns: Sequence[str] | None = None,
        metadata: Sequence[str] = (),
        target_bytes: int = BATCH_BYTES,
        *,
        schema: pa.Schema | None = None,
    ) -> Iterator[pa.RecordBatch]:
        def fetch(remote_slices: Sequence[Slice], schema: pa.Schema, *_: object) -> Iterator[pa.RecordBatch]:
            self.has_fallen_back = True
            return self._fallback(remote_slices, metadata=metadata, schema=schema, target_bytes=target_bytes)

        user_schema = self.select(columns) if schema is None else schema
        return self.reader.read_all(fetch, slices, user_schema, metadata, target_bytes)
