"""Updates and deletes records of a topic without a key, which their partitions and offsets identify.

The edits may be as large as the topic, and come from many processes. They are staged for a *scratch* topic, a draft that
is never swapped in. The commit reads each of its partitions beside the topic's, and copies the result to another draft.
"""

import functools
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.access.stage import Stage
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.evolution import convert_to_version
from jjq.config import MAX_RECORD_BYTES
from jjq.errors import Forbidden, InvalidArgument, JjqError, TopicInUse
from jjq.format.changed_offsets import OffsetChanges, build_blocks
from jjq.format.projection import output_schema
from jjq.history.continuation import CORRECT
from jjq.history.versions import Change
from jjq.model import Commit, StagedFile, is_hidden
from jjq.plans.changed_slices import count_by_slice, slice_ends
from jjq.plans.copies import RecordScan, split_by_partition
from jjq.plans.key_advice import warn_if_merges_need_key
from jjq.plans.losses import is_compacted
from jjq.plans.moved_offsets import check_selected_unmoved
from jjq.plans.overlaps import as_overwrite
from jjq.plans.overwrites import Overwrite, check_may_overwrite
from jjq.plans.partial_swap import KEEP_RECORD, REMOVE_RECORD, LabelledBatch, check_no_stale_values, remaining_records
from jjq.plans.plan import ALL_ROWS, Swap, WritePlan, WriterBatch, skip_if_repeated
from jjq.plans.preconditions import Precondition
from jjq.plans.provenance import Provenance
from jjq.plans.repeating import removal_as_conflict, replacement_as_conflict
from jjq.plans.segment_reuse import Rewritten, copy_records
from jjq.plans.summaries import RowSummary
from jjq.plans.target import WriteStore, topic_at
from jjq.scans.dividing import Divided
from jjq.scans.latest import partition_runs

# These are the first columns of a scratch topic. The others are numbered.
_OFFSET = "offset"
_IS_DELETE = "is_delete"
_IMMUTABLE_COLUMNS = ("_key", "_timestamp", "_partition", "_offset")


