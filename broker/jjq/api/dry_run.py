"""A stand-in for a topic that is about to be created, so that an invalid first use leaves no topic behind."""

from collections.abc import Callable, Sequence
from typing import Any, cast

from jjq.access.append import prepare_table
from jjq.access.objects import ObjectRecord, ObjectSource
from jjq.access.topic_log import TopicLog
from jjq.access.topic_state import TopicState
from jjq.api.topic import Topic
from jjq.base.clock import now_us
from jjq.base.shared_calls import SharedCalls
from jjq.config import TopicConfig
from jjq.format.requests import Append
from jjq.history.stored_config import StoredConfig
from jjq.model import PartitionOffsets, Position, Positions, TopicRow
from jjq.start import Edge, offset_of, parse_for


class DryRunTopic(Topic):
    """An empty topic with default settings. It checks pushes and start positions, and stores nothing."""

    def __init__(self, name: str, partitions: int = 1) -> None:
        row = TopicRow(
            id="",
            name=name,
            partitions=partitions,
            stored=StoredConfig.of(TopicConfig()),
            schema_version=1,
            created_at=now_us(),
            schema=None,
        )
        super().__init__(cast(TopicLog, _EmptyLog()), row)
        self._plain_bytes = -1  # disables the fast path

    def refresh(self) -> None:
        """The topic cannot have changed."""

    catch_up = refresh

    def push_table(
        self,
        data: Any,
        *,
        key: str | None = None,
        partition: int | None = None,
        timestamp: str | None = None,
        writer_id: str | None = None,
        batch_id: int | None = None,
        merge_schema: bool = False,
    ) -> Positions:
        self.choose(partition, None)
        prepare_table(self, data, key, timestamp, merge_schema)
        return Positions([])


class _EmptyLog:
    """The part of `TopicLog` that a first use reaches."""

    is_remote = False
    shared_calls = SharedCalls()

    def append(self, partition: int, request: Append) -> None:
        request.offset = 0
        request.timestamp = 0

    def append_all(self, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
        for partition, request in requests:
            self.append(partition, request)

    def now_us(self) -> int:
        return now_us()

    def push_file(self, source: ObjectSource, record: ObjectRecord, push: Callable[..., Position]) -> Position:
        return push(**record._asdict())

    def offsets(self, topic: TopicState) -> list[PartitionOffsets]:
        return [PartitionOffsets(partition, start=0, end=0, lineage=0) for partition in range(topic.partitions)]

    def resolve(self, topic: TopicState, position: Any, end: bool, _: object, closed: bool) -> dict[int, int]:
        argument_name = "end" if end else "start"
        positions = parse_for(position, topic.partitions, argument_name)
        offsets = {}
        for partition, bounds in enumerate(self.offsets(topic)):
            requested_position = positions.get(partition, Edge.EARLIEST)
            offsets[partition] = offset_of(requested_position, bounds, topic.name, lambda _timestamp: None, closed)
        return offsets
