"""Batch reads, and the task code that streams also use. The driver plans slices and tasks read them.

Spark pickles a reader and sends it to the tasks, so it holds only options and the row format. Each process opens the
store itself.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import os
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition

from jjq import DataLoss, InvalidArgument, Slice, Store, StoreNotFound, Topic, TopicDeleted
from jjq.integration import (
    SEALED_BATCH_BYTES,
    DetachedTopic,
    TableRead,
    behind,
    check_placement,
    has_bases,
    read_before,
    read_latest,
    warn_of_ordinary_marker,
)
from pyspark_jjq.errors import message_first
from pyspark_jjq.options.parse import SharedUrl, SourceOptions
from pyspark_jjq.read import latest, ranges
from pyspark_jjq.read.conversion import Converter
from pyspark_jjq.read.offsets import TopicPositions
from pyspark_jjq.read.planning import FILE_OPEN_BYTES, OBJECT_OPEN_BYTES, PACKED_BYTES, tasks
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.read.table_tasks import Parts, TablePlan
from pyspark_jjq.read.where.pruning import prune
from pyspark_jjq.stores import TopicView, not_visible_error, open_store, release_readers, snapshot, with_retries


class SlicePartition(InputPartition):
    """The input of one task: consecutive slices of one partition, or of several small ones.

    With latestByKey, the task returns the records among `candidates` that no later record of the slices replaces. It
    ignores the records from `times` on, which are by topic ID and partition. With `parts`, the store works out the
    rows, and the slices only stand for them.
    """

    def __init__(
        self,
        slices: Sequence[Slice],
        topics: Mapping[str, Any],
        candidates: Sequence[Slice] = (),
        times: Mapping[str, Mapping[int, int]] | None = None,
        parts: Parts | None = None,
    ) -> None:
        super().__init__(tuple(slices))
        self.parts = parts
        self.topics = {each.topic_id: topics.get(each.topic_id) for each in slices}
        self.candidates = tuple(candidates)
        self.times = {topic_id: (times or {}).get(topic_id, {}) for topic_id in self.topics}


class LivePartition(InputPartition):
    """The input of a task that plans its own share of the partitions, including those that are added later.

    Spark plans a DataFrame once and keeps the tasks, even for the static side of a stream's join.
    """

    def __init__(self, index: int, count: int) -> None:
        super().__init__((index, count))

    def owns(self, topic: str, partition: int) -> bool:
        index, count = self.value
        return bool((zlib.crc32(topic.encode()) + partition) % count == index)


def _open_bytes(piece: Slice) -> int:
    return OBJECT_OPEN_BYTES if piece.cold_url else FILE_OPEN_BYTES


def input_partitions(options: SourceOptions, slices: Sequence[Sequence[Slice]]) -> list[InputPartition]:
    """Pack slices into tasks."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    created = tasks(slices, _open_bytes, options.min_partitions or 1, options.max_records_per_partition, cores)
    topics = _definitions(options, slices)
    return [SlicePartition(each, topics) for each in created]


def last_change_partitions(
    options: SourceOptions, history: Sequence[Sequence[Slice]], matching: Sequence[Sequence[Slice]]
) -> list[InputPartition]:
    """Pack a micro-batch into tasks that return each key's last change, if that is in the `matching` slices."""
    topics, created = _definitions(options, matching), latest.table_tasks(options, history, matching, _open_bytes)
    return [SlicePartition(slices, topics, candidates) for slices, candidates in created]


def table_partitions(plan: TablePlan) -> list[InputPartition]:
    return [SlicePartition(slices, {}, parts=parts) for slices, parts in plan.tasks()]


def check_keys_stay(options: SourceOptions, policy: ranges.LossPolicy, view: TopicView, slices: list[Slice]) -> None:
    """Raise KeyMoved if an undeclared key has changes in two partitions, so that neither is the last."""
    store = open_store(options.path)
    with contextlib.suppress(TopicDeleted):  # the tasks report it
        check_placement(store.topic_by_id(view.id), slices, functools.partial(_read_surviving, store, policy))


def _definitions(options: SourceOptions, slices: Sequence[Sequence[Slice]]) -> dict[str, Any]:
    """With the definitions of a shared store's topics, a task can read objects without a connection."""
    topics = {}
    if isinstance(options.path, SharedUrl):
        store = open_store(options.path)
        for topic_id in {each[0].topic_id for each in slices if each}:
            with contextlib.suppress(TopicDeleted):  # the tasks report it
                topics[topic_id] = store.topic_by_id(topic_id).row
    return topics


def prune_slices(
    options: SourceOptions, rows: Rows, topic: TopicView, planned: Iterable[list[Slice]]
) -> list[list[Slice]]:
    """Drop the parts of each partition's slices that the `where` option rules out."""
    if rows.where is not None:
        with contextlib.suppress(TopicDeleted):  # the tasks report it
            stored = rows.prunable_names(open_store(options.path).topic_by_id(topic.id))
            return [prune(rows.where, slices, topic.reader, stored) for slices in planned]
    return list(planned)