@dataclass(frozen=True)
class EditRecords(WritePlan):
    """New rows are staged for the topic, and edits with `stage_edits`. Without edits, the commit only appends."""

    read_at: ReadPoint
    columns: pa.Schema  # those of an updated row
    schema_version: int
    scratch_topic: str | None = None
    refusal: JjqError | None = None  # why there is no scratch topic, which matters only if there are edits
    selected_by: Sequence[str] = ()  # the columns that the caller tested to choose the edited records, if it knows them
    operation: str = "update"  # of the version
    key_statement: str | None = None  # of a merge: the SQL that would give the table a key

    @classmethod
    def begin(cls, store: WriteStore, point: ReadPoint, metadata: Sequence[str] = ()) -> EditRecords:
        """Create the scratch topic, and return the plan.

        Updated rows have the topic's columns and then `metadata`, of which they may change only the headers.
        """
        topic = topic_at(store, point)
        with replacement_as_conflict(topic.name):
            check_may_overwrite(topic, point, Provenance("itself"))
        columns = output_schema(topic.select(None), metadata)
        numbered_fields = (field.with_name(f"c{number}").with_nullable(True) for number, field in enumerate(columns))
        try:
            scratch = store.draft_topic(
                topic.name,
                mode=CORRECT,
                partitions=topic.partitions,
                schema=pa.schema([(_OFFSET, pa.int64()), (_IS_DELETE, pa.bool_()), *numbered_fields]),
                compression=topic.config.compression,
                max_record_bytes=MAX_RECORD_BYTES,
            )
        except (TopicInUse, Forbidden) as error:
            return cls(point, columns, topic.schema_version, refusal=error)
        return cls(point, columns, topic.schema_version, scratch.name)

    @property
    def hidden_topic(self) -> str | None:
        return self.scratch_topic

    def stage_edits(self, stage: Stage, open_topic: Callable[[str], Topic], edits: Sequence[pa.Array]) -> RowSummary:
        """Stage a batch of edits for the scratch topic.

        `edits` has the records' partitions and offsets, whether they are deleted, and their new `columns`. The commit
        must get the edits of each partition in the order of their offsets. `open_topic` opens a topic.
        """
        if self.scratch_topic is not None:
            scratch = open_topic(self.scratch_topic)
            for partition, rows in split_by_partition(
                pa.record_batch(edits, ["_partition", *scratch.select(None).names])
            ):
                if partition is not None and "_offset" in self.selected_by:
                    first_offset = pc.min(rows[_OFFSET]).as_py()
                    check_selected_unmoved(
                        open_topic(self.read_at.topic).row, self.selected_by, partition, first_offset
                    )
                stage.write(scratch, rows.drop_columns("_partition"), partition=partition)
        return RowSummary(edit_counts=[len(edits[0])], delete_counts=[edits[2].true_count])

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        """Commit the edits by swapping in an edited copy. If there are no edits, only append the new rows."""
        point = self.read_at
        topic = topic_at(store, self.read_at)
        if edit_count := sum(RowSummary.combine(admitted).edit_counts):
            if self.refusal is not None:
                # A repeated batch may try to update the rows that its first commit appended. Skip such a batch.
                return skip_if_repeated(store, files, batch, as_overwrite(point, point.ends), self.refusal)
            commit = self._swap(store, topic, files, batch, edit_count)
        elif files or batch:
            commit = Overwrite(point, Provenance("itself"), ALL_ROWS, matches_nothing=True).commit(store, files, batch)
        else:
            commit = Commit()
        self.abort(store)  # deletes the scratch topic
        return commit

    def _swap(
        self, store: WriteStore, topic: Topic, files: Sequence[StagedFile], batch: WriterBatch | None, edit_count: int
    ) -> Commit:
        """Copy the topic to a draft with the edits applied, add the new rows, and swap the draft in."""
        plan = Swap.begin(store, topic.name, CORRECT, self.read_at)
        copies = list[StagedFile]()
        with (
            plan.aborting(store, copies),
            replacement_as_conflict(plan.draft),
            removal_as_conflict(store, self.read_at),
        ):
            topic.refresh()  # the swap notices later changes
            check_may_overwrite(topic, self.read_at, Provenance("itself"))
            if topic.schema_version != self.schema_version:
                raise Precondition.SAME_DEFINITION.conflict(topic.name)
            records = RecordScan.at_point(topic, self.read_at)
            edits_commit = store.commit([file for file in files if is_hidden(file.topic)])
            partitions = list(edits_commit.positions[str(self.scratch_topic)])
            rewritten = self._copy_to_draft(store, plan, records, partitions, copies)
            new_files = [file for file in files if not is_hidden(file.topic)]
            labelled_plan = replace(plan, change=Change(self.operation, edit_count))
            commit = labelled_plan.commit(store, [*copies, *new_files], batch)
        if self.key_statement is not None and not commit.duplicate:
            warn_if_merges_need_key(store, self.read_at.topic, edit_count, rewritten, self.key_statement)
        return commit

    def _copy_to_draft(
        self, store: WriteStore, plan: Swap, records: RecordScan, partitions: list[int], copies: list[StagedFile]
    ) -> Rewritten:
        """Copy `records` to the plan's draft, applying the scratch topic's edits of `partitions`.

        Files that still need a commit are added to `copies`.
        """
        scratch = store.topic(str(self.scratch_topic))
        tally = plan.tally(store)
        if is_compacted(records.topic):
            _check_deletes(records, scratch)
        records = records._replace(tasks=records.plan())
        ends = slice_ends(records.plan())
        blocks = list(build_blocks(_edited_offsets(scratch, partitions), ends))
        for partition, _, end, *_ in (block.range for block in blocks):
            if partition not in ends or end > ends[partition][-1]:
                raise Precondition.NOT_TRIMMED.conflict(records.topic.name)
        tally.record(blocks)
        edit_counts = count_by_slice(ends, blocks)
        next_edits = Counter[int]()

        def rewrite_for(tasks: Sequence[Divided]) -> _EditedRecords:
            edit_ranges = {}
            for partition, part_ends in slice_ends(tasks).items():
                if count := sum(edit_counts[partition, end] for end in part_ends):
                    edit_ranges[partition] = range(next_edits[partition], next_edits[partition] + count)
                    next_edits[partition] += count
            return _EditedRecords(self.read_at.topic, self.columns, scratch, edit_ranges)

        send_tally = functools.partial(tally.send, records)
        return copy_records(store, plan.draft, records, copies, edit_counts, rewrite_for, before_fill=send_tally)


def _edited_offsets(scratch: Topic, partitions: list[int]) -> Iterator[OffsetChanges]:
    """Yield the offsets of the edited records. Raises InvalidArgument unless they strictly increase."""
    last_offsets: dict[int, pa.Array] = {}
    with scratch.read(columns=[_OFFSET, _IS_DELETE], metadata=["_partition"], partitions=partitions) as batches:
        for partition, rows in (*partition_runs(batch) for batch in filter(len, batches)):
            offsets = pa.concat_arrays([last_offsets.get(partition, pa.array([-1])), rows[_OFFSET]])
            if pc.less(offsets[:-1], offsets[1:]).false_count:
                raise InvalidArgument(
                    f"the statement changes a record of partition {partition} twice or out of order, so nothing "
                    "was written; let each row match only once"
                )
            last_offsets[partition] = pa.array([offsets[-1].as_py()])
            yield OffsetChanges(partition, rows[_OFFSET], rows[_IS_DELETE])


