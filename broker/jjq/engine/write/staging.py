"""Stages and commits in the engine. A commit assigns offsets and records the writer's batch in one transaction."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, replace
from typing import Any

import pyarrow as pa

from jjq.access.partitioning import route_rows, to_physical_table
from jjq.access.stage import STAGED_KEYS, CommitRequest, Stage
from jjq.access.topic_state import TopicState
from jjq.catalog import ended_statements
from jjq.catalog.continuations import successor
from jjq.catalog.rows import Positions, Statements, already_committed_error
from jjq.columns.declared_key import DELETED
from jjq.columns.evolution import merge_schemas, schema_to_text
from jjq.columns.frames import check_arrays
from jjq.config import TopicConfig
from jjq.engine import topics
from jjq.engine.write.repeats import find_renamed_repeat, find_repeat, skip_repeat
from jjq.errors import InvalidArgument, JjqError, StagedFileMissing, TopicDeleted
from jjq.history.versions import Change, check_statement_id
from jjq.model import (
    DRAFT_PREFIX,
    Commit,
    MergingFile,
    StagedFile,
    StagedRows,
    TopicRow,
    is_id,
    is_replaced,
    visible_name,
)
from jjq.plans.copies import stage_records
from jjq.storage.bucket.cold import staged_key
from jjq.storage.context import Context
from jjq.storage.contracts import CommitBatch, FileOwner
from jjq.storage.stage_writer import PartitionWriter, read_each_staged, read_staged

INLINE_BYTES = 1 << 20  # what the engine's own stages keep in memory, where a commit accepts that


class EngineStage(Stage):
    def __init__(
        self,
        context: Context,
        default_partition: int = 0,
        owner: tuple[str, int] | None = None,
        inline_bytes: int = 0,
        statement_id: str | None = None,
    ) -> None:
        super().__init__(context, default_partition, owner)
        check_statement_id(statement_id)
        self._file_owner = FileOwner(self._owner, statement_id)
        self._inline_bytes = inline_bytes if context.sink.takes_rows else 0
        self._context = context
        self._writers: dict[tuple[str, int], PartitionWriter] = {}
        self._finished_files: list[StagedFile] = []
        self._topics: dict[str, TopicState] = {}  # private copies, since refreshing a shared one changes its schema
        self._proposed_schemas: dict[int, pa.Schema] = {}  # merged schemas, by provisional (negative) version
        self._merged_topics: dict[str, TopicRow] = {}  # each topic with its latest proposed schema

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
        default_partition: int,
        key: str | None,
        system_columns: dict[str, Any],
        merge_schema: bool,
    ) -> None:
        # `default_partition` selects the partition for rows that neither `partition` nor a key routes.
        # `system_columns` has the record keys, headers and timestamps that the caller passed as separate arrays.
        if topic_id not in self._topics:
            row = self._context.topic_row(topic_id)
            if is_replaced(row.name) and successor(self._context.catalog.driver, topic_id, row.name):
                # A correction has replaced the topic and given it a hidden name. Stage under the visible name,
                # because the commit moves the files to the successor, which now has that name.
                row = replace(row, name=visible_name(row.name))
            self._topics[topic_id] = topics.state_of(self._context, row)
        topic = self._topics[topic_id]
        if partition is not None:
            topic.check_partition(partition)  # first, because finding a new partition also refreshes the schema
        check_arrays([*table.schema.names, *system_columns], [*table.columns, *system_columns.values()])
        # Records that are copied into a draft keep their timestamps, even if the topic normally assigns them.
        system_columns = system_columns | {"is_copy": topic.name.startswith(DRAFT_PREFIX)}
        if merge_schema:
            row = self._merge_schema(topic, table.schema)
            prepared_rows = to_physical_table(topic, table, schema=row.schema, key=key, **system_columns)
            if len(table):
                self._merged_topics[topic_id] = row
        else:
            prepared_rows = topic.retry_schema(lambda: to_physical_table(topic, table, key=key, **system_columns))
            row = topic.row
        routed_batches = route_rows(topic, prepared_rows, partition, default_partition % topic.partitions)
        with self._abandon_on_error():
            for index, batch in routed_batches:
                self.add_prepared(row, index, batch, topic.config)

    def add_prepared(
        self, row: TopicRow, partition: int, batch: pa.RecordBatch, config: TopicConfig | None = None
    ) -> None:
        """Adds checked rows that have the physical columns of `row`."""
        writer = self._writers.get((row.id, partition))
        if writer is not None and writer.schema_version != row.schema_version:
            writer.finish()  # a file has only one schema
            writer = None
        if writer is None:
            writer = PartitionWriter(self._context.sink, row, partition, self._file_owner, self._finished_files, config)
            self._writers[row.id, partition] = writer
        writer.add(batch)

    def _merge_schema(self, topic: TopicState, written_schema: pa.Schema) -> TopicRow:
        """The topic with a schema that also holds `written_schema` and this stage's earlier merged writes."""
        row = self._merged_topics.get(topic.id, topic.row)
        if written_schema == row.schema:
            return row
        schema = merge_schemas(row.schema, written_schema)
        if schema == row.schema:
            return row
        version = -1 - len(self._proposed_schemas)
        self._proposed_schemas[version] = schema
        return replace(topic.row, schema_version=version, schema=schema)

    @contextlib.contextmanager
    def _abandon_on_error(self) -> Iterator[None]:
        """Abandons the stage if the block fails, because repeating a partly completed step would duplicate rows."""
        try:
            yield
        except BaseException:
            self._is_broken = True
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
            self._finished_files[:] = self._context.sink.persist(self._finished_files, self._file_owner)
            if self._finished_files:
                ended_statements.check_running(self._context.catalog.driver, self._file_owner.statement_id)
        texts = {version: schema_to_text(schema) for version, schema in self._proposed_schemas.items()}
        files: list[StagedFile] = []
        for file in self._finished_files:
            if file.schema_version in texts:
                files.append(MergingFile(**asdict(file), schema=texts[file.schema_version]))
            else:
                files.append(file)
        return files

    def _fits_in_memory(self) -> bool:
        """Whether the commit can take all rows from memory, so that the stage needs no files."""
        sizes = [writer.buffered_bytes() for writer in self._writers.values()]
        if self._finished_files or self._proposed_schemas or None in sizes:
            return False
        total_bytes = sum(filter(None, sizes))
        return 0 < total_bytes <= self._inline_bytes

    def _abandon(self) -> None:
        for writer in self._writers.values():
            writer.abandon()
        with contextlib.suppress(JjqError):  # keep the original error visible; maintenance removes leftovers
            self._context.sink.discard(self._finished_files)
        self._finished_files = []


