"""Stages and commits in the engine. A commit assigns offsets and records the writer's batch in one transaction."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa

from jjq.api.partitioning import prepare, split
from jjq.api.stage import CommitRequest, Stage
from jjq.api.topic_state import TopicState
from jjq.base.versions import Change
from jjq.catalog.rows import Positions, Statements
from jjq.columns.evolution import merge_schemas, schema_to_text
from jjq.columns.frames import check_arrays
from jjq.engine import topics
from jjq.engine.write.repeats import find_repeat, skip_repeat
from jjq.errors import JjqError
from jjq.model import DRAFT, Commit, MergingFile, StagedFile, TopicRow
from jjq.storage.context import Context
from jjq.storage.contracts import CommitBatch
from jjq.storage.stage_writer import PartitionWriter

INLINE_BYTES = 1 << 20  # what the engine's own stages keep in memory, where a commit accepts that


class EngineStage(Stage):
    def __init__(
        self, context: Context, default_partition: int = 0, owner: tuple[str, int] | None = None, inline_bytes: int = 0
    ) -> None:
        super().__init__(context, default_partition, owner)
        self._inline_bytes = inline_bytes if context.sink.takes_rows else 0
        self._context = context
        self._writers: dict[tuple[str, int], PartitionWriter] = {}
        self._done: list[StagedFile] = []
        self._topics: dict[str, TopicState] = {}  # private copies, since refreshing a shared one changes its schema
        self._proposed: dict[int, pa.Schema] = {}  # merged schemas, by provisional (negative) version
        self._merged: dict[str, TopicRow] = {}  # each topic with its latest proposed schema

    def use(self, topic: TopicState) -> None:
        """Spares the stage a lookup of this topic. The handle must be current, and no other thread may use it."""
        self._topics[topic.id] = topic

    def _find_topic(self, name: str) -> tuple[str, pa.Schema | None]:
        row = topics.find(self._context, name)
        return row.id, row.schema

    def _write(
        self,
        topic_id: str,
        table: pa.Table,
        partition: int | None,
        default: int,
        key: str | None,
        extra: dict[str, Any],
        merge_schema: bool,
    ) -> None:
        if topic_id not in self._topics:
            self._topics[topic_id] = topics.state_of(self._context, self._context.topic_row(topic_id))
        topic = self._topics[topic_id]
        if partition is not None:
            topic.check_partition(partition)  # first, because finding a new partition also refreshes the schema
        check_arrays([*table.schema.names, *extra], [*table.columns, *extra.values()])
        extra = extra | {"is_copy": topic.name.startswith(DRAFT)}
        if merge_schema:
            row = self._merge(topic, table.schema)
            prepared = prepare(topic, table, schema=row.schema, key=key, **extra)
            if len(table):
                self._merged[topic_id] = row
        else:
            prepared = topic.retry_schema(lambda: prepare(topic, table, key=key, **extra))
            row = topic.row
        routed = split(topic, prepared, partition, default % topic.partitions)
        with self._abandon_on_error():
            for index, batch in routed:
                writer = self._writers.get((topic_id, index))
                if writer is not None and writer.schema_version != row.schema_version:
                    writer.finish()  # a file has only one schema
                    writer = None
                if writer is None:
                    writer = PartitionWriter(self._context.sink, row, index, self._owner, self._done, topic.config)
                    self._writers[topic_id, index] = writer
                writer.add(batch)

    def _merge(self, topic: TopicState, given: pa.Schema) -> TopicRow:
        """The topic with a schema that also holds `given` and this stage's earlier merged writes."""
        row = self._merged.get(topic.id, topic.row)
        if given == row.schema or (schema := merge_schemas(row.schema, given)) == row.schema:
            return row
        version = -1 - len(self._proposed)
        self._proposed[version] = schema
        return replace(topic.row, schema_version=version, schema=schema)

    @contextlib.contextmanager
    def _abandon_on_error(self) -> Iterator[None]:
        """Repeating a partly completed step would duplicate some rows, so a failure ends the stage."""
        try:
            yield
        except BaseException:
            self._broken = True
            self.abandon()
            raise

    def _finish(self) -> list[StagedFile]:
        with self._abandon_on_error():
            in_memory = self._fits_in_memory()
            for writer in self._writers.values():
                if in_memory:
                    writer.finish_in_memory()
                else:
                    writer.finish()
            self._done[:] = self._context.sink.persist(self._done)
        texts = {version: schema_to_text(schema) for version, schema in self._proposed.items()}
        return [
            MergingFile(**asdict(file), schema=texts[file.schema_version]) if file.schema_version in texts else file
            for file in self._done
        ]

    def _fits_in_memory(self) -> bool:
        sizes = [writer.buffered_bytes() for writer in self._writers.values()]
        return (
            not (self._done or self._proposed or None in sizes) and 0 < sum(filter(None, sizes)) <= self._inline_bytes
        )

    def _abandon(self) -> None:
        for writer in self._writers.values():
            writer.abandon()
        with contextlib.suppress(JjqError):  # keep the original error visible; maintenance removes leftovers
            self._context.sink.discard(self._done)
        self._done = []


def commit(
    context: Context,
    request: CommitRequest,
    also: Callable[[Statements, Positions], None] | None = None,
    scope: str | None = None,
    check: Callable[[], None] | None = None,
    changes: Mapping[str, Change] | None = None,
) -> Commit:
    """See `Store.commit`, and `CommitBatch` for the other arguments. `engine.conditions` applies `read_at`."""
    staged, writer, run_id = request.staged, request.writer, request.run_id
    if (repeated := find_repeat(context, request)) is not None:
        return repeated
    changes = {file.topic_id: request.change or Change("append") for file in staged} | dict(changes or {})
    if not changes and writer is None:
        return Commit()
    context.check_open(write=True)
    positions, transaction = context.sink.commit(CommitBatch(staged, writer, run_id, also, scope, check, changes))
    return (
        skip_repeat(context, request, positions) if transaction is None else Commit(positions, transaction=transaction)
    )
