"""Decodes a batch of one pipe, and commits its rows, dead letters, new columns and positions together."""

import functools
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.stage import CommitRequest, Stage
from jjq.api.topic import Topic
from jjq.catalog.objects import copy_references
from jjq.catalog.pipes import BLOCKED, MAY_SKIP, PipeCatalog, PipeConflict, PipeMove, PipeProgress, PipeRow
from jjq.catalog.rows import Positions, Statements
from jjq.columns import compute as pc
from jjq.columns.evolution import can_represent_fields
from jjq.columns.provisional import find_replacements
from jjq.debezium.placeholder import Placeholder
from jjq.debezium.records import SOFT_DELETE
from jjq.decoding.avro_aliases import Alias
from jjq.decoding.decoder import Decoder
from jjq.decoding.names import NO_COLUMNS, RESCUED, SOURCE_COLUMNS, TableRules
from jjq.decoding.rows import DecodedBatch
from jjq.decoding.sizes import DecodedBatchTooLarge
from jjq.decoding.values import reason_of
from jjq.engine.channels.dead_letter_topics import record_source
from jjq.engine.pipes import gaps, rebuild
from jjq.engine.pipes import target as targets
from jjq.engine.pipes.mirror import BlockingEvent, Mirror, without_placeholders
from jjq.engine.pipes.order import SourceBatch, count_by_partition
from jjq.engine.pipes.retries import DeadLetterKeys, without_superseded
from jjq.engine.pipes.source_position_columns import SOURCE_TOPIC
from jjq.engine.pipes.stored_rows import replace_types
from jjq.engine.pipes.stored_warnings import add_warnings, unseen_warnings
from jjq.engine.topic_log import open_topic
from jjq.engine.write import staging
from jjq.errors import InvalidArgument, RecordTooLarge, SchemaMismatch
from jjq.model import TopicRow
from jjq.pipe_settings import PROTOBUF
from jjq.storage.context import Context

log = logging.getLogger("jjq.pipes")

METADATA = ("_partition", "_offset", "_timestamp", "_key", "_headers")
_IS_OBJECT = "the record refers to a large object, which a pipe does not decode"
_KEEPS_DELETED = f"rows with {SOFT_DELETE} stay in the table; to delete them, rebuild the pipe with the format debezium"
_FIRST_EVENTS = 500  # these are decoded three times: for the key, for the new table, and for its rows
_SCHEMA_ATTEMPTS = 3  # other writers may add conflicting columns
_DECODED_BYTES = 32 << 20  # the size limit of a decoded batch, not counting its text


class _DecodeOutcome(NamedTuple):
    """A decoded batch, what it adds to the pipe's notes and warnings, and what to log once it is committed."""

    decoded: DecodedBatch
    notes: dict[str, Any]
    warnings: list[str]
    log_messages: list[str]


class _StoppingRecord(NamedTuple):
    """The source record at which a pipe stops, and why."""

    partition: int
    offset: int
    reason: str


class _TargetColumns(NamedTuple):
    """The columns that were declared, and those to decode, for one version of the target's schema."""

    version: tuple[str, int] | None  # the target's ID and schema version, or None before it exists
    declared_schema: pa.Schema
    columns_to_decode: pa.Schema  # all except the `SOURCE_COLUMNS`


