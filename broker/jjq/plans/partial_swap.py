"""Copies the records that a swap keeps to its draft, so that the writer stages only the new rows."""

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.partitioning import route_rows
from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, short_repr
from jjq.columns import compute as pc
from jjq.columns.keys import column_keys, key_bytes
from jjq.errors import InvalidArgument
from jjq.filters.pruning import Filter
from jjq.history.swap_record import BackdatedRange
from jjq.model import StagedFile
from jjq.plans.changed_slices import find_matches, slice_ends
from jjq.plans.copies import RecordScan, match_mask, split_by_partition, stage_records
from jjq.plans.losses import is_compacted, missing_record_keys
from jjq.plans.segment_reuse import copy_records
from jjq.plans.tally import ChangeTally
from jjq.plans.target import WriteStore
from jjq.reports import no_progress

KEEP_RECORD, REMOVE_RECORD, _ADD_RECORD = range(3)  # what a correction does with a record
type LabelledBatch = tuple[pa.RecordBatch, pa.Array]  # records, and one of those values for each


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

    `dated_batches` are new rows with their own timestamps. They follow the copies, sorted by time. `appended_keys` are
    the record keys of the new rows that the caller has staged itself. Files that still need a commit are added to `files`.
    """
    topic = records.topic
    quiet_records = records._replace(progress=no_progress)  # without tasks, so that a filter can skip segments
    records = records._replace(tasks=records.plan())
    dated_rows = _partition_and_sort(topic, dated_batches)
    is_in_order = not _has_later_record(records._replace(progress=no_progress), where, dated_rows)
    if is_compacted(topic):
        keys = pa.chunked_array([batch["_key"] for batch in quiet_records.read_matching(where, ["_key"])], pa.binary())
        labelled_batches = _label_records(quiet_records.read(["_key", *where.stored_names.values()]), where)
        dated_keys = (*rows["_key"].chunks for rows in dated_rows.values())
        new_keys = itertools.chain(dated_keys, appended_keys)
        check_no_stale_values(topic, labelled_batches, keys.drop_null().unique(), new_keys)
        if not is_in_order:
            _check_none_outdated(quiet_records, where, pa.concat_tables(dated_rows.values()))
    removed_counts = find_matches(store, quiet_records, where, slice_ends(records.plan()), tally)
    rewrite = functools.partial(_read_remaining, where)
    send_tally = functools.partial(tally.send, records)
    copy_records(store, draft, records, files, removed_counts, lambda _: rewrite, before_fill=send_tally)
    if dated_rows:
        target = store.topic(draft)
        stage_records(store.stage, target, (*rows.to_batches() for rows in dated_rows.values()), files)
        row_counts = {partition: len(rows) for partition, rows in dated_rows.items()}
        record_backdated(target, row_counts, if_carried=is_in_order)
    return removed_counts.total()


def _read_remaining(where: Filter, records: RecordScan) -> Iterator[pa.RecordBatch]:
    batches = records.read_for_copy(list(where.stored_names.values()))
    return itertools.starmap(remaining_records, _label_records(batches, where))


def _label_records(batches: Iterable[pa.RecordBatch], where: Filter) -> Iterator[LabelledBatch]:
    return ((batch, pc.if_else(match_mask(where, batch), REMOVE_RECORD, KEEP_RECORD)) for batch in batches)


def record_backdated(draft: Topic, row_counts: Mapping[int, int], *, if_carried: bool = False) -> None:
    """Tell a draft how many of each partition's last rows may be older than the records before them."""
    # A read of a keyed or compacted topic at a time selects rows by their commit, so it needs no backdated ranges.
    if not (draft.key or is_compacted(draft)):
        ranges = [BackdatedRange(partition, start=-count, end=0) for partition, count in row_counts.items()]
        draft.note_backdated(ranges, if_carried)


def remaining_records(batch: pa.RecordBatch, actions: pa.Array) -> pa.RecordBatch:
    stays = pc.not_equal(actions, REMOVE_RECORD)
    return batch.filter(stays) if stays.false_count else batch


def _has_later_record(records: RecordScan, where: Filter, dated_rows: Mapping[int, pa.Table]) -> bool:
    """Return whether a record that does not match `where` is later than the first of its partition's `dated_rows`."""
    for task in records.plan():
        if (new_rows := dated_rows.get(task.part.rows.partition)) is None:
            continue
        first_time_us = new_rows["_timestamp"][0].value
        slices = [log_slice for log_slice in task.pieces if log_slice.start < task.log_start]  # of a base snapshot
        if segments := task.pieces[len(slices) :]:
            slices += records.topic.reader.within(segments, first_time_us + 1, MAX_INT)
        if not slices:
            continue
        candidates = records._replace(tasks=[replace(task, pieces=slices)])
        for batch in candidates.read(["_timestamp", *where.stored_names.values()]):
            remaining_times = batch["_timestamp"].cast(pa.int64()).filter(pc.invert(match_mask(where, batch)))
            if pc.greater(remaining_times, first_time_us).true_count:
                return True
    return False


def _partition_and_sort(topic: Topic, batches: Sequence[pa.RecordBatch]) -> dict[int, pa.Table]:
    """Route new rows to their partitions, and return each partition's rows sorted by `_timestamp`."""
    routed_batches: dict[int, list[pa.RecordBatch]] = {}
    for given_partition, rows in (*split_by_partition(batch) for batch in batches):
        table = pa.Table.from_batches([rows if given_partition is None else rows.drop_columns("_partition")])
        fixed_partition = None if given_partition is None else topic.check_partition(given_partition)
        for partition, batch in route_rows(topic, table, fixed_partition, 0):
            column = pa.repeat(pa.scalar(partition, pa.int32()), len(batch))
            routed_batches.setdefault(partition, []).append(batch.append_column("_partition", column))
    return {
        partition: pa.Table.from_batches(batches).sort_by("_timestamp") for partition, batches in routed_batches.items()
    }


def check_no_stale_values(
    topic: Topic, labelled_batches: Iterable[LabelledBatch], keys: pa.Array, appended_keys: Iterable[pa.Array]
) -> None:
    """Raise InvalidArgument if a correction would make an outdated value of one of `keys` current.

    That happens if a key's last record is removed and an older one ends up last, or if the correction of an older record
    ends up after a last record that stays.
    """
    action_tables = []

    def collect_actions(record_keys: pa.Array, old_actions: pa.Array, new_actions: pa.Array) -> None:
        """Record the actions on the records that exist before the correction, and on those that exist after it."""
        actions = pa.table({"key": record_keys, "before": old_actions, "after": new_actions})
        action_tables.append(actions.filter(pc.is_in(record_keys, keys)))

    for batch, actions in labelled_batches:
        collect_actions(batch["_key"], actions, pc.if_else(pc.equal(actions, REMOVE_RECORD), None, actions))
    # The empty chunk ensures that there is at least one table to concatenate.
    for chunk in itertools.chain(appended_keys, [keys[:0]]):
        collect_actions(chunk, pa.nulls(len(chunk), pa.int64()), pa.repeat(_ADD_RECORD, len(chunk)))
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
