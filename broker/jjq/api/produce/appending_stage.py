"""A stage whose rows need no commit, so that a connector can use the same code for appends and for atomic writes."""

from typing import Any

import pyarrow as pa

from jjq.access import append
from jjq.access.partitioning import to_physical_table
from jjq.access.stage import Stage
from jjq.api.topic import Topic
from jjq.columns.evolution import merge_schemas
from jjq.model import StagedFile


class AppendingStage(Stage):
    """Each `write` returns when its rows are acknowledged. A failed one may have appended to some partitions."""

    def __init__(self, store: Any, default_partition: int = 0, owner: tuple[str, int] | None = None) -> None:
        super().__init__(store.backend.state, default_partition, owner)
        self._store = store
        self._topics: dict[str, Topic] = {}

    def _find_topic(self, name: str) -> tuple[str, pa.Schema | None]:
        topic = self._store.topic(name)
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
        if topic_id not in self._topics:
            self._topics[topic_id] = self._store.topic_by_id(topic_id)
        topic = self._topics[topic_id]
        new_schema = merge_schemas(topic.schema, table.schema) if merge_schema else None
        rows = topic.retry_schema(lambda: to_physical_table(topic, table, schema=new_schema, key=key, **system_columns))
        widens = merge_schema and new_schema != topic.schema
        append.push_prepared(
            topic, topic._log, rows, partition, merge_schema=widens, keyless_partition=default_partition
        )

    def _finish(self) -> list[StagedFile]:
        return []

    def _abandon(self) -> None:
        """Appended rows stay."""
