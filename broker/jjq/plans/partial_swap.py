"""Copies the records that a swap keeps to its draft, so that the writer stages only the new rows."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.partitioning import route_rows
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.keys import column_keys, key_bytes
from jjq.errors import InvalidArgument
from jjq.filters.pruning import Filter
from jjq.history.swap_record import BackdatedRange
from jjq.model import StagedFile
from jjq.plans.changed_slices import ChangedOffsets, count_by_slice, find_matches, offsets_by_partition, slice_ends
from jjq.plans.copies import RecordScan, match_mask, split_by_partition, stage_records
from jjq.plans.losses import is_compacted, missing_record_keys
from jjq.plans.segment_reuse import copy_records
from jjq.plans.tally import ChangeTally, PartitionChanges
from jjq.plans.target import WriteStore
from jjq.plans.vacated_offsets import EarlyRows, choose_offsets, find_early_rows, find_removed
from jjq.reports import no_progress

KEEP_RECORD, REMOVE_RECORD, _ADD_RECORD = range(3)  # what a correction does with a record
LabelledBatch = tuple[pa.RecordBatch, pa.Array]  # records, and one of those values for each
_LAST_US = 2**63 - 1


def required_keys(name: str, rows: pa.Table, key: Sequence[str]) -> list[pa.Array]:
    """Return the record keys of new rows of a compacted topic. `key` has the name of their column."""
    if not key or rows[key[0]].null_count:
        raise missing_record_keys(name)
    keys = key_bytes(column_keys(rows[key[0]], rows.schema.field(key[0])))
    return list(keys.chunks) if isinstance(keys, pa.ChunkedArray) else [keys]


def copy_remaining(
    store: WriteStore,
    draft: str,
    records: RecordScan,
    where: Filter,
    files: list[StagedFile],
    tally: ChangeTally,
    appended_keys: Iterable[pa.Array] = (),
    dated_batches: Sequence[pa.RecordBatch] = (),
) -> int:
    """Copy the records that do not match `where` to the draft, and return the number of records that match.

    `dated_batches` are new rows with their own timestamps. They are merged among the copies by time where possible, and
    otherwise go last. `appended_keys` are the record keys of the new rows that the caller has staged itself. Files that
    still need a commit are added to `files`.
    """
    topic = records.topic
    quiet_records = records._replace(progress=no_progress)
    pending_rows = _partition_and_sort(topic, dated_batches)
    appended_rows: dict[int | None, pa.Table] = {}
    if tally.keeps_offsets:
        order_column = "_offset"
        appended_rows = pending_rows
        early_rows = _early_rows_by_partition(quiet_records, where, appended_rows)
        pending_rows = _take_early_rows(quiet_records, where, early_rows, appended_rows, tally)
        is_in_order = not early_rows or bool(pending_rows)
        insertions = _refilled_offsets(pending_rows, tally)
    else:
        order_column = "_timestamp"
        is_in_order = True
        insertions = _insertion_points(quiet_records, pending_rows, tally)

    if is_compacted(topic):
        keys = pa.chunked_array([batch["_key"] for batch in quiet_records.read_matching(where, ["_key"])], pa.binary())
        new_rows = dict(pending_rows)
        batches = quiet_records.read(["_key", *[order_column] * bool(new_rows), *where.stored_names.values()])
        merged_batches = _label_records(batches, where, new_rows, order_column)
        last_batches = (
            (batch, pa.repeat(_ADD_RECORD, len(batch))) for batch in _trailing_batches(appended_rows or new_rows)
        )
        check_no_stale_values(
            topic, itertools.chain(merged_batches, last_batches), keys.drop_null().unique(), appended_keys
        )
        if not is_in_order:
            _check_none_outdated(quiet_records, where, pa.concat_tables(appended_rows.values()))
    records = records._replace(tasks=records.plan())
    ends = slice_ends(records.plan())
    removed_counts = find_matches(store, quiet_records, where, ends, tally)
    changed_slices = {*removed_counts, *count_by_slice(ends, insertions)}
    rewrite = functools.partial(_read_remaining, where, pending_rows, order_column)
    copy_records(
        store,
        draft,
        records,
        files,
        changed_slices,
        lambda _: rewrite,
        may_send=not pending_rows,  # each part takes some of them
        before_fill=functools.partial(tally.send, records),
    )
    if appended_rows or pending_rows:
        _stage_trailing_rows(store, store.topic(draft), appended_rows or pending_rows, files, is_in_order)
    return removed_counts.total()


def _read_remaining(
    where: Filter, pending_rows: dict[int | None, pa.Table], order_column: str, records: RecordScan
) -> Iterator[pa.RecordBatch]:
    batches = records.read_for_copy([order_column, *where.stored_names.values()])
    return itertools.starmap(remaining_records, _label_records(batches, where, pending_rows, order_column))


def _label_records(
    batches: Iterable[pa.RecordBatch], where: Filter, new_rows: dict[int | None, pa.Table], order_column: str
) -> Iterable[LabelledBatch]:
    labelled_batches = ((batch, pc.if_else(match_mask(where, batch), REMOVE_RECORD, KEEP_RECORD)) for batch in batches)
    return _merge_new_rows(labelled_batches, new_rows, order_column) if new_rows else labelled_batches


def _stage_trailing_rows(
    store: WriteStore, draft: Topic, rows: dict[int | None, pa.Table], files: list[StagedFile], is_in_order: bool
) -> None:
    """Stage the new rows that have their own timestamps and go after all copied records.

    `is_in_order` is false if some of these rows are older than a copied record.
    """
    stage_records(store.stage, draft, _trailing_batches(rows), files)
    # A read of a compacted topic at a time selects rows by their commit, so it needs no backdated ranges.
    if is_compacted(draft):
        return
    backdated_ranges = []
    for partition, table in rows.items():
        assert partition is not None
        if len(table):
            # These offsets are relative to the partition's end.
            backdated_ranges.append(BackdatedRange(partition, start=-len(table), end=0))
    if backdated_ranges:
        draft.note_backdated(backdated_ranges, if_carried=is_in_order)


def remaining_records(batch: pa.RecordBatch, actions: pa.Array) -> pa.RecordBatch:
    stays = pc.not_equal(actions, REMOVE_RECORD)
    return batch.filter(stays) if stays.false_count else batch


def _take_early_rows(
    records: RecordScan,
    where: Filter,
    early_rows: dict[int, EarlyRows],
    dated_rows: dict[int | None, pa.Table],
    tally: ChangeTally,
) -> dict[int | None, pa.Table]:
    """Remove from `dated_rows`, and return, the new rows that can take the offsets of removed records.

    This is for a topic that keeps its offsets. In the result, `_offset` is the offset after which each row goes.
    """
    if not early_rows or not tally.may_refill_offsets:  # consumers must get all new rows
        return {}
    insert_offsets = _choose_insert_offsets(records, where, early_rows)
    if insert_offsets is None:
        return {}
    inserted_rows: dict[int | None, pa.Table] = {}
    for partition, offsets in insert_offsets.items():
        previous_offsets = pa.array([offset - 1 for offset in offsets], pa.int64())
        rows = dated_rows[partition]
        inserted_rows[partition] = rows[: len(offsets)].append_column("_offset", previous_offsets)
        dated_rows[partition] = rows[len(offsets) :]
    return inserted_rows


def _choose_insert_offsets(
    records: RecordScan, where: Filter, early_rows: dict[int, EarlyRows]
) -> dict[int, list[int]] | None:
    """Return, by partition, the offset before which each early row is inserted.

    Return None if any row has no room. The caller then appends all new rows, so that readers get every one of them.
    """
    removed_records = find_removed(records, where)
    insert_offsets = {}
    for partition, rows in early_rows.items():
        offsets = choose_offsets(rows, removed_records.get(partition))
        if offsets is None:
            return None
        insert_offsets[partition] = offsets
    return insert_offsets


def _early_rows_by_partition(
    records: RecordScan, where: Filter, dated_rows: dict[int | None, pa.Table]
) -> dict[int, EarlyRows]:
    early_rows = {}
    for task in records.plan() if dated_rows else ():
        partition = task.part.rows.partition
        if partition in dated_rows:
            early_rows[partition] = find_early_rows(records, task, where, dated_rows[partition])
    return {partition: rows for partition, rows in early_rows.items() if rows.times}


def _refilled_offsets(inserted_rows: dict[int | None, pa.Table], tally: ChangeTally) -> Iterator[ChangedOffsets]:
    """Yield the offsets of the records before which `_take_early_rows` has put a row."""
    for partition, rows in inserted_rows.items():
        assert partition is not None
        offsets = pc.add(rows["_offset"].combine_chunks(), 1)
        tally.record(partition, PartitionChanges(removed=-len(offsets), first_removed=offsets[0].as_py()))
        yield partition, offsets


def _insertion_points(
    records: RecordScan, pending_rows: dict[int | None, pa.Table], tally: ChangeTally
) -> Iterator[ChangedOffsets]:
    """Yield the offsets of the records before which `_merge_new_rows` may insert one of `pending_rows`."""
    for task in records.plan() if pending_rows else ():
        if (new_rows := pending_rows.get(task.part.rows.partition)) is None:
            continue
        min_ts, max_ts = (new_rows["_timestamp"][index].value for index in (0, -1))
        # A base snapshot is always rewritten.
        segments = [log_slice for log_slice in task.pieces if log_slice.start >= task.log_start]
        if slices := records.topic.reader.within(segments, min_ts + 1, _LAST_US) if segments else ():
            for batch in records._replace(tasks=[replace(task, pieces=slices)]).read(["_timestamp", "_offset"]):
                times = batch["_timestamp"].cast(pa.int64())
                later_offsets = batch["_offset"].filter(pc.greater(times, max_ts))
                for partition, offsets in offsets_by_partition([batch.filter(pc.greater(times, min_ts))]):
                    last_offset = (later_offsets or offsets[-1:])[0].as_py()
                    tally.record(partition, PartitionChanges(first_removed=offsets[0].as_py(), floor=last_offset))
                    yield partition, offsets
                if later_offsets:
                    break


def _trailing_batches(pending_rows: dict[int | None, pa.Table]) -> Iterator[pa.RecordBatch]:
    """Yield the records that `_merge_new_rows` has left, because they go after all others."""
    for table in pending_rows.values():
        yield from table.to_batches()


def _partition_and_sort(topic: Topic, batches: Sequence[pa.RecordBatch]) -> dict[int | None, pa.Table]:
    """Route new rows to their partitions, and return each partition's rows sorted by `_timestamp`."""
    routed_batches: dict[int, list[pa.RecordBatch]] = {}
    for given_partition, rows in (run for batch in batches for run in split_by_partition(batch)):
        table = pa.Table.from_batches([rows if given_partition is None else rows.drop_columns("_partition")])
        fixed_partition = None if given_partition is None else topic.check_partition(given_partition)
        for partition, batch in route_rows(topic, table, fixed_partition, 0):
            column = pa.repeat(pa.scalar(partition, pa.int32()), len(batch))
            routed_batches.setdefault(partition, []).append(batch.append_column("_partition", column))
    return {
        partition: pa.Table.from_batches(batches).sort_by("_timestamp") for partition, batches in routed_batches.items()
    }


