"""Copies the records that a swap keeps to its draft, so that the writer stages only the new rows."""

from __future__ import annotations

import functools
import itertools
import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.access.partitioning import split
from jjq.api.topic import Topic
from jjq.base.checks import short_repr
from jjq.columns import compute as pc
from jjq.columns.keys import column_keys, key_bytes
from jjq.errors import InvalidArgument
from jjq.filters.pruning import Filter
from jjq.history.swap_record import Backdated
from jjq.model import StagedFile, visible_name
from jjq.plans.copies import Records, by_partition, matches, stage_records
from jjq.plans.keeping import Offsets, copy_records
from jjq.plans.losses import is_compacted, missing_record_keys
from jjq.plans.tally import Tally
from jjq.plans.target import WriteStore
from jjq.plans.vacated_offsets import EarlyRows, choose_offsets, find_early_rows, find_removed
from jjq.reports import no_progress
from jjq.scans.latest import partition_runs

KEPT, REMOVED, _NEW = range(3)  # what a correction does with a record
Marked = tuple[pa.RecordBatch, pa.Array]  # records, and one of those values for each
_LAST_US = 2**63 - 1
_log = logging.getLogger("jjq.topic")


def required_keys(name: str, rows: pa.Table, key: Sequence[str]) -> list[pa.Array]:
    """Return the record keys of new rows of a compacted topic. `key` has the name of their column."""
    if not key or rows[key[0]].null_count:
        raise missing_record_keys(name)
    keys = key_bytes(column_keys(rows[key[0]], rows.schema.field(key[0])))
    return list(keys.chunks) if isinstance(keys, pa.ChunkedArray) else [keys]


def copy_remaining(
    store: WriteStore,
    draft: str,
    records: Records,
    where: Filter,
    files: list[StagedFile],
    tally: Tally,
    appended_keys: Sequence[pa.Array] = (),
    dated: Sequence[pa.RecordBatch] = (),
) -> int:
    """Give the draft the records that do not match, as `copy_records` does. Returns how many match."""
    topic = records.topic
    searched = records._replace(progress=no_progress)
    removed = 0
    pending = _sorted_by_partition(topic, dated)
    appended: dict[int | None, pa.Table] = {}
    if tally.keeps_offsets:
        order = "_offset"
        appended = pending
        early = _early_rows(searched, where, appended)
        pending = _take_early_rows(searched, where, early, appended, tally)
        is_in_order = not early or bool(pending)
        insertions = _refilled_offsets(pending, tally)
    else:
        order = "_timestamp"
        is_in_order = True
        insertions = _insertion_points(searched, pending, tally)

    def removed_offsets() -> Iterator[Offsets]:
        for partition, offsets in _offsets(searched.matching(where, ["_offset"])):
            tally.note(partition, offsets, offsets)
            yield partition, offsets

    def marked(batches: Iterable[pa.RecordBatch], new: dict[int | None, pa.Table]) -> Iterable[Marked]:
        marks = ((batch, pc.if_else(matches(where, batch), REMOVED, KEPT)) for batch in batches)
        return _merged(marks, new, order) if new else marks

    def rewrite(changed: Records) -> Iterator[pa.RecordBatch]:
        nonlocal removed
        for batch, marks in marked(changed.read_whole([order, *where.stored.values()]), pending):
            removed += pc.equal(marks, REMOVED).true_count
            yield remaining(batch, marks)

    if is_compacted(topic):
        keys = pa.chunked_array([batch["_key"] for batch in searched.matching(where, ["_key"])], pa.binary())
        new = dict(pending)
        old = marked(searched.read(["_key", *[order] * bool(new), *where.stored.values()]), new)
        last = ((batch, pa.repeat(_NEW, len(batch))) for batch in _latest(appended or new))
        check_current(topic, itertools.chain(old, last), keys.drop_null().unique(), appended_keys)
        if not is_in_order:
            _check_none_outdated(searched, where, pa.concat_tables(appended.values()))
    changed = itertools.chain(removed_offsets(), insertions)
    copy_records(store, draft, records, files, changed, rewrite, before_fill=functools.partial(tally.send, records))
    if appended or pending:
        _stage_last(store, store.topic(draft), appended or pending, files, is_in_order)
    return removed