@dataclass
class _EditedRecords:
    """Applies some of a scratch topic's edits to the scans of one `SegmentRewrite`."""

    topic_name: str
    columns: pa.Schema
    scratch: Topic
    edit_ranges: Mapping[int, range]  # offsets in the scratch topic, by partition
    _pending_edits: dict[int | None, _PendingEdits] = field(default_factory=dict)

    def __call__(self, old_records: RecordScan) -> Iterator[pa.RecordBatch]:
        """Yield the records with their updates applied, and without the deleted records.

        Only one batch of records and one batch of edits are in memory at a time.
        """
        pending_edits = self._pending_edits = self._pending_edits or {
            partition: _PendingEdits(self.scratch, partition, span) for partition, span in self.edit_ranges.items()
        }
        for batch in old_records.read_for_copy(["_offset"]):
            for partition, records in split_by_partition(batch):
                rows = records
                while (
                    partition in pending_edits
                    and len(rows)
                    and (edits := pending_edits[partition].take(rows["_offset"][-1]))
                ):
                    count = pc.less_equal(rows["_offset"], edits[_OFFSET][-1]).true_count
                    yield remaining_records(*self._apply_edits(rows[:count], edits))
                    rows = rows[count:]
                if len(rows):
                    yield rows
        for partition, ends in slice_ends(old_records.plan()).items():
            if partition in pending_edits and pending_edits[partition].take(pa.scalar(ends[-1] - 1)):
                raise Precondition.NOT_TRIMMED.conflict(self.topic_name)  # compaction has removed an edited record

    def _apply_edits(self, records: pa.RecordBatch, edits: pa.RecordBatch) -> LabelledBatch:
        """Return the records with their updated values, and a label for each that says whether it is deleted."""
        edit_indices = pc.index_in(records["_offset"], edits[_OFFSET])
        if len(edit_indices) - edit_indices.null_count < len(edits):  # compaction has removed an edited record
            raise Precondition.NOT_TRIMMED.conflict(self.topic_name)
        is_delete = edits[_IS_DELETE].take(edit_indices)
        if is_delete.false_count:
            # Each column below is the old values followed by the edits' values. Updated records select the latter.
            value_indices = pc.if_else(
                is_delete.fill_null(True), pa.arange(0, len(records)), pc.add(edit_indices, len(records))
            )
            for name, values in zip(self.columns.names, edits.columns[2:], strict=True):
                index = records.schema.get_field_index(name)
                old_field = records.schema.field(index)
                column = pa.concat_arrays([records[name], convert_to_version(values, old_field)]).take(value_indices)
                if name in _IMMUTABLE_COLUMNS and not column.equals(records[name]):
                    raise InvalidArgument(
                        f"an update cannot change the {name[1:]} of a record of topic {self.topic_name!r}, so nothing "
                        "was written; delete the record and insert another"
                    )
                records = records.set_column(index, old_field, column)
        return records, pc.if_else(is_delete.fill_null(False), REMOVE_RECORD, KEEP_RECORD)


def _check_deletes(records: RecordScan, scratch: Topic) -> None:
    """Refuse deletes that would make an older record of a key current. An update cannot change a record key."""
    edits = scratch.read(columns=[_OFFSET, _IS_DELETE], metadata=["_partition"]).read_all()
    if not len(deletes := edits.filter(edits[_IS_DELETE])):
        return

    @functools.cache
    def deleted_offsets(partition: int) -> pa.ChunkedArray:
        return deletes[_OFFSET].filter(pc.equal(deletes["_partition"], partition))

    def label_records() -> Iterator[LabelledBatch]:
        for batch in records.read(["_key", "_offset"]):
            for partition, rows in partition_runs(batch):
                yield (
                    rows,
                    pc.if_else(pc.is_in(rows["_offset"], deleted_offsets(partition)), REMOVE_RECORD, KEEP_RECORD),
                )

    keys = pa.chunked_array(
        [rows["_key"].filter(pc.equal(actions, REMOVE_RECORD)) for rows, actions in label_records()], pa.binary()
    )
    check_no_stale_values(records.topic, label_records(), keys.drop_null().unique(), ())


class _PendingEdits:
    """The edits of one partition that the copy has not reached."""

    def __init__(self, scratch: Topic, partition: int, span: range) -> None:
        self._batches = self._read_edits(scratch, partition, span)
        self._buffered_batch: pa.RecordBatch | None = None

    @staticmethod
    def _read_edits(scratch: Topic, partition: int, span: range) -> Iterator[pa.RecordBatch]:
        with scratch.read({partition: span.start}, {partition: span.stop}, partitions=[partition]) as batches:
            yield from filter(len, batches)

    def take(self, last_offset: pa.Scalar) -> pa.RecordBatch | None:
        """Remove the next edits up to an offset, but at most one batch."""
        if (batch := self._buffered_batch or next(self._batches, None)) is None:
            return None
        count = pc.less_equal(batch[_OFFSET], last_offset).true_count
        self._buffered_batch = batch[count:] or next(self._batches, None)  # the last edit of a partition ends its read
        return batch[:count]