class PipeWorker:
    """Decodes and commits the batches of one pipe.

    `progress` is what this process last saw in the catalog. Every change raises PipeConflict if that is out of date.
    """

    def __init__(self, context: Context, pipe: PipeRow, registry_wait_s: float | None) -> None:
        self._context = context
        self.pipe = pipe
        self._settings = pipe.settings
        self.progress: dict[int, PipeProgress] = {}
        self._decoder = Decoder(self._settings, rescue=self._settings.on_error == "rescue", wait_s=registry_wait_s)
        self._target_handle: Topic | None = None  # the target, until its settings or schema change
        self._columns: _TargetColumns | None = None
        self._creation_warnings: list[str] = []  # from choosing the columns of a new target, which happens only once
        self._mirror = Mirror(self._settings, registry_wait_s) if self._settings.is_mirror else None
        self._placeholder = Placeholder(self._settings.placeholder)
        self._dead_letter_keys = DeadLetterKeys(with_ids=bool(self._mirror and self._settings.registry))
        # A rebuild or retry must choose the same columns as the table's pipe.
        if self._settings.format in (PROTOBUF, "avro"):
            for other in (*PipeCatalog(context.catalog.driver).all(), pipe):
                if other.settings.target == self._settings.target:
                    self._decoder.field_names |= other.notes.get("fields", {})
                    self._decoder.avro_aliases.update(map(Alias._make, other.notes.get("aliases", ())))

    def progress_in(self, partition: int) -> PipeProgress:
        """Returns the pipe's progress in a partition of its source."""
        return self.progress.get(partition, PipeProgress())

    def stop_pipe(self, problem: str) -> None:
        """Stops the pipe at its present positions."""
        self.move({}, problem)

    def move(
        self,
        new_progress: Mapping[int, PipeProgress],
        problem: str | None = None,
        skipped_partitions: Collection[int] = (),
    ) -> None:
        """Changes the progress without writing records. With a `problem`, it stops the pipe.

        The `skipped_partitions` move past lost records.
        """
        old_progress = {partition: self.progress_in(partition) for partition in new_progress}
        move = PipeMove(self.pipe, old_progress, new_progress, problem)
        if skipped_partitions and self._mirror:
            target = self._open_target()
            target_end_offsets = [offsets.end for offsets in target.offsets()] if target else []
            new_losses = {
                str(partition): (new_progress[partition].offset, target_end_offsets) for partition in skipped_partitions
            }
            losses = self.pipe.notes.get(gaps.LOST, {}) | new_losses
            move = replace(move, notes=self.pipe.notes | {gaps.LOST: losses})
        PipeCatalog(self._context.catalog.driver).move(move)
        self._apply_move(move)

    def _apply_move(self, move: PipeMove) -> None:
        """Applies a committed move to this worker's copy of the pipe and its progress."""
        self.progress |= move.after
        self.pipe = self.pipe._replace(target_id=move.target_id or self.pipe.target_id)
        if move.notes is not None:
            self.pipe = self.pipe.with_notes(move.notes)
        if move.problem is not None:
            self.pipe = self.pipe._replace(state="stopped", problem=move.problem)

    def write(self, batch: SourceBatch) -> None:
        """Decodes and commits a batch of source records, in pieces if necessary, until a record stops the pipe."""
        records = targets.with_source_columns(_without_redacted(batch.records), self._settings.source)
        refusals = {_position_at(records, index): _IS_OBJECT for index in targets.large_objects(records)}
        conflicts = 0
        max_records = len(records)
        while True:
            try:
                starts_mirror = self._mirror and self.pipe.target_id is None and self.pipe.partitions == 1
                limit = _FIRST_EVENTS if starts_mirror else max_records
                size = min(limit, len(records))
                head = SourceBatch(records, batch.end_positions).first(size)
                if not self._try_commit(head, refusals):
                    continue
                records = records.slice(size)
                conflicts = 0
                if not len(records) or self.pipe.state != "running":
                    decoder = self._mirror or self._decoder
                    decoder.end_batch()
                    return
            except DecodedBatchTooLarge as error:
                max_records = error.count
            except SchemaMismatch:
                conflicts += 1
                if conflicts == _SCHEMA_ATTEMPTS:
                    raise

    def _open_target(self) -> Topic | None:
        """Returns the topic that takes the rows, or None if it has yet to be created.

        If someone has meanwhile created the target with a key, a pipe without a key adopts it. This method then saves
        the new settings and raises PipeConflict, so that the runner reloads the pipe and tries again.
        """
        context = self._context
        pipe = self.pipe
        if pipe.target_id is None:
            if pipe.rebuild:
                return None
            row = context.catalog.topic(self._settings.target)
            if row is None:
                return None
            targets.check_target(context, self._settings, row)
            key = row.settings.key
            if key and not self._settings.key:
                PipeCatalog(context.catalog.driver).set_settings(pipe, replace(self._settings, key=key))
                raise PipeConflict
        else:
            row = context.catalog.topic_by_id(pipe.target_id)
        if row is None:
            raise InvalidArgument(pipe.deleted_target_problem)
        if self._target_handle is None or self._target_handle.row != row:
            self._target_handle = open_topic(context, row)
        return self._target_handle

    def _try_commit(self, batch: SourceBatch, refusals: dict[tuple[int, int], str]) -> bool:
        """Decodes a batch and commits it. Returns False if the caller must try the same batch again.

        A retry is needed after creating the target or adding to `refusals`. That dictionary maps the partition and
        offset of each record that must not become a row to the reason.
        """
        target = self._open_target()
        batch, stop, outcome = self._decode_until_stop(batch, target, refusals)
        decoded = outcome.decoded
        records = batch.records
        # Debezium sends a change of key as two events, and with several partitions the other event may be in the next
        # batch. So commit the records before the stop and read again. Only a batch's first record stops such a pipe.
        must_read_again = bool(stop and self._mirror and self.pipe.partitions != 1 and len(records))
        if must_read_again:
            stop = None
        # `row_sources` has the source record of each row.
        if self._mirror:  # its last column has the headers to store, which replace those of the records
            row_sources = records.drop_columns(["value", "_headers"]).take(decoded.indices)
            row_sources = row_sources.append_column("_headers", decoded.columns[-1])
            decoded = decoded._replace(schema=pa.schema(list(decoded.schema)[:-1]), columns=decoded.columns[:-1])
        else:
            row_sources = _take_ascending(records, decoded.indices)
        if len(row_sources) and not self._prepare_target(target, decoded, row_sources):
            self._creation_warnings = outcome.warnings
            return False
        has_unused_records = len(row_sources) + len(decoded.rejected) < len(records)
        if has_unused_records and not (self._mirror and target):
            decoded.rejected.update(self._deletes_to_keep(records, decoded))
        rejects = records.take(pa.array(decoded.rejected, pa.int64())) if decoded.rejected else records.slice(0, 0)
        move = self._plan_move(batch, stop, row_sources, rejects, target)
        if decoded.rejected and not self.pipe.rebuild:
            move = replace(move, dead_letters_at=self._context.now_us())
        if outcome.notes or outcome.warnings:
            notes = add_warnings(self.pipe.notes | outcome.notes, outcome.warnings)
            if notes != self.pipe.notes:
                move = replace(move, notes=notes)
        if self._settings.on_error == "rescue":
            rescued_column = decoded.columns[decoded.schema.names.index(RESCUED.name)]
            move = replace(move, rescued_rows=len(row_sources) - rescued_column.null_count)
        stage = staging.EngineStage(self._context, inline_bytes=staging.INLINE_BYTES)
        with stage:
            if (
                target is not None
                and len(row_sources)
                and not _stage_rows(stage, target, decoded, row_sources, refusals)
            ):
                return False
            keep_objects = None
            if decoded.rejected:
                keep_objects = self._stage_dead_letters(stage, records, decoded.rejected)

            def in_same_transaction(tx: Statements, positions: Positions) -> None:
                move.apply(tx)
                if keep_objects is not None:
                    keep_objects(tx, positions)

            staged_files = stage.finish()
            if staged_files:
                staging.commit(self._context, CommitRequest(staged_files), in_same_transaction, self.pipe.scope)
            else:
                PipeCatalog(self._context.catalog.driver).move(move)
        self._apply_move(move)
        for message in outcome.log_messages:
            log.warning("pipe %r: %s", self.pipe.visible_name, message)
        if must_read_again:
            raise PipeConflict
        return True

    def _decode_until_stop(
        self, batch: SourceBatch, target: Topic | None, refusals: dict[tuple[int, int], str]
    ) -> tuple[SourceBatch, _StoppingRecord | None, _DecodeOutcome]:
        """Decodes a batch up to any record that stops the pipe. Returns that prefix, that record and the outcome."""
        decode = self._decode_events if self._mirror else self._decode
        stop = None
        while True:
            records = batch.records
            try:
                outcome = decode(records, target, _reasons_by_index(records, refusals))
            except BlockingEvent as error:
                misfits = {error.index: error.reason}
                index = self._first_misfit(records, misfits)
                if index is None:  # the event may be skipped, so it becomes a dead letter
                    refusals[_position_at(records, error.index)] = error.reason
                    continue
            else:
                misfits = outcome.decoded.rejected if self._settings.on_rejection == "stop" else {}
                index = self._first_misfit(records, misfits)
                if index is None:
                    return batch, stop, outcome
            partition, offset = _position_at(records, index)
            stop = _StoppingRecord(partition, offset, reason=misfits[index])
            batch = batch.first(index)  # decodes again, so that the later records add no columns

    def _prepare_target(self, target: Topic | None, decoded: DecodedBatch, row_sources: pa.RecordBatch) -> bool:
        """Creates or adjusts the target for the decoded rows, and returns whether they can be written as they are.

        Returns False after creating the target. Raises PipeConflict after replacing a provisional type.
        """
        context = self._context
        if target is None:
            if self.pipe.rebuild:
                draft = rebuild.create_draft(context, self.pipe, decoded.schema)
                self.pipe = self.pipe._replace(target_id=draft.id)
            else:
                targets.create_target(context, self._settings, decoded.schema, self._source_row())
            return False
        is_first = not any(progress.rows for progress in self.progress.values())
        if not is_first and decoded.schema.equals(target.schema, check_metadata=True):
            return True
        new_types = find_replacements(target.schema or (), decoded.schema)
        if new_types:
            replace_types(context, target, new_types)
            raise PipeConflict
        if not self._mirror and (is_first or not can_represent_fields(target.schema or (), decoded.schema)):
            targets.compress_if_sparse(context, target, decoded.schema, row_sources["value"])
        return True

    def _deletes_to_keep(self, records: pa.RecordBatch, decoded: DecodedBatch) -> dict[int, str]:
        """Returns the deletes that found no row but must follow a dead letter of their key, as reasons by index."""
        if not (decoded.rejected or self._may_have_dead_letters()):
            return {}
        is_original = pc.equal(records[SOURCE_TOPIC], self._settings.source)  # a retried row may be superseded
        candidates = pc.indices_nonzero(pc.or_(is_original, records["value"].is_null())).to_pylist()
        unused_indices = set(candidates).difference(decoded.indices.to_pylist(), decoded.rejected)
        return self._dead_letter_keys.deletes_to_keep(
            self._dead_letter_topic(), records, unused_indices, decoded.rejected
        )

    def _may_have_dead_letters(self) -> bool:
        return bool(self.pipe.rebuild or self._context.catalog.topic(str(self._settings.dead_letter)))

    def _dead_letter_topic(self) -> Topic:
        """Opens the dead-letter topic, creating it if necessary. A rebuild uses its own draft."""
        context = self._context
        if self.pipe.rebuild:
            return open_topic(context, context.topic_row(self.pipe.rebuild.dead_id))
        return open_topic(context, targets.dead_letter_topic(context, self._settings, self._source_row()))

    def _columns_of(self, target: Topic | None) -> _TargetColumns:
        """Returns the declared columns and those to decode, which are cached until the target's schema changes."""
        settings = self._settings
        version = None if target is None else (target.id, target.schema_version)
        if self._columns is None or self._columns.version != version:
            if target is None:
                declared_schema = targets.declared_columns(settings)
            else:
                declared_schema = targets.columns_declared_in(self._context, settings, target.id)
            # Decode all columns except the `SOURCE_COLUMNS`. Undeclared timestamps count as inferred.
            columns_to_decode = targets.with_inferred_times(
                targets.columns_to_decode(settings, target), declared_schema
            )
            self._columns = _TargetColumns(version, declared_schema, columns_to_decode)
        return self._columns

    def _columns_before_rebuild(self) -> pa.Schema:
        if not (self.pipe.rebuild and self._settings.registry):
            return NO_COLUMNS
        row = self._context.catalog.topic(self._settings.target)
        return NO_COLUMNS if row is None or row.schema is None else row.schema

    def _source_row(self) -> TopicRow:
        return self._context.topic_row(self.pipe.source_id)

    def _decode_events(
        self, records: pa.RecordBatch, target: Topic | None, rejections: Mapping[int, str]
    ) -> _DecodeOutcome:
        """Decodes Debezium's change events. Raises PipeConflict after giving the pipe the key of its first event."""
        assert self._mirror is not None
        pipes = [self.pipe]
        if target and pc.not_equal(records[SOURCE_TOPIC], self._settings.source).true_count:  # retried dead letters
            pipes += [pipe for pipe in PipeCatalog(self._context.catalog.driver).all() if pipe.target_id == target.id]
        rows, key, state, warnings, log_messages = self._mirror.decode(
            records,
            rejections,
            target,
            self._columns_of(target).declared_schema,
            self.pipe.notes,
            is_ordered=self.pipe.partitions == 1,
            read_dead_letter_positions=self._read_dead_letter_positions,
            losses={pipe.settings.source: pipe.notes[gaps.LOST] for pipe in pipes if gaps.LOST in pipe.notes},
        )
        if key and not self._settings.key:
            PipeCatalog(self._context.catalog.driver).set_settings(self.pipe, replace(self._settings, key=key))
            raise PipeConflict
        if target is not None:
            rows = without_superseded(self._context, target, rows, records, self._settings.source)
        return _DecodeOutcome(rows, state, warnings, log_messages)

    def _read_dead_letter_positions(self) -> Mapping[bytes | None, tuple[int, int]]:
        """Returns the source partition and offset of each key's last dead letter."""
        if not self._may_have_dead_letters():
            return {}
        return self._dead_letter_keys.latest_positions(self._dead_letter_topic())

    def _decode(self, records: pa.RecordBatch, target: Topic | None, rejections: Mapping[int, str]) -> _DecodeOutcome:
        """Decodes JSON, Avro or Protobuf into rows with the `SOURCE_COLUMNS`. Records in `rejections` give no row."""
        settings = self._settings
        if target is None:
            key = settings.key
            sequence_by = settings.sequence_by
        else:
            key = target.key or ()
            sequence_by = target.config.sequence_by
        _, declared_schema, columns_to_decode = self._columns_of(target)
        rules = TableRules(key, sequence_by, declared_schema, self._columns_before_rebuild())
        topics = records[SOURCE_TOPIC]
        decode = functools.partial(
            self._decoder.decode, records["value"], topics=topics, headers=records["_headers"], max_bytes=_DECODED_BYTES
        )
        decoded = decode(columns_to_decode, rules, records["_key"])
        if target is None and sequence_by:
            numeric_schema = targets.with_numeric_sequence(decoded, sequence_by, columns_to_decode)
            if numeric_schema:
                decoded = decode(numeric_schema, rules, records["_key"])
        warnings = [*self._creation_warnings, *decoded.warnings]
        if key:
            decoded = without_placeholders(decoded, self._placeholder)
        source_columns = _take_ascending(records.select(SOURCE_COLUMNS.names), decoded.indices).columns
        decoded = decoded._replace(
            schema=pa.schema([*decoded.schema, *SOURCE_COLUMNS]), columns=decoded.columns + source_columns
        )
        if target is not None:
            decoded = without_superseded(self._context, target, decoded, records, settings.source)
        if sequence_by is not None and len(decoded.indices):
            decoded = targets.require_sequence(decoded, key, sequence_by, target)
        if rejections:
            is_rejected = pc.is_in(decoded.indices, pa.array(rejections, pa.int64()))
            decoded = decoded.filter_rows(pc.invert(is_rejected), reason=None)
            decoded = decoded._replace(rejected={**decoded.rejected, **rejections})
        if key and SOFT_DELETE in decoded.schema.names:
            warnings.append(_KEEPS_DELETED)
        if warnings:
            warnings = unseen_warnings(self.pipe.notes, warnings)
        return _DecodeOutcome(decoded, self._field_name_state(), warnings, log_messages=warnings)

    def _field_name_state(self) -> dict[str, Any]:
        """Returns the notes that let renamed Protobuf and Avro fields keep their columns."""
        notes: dict[str, Any] = {}
        if self._decoder.field_names:
            notes["fields"] = dict(self._decoder.field_names)
        if self._decoder.avro_aliases:
            notes["aliases"] = sorted(map(list, self._decoder.avro_aliases))
        return notes

    def _first_misfit(self, records: pa.RecordBatch, rejections: Mapping[int, str]) -> int | None:
        """The index of the first rejected record that may not be skipped."""
        misfits = [index for index in sorted(rejections) if not self._may_skip(*_position_at(records, index))]
        if misfits and self.pipe.rebuild:
            skip_flags = rebuild.were_skipped(self._context, self.pipe, records.take(misfits))
            misfits = [index for index, was_skipped in zip(misfits, skip_flags, strict=True) if not was_skipped]
        return misfits[0] if misfits else None

    def _may_skip(self, partition: int, offset: int) -> bool:
        """Returns whether the user has told the pipe to skip the record at this position."""
        progress = self.progress_in(partition)
        return progress.blocked == MAY_SKIP and progress.offset == offset

    def _plan_move(
        self,
        batch: SourceBatch,
        stop: _StoppingRecord | None,
        row_sources: pa.RecordBatch,
        rejects: pa.RecordBatch,
        target: Topic | None,
    ) -> PipeMove:
        """Returns the move for a batch in which `row_sources` became rows, and `rejects` dead letters."""
        row_counts = count_by_partition(row_sources)
        reject_counts = count_by_partition(rejects)
        old_progress = {partition: self.progress_in(partition) for partition in batch.end_positions}
        new_progress = {}
        for partition, (offset, lineage) in batch.end_positions.items():
            if stop is not None and partition == stop.partition:
                blocked = BLOCKED
            elif self._may_skip(partition, offset):
                blocked = MAY_SKIP
            else:
                blocked = 0
            new_progress[partition] = PipeProgress(
                offset=offset,
                lineage=lineage,
                rows=old_progress[partition].rows + row_counts[partition],
                dead=old_progress[partition].dead + reject_counts[partition],
                blocked=blocked,
            )
        problem = None if stop is None else f"partition {stop.partition}, offset {stop.offset}: {stop.reason}"
        target_id = None if target is None else target.id
        return PipeMove(self.pipe, old_progress, new_progress, problem, target_id)

    def _stage_dead_letters(
        self, stage: Stage, records: pa.RecordBatch, rejections: Mapping[int, str]
    ) -> Callable[[Statements, Positions], None] | None:
        """Stages the rejected records as dead letters.

        If any refers to a large object, returns a function that the commit must call to keep those objects.
        """
        topic = self._dead_letter_topic()
        record_source(self._context, self._source_row(), topic.row)
        columns = targets.dead_letter_columns(records, rejections, self.pipe.visible_name)
        if topic.config.timestamps != "producer":
            del columns["timestamp"]
        stage.write(topic, pa.table(columns), partition=0)
        objects = targets.large_objects(records)
        digests = [objects.get(index) for index in sorted(rejections)]
        now = self._context.now_us()

        def keep_objects(tx: Statements, positions: Positions) -> None:
            first_offset, _ = positions[topic.name][0]  # all dead letters are in partition 0
            copy_references(tx, self.pipe.source_id, topic.id, 0, first_offset, digests, now)

        return keep_objects if any(digests) else None


