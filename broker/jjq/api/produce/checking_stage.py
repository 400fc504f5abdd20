"""A stage that only checks rows, so that a writer can find those that a real stage would refuse."""

from collections.abc import Mapping
from typing import Any

import pyarrow as pa

from jjq.access.partitioning import to_physical_table
from jjq.access.stage import Stage
from jjq.api.topic import Topic
from jjq.columns.evolution import merge_schemas
from jjq.columns.frames import check_arrays, longest_value_bytes
from jjq.model import StagedFile


class CheckingStage(Stage):
    """Each `write` raises the error of its first unfit row, and stores nothing. It makes no request to the store.

    `topics` has the handles by name. The caller adds each one before it writes to that topic.
    """

    def __init__(
        self,
        store: Any,
        default_partition: int = 0,
        owner: tuple[str, int] | None = None,
        *,
        topics: Mapping[str, Topic],
    ) -> None:
        super().__init__(store.backend.state, default_partition, owner)
        self._topics = topics
        self._max_value_bytes: int = store.backend.max_value_bytes()

    def _find_topic(self, name: str) -> tuple[str, pa.Schema | None]:
        topic = self._topics[name]
        return topic.id, topic.schema

    def _write(
        self,
        topic_id: str,
        table: pa.Table,
        partition: int | None,
        default_partition: int,
        key: str | None,
        system_columns: dict[str, Any],
        merge_schema: bool,
    ) -> None:
        topic = next(topic for topic in self._topics.values() if topic.id == topic_id)
        check_arrays([*table.schema.names, *system_columns], [*table.columns, *system_columns.values()])
        schema = None
        if merge_schema:
            schema = merge_schemas(topic.schema, table.schema)
        to_physical_table(topic, table, schema=schema, key=key, **system_columns)
        for column in [*table.columns, *system_columns.values()]:
            if column.nbytes > self._max_value_bytes:
                topic.check_size(longest_value_bytes(column), self._max_value_bytes, "a value")

    def _finish(self) -> list[StagedFile]:
        return []

    def _abandon(self) -> None:
        """There is nothing to remove."""
