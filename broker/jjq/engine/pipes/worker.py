"""Decodes a batch of one pipe, and commits its rows, dead letters, new columns and positions together."""

from __future__ import annotations

import functools
import logging
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.stage import CommitRequest, Stage
from jjq.api.topic import Topic
from jjq.catalog.objects import copy_references
from jjq.catalog.pipes import BLOCKED, MAY_SKIP, Move, Overtaken, PipeCatalog, PipeRow, Progress
from jjq.catalog.rows import Positions, Statements
from jjq.columns import compute as pc
from jjq.columns.evolution import holds_fields
from jjq.columns.provisional import replacements
from jjq.debezium.placeholder import Placeholder
from jjq.debezium.records import SOFT_DELETE
from jjq.decoding.decoder import Decoder
from jjq.decoding.names import RESCUED, SOURCE, Rules
from jjq.decoding.rows import Decoded
from jjq.decoding.sizes import TooLarge
from jjq.decoding.values import reason_of
from jjq.engine.channels.dead_letter_topics import record_source
from jjq.engine.pipes import gaps, rebuild
from jjq.engine.pipes import target as targets
from jjq.engine.pipes.mirror import Blocked, Mirror, without_placeholders
from jjq.engine.pipes.order import Batch, counts
from jjq.engine.pipes.retries import LetterKeys, without_superseded
from jjq.engine.pipes.stored import replace_types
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
_MAX_WARNINGS = 50  # further ones are only logged
_SCHEMA_ATTEMPTS = 3  # other writers may add conflicting columns
_DECODED_BYTES = 32 << 20  # the size limit of a decoded batch, not counting its text


class _Result(NamedTuple):
    """A decoded batch, what it adds to the pipe's notes, and what to log once it is committed."""

    decoded: Decoded
    notes: dict[str, Any]
    warnings: list[str]


class _Columns(NamedTuple):
    """The columns that were declared, and those to decode, for one version of the target's schema."""

    version: tuple[str, int] | None  # with the topic's ID
    declared: pa.Schema
    own: pa.Schema


