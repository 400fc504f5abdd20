"""Commits staged files and rows to a shared store, in one statement unless it checks or changes something else."""

import json
import uuid
from collections.abc import Callable, Sequence
from dataclasses import fields

import pyarrow as pa

from jjq.catalog.base import Catalog
from jjq.catalog.garbage import SEALED, partition_key
from jjq.catalog.rows import already_committed_error, unpack_positions
from jjq.catalog.writers import last_forgotten_batch
from jjq.columns.evolution import convert_to_version
from jjq.errors import JjqError, StagedFileMissing
from jjq.format.codec import crc32c, encode
from jjq.model import StagedFile, StagedRows, TopicRow
from jjq.postgres.definitions import Backlog, DefinitionCache, TopicDefinition
from jjq.postgres.driver import PostgresDriver
from jjq.storage.bucket.cold import staged_key
from jjq.storage.contracts import CommitBatch, CommitResult
from jjq.storage.reused_files import ReusedFile, append_times
from jjq.storage.schema_changes import SchemaChanges
from jjq.storage.stage_writer import decode_rows
from jjq.storage.topic_cache import TopicCache

_FIELDS = [field.name for field in fields(StagedFile)]


class Commits:
    def __init__(
        self,
        driver: PostgresDriver,
        catalog: Catalog,
        metadata: TopicCache,
        definitions: DefinitionCache,
        backlog: Backlog,
        notify: Callable[[str], None],
    ) -> None:
        self._driver = driver
        self._catalog = catalog
        self._metadata = metadata
        self._definitions = definitions
        self._backlog = backlog
        self._notify = notify

    def commit(self, batch: CommitBatch) -> CommitResult:
        """Commits staged files and rows atomically, and notifies readers; see `SegmentSink.commit`.

        The caller has checked that the uploaded files exist.
        """
        seen_ids: set[str] = set()
        for file in batch.staged:
            if file.uuid in seen_ids:
                raise already_committed_error(file.uuid, _garbage_key(file))
            seen_ids.add(file.uuid)
        inline_topics = {file.topic_id for file in batch.staged if isinstance(file, StagedRows)}
        if not all(self._definitions.of(topic_id).is_ephemeral for topic_id in inline_topics):
            self._backlog.make_room()
        keeps_metadata = bool(append_times(batch.staged) or _merge_levels(batch.staged))
        is_plain = batch.also is None and batch.check is None and not keeps_metadata
        if is_plain and not SchemaChanges(self._catalog, batch.staged).topic_ids:
            commit = self._send(batch, batch.staged)
        else:
            commit = self._driver.retry(lambda: self._commit_with_changes(batch))
        for topic_id in {file.topic_id for file in batch.staged}:
            self._notify(topic_id)
        return commit

    def _commit_with_changes(self, batch: CommitBatch) -> CommitResult:
        """Commits a batch in one transaction with its check, schema changes, append times and `also` callback."""
        changes = SchemaChanges(self._catalog, batch.staged)
        scope = batch.scope if batch.also is not None else batch.staged[0].uuid
        # A schema change, like any change to a topic, must exclude all other writes, so it has no scope.
        if changes.topic_ids:
            scope = None
        with (self._driver if scope is None else self._driver.scoped(scope)).enclose() as tx:
            if batch.check is not None:
                partitions = sorted({(file.topic_id, file.partition) for file in batch.staged})
                files = json.dumps(
                    [{"topic_id": topic_id, "partition": partition} for topic_id, partition in partitions]
                )
                self._driver.call("lock_for_commit", writer=batch.writer and batch.writer[0], files=files)
                batch.check()
            for topic_id in changes.topic_ids:
                changes.plan(self._metadata.of(topic_id).row())
            commit = self._send(batch, [changes.with_final_version(file) for file in batch.staged], changes.topics)
            if commit.transaction is not None:
                for topic in changes.topics:
                    self._driver.call("close_tails", topic_id=topic.id, due=None)
                changes.apply(tx)
                if times := append_times(batch.staged):
                    tx.run("set_append_times", times=json.dumps(times))
                if levels := _merge_levels(batch.staged):
                    tx.run("set_merge_levels", levels=json.dumps(levels))
                if batch.also is not None:
                    batch.also(tx, commit.positions)
        return commit

    def _send(
        self, batch: CommitBatch, staged: Sequence[StagedFile], altered_topics: Sequence[TopicRow] = ()
    ) -> CommitResult:
        """Commits files with the SQL function `commit_files`, and retries if a cached topic definition was stale.

        If the writer has already committed this batch, the result has the earlier positions and no transaction ID.
        """
        staged = sorted(staged, key=lambda file: (file.topic_id, file.partition))  # stable, so files keep their order
        inline_topics = {file.topic_id for file in staged if isinstance(file, StagedRows)}
        transaction = uuid.uuid4().hex
        writer = {}
        if batch.writer is not None:
            writer = dict(zip(("id", "batch", "query"), batch.writer, strict=True))
            writer |= {"run": batch.run_id, "forget_up_to": last_forgotten_batch(batch.writer[1], batch.run_id)}
        while True:
            definitions = {topic_id: self._definitions.of(topic_id) for topic_id in inline_topics}
            bodies = bytearray()
            files = [self._describe_file(file, definitions, bodies) for file in staged]
            reply = self._driver.call(
                "commit_files",
                request=transaction,
                writer=json.dumps(writer),
                definitions=json.dumps({topic_id: definition.fields for topic_id, definition in definitions.items()}),
                files=json.dumps(files),
                bodies=bodies,
                changes=_encode_changes(batch, altered_topics),
            )
            if (refusal := reply.get("refused")) is None:
                self._backlog.may_have_grown |= reply["rolled"]
                return CommitResult(unpack_positions(json.dumps(reply["positions"])), transaction)
            if refusal == "stale":
                for topic_id in inline_topics:
                    self._definitions.forget(topic_id)
            elif refusal != "known":
                raise self._refusal_error(refusal, next(file for file in staged if file.uuid == reply["uuid"]))
            elif batch.writer is not None and (positions := self._catalog.find_batch(*batch.writer)) is not None:
                # If the known batch is not found, its writer has just been reset, and the loop tries again.
                return CommitResult(positions, None)

    def _describe_file(
        self, file: StagedFile, definitions: dict[str, TopicDefinition], bodies: bytearray
    ) -> dict[str, object]:
        """Returns a staged file's entry for the SQL function `commit_files`.

        Rows that were staged in memory are converted to the current schema and appended to `bodies`.
        """
        entry: dict[str, object] = {name: getattr(file, name) for name in _FIELDS} | {"path": _garbage_key(file)}
        if not isinstance(file, StagedRows):
            return entry | {"key": staged_key(file)}
        metadata = self._metadata.of(file.topic_id)
        version = definitions[file.topic_id].row.schema_version
        rows = decode_rows(file, metadata)
        # If the file's schema is newer instead, the cached definition is stale, and `commit_files` reports that.
        if file.schema_version < version:
            schema = metadata.physical_schema(version)
            columns_by_name = dict(zip(rows.schema.names, rows.columns, strict=True))
            columns = [
                convert_to_version(columns_by_name.get(field.name, pa.nulls(len(rows))), field) for field in schema
            ]
            rows = pa.RecordBatch.from_arrays(columns, schema=schema)
        message = encode(rows, file.min_ts, file.max_ts)
        body = b"".join((message.head, *message.body))
        position = len(bodies)
        bodies += body
        return entry | {"at": position, "length": len(body), "crc": crc32c(body)}

    def _refusal_error(self, reason: str, file: StagedFile) -> JjqError:
        if reason == "deleted":
            return self._catalog.deleted_error(file.topic_id)
        if reason == "committed":
            return already_committed_error(file.uuid, _garbage_key(file))
        key = staged_key(file)
        return StagedFileMissing(f"the upload {key} was aborted or has expired; write it again", path=key)

    def committed_at(self, staged: Sequence[StagedFile]) -> list[int] | None:
        """Implements `Receipts`."""
        names = [f"file {file.uuid}" for file in staged]
        base_offsets = {name: offset for name, offset, _ in self._driver.rows("receipts", ids=names)}
        return [base_offsets[name] for name in names] if base_offsets.keys() == set(names) else None

    def are_committed(self, staged: Sequence[StagedFile]) -> bool:
        """Returns whether all the files have receipts, or all are live segments.

        Receipts expire, and compaction replaces segments, so either counts.
        """
        uuids = {file.uuid for file in staged}
        return self.committed_at(staged) is not None or len(
            self._driver.rows("live_segments", uuids=list(uuids))
        ) == len(uuids)


def _encode_changes(batch: CommitBatch, altered_topics: Sequence[TopicRow]) -> str:
    """Returns the JSON argument from which the SQL function `commit_files` records table versions."""
    schemas = {topic.id: topic.schema_version for topic in altered_topics}
    return json.dumps(
        {
            topic_id: change._asdict()
            | {"schema_version": schemas.get(topic_id), "written": batch.rows_by_partition(topic_id)}
            for topic_id, change in sorted(batch.changes.items())
        }
    )


def _merge_levels(staged: Sequence[StagedFile]) -> dict[str, int]:
    """By ID, the levels that reused files keep. With level 0, maintenance would merge them again."""
    return {file.uuid: file.source.level for file in staged if isinstance(file, ReusedFile) and file.source.level}


def _garbage_key(file: StagedFile) -> str:
    """The key of the garbage row that remains for a while after compaction has replaced the file."""
    return f"{partition_key(file.topic_id, file.partition)}/{file.uuid}{SEALED}"