def _merge_new_rows(
    labelled_batches: Iterable[LabelledBatch], pending_rows: dict[int | None, pa.Table], column: str
) -> Iterator[LabelledBatch]:
    """Yield the batches with new rows merged in, and remove the merged rows from `pending_rows`.

    Each new row goes before the first record of its partition that has a higher value in `column`.
    """
    for batch, batch_actions in labelled_batches:
        for partition, old_rows in split_by_partition(batch):
            actions = batch_actions.filter(pc.equal(batch["_partition"], partition))
            running_max = pc.cumulative_max(old_rows[column].cast(pa.int64()))
            new_rows = pending_rows.get(partition)
            due_count = (
                0 if new_rows is None else pc.sum(pc.less(new_rows[column].cast(pa.int64()), running_max[-1])).as_py()
            )
            if new_rows is None or not due_count:
                yield old_rows, actions
                continue
            new_rows, pending_rows[partition] = (
                new_rows[:due_count].select(old_rows.schema.names).cast(old_rows.schema),
                new_rows[due_count:],
            )
            # The sort is stable, so the old rows keep their order, and precede new rows with an equal value.
            order = pc.sort_indices(pa.concat_arrays([running_max, *new_rows[column].cast(pa.int64()).chunks]))
            all_rows = pa.concat_batches([old_rows, *new_rows.to_batches()])
            yield all_rows.take(order), pa.concat_arrays([actions, pa.repeat(_ADD_RECORD, due_count)]).take(order)