class Worker:
    """`progress` is what this process last saw. Every change raises Overtaken if that is out of date."""

    def __init__(self, context: Context, pipe: PipeRow, registry_wait_s: float | None) -> None:
        self._context = context
        self.pipe = pipe
        self._settings = pipe.settings
        self.progress: dict[int, Progress] = {}
        self._decoder = Decoder(self._settings, rescue=self._settings.on_error == "rescue", wait_s=registry_wait_s)
        self._opened: Topic | None = None  # the target, until its settings or schema change
        self._columns: _Columns | None = None
        self._mirror = Mirror(self._settings, registry_wait_s) if self._settings.mirrors else None
        self._placeholder = Placeholder(self._settings.placeholder)
        self._letter_keys = LetterKeys(bool(self._mirror and self._settings.registry))
        if self._settings.format == PROTOBUF:  # a rebuild or retry must choose the same columns as the table's pipe
            for other in (*PipeCatalog(context.catalog.driver).all(), pipe):
                if other.settings.target == self._settings.target:
                    self._decoder.field_names |= other.notes.get("fields", {})

    def at(self, partition: int) -> Progress:
        return self.progress.get(partition, Progress())

    def move(self, after: Mapping[int, Progress], problem: str | None = None, skipped: Collection[int] = ()) -> None:
        """Changes the progress without writing records. With a `problem`, it stops the pipe.

        The `skipped` partitions move past lost records.
        """
        move = Move(self.pipe, {each: self.at(each) for each in after}, after, problem)
        if skipped and self._mirror:
            ends = [each.end for each in target.offsets()] if (target := self._target()) else []
            lost = self.pipe.notes.get(gaps.LOST, {}) | {str(each): (after[each].offset, ends) for each in skipped}
            move = replace(move, notes=self.pipe.notes | {gaps.LOST: lost})
        PipeCatalog(self._context.catalog.driver).move(move)
        self._moved(move)

    def _moved(self, move: Move) -> None:
        self.progress |= move.after
        self.pipe = self.pipe._replace(target_id=move.target_id or self.pipe.target_id)
        if move.notes is not None:
            self.pipe = self.pipe.with_notes(move.notes)
        if move.problem is not None:
            self.pipe = self.pipe._replace(state="stopped", problem=move.problem)

    def write(self, batch: Batch) -> None:
        """Commits the records, which have a value and `METADATA`, up to the first that stops the pipe."""
        records = targets.with_origins(_without_redacted(batch.records), self._settings.source)
        refused = {_position(records, index): _IS_OBJECT for index in targets.large_objects(records)}
        conflicts = 0
        count = len(records)
        while True:
            try:
                is_first = self._mirror and self.pipe.target_id is None and self.pipe.partitions == 1
                size = min(_FIRST_EVENTS if is_first else count, len(records))
                if self._attempt(Batch(records, batch.ends).first(size), refused):
                    records = records.slice(size)
                    conflicts = 0
                    if not len(records) or self.pipe.state != "running":
                        (self._mirror or self._decoder).end_batch()
                        return
            except TooLarge as error:
                count = error.count
            except SchemaMismatch:
                if (conflicts := conflicts + 1) == _SCHEMA_ATTEMPTS:
                    raise

    def _target(self) -> Topic | None:
        context = self._context
        pipe = self.pipe
        if pipe.target_id is None:
            if pipe.rebuild or (row := context.catalog.topic(self._settings.target)) is None:
                return None
            targets.check_target(context, self._settings, row)
            if not self._settings.key and (key := row.config.get("key")):  # created after the pipe
                PipeCatalog(context.catalog.driver).set_settings(pipe, replace(self._settings, key=key))
                raise Overtaken
        elif (row := context.catalog.topic_by_id(pipe.target_id)) is None:
            raise InvalidArgument(
                f"the target {self._settings.target!r} was deleted; `jjq pipe rebuild {pipe.visible_name}` fills it again"
            )
        if self._opened is None or self._opened.row != row:
            self._opened = open_topic(context, row)
        return self._opened

    def _attempt(self, batch: Batch, refused: dict[tuple[int, int], str]) -> bool:
        """Returns False if it must be repeated, having created the target or added to `refused`."""
        target = self._target()
        batch, stop, (decoded, notes, warnings) = self._decode_until_stop(batch, target, refused)
        records = batch.records
        # The other half of a changed key may be in the next batch, so only the first record of a batch stops the pipe.
        if rereads := bool(stop and self._mirror and self.pipe.partitions != 1 and len(records)):
            stop = None
        if self._mirror:
            kept = records.drop_columns(["value", "_headers"]).take(decoded.indices)
            kept = kept.append_column("_headers", decoded.columns[-1])
            decoded = decoded._replace(schema=pa.schema(list(decoded.schema)[:-1]), columns=decoded.columns[:-1])
        else:
            kept = _taken(records, decoded.indices)
        if len(kept) and not self._prepare_target(target, decoded, kept):
            return False
        if len(kept) + len(decoded.rejected) < len(records) and not (self._mirror and target):
            decoded.rejected.update(self._deletes_to_keep(records, decoded))
        dead = records.take(pa.array(decoded.rejected, pa.int64())) if decoded.rejected else records.slice(0, 0)
        move = self._move(batch, stop, kept, dead, target)
        if notes and (notes := self.pipe.notes | notes) != self.pipe.notes:
            move = replace(move, notes=notes)
        if self._settings.on_error == "rescue":
            move = replace(
                move, rescued=len(kept) - decoded.columns[decoded.schema.names.index(RESCUED.name)].null_count
            )
        stage = staging.EngineStage(self._context, inline_bytes=staging.INLINE_BYTES)
        with stage:
            if target is not None and len(kept) and not _stage_rows(stage, target, decoded, kept, refused):
                return False
            keep_objects = self._stage_letters(stage, records, decoded.rejected) if decoded.rejected else None

            def also(tx: Statements, positions: Positions) -> None:
                move.apply(tx)
                if keep_objects is not None:
                    keep_objects(tx, positions)

            if staged := stage.finish():
                staging.commit(self._context, CommitRequest(staged), also, self.pipe.scope)
            else:
                PipeCatalog(self._context.catalog.driver).move(move)
        self._moved(move)
        for warning in warnings:
            log.warning("pipe %r: %s", self.pipe.visible_name, warning)
        if rereads:
            raise Overtaken
        return True

    def _decode_until_stop(
        self, batch: Batch, target: Topic | None, refused: dict[tuple[int, int], str]
    ) -> tuple[Batch, tuple[int, int, str] | None, _Result]:
        """Ends the batch before a record that stops the pipe, and also returns that one's position and reason."""
        stop = None
        while True:
            records = batch.records
            try:
                result = (self._decode_events if self._mirror else self._decode)(
                    records, target, _by_index(records, refused)
                )
            except Blocked as error:
                misfits = {error.index: error.reason}
                if (index := self._first_misfit(records, misfits)) is None:
                    refused[_position(records, error.index)] = error.reason
                    continue
            else:
                misfits = result.decoded.rejected if self._settings.on_rejection == "stop" else {}
                if (index := self._first_misfit(records, misfits)) is None:
                    return batch, stop, result
            stop = *_position(records, index), misfits[index]
            batch = batch.first(index)  # decodes again, so that the later records add no columns

    def _prepare_target(self, target: Topic | None, decoded: Decoded, kept: pa.RecordBatch) -> bool:
        """Returns False after creating the target. Raises Overtaken after replacing a provisional type."""
        context = self._context
        if target is None:
            if self.pipe.rebuild:
                self.pipe = self.pipe._replace(target_id=rebuild.create_draft(context, self.pipe, decoded.schema).id)
            else:
                targets.create_target(context, self._settings, decoded.schema, self._source())
            return False
        is_first = not any(each.rows for each in self.progress.values())
        if not is_first and decoded.schema.equals(target.schema, check_metadata=True):
            return True
        if wanted := replacements(target.schema or (), decoded.schema):
            replace_types(context, target, wanted)
            raise Overtaken
        if not self._mirror and (is_first or not holds_fields(target.schema or (), decoded.schema)):
            targets.compress_if_sparse(context, target, decoded.schema, kept["value"])
        return True

    def _deletes_to_keep(self, records: pa.RecordBatch, decoded: Decoded) -> dict[int, str]:
        if not (decoded.rejected or self._may_have_letters()):
            return {}
        is_original = pc.equal(records[SOURCE.names[0]], self._settings.source)  # a retried row may be superseded
        candidates = pc.indices_nonzero(pc.or_(is_original, records["value"].is_null())).to_pylist()
        unused = set(candidates).difference(decoded.indices.to_pylist(), decoded.rejected)
        return self._letter_keys.deletes_to_keep(self._dead_letter_topic(), records, unused, decoded.rejected)

    def _may_have_letters(self) -> bool:
        return bool(self.pipe.rebuild or self._context.catalog.topic(str(self._settings.dead_letter)))

    def _dead_letter_topic(self) -> Topic:
        context = self._context
        if draft := self.pipe.rebuild:
            return open_topic(context, context.topic_row(draft.dead_id))
        return open_topic(context, targets.dead_letter_topic(context, self._settings, self._source()))

    def _columns_of(self, target: Topic | None) -> _Columns:
        settings = self._settings
        version = None if target is None else (target.id, target.schema_version)
        if self._columns is None or self._columns.version != version:
            if target is None:
                declared = targets.declared_columns(settings)
            else:
                declared = targets.declared_in(self._context, settings, target.id)
            own = targets.with_inferred_times(targets.own_columns(settings, target), declared)
            self._columns = _Columns(version, declared, own)
        return self._columns

    def _source(self) -> TopicRow:
        return self._context.topic_row(self.pipe.source_id)

    def _decode_events(self, records: pa.RecordBatch, target: Topic | None, rejected: Mapping[int, str]) -> _Result:
        """Raises Overtaken after giving the pipe the key of its first event."""
        assert self._mirror is not None
        pipes = [self.pipe]
        if target and pc.not_equal(records[SOURCE.names[0]], self._settings.source).true_count:  # retried letters
            pipes += [each for each in PipeCatalog(self._context.catalog.driver).all() if each.target_id == target.id]
        rows, key, state, warnings = self._mirror.decode(
            records,
            rejected,
            target,
            self._columns_of(target).declared,
            self.pipe.notes,
            is_ordered=self.pipe.partitions == 1,
            letters=lambda: self._letter_keys.latest(self._dead_letter_topic()) if self._may_have_letters() else {},
            losses={each.settings.source: each.notes[gaps.LOST] for each in pipes if gaps.LOST in each.notes},
        )
        if key and not self._settings.key:
            PipeCatalog(self._context.catalog.driver).set_settings(self.pipe, replace(self._settings, key=key))
            raise Overtaken
        if target is not None:
            rows = without_superseded(self._context, target, rows, records, self._settings.source)
        return _Result(rows, state, warnings)

    def _decode(self, records: pa.RecordBatch, target: Topic | None, rejected: Mapping[int, str]) -> _Result:
        settings = self._settings
        key = settings.key if target is None else target.key or ()
        sequence_by = settings.sequence_by if target is None else target.config.sequence_by
        _, declared, own = self._columns_of(target)
        rules = Rules(key, sequence_by, declared)
        topics = records[SOURCE.names[0]]
        decode = functools.partial(
            self._decoder.decode, records["value"], topics=topics, headers=records["_headers"], max_bytes=_DECODED_BYTES
        )
        decoded = decode(own, rules, records["_key"])
        if target is None and sequence_by and (numeric := targets.with_numeric_sequence(decoded, sequence_by, own)):
            decoded = decode(numeric, rules, records["_key"])
        notes, warnings = self._notes(decoded)
        if key:
            decoded = without_placeholders(decoded, self._placeholder)
        origins = _taken(records.select(SOURCE.names), decoded.indices).columns
        decoded = decoded._replace(schema=pa.schema([*decoded.schema, *SOURCE]), columns=decoded.columns + origins)
        if target is not None:
            decoded = without_superseded(self._context, target, decoded, records, settings.source)
        if sequence_by is not None and len(decoded.indices):
            decoded = targets.sequenced(decoded, key, sequence_by, target)
        if rejected:
            decoded = decoded.only(pc.invert(pc.is_in(decoded.indices, pa.array(rejected, pa.int64()))), None)
            decoded = decoded._replace(rejected={**decoded.rejected, **rejected})
        if key and SOFT_DELETE in decoded.schema.names and "warned" not in self.pipe.notes:
            return _Result(decoded, notes | {"warned": True}, [*warnings, _KEEPS_DELETED])
        return _Result(decoded, notes, warnings)

    def _notes(self, decoded: Decoded) -> tuple[dict[str, Any], list[str]]:
        """What the pipe remembers of Protobuf's fields, and the warnings that are new."""
        if not self._decoder.field_names:
            return {}, []
        known = self.pipe.notes.get("warnings", [])
        new = [warning for warning in decoded.warnings if warning not in known][:_MAX_WARNINGS]
        return {"fields": dict(self._decoder.field_names), "warnings": [*known, *new][:_MAX_WARNINGS]}, new

    def _first_misfit(self, records: pa.RecordBatch, rejected: Mapping[int, str]) -> int | None:
        """The index of the first rejected record that may not be skipped."""
        misfits = [index for index in sorted(rejected) if not self._may_skip(*_position(records, index))]
        if misfits and self.pipe.rebuild:
            skipped = rebuild.were_skipped(self._context, self.pipe, records.take(misfits))
            misfits = [index for index, was_skipped in zip(misfits, skipped, strict=True) if not was_skipped]
        return misfits[0] if misfits else None

    def _may_skip(self, partition: int, offset: int) -> bool:
        return (self.at(partition).blocked, self.at(partition).offset) == (MAY_SKIP, offset)

    def _move(
        self,
        batch: Batch,
        stop: tuple[int, int, str] | None,
        kept: pa.RecordBatch,
        dead: pa.RecordBatch,
        target: Topic | None,
    ) -> Move:
        """`stop` has the partition, offset and reason of a record that stops the pipe."""
        rows = counts(kept)
        letters = counts(dead)
        before = {each: self.at(each) for each in batch.ends}
        after = {}
        for partition, (offset, lineage) in batch.ends.items():
            totals = before[partition].rows + rows[partition], before[partition].dead + letters[partition]
            blocked = BLOCKED if stop and partition == stop[0] else MAY_SKIP * self._may_skip(partition, offset)
            after[partition] = Progress(offset, lineage, *totals, blocked)
        problem = None if stop is None else "partition {}, offset {}: {}".format(*stop)
        return Move(self.pipe, before, after, problem, None if target is None else target.id)

    def _stage_letters(
        self, stage: Stage, records: pa.RecordBatch, rejected: Mapping[int, str]
    ) -> Callable[[Statements, Positions], None] | None:
        """Returns what the commit must do to keep the letters' large objects, if they have any."""
        dead = self._dead_letter_topic()
        record_source(self._context, self._source(), dead.row)
        letters = targets.dead_letters(records, rejected, self.pipe.visible_name)
        if dead.config.timestamps != "producer":
            del letters["timestamp"]
        stage.write(dead, pa.table(letters), partition=0)
        digests = list(map(targets.large_objects(records).get, sorted(rejected)))
        now = self._context.now_us()

        def keep_objects(tx: Statements, positions: Positions) -> None:
            copy_references(tx, self.pipe.source_id, dead.id, 0, positions[dead.name][0][0], digests, now)

        return keep_objects if any(digests) else None


