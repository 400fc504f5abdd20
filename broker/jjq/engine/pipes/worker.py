"""Decodes a batch of one pipe, and commits its rows, dead letters, new columns and positions together."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

import pyarrow as pa

from jjq.api.stage import CommitRequest, Stage
from jjq.api.topic import Topic
from jjq.catalog.objects import copy_references
from jjq.catalog.pipes import BLOCKED, MAY_SKIP, Move, PipeCatalog, PipeRow, Progress
from jjq.catalog.rows import Positions, Statements
from jjq.columns import compute as pc
from jjq.decoding.decoder import Decoder
from jjq.decoding.rows import SOURCE, Decoded
from jjq.decoding.values import reason_of
from jjq.engine.pipes import target as targets
from jjq.engine.topic_log import open_topic
from jjq.engine.write import staging
from jjq.errors import InvalidArgument, RecordTooLarge, SchemaMismatch
from jjq.model import Place, TopicRow
from jjq.storage.context import Context

METADATA = ("_partition", "_offset", "_timestamp", "_key", "_headers")
_IS_OBJECT = "the record refers to a large object, which a pipe does not decode"
_SCHEMA_ATTEMPTS = 3  # other writers may add conflicting columns


class Worker:
    """`progress` is what this process last saw. Every change raises Overtaken if that is out of date."""

    def __init__(self, context: Context, pipe: PipeRow, registry_wait_s: float | None) -> None:
        self._context, self.pipe, self._settings = context, pipe, pipe.settings
        self.progress: dict[int, Progress] = {}
        self._decoder = Decoder(self._settings, wait_s=registry_wait_s)

    def at(self, partition: int) -> Progress:
        return self.progress.get(partition, Progress())

    def move(self, after: Mapping[int, Progress], problem: str | None = None) -> None:
        """Changes the progress without writing records. With a `problem`, it stops the pipe."""
        move = Move(self.pipe, {each: self.at(each) for each in after}, after, problem)
        PipeCatalog(self._context.catalog.driver).move(move)
        self._moved(move)

    def _moved(self, move: Move) -> None:
        self.progress |= move.after
        self.pipe = self.pipe._replace(target_id=move.target_id or self.pipe.target_id)
        if move.problem is not None:
            self.pipe = self.pipe._replace(state="stopped", problem=move.problem)

    def write(self, records: pa.RecordBatch, ends: Mapping[int, Place]) -> None:
        """Commits the records, which have a value and `METADATA`, and moves to `ends` or to one that stops the pipe."""
        records = targets.with_origins(records, self._settings.source)
        too_large = {_position(records, index): _IS_OBJECT for index in targets.large_objects(records)}
        conflicts = 0
        while True:
            try:
                if self._attempt(records, ends, too_large):
                    return
            except SchemaMismatch:
                if (conflicts := conflicts + 1) == _SCHEMA_ATTEMPTS:
                    raise

    def _target(self) -> Topic | None:
        context, pipe = self._context, self.pipe
        if pipe.target_id is None:
            if (row := context.catalog.topic(self._settings.target)) is None:
                return None
            targets.check_target(context, self._settings, row)
        elif (row := context.catalog.topic_by_id(pipe.target_id)) is None:
            raise InvalidArgument(
                f"the target {self._settings.target!r} was deleted; to rebuild it, delete the pipe and create it again"
            )
        return open_topic(context, row)

    def _attempt(
        self, records: pa.RecordBatch, ends: Mapping[int, Place], too_large: dict[tuple[int, int], str]
    ) -> bool:
        """Returns False if it must be repeated, having created the target or added to `too_large`."""
        target, stops = self._target(), dict[int, tuple[int, str]]()
        keyed = bool(self._settings.key if target is None else target.key)
        if keyed:
            records = targets.in_time_order(records)
        while True:
            decoded = self._decode(records, target, too_large)
            if (self._settings.on_error or ("stop" if keyed else "dead_letter")) != "stop":
                break
            if not (found := self._first_misfits(records, decoded.rejected)):
                break
            stops |= found  # decodes again, so that the later records add no columns
            limits = pa.array([stops.get(p, ends.get(p, (0,)))[0] for p in range(max(ends) + 1)], pa.int64())
            records = records.filter(pc.less(records["_offset"], limits.take(records["_partition"])))
        kept = records if len(decoded.indices) == len(records) else records.take(decoded.indices)
        if target is None and len(kept):
            targets.create_target(self._context, self._settings, decoded.schema, self._source())
            return False
        move = self._move(ends, stops, kept, records.take(pa.array(decoded.rejected, pa.int64())), target)
        with staging.EngineStage(self._context, inline_bytes=staging.INLINE_BYTES) as stage:
            if target is not None and len(kept) and not _stage_rows(stage, target, decoded, kept, too_large):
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
        return True

    def _source(self) -> TopicRow:
        return self._context.topic_row(self.pipe.source_id)

    def _decode(
        self, records: pa.RecordBatch, target: Topic | None, too_large: Mapping[tuple[int, int], str]
    ) -> Decoded:
        settings = self._settings
        schema = targets.declared_columns(settings) if target is None else target.schema
        key = settings.key if target is None else target.key or ()
        sequence_by = settings.sequence_by if target is None else target.config.sequence_by
        own = pa.schema([field for field in schema or () if field.name not in SOURCE.names])
        decoded = self._decoder.decode(records["value"], own, key, records["_key"])
        if target is None and sequence_by and (numeric := targets.with_numeric_sequence(decoded, sequence_by, own)):
            decoded = self._decoder.decode(records["value"], numeric, key, records["_key"])
        origins = [records[name].take(decoded.indices) for name in SOURCE.names]
        decoded = decoded._replace(schema=pa.schema([*decoded.schema, *SOURCE]), columns=decoded.columns + origins)
        if sequence_by is not None and len(decoded.indices):
            decoded = targets.sequenced(decoded, key, sequence_by, target)
        if too_large:
            positions = zip(records["_partition"].to_pylist(), records["_offset"].to_pylist(), strict=True)
            refused = {index: too_large[each] for index, each in enumerate(positions) if each in too_large}
            decoded = decoded.only(pc.invert(pc.is_in(decoded.indices, pa.array(refused, pa.int64()))), None)
            decoded = decoded._replace(rejected=decoded.rejected | refused)
        return decoded

    def _first_misfits(self, records: pa.RecordBatch, rejected: Mapping[int, str]) -> dict[int, tuple[int, str]]:
        """The offset and reason of each partition's first rejected record, other than one that it may skip."""
        found: dict[int, tuple[int, str]] = {}
        for index in sorted(rejected):
            partition, offset = _position(records, index)
            if (self.at(partition).blocked, self.at(partition).offset) != (MAY_SKIP, offset):
                found.setdefault(partition, (offset, rejected[index]))
        return found

    def _move(
        self,
        ends: Mapping[int, Place],
        stops: Mapping[int, tuple[int, str]],
        kept: pa.RecordBatch,
        dead: pa.RecordBatch,
        target: Topic | None,
    ) -> Move:
        rows, letters = _counts(kept), _counts(dead)
        first = min(stops, default=None)  # only the record that the problem names may be skipped
        before, after = {each: self.at(each) for each in ends}, {}
        for partition, (offset, lineage) in ends.items():
            totals = before[partition].rows + rows[partition], before[partition].dead + letters[partition]
            blocked = BLOCKED if partition == first else 0
            after[partition] = Progress(stops.get(partition, (offset,))[0], lineage, *totals, blocked)
        problem = None if first is None else f"partition {first}, offset {stops[first][0]}: {stops[first][1]}"
        return Move(self.pipe, before, after, problem, None if target is None else target.id)

    def _stage_letters(
        self, stage: Stage, records: pa.RecordBatch, rejected: Mapping[int, str]
    ) -> Callable[[Statements, Positions], None] | None:
        """Returns what the commit must do to keep the letters' large objects, if they have any."""
        dead = open_topic(self._context, targets.dead_letter_topic(self._context, self._settings, self._source()))
        letters = targets.dead_letters(records, rejected, self.pipe.name)
        if dead.config.timestamps != "producer":
            del letters["timestamp"]
        stage.write(dead, pa.table(letters), partition=0)
        digests, now = list(map(targets.large_objects(records).get, sorted(rejected))), self._context.now_us()

        def keep_objects(tx: Statements, positions: Positions) -> None:
            copy_references(tx, self.pipe.source_id, dead.id, 0, positions[dead.name][0][0], digests, now)

        return keep_objects if any(digests) else None