def commit(
    context: Context,
    request: CommitRequest,
    also: Callable[[Statements, Positions], None] | None = None,
    scope: str | None = None,
    check: Callable[[], None] | None = None,
    changes: Mapping[str, Change] | None = None,
    *,
    versioned: bool = True,
    is_checked: bool = False,
) -> Commit:
    """Commits staged files, unless their batch is a repeat.

    See `Store.commit`, and `CommitBatch` for the other arguments. `engine.conditions` applies `read_at`.
    """
    staged_files = request.staged
    writer = request.writer
    run_id = request.run_id
    if request.is_new_batch:
        earlier_commit = find_renamed_repeat(context, request)
    else:
        earlier_commit = find_repeat(context, request)
    if earlier_commit is not None:
        return earlier_commit
    changes = {file.topic_id: request.change or Change("append") for file in staged_files} | dict(changes or {})
    if not changes and writer is None:
        return Commit()
    context.check_open(write=True)
    recorded_changes = {}
    if versioned:
        recorded_changes = {topic_id: change._replace(details=request.details) for topic_id, change in changes.items()}
    batch = CommitBatch(staged_files, writer, run_id, also, scope, check, recorded_changes, is_checked)
    try:
        positions, transaction = context.sink.commit(batch)
    except TopicDeleted as error:
        if error.outcome is not None:
            raise
        successors = find_successors(context, request)
        if not successors:
            raise
        new_ids = {old_id: row.id for old_id, row in successors.items()}
        changes = {new_ids.get(topic_id, topic_id): change for topic_id, change in changes.items()}
        commit_again = functools.partial(
            commit, context, also=also, scope=scope, check=check, changes=changes, versioned=versioned
        )
        return commit_moved(context, request._replace(is_new_batch=False), successors, commit_again)
    if transaction is None:  # another attempt has committed this batch meanwhile
        return skip_repeat(context, request, positions)
    return Commit(positions, transaction=transaction)