def _stage_last(
    store: WriteStore, draft: Topic, rows: dict[int | None, pa.Table], files: list[StagedFile], is_in_order: bool
) -> None:
    """Stage the dated rows that follow all records. Unless `is_in_order`, some are older than a remaining record."""
    stage_records(store.stage, draft, _latest(rows), files)
    if is_compacted(draft):  # a time selects its rows by their commit
        return
    spans = []
    for partition, table in rows.items():
        assert partition is not None
        if len(table):
            spans.append(Backdated(partition, start=-len(table), end=0))
    if spans:
        draft.note_backdated(spans, if_carried=is_in_order)
    if not is_in_order and not store.backend.features().backdated:
        _log.warning(
            "new rows of topic %r go last despite their _timestamp, and this broker is too old to find them by a start "
            "or end time; use a filter on _timestamp, or upgrade it and repeat the overwrite",
            visible_name(draft.name),
        )


def remaining(batch: pa.RecordBatch, marks: pa.Array) -> pa.RecordBatch:
    stays = pc.not_equal(marks, REMOVED)
    return batch.filter(stays) if stays.false_count else batch


def _offsets(batches: Iterable[pa.RecordBatch]) -> Iterator[Offsets]:
    return ((partition, rows["_offset"]) for batch in batches for partition, rows in partition_runs(batch))


def _take_early_rows(
    records: Records, where: Filter, early: dict[int, EarlyRows], dated: dict[int | None, pa.Table], tally: Tally
) -> dict[int | None, pa.Table]:
    """Take the rows out of `dated` that go among the records of a topic that keeps its offsets.

    In the result, `_offset` is the offset after which each row goes.
    """
    if not early or not tally.is_only_marked:  # consumers must get all new rows
        return {}
    places = _choose_places(records, where, early)
    if places is None:
        return {}
    placed: dict[int | None, pa.Table] = {}
    for partition, chosen in places.items():
        previous = pa.array([offset - 1 for offset in chosen], pa.int64())
        rows = dated[partition]
        placed[partition] = rows[: len(chosen)].append_column("_offset", previous)
        dated[partition] = rows[len(chosen) :]
    return placed


def _choose_places(records: Records, where: Filter, early: dict[int, EarlyRows]) -> dict[int, list[int]] | None:
    """Return the offsets for each partition's rows, or None if any lacks room, so that readers then get all rows."""
    removed = find_removed(records, where)
    places = {}
    for partition, rows in early.items():
        chosen = choose_offsets(rows, removed.get(partition))
        if chosen is None:
            return None
        places[partition] = chosen
    return places


def _early_rows(records: Records, where: Filter, dated: dict[int | None, pa.Table]) -> dict[int, EarlyRows]:
    found = {}
    for part in records.plan() if dated else ():
        partition = part.part.rows.partition
        if partition in dated:
            found[partition] = find_early_rows(records, part, where, dated[partition])
    return {partition: early for partition, early in found.items() if early.times}


def _refilled_offsets(placed: dict[int | None, pa.Table], tally: Tally) -> Iterator[Offsets]:
    """The offsets of the records before which `_take_early_rows` has placed a row."""
    for partition, rows in placed.items():
        assert partition is not None
        offsets = pc.add(rows["_offset"].combine_chunks(), 1)
        tally.note_refilled(partition, offsets[0].as_py(), len(offsets))
        yield partition, offsets


def _insertion_points(records: Records, pending: dict[int | None, pa.Table], tally: Tally) -> Iterator[Offsets]:
    """The offsets of the records before which `_merged` may put a pending one."""
    for part in records.plan() if pending else ():
        if (new := pending.get(part.part.rows.partition)) is None:
            continue
        first, last = (new["_timestamp"][index].value for index in (0, -1))
        segments = [piece for piece in part.pieces if piece.start >= part.log_start]  # a base is always rewritten
        if later := records.topic.reader.within(segments, first + 1, _LAST_US) if segments else ():
            for batch in records._replace(parts=[replace(part, pieces=later)]).read(["_timestamp", "_offset"]):
                times = batch["_timestamp"].cast(pa.int64())
                beyond = batch["_offset"].filter(pc.greater(times, last))
                for partition, offsets in _offsets([batch.filter(pc.greater(times, first))]):
                    tally.note_inserts(partition, offsets[0].as_py(), (beyond or offsets[-1:])[0].as_py())
                    yield partition, offsets
                if beyond:
                    break