def read_slices(
    options: SourceOptions, rows: Rows, policy: ranges.LossPolicy, task: InputPartition
) -> Iterator[pa.RecordBatch]:
    """Yield the rows of one task. The loss policy also covers records that retention removes during the read."""
    task = task if isinstance(task, SlicePartition) else SlicePartition(task.value, {})
    with message_first():
        for topic, pieces in itertools.groupby(task.value, key=lambda piece: piece.topic):
            try:
                yield from _read_topic(options, rows, policy, list(pieces), task)
            except TopicDeleted:
                what = f"topic {topic!r} was deleted during the read, and its remaining records are lost"
                policy.lost(what, topic=topic)


def _read_topic(
    options: SourceOptions, rows: Rows, policy: ranges.LossPolicy, slices: list[Slice], task: SlicePartition
) -> Iterator[pa.RecordBatch]:
    store: Store | DetachedTopic
    if (definition := task.topics.get(slices[0].topic_id)) is not None:
        store = DetachedTopic(definition, lambda *a, **k: open_store(options.path).read_slices(*a, **k))
        topic = cast(Topic, store)  # only the definition is needed
    else:
        store = _open_in_task(options)
        topic = store.topic_by_id(slices[0].topic_id)  # looked up here, because it may be newer than the query
    converter = Converter(rows, topic)
    read = functools.partial(_read_surviving, store, policy)
    columns = topic.select(converter.columns)
    if task.parts is not None:
        parts = [each for (topic_id, _), each in task.parts.items() if topic_id == topic.id]
        is_base = not options.latest_by_key and not topic.key  # a stream of changes keeps records without a key
        metadata = tuple(converter.metadata)
        found = topic.read_table(TableRead(parts, columns, metadata, not policy.fail, is_base, SEALED_BATCH_BYTES))
    elif options.latest_by_key:
        found = read_latest(
            topic,
            slices,
            read_before(task.times[topic.id], read),
            columns,
            converter.metadata,
            candidates=[each for each in task.candidates if each.topic_id == topic.id],
            skip_keyless=not policy.fail,
            keep_deletes=options.include_deletes,
            target_bytes=SEALED_BATCH_BYTES,
        )
    else:
        found = read(slices, columns, converter.metadata)
    for batch in found:
        if (converted := converter.convert(batch)).num_rows:
            yield converted


def _open_in_task(options: SourceOptions) -> Store:
    try:
        return open_store(options.path)
    except StoreNotFound:
        raise not_visible_error(options.path) from None


def _read_surviving(
    store: Store | DetachedTopic,
    policy: ranges.LossPolicy,
    slices: Sequence[Slice],
    columns: pa.Schema,
    metadata: Sequence[str],
) -> Iterator[pa.RecordBatch]:
    """Read slices of one topic, skipping lost records if the policy allows it."""
    remaining = list(slices)
    while remaining:
        rows_read = 0
        try:
            for batch in store.read_slices(
                remaining, columns=columns.names, metadata=metadata, target_bytes=SEALED_BATCH_BYTES
            ):
                rows_read += batch.num_rows
                yield batch
            return
        except DataLoss as loss:
            topic = slices[0].topic
            policy.lost(str(loss), topic=topic, partition=loss.partition, asked=loss.asked, earliest=loss.earliest)
            rest = behind(remaining, rows_read)
            remaining = [kept for piece in rest for kept in _after(piece, loss)]
            if remaining == rest:
                raise  # nothing was skipped, so retrying would loop forever


def _after(piece: Slice, loss: DataLoss) -> list[Slice]:
    """Return the part of a slice that survives a loss."""
    if piece.partition != loss.partition or piece.start >= loss.earliest:
        return [piece]
    return [piece.split(loss.earliest)[1]] if piece.end > loss.earliest else []