def end_statement(context: Context, statement_id: str, topic_ids: Sequence[str]) -> None:
    """See `Backend.end_statement`. A stage checks for the end after it has written, so one side sees the other."""
    context.check_open(write=True)
    unchecked_ids: list[object] = [statement_id, *topic_ids]
    if not all(isinstance(text, str) and is_id(text) for text in unchecked_ids):
        raise InvalidArgument("the ID of a statement or topic is 32 hexadecimal digits")
    ended_statements.record_end(context.catalog.driver, statement_id)
    if topic_ids:
        context.sink.discard_statement(statement_id, topic_ids)


def commit_moved(
    context: Context, request: CommitRequest, successors: Mapping[str, TopicRow], run: Callable[[CommitRequest], Commit]
) -> Commit:
    """Stages the files of corrected topics again for their `successors`, and commits the new files with `run`."""
    outdated_files = [file for file in request.staged if file.topic_id in successors]
    moved_files = list[StagedFile]()
    try:
        for old_id, successor_row in successors.items():
            files = [file for file in outdated_files if file.topic_id == old_id]
            moved_files += restage(context, successor_row, files, successor_row)
        if request.writer is None and not request.read_at:  # nothing else would refuse a second commit of these files
            context.sink.discard(outdated_files)
        other_files = [file for file in request.staged if file.topic_id not in successors]
        new_commit = run(request._replace(staged=[*moved_files, *other_files]))
    except BaseException:
        with contextlib.suppress(JjqError):  # maintenance removes leftovers
            context.sink.discard(moved_files)
        raise
    with contextlib.suppress(JjqError):
        context.sink.discard(outdated_files)
    return new_commit


def find_successors(context: Context, request: CommitRequest) -> dict[str, TopicRow]:
    """Returns the successor of each staged topic that a correction has replaced, by the old topic's ID.

    Topics with a read point are omitted. Raises an error if a replaced topic's file was already committed or discarded.
    """
    names = {file.topic_id: file.topic for file in request.staged}
    read_topic_ids = {point.topic_id for point in request.read_at}
    driver = context.catalog.driver
    successors = {}
    for topic_id, name in names.items():
        if topic_id in read_topic_ids:
            continue
        row = successor(driver, topic_id, name)
        if row:
            successors[topic_id] = row
    for file in request.staged:
        if file.topic_id in successors and context.sink.are_committed([file]):  # the correction has its rows
            raise already_committed_error(file.uuid, file.uuid)
        # A discarded file's object stays in the bucket for a while.
        if file.topic_id in successors and driver.row("is_upload_discarded", key=staged_key(file)):
            raise StagedFileMissing(f"the staged file {file.uuid} has already been committed or discarded")
    return successors


def read_keys(context: Context, files: Sequence[StagedFile]) -> Iterator[pa.RecordBatch]:
    """See `Backend.read_staged_keys`."""
    for topic_id, topic_files in itertools.groupby(files, lambda file: file.topic_id):
        is_keyed = bool(context.topic_row(topic_id).settings.key)
        names = STAGED_KEYS.names if is_keyed else ["_key"]
        for table in read_each_staged(context.sink, context.metadata(topic_id), names, list(topic_files)):
            for rows in table.to_batches():
                is_deleted = rows[DELETED] if is_keyed else pa.repeat(False, len(rows))
                yield pa.record_batch([rows["_key"], is_deleted], STAGED_KEYS)


def restage(
    context: Context, target: TopicRow, files: Sequence[StagedFile], current_topic: TopicRow | None = None
) -> list[StagedFile]:
    """Stages the rows of uncommitted files again for `target`, a draft or successor of the files' topic.

    `current_topic` is a successor of the files' topic. If given, it supplies their schemas, because their own topic may
    have been erased.
    """
    if current_topic is target and all(isinstance(file, StagedRows) for file in files):
        return [replace(file, topic_id=target.id, topic=target.name) for file in files]
    topic_id = current_topic.id if current_topic else files[0].topic_id
    metadata = context.metadata(topic_id)

    def batches() -> Iterator[pa.RecordBatch]:
        for file in files:
            columns = metadata.staged_schema(file).names
            for batch in read_staged(context.sink, metadata, columns, file).to_batches():
                yield batch.append_column("_partition", pa.repeat(file.partition, len(batch)))

    copies = list[StagedFile]()
    merges_schema = any(isinstance(file, MergingFile) for file in files)
    stage_records(
        lambda: EngineStage(context), topics.state_of(context, target), batches(), copies, merge_schema=merges_schema
    )
    return copies