def _taken(records: pa.RecordBatch, ascending: pa.Array) -> pa.RecordBatch:
    return records if len(ascending) == len(records) else records.take(ascending)


def _without_redacted(records: pa.RecordBatch) -> pa.RecordBatch:
    if not records["value"].null_count:
        return records
    return records.filter(
        functools.reduce(pc.or_, (records[name].is_valid() for name in ("value", "_key", "_headers")))
    )


def _stage_rows(
    stage: staging.EngineStage,
    target: Topic,
    decoded: Decoded,
    records: pa.RecordBatch,
    refused: dict[tuple[int, int], str],
) -> bool:
    """Without a declared key, rows keep their record's key and partition, and so their order."""
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    runs: Mapping[Any, int] = {None: len(table)}
    if not target.key:
        partitions = records["_partition"]
        runs = counts(records)
        if max(runs) >= target.partitions:
            width = pa.scalar(target.partitions, partitions.type)
            partitions = pc.subtract(partitions, pc.multiply(pc.divide(partitions, width), width))
            runs = counts(pa.record_batch({"_partition": partitions}))
        if len(runs) > 1:
            order = pc.sort_indices(partitions)
            table = table.take(order)
            records = records.drop_columns("value").take(order)
    extra = {"headers": records["_headers"]} | ({} if target.key else {"keys": records["_key"]})
    if target.config.timestamps == "producer":
        extra["timestamps"] = records["_timestamp"]
    stage.use(target)
    start = 0
    for partition, count in sorted(runs.items()):
        try:
            stage.write(
                target,
                table.slice(start, count),
                partition=partition,
                merge_schema=True,
                **{name: column.slice(start, count) for name, column in extra.items()},
            )
        except RecordTooLarge as error:
            refused[_position(records, start + error.details.get("record", 0))] = reason_of(error)
            return False
        start += count
    return True


def _by_index(records: pa.RecordBatch, reasons: Mapping[tuple[int, int], str]) -> dict[int, str]:
    positions = zip(records["_partition"].to_pylist(), records["_offset"].to_pylist(), strict=True) if reasons else ()
    return {index: reasons[each] for index, each in enumerate(positions) if each in reasons}


def _position(records: pa.RecordBatch, index: int) -> tuple[int, int]:
    return records["_partition"][index].as_py(), records["_offset"][index].as_py()