class BatchReader(DataSourceReader):
    """One read of a range that is fixed when the query is planned, or with liveRead when each task starts."""

    def __init__(self, options: SourceOptions, rows: Rows) -> None:
        if options.subscriber is not None:
            raise InvalidArgument(
                "subscriber is for streams, because a batch read commits no offsets; remove the option or use readStream"
            )
        self.options = options
        self.rows = rows

    @message_first()
    def partitions(self) -> Sequence[InputPartition]:
        planned = with_retries(self._partitions)
        if not self.options.live_read:
            return planned
        # Every task plans again, and only a single task sees one state of all partitions, so they are kept few.
        slices = [each for task in planned for each in task.value]
        partitions = {(each.topic_id, each.partition) for each in slices}
        useful = min(len(planned), len(partitions), 1 + sum(each.bytes for each in slices) // PACKED_BYTES)
        count = max(useful, self.options.min_partitions or 1)
        return [LivePartition(index, count) for index in range(count)]

    def _views(self) -> dict[str, TopicView]:
        """Return the state of the topics that the read covers. It must ignore records beyond these ends."""
        latest.await_ending(self.options)
        return snapshot(self.options.path, self.options.selection, must_exist=True)

    def _partitions(self, share: LivePartition | None = None) -> list[InputPartition]:
        options, policy = self.options, ranges.LossPolicy(self.options.fail_on_data_loss)
        views = self._views()
        history: list[list[Slice]] = []
        matching: list[list[Slice]] = []
        times: dict[str, dict[int, int]] = {}
        if (
            share is not None and options.latest_by_key
        ):  # this task reads all the parts, so splitting would only repeat work
            options = replace(options, min_partitions=None, max_records_per_partition=None)
        tables = TablePlan(options, self.rows)
        try:
            for view, start, end in ranges.batch_ranges(options, views):
                times[view.id] = latest.end_times(options, view)
                if self._add_table(tables, view, start, end, times[view.id], share):
                    continue
                planned = self._slices(view, start, ranges.positions(view, True) if times[view.id] else end, policy)
                if share is not None or options.latest_by_key:
                    self._check_topic(view, start, end, times[view.id], planned, policy)
                own = [each for p, each in planned.items() if share is None or share.owns(view.name, p)]
                history += own
                matching += prune_slices(options, self.rows, view, own)
        finally:
            release_readers(views.values())
        if not options.latest_by_key:
            return input_partitions(options, matching)
        topics = _definitions(options, matching)
        created = latest.table_tasks(options, history, matching, _open_bytes)
        scans = [SlicePartition(slices, topics, candidates, times) for slices, candidates in created]
        names = list(views)
        return sorted([*scans, *table_partitions(tables)], key=lambda task: names.index(task.value[0].topic))

    def _add_table(
        self,
        tables: TablePlan,
        view: TopicView,
        start: TopicPositions,
        end: TopicPositions,
        times: Mapping[int, int],
        share: LivePartition | None,
    ) -> bool:
        """Return False if the topic is to be scanned. Snapshots have no deletes, and a scan needs no connection."""
        if not self.options.latest_by_key or self.options.include_deletes:
            return False
        with contextlib.suppress(TopicDeleted):  # the scan reports it
            if not (topic := open_store(self.options.path).topic_by_id(view.id)).uses_snapshots():
                return False
            snapshots, keys = topic.table_snapshots(), tables.wanted_keys(topic)
            if not (snapshots or keys is not None or topic.config.sequence_by or has_bases(topic.row.config)):
                return False
            if self.options.live_read:
                self.rows.check(topic)
            parts = latest.table_parts(self.options, topic, view, start, end, times)
            parts = {p: each for p, each in parts.items() if share is None or share.owns(view.name, p)}
            if keys is None:
                tables.add(view, topic, list(parts.values()), snapshots)
            else:
                tables.add_lookups(topic, parts, keys)
            return True
        return False

    def _slices(
        self, topic: TopicView, start: TopicPositions, end: TopicPositions, policy: ranges.LossPolicy
    ) -> dict[int, list[Slice]]:
        return ranges.plan_all(topic, ranges.between(start, end), policy)

    def _check_topic(
        self,
        view: TopicView,
        start: TopicPositions,
        end: TopicPositions,
        times: Mapping[int, int],
        planned: Mapping[int, list[Slice]],
        policy: ranges.LossPolicy,
    ) -> None:
        """Raise an error if the topic no longer fits the read, or if its latest records are uncertain.

        Moved keys are searched for here rather than by the tasks, because a query with a limit runs only some tasks.
        """
        store = open_store(self.options.path)
        try:
            topic = store.topic_by_id(view.id)
            if self.options.live_read:
                self.rows.check(topic)
            if self.options.latest_by_key:
                latest.check_expiry(self.options, topic, view, start, end)
                if not topic.key:
                    warn_of_ordinary_marker(topic)
                    options = replace(self.options, ending=None) if times else self.options
                    every = {**planned, **latest.unassigned_slices(options, view, policy)}
                    slices = [each for own in every.values() for each in own]
                    check_placement(
                        topic, slices, read_before(times, functools.partial(_read_surviving, store, policy))
                    )
        except TopicDeleted:
            policy.lost(f"topic {view.name!r} was deleted", topic=view.name)

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        planned = [partition]
        if isinstance(partition, LivePartition):
            with message_first():
                _open_in_task(self.options)
                planned = with_retries(lambda: self._partitions(partition))
        policy = ranges.LossPolicy(self.options.fail_on_data_loss)
        for task in planned:
            if isinstance(task, SlicePartition):  # Spark supplies a placeholder partition for an empty plan
                yield from read_slices(self.options, self.rows, policy, task)