def _latest(pending: dict[int | None, pa.Table]) -> Iterator[pa.RecordBatch]:
    """The records that `_merged` has left, because they follow all others."""
    for table in pending.values():
        yield from table.to_batches()


def _sorted_by_partition(topic: Topic, batches: Sequence[pa.RecordBatch]) -> dict[int | None, pa.Table]:
    routed: dict[int, list[pa.RecordBatch]] = {}
    for given, rows in (run for batch in batches for run in by_partition(batch)):
        table = pa.Table.from_batches([rows if given is None else rows.drop_columns("_partition")])
        for partition, part in split(topic, table, None if given is None else topic.check_partition(given), 0):
            column = pa.repeat(pa.scalar(partition, pa.int32()), len(part))
            routed.setdefault(partition, []).append(part.append_column("_partition", column))
    return {partition: pa.Table.from_batches(parts).sort_by("_timestamp") for partition, parts in routed.items()}


def _merged(marked: Iterable[Marked], pending: dict[int | None, pa.Table], column: str) -> Iterator[Marked]:
    """Put each pending record before the first one of its partition with a higher value in that column."""
    for batch, all_marks in marked:
        for partition, old in by_partition(batch):
            marks = all_marks.filter(pc.equal(batch["_partition"], partition))
            reached = pc.cumulative_max(old[column].cast(pa.int64()))
            new = pending.get(partition)
            due = 0 if new is None else pc.sum(pc.less(new[column].cast(pa.int64()), reached[-1])).as_py()
            if new is None or not due:
                yield old, marks
                continue
            new, pending[partition] = new[:due].select(old.schema.names).cast(old.schema), new[due:]
            order = pc.sort_indices(pa.concat_arrays([reached, *new[column].cast(pa.int64()).chunks]))  # stable
            both = pa.concat_batches([old, *new.to_batches()])
            yield both.take(order), pa.concat_arrays([marks, pa.repeat(_NEW, due)]).take(order)


def check_current(topic: Topic, marked: Iterable[Marked], keys: pa.Array, appended: Sequence[pa.Array]) -> None:
    """Refuse to make an outdated value of one of these keys current.

    That happens if a key's last record is removed and an older one ends up last, or if the correction of an older record
    ends up after a last record that stays.
    """
    seen = []

    def note(record_keys: pa.Array, marks: pa.Array) -> None:
        before, after = (pc.if_else(pc.equal(marks, absent), None, marks) for absent in (_NEW, REMOVED))
        seen.append(
            pa.table({"key": record_keys, "before": before, "after": after}).filter(pc.is_in(record_keys, keys))
        )

    for batch, marks in marked:
        note(batch["_key"], marks)
    for chunk in (*appended, keys[:0]):
        note(chunk, pa.repeat(_NEW, len(chunk)))
    last = pa.concat_tables(seen).group_by("key", use_threads=False).aggregate([("before", "last"), ("after", "last")])
    if len(
        stale := last["key"].filter(pc.xor(pc.equal(last["before_last"], KEPT), pc.equal(last["after_last"], KEPT)))
    ):
        raise _outdated_value(topic, stale[0].as_py())


def _check_none_outdated(records: Records, where: Filter, last: pa.Table) -> None:
    """Refuse rows that go last if they would hide a remaining record of their key with a later timestamp."""
    newest = last.group_by("_key", use_threads=False).aggregate([("_timestamp", "max")])
    keys = newest["_key"].combine_chunks()
    times = newest["_timestamp_max"].combine_chunks().cast(pa.int64())
    for batch in records.read(["_key", "_timestamp", *where.stored.values()]):
        kept = batch.filter(pc.invert(matches(where, batch)))
        new_times = times.take(pc.index_in(kept["_key"], keys))
        hidden = kept["_key"].filter(pc.greater(kept["_timestamp"].cast(pa.int64()), new_times))
        if len(hidden):
            raise _outdated_value(records.topic, hidden[0].as_py())


def _outdated_value(topic: Topic, key: bytes) -> InvalidArgument:
    return InvalidArgument(
        f"topic {topic.name!r} is compacted, and an older record of the key {short_repr(key)} would become current, so "
        f"nothing was changed; let the condition match all records of that key, as in _key = X'{key.hex()}'"
    )