def _take_ascending(records: pa.RecordBatch, indices: pa.Array) -> pa.RecordBatch:
    """Returns the records at some ascending indices, without a copy if that is all of them."""
    return records if len(indices) == len(records) else records.take(indices)


def _without_redacted(records: pa.RecordBatch) -> pa.RecordBatch:
    """Leaves out redacted records, which have no value, key or headers."""
    if not records["value"].null_count:
        return records
    has_value_or_key = pc.or_(records["value"].is_valid(), records["_key"].is_valid())
    return records.filter(pc.or_(has_value_or_key, records["_headers"].is_valid()))


def _stage_rows(
    stage: staging.EngineStage,
    target: Topic,
    decoded: DecodedBatch,
    records: pa.RecordBatch,
    refusals: dict[tuple[int, int], str],
) -> bool:
    """Stages the decoded rows. If one is too large, adds its record to `refusals` and returns False.

    Without a declared key, rows keep their record's key and partition, and so their order.
    """
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    # The number of rows for each partition. With None as the partition, the declared key chooses it.
    runs: Mapping[Any, int] = {None: len(table)}
    if not target.key:
        partitions = records["_partition"]
        runs = count_by_partition(records)
        if max(runs) >= target.partitions:
            # The target has fewer partitions than the source, so take `partitions % width`.
            width = pa.scalar(target.partitions, partitions.type)
            partitions = pc.subtract(partitions, pc.multiply(pc.divide(partitions, width), width))
            runs = count_by_partition(pa.record_batch({"_partition": partitions}))
        if len(runs) > 1:
            order = pc.sort_indices(partitions)
            table = table.take(order)
            records = records.drop_columns("value").take(order)
    metadata_columns = {"headers": records["_headers"]}
    if not target.key:
        metadata_columns["keys"] = records["_key"]
    if target.config.timestamps == "producer":
        metadata_columns["timestamps"] = records["_timestamp"]
    stage.use(target)
    start = 0
    for partition, count in sorted(runs.items()):
        try:
            stage.write(
                target,
                table.slice(start, count),
                partition=partition,
                merge_schema=True,
                **{name: column.slice(start, count) for name, column in metadata_columns.items()},
            )
        except RecordTooLarge as error:
            index = start + error.details.get("record", 0)
            refusals[_position_at(records, index)] = reason_of(error)
            return False
        start += count
    return True


def _reasons_by_index(records: pa.RecordBatch, reasons: Mapping[tuple[int, int], str]) -> dict[int, str]:
    """Converts reasons by partition and offset to reasons by index in `records`."""
    if not reasons:
        return {}
    positions = zip(records["_partition"].to_pylist(), records["_offset"].to_pylist(), strict=True)
    return {index: reasons[position] for index, position in enumerate(positions) if position in reasons}


def _position_at(records: pa.RecordBatch, index: int) -> tuple[int, int]:
    return records["_partition"][index].as_py(), records["_offset"][index].as_py()
