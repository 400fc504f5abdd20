"""Conditional commits, which fail if one of their keys has changed since their writer read the topic.

The records since the read point are compared with the staged keys before any lock is taken. Under the partition locks,
only the records that arrived during that comparison remain. The staged keys are not read unless they are needed,
and those of a large commit are kept on disk.
In a topic without a key, an overwrite that appends is compared only with other overwrites.
"""

import contextlib
import functools
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.access.objects import digests_in
from jjq.access.read_point import OverwritePoint, ReadPoint, last_emptied
from jjq.access.stage import CommitRequest
from jjq.base.checks import short_repr
from jjq.catalog.objects import copy_references
from jjq.catalog.rows import MAX_OFFSET, Positions, Statements, already_committed_error
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.engine.swaps import overwrites
from jjq.engine.topic_log import log_reader, open_topic
from jjq.engine.write import repeats, staging
from jjq.errors import CommitConflict, DataLoss, InvalidArgument, StagedFileMissing, StaleChange, TopicDeleted
from jjq.format.key_sets import KEY, KeyGroups, KeyIndex, KeySet
from jjq.format.sealed import SEALED_BATCH_BYTES, rebatch
from jjq.format.snapshots import digest_deleted_key
from jjq.history.versions import EMPTY_MERGE, LOAD, Change
from jjq.model import NOW, Commit, MergingFile, Slice, StagedFile, TablePart, TableRead
from jjq.plans.preconditions import Precondition
from jjq.scans.history import emptied_at
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.stage_writer import read_each_staged

_LOCKED_BYTES = 4 << 20  # the most that is compared under the locks, except in the last attempt
_ATTEMPTS = 5  # the last one compares whatever remains, so that busy writers cannot starve a commit
_CHUNK_BYTES = 16 << 20  # of the new records' keys, because each comparison can visit all staged keys
_CACHED_ROWS = 100_000  # the keys of more rows are read again for each check
_LOOKUP_KEYS = 10_000  # the sequence values of more keys are found by a scan


class _TooMuchToCompare(Exception):
    """The locks should be released while the new records are compared."""


def commit(context: Context, request: CommitRequest) -> Commit:
    """Commits staged files, unless they conflict with changes since `request.read_at`. See `Store.commit`."""
    if not request.read_at:
        return staging.commit(context, request)
    if request.change == EMPTY_MERGE and not request.staged:
        topic_ids = [point.topic_id for point in request.read_at if isinstance(point, OverwritePoint)]
        return staging.commit(context, request, changes=dict.fromkeys(topic_ids, EMPTY_MERGE))
    if (earlier_commit := repeats.find_repeat(context, request)) is not None:
        return earlier_commit
    try:
        loads = {point.topic: point.topic_id for point in request.read_at if isinstance(point, OverwritePoint)}
        is_repeat = any(loads.get(file.topic, file.topic_id) != file.topic_id for file in request.staged)
        if is_repeat and (successors := staging.find_successors(context, request)):  # see plans/repeating.py
            return staging.commit_moved(context, request, successors, functools.partial(_commit_if_unchanged, context))
        return _commit_if_unchanged(context, request)
    except (CommitConflict, StaleChange, StagedFileMissing) as error:
        # The conflicting changes may come from another attempt at this same commit.
        if (earlier_commit := repeats.find_repeat(context, request)) is not None:
            return earlier_commit
        if request.staged and context.sink.are_committed(request.staged):
            raise already_committed_error(request.staged[0].uuid, request.staged[0].uuid) from None
        # If the error lists offset ranges, the writer compares their rows and may commit the same files again.
        if "spans" not in error.details:
            context.sink.discard(request.staged)
        raise


def _commit_if_unchanged(context: Context, request: CommitRequest) -> Commit:
    """Checks each read point for conflicts, first without locks and then under the partition locks, and commits.

    If too much has arrived between the two checks, the commit starts again. The last attempt has no such limit.
    """
    all_conditions = [_CommitCondition(context, point, request.staged) for point in request.read_at]
    conditions = [condition for condition in all_conditions if condition.files]
    empty_loads = [condition for condition in all_conditions if condition.is_empty_load]
    scope = next(filter(None, [condition.scope() for condition in conditions]), None)
    # An overwrite without rows gets a table version too, so that a revert does not undo the overwrite before it.
    changes = dict(condition.change(request.change) for condition in (*conditions, *empty_loads))

    def record(tx: Statements, positions: Positions) -> None:
        for condition in conditions:
            condition.record(tx, positions)

    def attempt(*, is_last: bool) -> Commit:
        def check_locked() -> None:
            for condition in conditions:
                condition.check_unchanged(only_if_quick=not is_last)

        for condition in (*conditions, *empty_loads):
            condition.check_unchanged()
        check = check_locked if conditions else None
        also = record if scope else None
        return staging.commit(context, request, also, scope, check, changes, is_checked=is_large)

    for condition in conditions:
        condition.check_sequence()
    is_large = any(condition.is_large for condition in conditions)
    if is_large:  # only once, or each attempt would give other writers the time to add more
        context.sink.check(request.staged)
    for _ in range(_ATTEMPTS - 1):
        with contextlib.suppress(_TooMuchToCompare):
            return attempt(is_last=False)
    return attempt(is_last=True)