def check_no_stale_values(
    topic: Topic, labelled_batches: Iterable[LabelledBatch], keys: pa.Array, appended_keys: Iterable[pa.Array]
) -> None:
    """Raise InvalidArgument if a correction would make an outdated value of one of `keys` current.

    That happens if a key's last record is removed and an older one ends up last, or if the correction of an older record
    ends up after a last record that stays.
    """
    action_tables = []

    def collect_actions(record_keys: pa.Array, actions: pa.Array) -> None:
        """Record the actions on the records that exist before the correction, and on those that exist after it."""
        old_actions, new_actions = (
            pc.if_else(pc.equal(actions, skipped_action), None, actions)
            for skipped_action in (_ADD_RECORD, REMOVE_RECORD)
        )
        action_tables.append(
            pa.table({"key": record_keys, "before": old_actions, "after": new_actions}).filter(
                pc.is_in(record_keys, keys)
            )
        )

    for batch, actions in labelled_batches:
        collect_actions(batch["_key"], actions)
    # The empty chunk ensures that there is at least one table to concatenate.
    for chunk in itertools.chain(appended_keys, [keys[:0]]):
        collect_actions(chunk, pa.repeat(_ADD_RECORD, len(chunk)))
    last_actions = (
        pa.concat_tables(action_tables)
        .group_by("key", use_threads=False)
        .aggregate([("before", "last"), ("after", "last")])
    )
    stale_keys = last_actions["key"].filter(
        pc.xor(pc.equal(last_actions["before_last"], KEEP_RECORD), pc.equal(last_actions["after_last"], KEEP_RECORD))
    )
    if len(stale_keys):
        raise _outdated_value_error(topic, stale_keys[0].as_py())