def _stage_rows(
    stage: Stage,
    target: Topic,
    decoded: Decoded,
    records: pa.RecordBatch,
    too_large: dict[tuple[int, int], str],
) -> bool:
    """Without a declared key, rows keep their record's key and partition, and so their order."""
    table = pa.Table.from_arrays(decoded.columns, schema=decoded.schema)
    extra = {"headers": records["_headers"]} | ({} if target.key else {"keys": records["_key"]})
    if target.config.timestamps == "producer":
        extra["timestamps"] = records["_timestamp"]
    runs = {None: len(table)} if target.key else _counts(records)  # a partition's records are adjacent
    start = 0
    for partition, count in runs.items():
        try:
            stage.write(
                target,
                table.slice(start, count),
                partition=None if partition is None else partition % target.partitions,
                merge_schema=True,
                **{name: column.slice(start, count) for name, column in extra.items()},
            )
        except RecordTooLarge as error:
            too_large[_position(records, start + error.details.get("record", 0))] = reason_of(error)
            return False
        start += count
    return True


def _position(records: pa.RecordBatch, index: int) -> tuple[int, int]:
    return records["_partition"][index].as_py(), records["_offset"][index].as_py()


def _counts(records: pa.RecordBatch) -> Counter[int]:
    """By partition, in order of appearance."""
    return Counter({each["values"]: each["counts"] for each in pc.value_counts(records["_partition"]).to_pylist()})