class _CommitCondition:
    """One topic's read point and staged files."""

    def __init__(self, context: Context, point: ReadPoint, staged: Sequence[StagedFile]) -> None:
        self._context = context
        self._point = point
        self._topic = topic = open_topic(context, context.topic_row(point.topic_id))
        if not (topic.key or isinstance(point, OverwritePoint)):
            raise InvalidArgument(f"read_at compares keys, but topic {topic.name!r} has no declared key")
        if not topic.key and len(point.places) < topic.partitions:
            raise Precondition.SAME_DEFINITION.conflict(topic.name)
        if len(point.places) != topic.partitions:
            raise InvalidArgument(f"the read point does not fit topic {topic.name!r}; create it with ReadPoint.of")
        self.files = [file for file in staged if file.topic_id == topic.id]
        self.is_empty_load = not (topic.key or self.files)
        if any(file.topic == point.topic and file.topic_id != topic.id for file in staged):
            raise TopicDeleted(f"topic {point.topic!r} was replaced after it was read; read it again")
        self._validated_end_offsets = {
            file.partition: point._end_position(file.partition).offset for file in self.files
        }
        self.is_large = sum(file.rows for file in self.files) > _CACHED_ROWS
        self._cached_tables: list[pa.Table] | None = None
        self._key_index: KeyIndex | None = None
        self._has_objects = bool(self.files) and context.catalog.objects.has_any(topic.id)
        self._digests = list(self._find_digests()) if self._has_objects else []

    def _find_digests(self) -> Iterator[tuple[int, int, list[str | None]]]:
        """Yields each run of staged rows that refers to large objects: its partition, first row and digests."""
        row_counts = Counter[int]()
        for file, rows in zip(self.files, self._staged_tables(), strict=True):
            for headers in rows["_headers"].chunks:
                if headers.null_count < len(headers) and any(digests := digests_in(headers)):
                    yield file.partition, row_counts[file.partition], digests
                row_counts[file.partition] += len(headers)

    def scope(self) -> str | None:
        """The scope of what `record` changes, or None if it changes nothing."""
        if isinstance(self._point, OverwritePoint):
            return overwrites.key_of(self._point)
        return f"objects of {self._topic.id}" if self._has_objects else None

    def record(self, tx: Statements, positions: Positions) -> None:
        """Records an overwrite, and adds references from the new records to the large objects in their headers.

        The references let an object outlive the record from which the header was copied.
        """
        written_ranges = positions[self.files[0].topic]
        topic_id = self._topic.id
        if isinstance(self._point, OverwritePoint):
            overwrites.record(tx, self._point, written_ranges)
        for partition, first_row, digests in self._digests:
            start = written_ranges[partition][0] + first_row
            copy_references(tx, topic_id, topic_id, partition, start, digests, self._context.now_us())

    def change(self, requested_change: Change | None) -> tuple[str, Change]:
        """The topic's ID, and the label of its version."""
        default = Change("overwrite" if isinstance(self._point, OverwritePoint) else "update")
        return self._topic.id, (requested_change or default) if self._topic.key else Change(LOAD)

    def _staged_tables(self) -> Iterable[pa.Table]:
        """The keys, sequence values and any headers of each staged file. Those of a small commit are read only once."""
        if self._cached_tables is not None:
            return self._cached_tables
        names = list(filter(None, (KEY, self._topic.config.sequence_by))) + ["_headers"] * self._has_objects
        metadata = self._context.metadata(self._topic.id)
        metadata.cache_schema(self._topic.row)
        tables = read_each_staged(self._context.sink, metadata, names, self.files)
        if self.is_large:
            return tables
        self._cached_tables = list(tables)
        return self._cached_tables

    def check_unchanged(self, *, only_if_quick: bool = False) -> None:
        """Compares the records since the last call with the staged keys. Raises CommitConflict."""
        if isinstance(self._point, OverwritePoint):
            overwrites.check_compared(self._context.catalog.driver, self._point)
        try:
            if not (slices := self._plan_new_records()):
                return
            if only_if_quick and not (self._can_compare_at_once() and _are_quick_to_read(slices)):
                raise _TooMuchToCompare
            if self._key_index is None:
                self._key_index = KeyIndex(KeySet(rows[KEY] for rows in self._staged_tables()))
            batches = self._topic.reader.read(slices, pa.schema([]), (KEY,), SEALED_BATCH_BYTES)
            for rows in rebatch(batches, _CHUNK_BYTES):
                if (key := self._key_index.find_any(rows[KEY])) is not None:
                    raise Precondition.KEYS_UNCHANGED.conflict(self._topic.name, key=_format_value(pa.scalar(key)))
        except DataLoss as error:
            raise Precondition.HISTORY_KEPT.conflict(self._topic.name) from error
        self._validated_end_offsets.update({log_slice.partition: log_slice.end for log_slice in slices})

    def _can_compare_at_once(self) -> bool:
        return self._key_index is not None or self._cached_tables is not None

    def _plan_new_records(self) -> list[Slice]:
        """Returns the slices that remain to be compared. Raises CommitConflict if the topic was emptied or rewound."""
        if last_emptied(self._context.topic_row(self._topic.id)) != self._point.emptied_at:
            raise Precondition.NOT_EMPTIED.conflict(self._topic.name)
        reader = log_reader(self._topic)
        ranges = []
        for offsets in reader.source.offsets(sorted(self._validated_end_offsets)):
            start = self._validated_end_offsets[offsets.partition]
            if offsets.lineage != self._point._end_position(offsets.partition).lineage or offsets.end < start:
                raise Precondition.SAME_LINEAGE.conflict(self._topic.name)
            if start < offsets.end and self._topic.key:
                ranges.append(OffsetRange(offsets.partition, start, offsets.end))
        plans = reader.plan_intact(ranges)
        return [*(plans.get(bounds.partition) or reader.plan(*bounds)) for bounds in ranges]

    def check_sequence(self) -> None:
        """Raises StaleChange if a staged change would lose to its key's current row or delete."""
        if (column := self._topic.config.sequence_by) is None:
            return
        request = TableRead(self._table_parts(), self._topic.select([column, DELETED]), (KEY,), unfiltered=True)
        for changes, current_rows in self._staged_sequences(column).pair_with(self._topic.read_table(request)):
            values = current_rows[column].take(pc.index_in(changes[KEY], current_rows[KEY]))
            if (i := pc.index(pc.less(changes["sequence"], values), True).as_py()) >= 0:
                self.check_unchanged()  # a conflict is the better explanation
                key = self._key_for(changes[KEY][i].as_py())
                raise StaleChange(
                    f"the change of key {_format_value(pa.scalar(key))} in topic {self._topic.name!r} would have no effect, "
                    f"because its {column} is {_format_value(changes['sequence'][i])} and the key's last row or delete has "
                    f"{_format_value(values[i])}; nothing was written. Set {column} to at least that value",
                    topic=self._topic.name,
                )

    def _staged_sequences(self, column: str) -> KeyGroups:
        """Returns each staged sequence value under its key, and under the digest that a snapshot has for a deleted key."""
        metadata = self._context.metadata(self._topic.id)
        versions = {file.schema_version: file for file in self.files if not isinstance(file, MergingFile)}
        files = [*versions.values(), *(file for file in self.files if isinstance(file, MergingFile))]
        schemas = [pa.schema({"sequence": metadata.staged_schema(file).field(column).type}) for file in files]
        schema = pa.unify_schemas(schemas, promote_options="permissive").append(pa.field(KEY, pa.binary()))
        changes = KeyGroups(schema)
        for table in self._staged_tables():
            for rows in table.to_batches():
                values = rows[column].cast(schema.field("sequence").type)
                changes.add(pa.record_batch([values, rows[KEY]], schema))
                digests = pa.array(map(digest_deleted_key, rows[KEY].to_pylist()), pa.binary())
                changes.add(pa.record_batch([values, digests], schema))
        return changes

    def _key_for(self, key_or_digest: bytes) -> bytes:
        keys = (*rows[KEY].to_pylist() for rows in self._staged_tables())
        return next((key for key in keys if key_or_digest in (key, digest_deleted_key(key))), key_or_digest)

    def _table_parts(self) -> list[TablePart]:
        """Returns what to read for the staged keys' current rows: lookups for few keys, or else whole partitions."""
        parts = [
            TablePart(p, emptied_at(self._topic.row, p), NOW, None, ()) for p in sorted(self._validated_end_offsets)
        ]
        if sum(file.rows for file in self.files) > _LOOKUP_KEYS:
            return [part._replace(spans=((part.start, MAX_OFFSET),)) for part in parts]
        keys_by_partition: dict[int, set[bytes]] = {}
        for file, rows in zip(self.files, self._staged_tables(), strict=True):
            keys_by_partition.setdefault(file.partition, set()).update(rows[KEY].to_pylist())
        return [part._replace(keys=tuple(keys_by_partition[part.partition])) for part in parts]


def _are_quick_to_read(slices: Sequence[Slice]) -> bool:
    in_bucket = any(log_slice.segment is not None and log_slice.segment.key for log_slice in slices)
    return not in_bucket and sum(log_slice.bytes for log_slice in slices) <= _LOCKED_BYTES


def _format_value(value: pa.Scalar) -> str:
    text = (value if value.type == pa.binary() else value.cast(pa.string())).as_py()
    return short_repr(text.decode(errors="backslashreplace") if isinstance(text, bytes) else text)