def _check_none_outdated(records: RecordScan, where: Filter, trailing_rows: pa.Table) -> None:
    """Raise InvalidArgument if an appended row would hide a remaining record of its key with a later timestamp."""
    newest_by_key = trailing_rows.group_by("_key", use_threads=False).aggregate([("_timestamp", "max")])
    keys = newest_by_key["_key"].combine_chunks()
    times = newest_by_key["_timestamp_max"].combine_chunks().cast(pa.int64())
    for batch in records.read(["_key", "_timestamp", *where.stored_names.values()]):
        remaining_rows = batch.filter(pc.invert(match_mask(where, batch)))
        new_times = times.take(pc.index_in(remaining_rows["_key"], keys))
        hidden_keys = remaining_rows["_key"].filter(
            pc.greater(remaining_rows["_timestamp"].cast(pa.int64()), new_times)
        )
        if len(hidden_keys):
            raise _outdated_value_error(records.topic, hidden_keys[0].as_py())


def _outdated_value_error(topic: Topic, key: bytes) -> InvalidArgument:
    return InvalidArgument(
        f"topic {topic.name!r} is compacted, and an older record of the key {short_repr(key)} would become current, so "
        f"nothing was changed; let the condition match all records of that key, as in _key = X'{key.hex()}'"
    )
