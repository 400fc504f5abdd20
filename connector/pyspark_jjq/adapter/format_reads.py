"""The reads of `format("jjq")` through the adapter.

A DataFrame's first use fixes its topics, ranges and tasks. The adapter keeps them, as the moment of all its later queries.
A stream that joins the DataFrame has a first use of its own in each micro-batch.
"""

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any, cast

from pyspark.sql.datasource import InputPartition
from pyspark.sql.types import IntegerType, StructField, StructType

from jjq import DamagedSegment, DataLoss, ReadPoint, Slice, Topic, TopicDeleted
from jjq.access.read_point import last_emptied, last_redacted
from jjq.base.clock import EPOCH
from jjq.base.names import is_hidden
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.scans.dividing import Divided
from pyspark_jjq.adapter import layouts
from pyspark_jjq.adapter.filters import ALWAYS, all_of, translate
from pyspark_jjq.adapter.first_use import FirstUse, FixedTopic
from pyspark_jjq.adapter.messages import ReadRequest, Request
from pyspark_jjq.adapter.scan import QueryReader
from pyspark_jjq.options.boundaries import Boundary, Instant
from pyspark_jjq.options.parse import SourceOptions, parse_source, warn_ignored
from pyspark_jjq.read import ranges, scans
from pyspark_jjq.read.batch_reader import BatchReader
from pyspark_jjq.read.batch_routes import with_routes
from pyspark_jjq.read.feed_ranges import RoutedView
from pyspark_jjq.read.keyed_reads import open_batch_topics
from pyspark_jjq.read.layouts import layout_of, of_sizes
from pyspark_jjq.read.offsets import StreamOffsets
from pyspark_jjq.read.reader import SlicePartition, fill_tasks
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.session_tables import options_for_read, warn_about_read
from pyspark_jjq.stores import TopicView, fetch_views, open_store, pinned_topic, view_of, with_retries

_NO_COLUMNS = StructType().json()
_SMALL_BYTES = 4 << 20
_SMALL_ROWS = 200_000


@dataclass(frozen=True)
class FormatRead:
    """The options and columns of a `load()`, or of a table in Spark's own catalog."""

    raw_options: Mapping[str, str]
    schema: StructType
    is_schema_inferred: bool  # Spark has asked the source for the schema

    @classmethod
    def of(cls, request: ReadRequest) -> FormatRead:
        format_info = request["format"]
        return cls(options_of(request), StructType.fromJson(json.loads(format_info["schema"])), format_info["inferred"])

    def options(self) -> SourceOptions:
        return parse_source(options_for_read(self.raw_options, self.schema))

    def select(self, names: Sequence[str]) -> StructType:
        """Return the schema of these columns, without duplicates."""
        fields = {field.name: field for field in self.schema}
        return StructType([fields[name] for name in dict.fromkeys(names)])


def options_of(request: Request) -> dict[str, str]:
    """The options as Spark gives them to a Python source."""
    return {name.lower(): value for name, value in request["options"].items()}


def without_column_options(options: SourceOptions) -> SourceOptions:
    """Remove the options that select columns, for a schema that differs from the one that they have selected."""
    return replace(options, columns=None, metadata=(), include_headers=False)


class _FixedReader(BatchReader):
    """Reads the topics and ranges of a first use."""

    first_use: FirstUse
    _tasks_watch_streams = False

    def _views(self) -> dict[str, TopicView]:
        if self.options.live_read:
            return super()._views()
        views = {}
        for fixed_topic in self.first_use.topics:
            with contextlib.suppress(TopicDeleted):  # `_fixed_topics` has reported it
                view = view_of(pinned_topic(self.options.path, fixed_topic.id), fixed_topic.offsets)
                views[fixed_topic.name] = replace(view, name=fixed_topic.name)
        return views

    def _route_starts(self) -> Mapping[str, TopicPositions]:
        return StreamOffsets.from_json(self.first_use.route_starts).topics

    def _ranges(self, views: Mapping[str, TopicView]) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
        if self.options.live_read:
            return super()._ranges(views)
        return [
            (view, _topic_positions(view, fixed_topic.start), _topic_positions(view, fixed_topic.end))
            for fixed_topic in self.first_use.topics
            if (view := views.get(fixed_topic.name)) is not None
        ]


class FormatReader(_FixedReader, QueryReader):
    """One query's columns and filters of a DataFrame."""

    def __init__(self, request: ReadRequest) -> None:
        """Set up one query. The request's `moment` has the DataFrame's first use, or is empty if this is that use."""
        read = FormatRead.of(request)
        options = read.options()
        self.first_use = FirstUse.from_json(request["moment"])
        if request["moment"] and not options.live_read:
            options = replace(options, latest_by_key=self.first_use.latest_by_key, with_base=self.first_use.with_base)
            topics = _fixed_topics(options, self.first_use)
        else:
            options, topics = open_batch_topics(options, read.schema)
        if not request["moment"]:
            warn_ignored(() if read.is_schema_inferred else options.ignored_names)
            warn_about_read(read.raw_options, read.schema)
            is_micro_batch = request["format"].get("micro_batch", False)
            unpruned_rows = RowFormat.of(topics, read.schema, options, may_be_widened=is_micro_batch)
            self.first_use = with_retries(lambda: _fix_first_use(options, topics, unpruned_rows))
        starting = Instant(self.first_use.starting) if self.first_use.starting else None
        ending = Instant(self.first_use.ending) if self.first_use.ending else None
        options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
        rows = _pruned_rows(request, read, topics, options)
        pushed_filter = translate(request.get("filters", ()), {field.name: field for field in rows.schema})
        where = all_of([rows.where or ALWAYS, pushed_filter])
        names = {fixed_topic.id: fixed_topic.name for fixed_topic in self.first_use.topics} if topics else {}
        rows = replace(rows, where=None if where == ALWAYS else where, topic_names=names)
        QueryReader.__init__(self, options, rows, list(names), topics)
        self.is_counted = not (options.latest_by_key or options.with_base or options.change_feed)
        self._pushed_filter = pushed_filter if options.push_down_predicate else None
        if options.live_read:
            self._declared_rows = RowFormat.of(topics, read.schema, without_column_options(options), is_pruned=True)
            self._read_share = 1.0

    def _tasks(
        self, options: SourceOptions, slices: Sequence[Sequence[Slice]], table_scans: Sequence[Divided]
    ) -> list[InputPartition]:
        """Divide the read into tasks that return the rows in the same order as at the DataFrame's first use."""
        if options.live_read:
            return super()._tasks(options, slices, table_scans)
        layout = self.first_use.layout
        if not (self.exact_tasks or self.numbered_tasks):  # only the order of rows must stay
            layout = layouts.in_order(of_sizes(options, slices, table_scans, self._read_share), reference_layout=layout)
        return [*fill_tasks(options, layout, slices, table_scans, exact=self.exact_tasks)]

    def _scan(self, view: TopicView, partitions: Sequence[int], policy: ranges.LossPolicy) -> list[Divided]:
        """Plan a scan, and report rows that were removed since the first use.

        A scan begins with what the topic has now, so it would not notice that loss itself.
        """
        table_scans = super()._scan(view, partitions, policy)
        if not self.options.live_read and self.options.selection.version is None:
            fixed_topic = next(topic for topic in self.first_use.topics if topic.name == view.name)
            if _has_lost_rows(self.options, fixed_topic, view):
                message = (
                    f"records of topic {view.name!r} were removed after the DataFrame's first use; call load() again"
                )
                policy.report_loss(message, topic=view.name)
        return table_scans


def _has_lost_rows(options: SourceOptions, fixed_topic: FixedTopic, view: TopicView) -> bool:
    """Return whether rows that the first use covered have been removed.

    Merging records into a base snapshot keeps a table's rows, so it is a loss only for a read of the change feed.
    """
    topic = pinned_topic(options.path, view.id)
    bounds = zip(view.offsets, fixed_topic.start, fixed_topic.end, strict=True)
    start_offsets = {partition: start for partition, start, end in bounds if start < end}
    if last_emptied(topic.row) > fixed_topic.emptied_at:
        return bool(start_offsets) or (topic.row.has_bases and any(fixed_topic.end))
    return options.change_feed and any(
        offsets.start > start_offsets.get(offsets.partition, offsets.start) for offsets in topic.offsets()
    )


def _pruned_rows(request: ReadRequest, read: FormatRead, topics: Sequence[Topic], options: SourceOptions) -> RowFormat:
    """Return the row format with only the columns and nested fields that the query uses."""
    pruned_structs = {
        field.name: field for field in StructType.fromJson(json.loads(request.get("structs", _NO_COLUMNS)))
    }
    names = request.get("columns", read.schema.names)
    # A pattern may match no topic yet. Keep all columns, so that later topics are checked against the whole schema.
    if not topics:
        names = [*names, *read.schema.names]
    fields = [pruned_structs.get(field.name, field) for field in read.select(names)]
    if not fields:  # a batch needs a column to have rows
        fields = [StructField("partition" if topics[0].schema is None else "_partition", IntegerType())]
    return RowFormat.of(topics, StructType(fields), without_column_options(options), is_pruned=True)


def _fix_first_use(options: SourceOptions, topics: Sequence[Topic], unpruned_rows: RowFormat) -> FirstUse:
    """Fix a read's topics, times and offsets at its first use, so that later uses get the same rows."""
    table_ids = [topic.row.table_id for topic in topics]
    if options.live_read:
        return FirstUse(without_point=table_ids, latest_by_key=options.latest_by_key)
    starting = _absolute_time(options, options.starting)
    ending = _absolute_time(options, options.ending)
    options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
    if ending and options.selection.ending_time:
        options = replace(options, selection=replace(options.selection, ending_time=ending.text))
    scans.await_ending(options)
    topic_rows = {topic.id: topic.row for topic in topics}
    replaced_ids: set[str] = set()
    if options.selection.ending_time:
        replaced_ids = {
            topic_id for topic_id in topic_rows if is_hidden(open_store(options.path).topic_by_id(topic_id).row.name)
        }
    fixed_topics = []
    current_views = fetch_views(options.path, options.selection, must_exist=True)
    policy = ranges.LossPolicy(options.fail_on_data_loss)
    views = with_routes(options, unpruned_rows, current_views, policy, fixed_starts={})
    route_starts = {
        name: view.route[0].start
        for name, view in views.items()
        if isinstance(view, RoutedView) and view.route[0].start.id != view.id
    }
    for view, start, end in ranges.batch_ranges(options, views):
        row = topic_rows.get(view.id) or pinned_topic(options.path, view.id).row
        fixed_topic = FixedTopic(
            id=view.id,
            name=view.name,
            origin=row.table_id,
            emptied_at=last_emptied(row),
            redacted_at=last_redacted(row),
            offsets=list(view.offsets.values()),
            start=[start.partitions[partition].offset for partition in view.offsets],
            end=[end.partitions[partition].offset for partition in view.offsets],
            is_past=view.id in replaced_ids or options.selection.version is not None,
        )
        fixed_topics.append(fixed_topic)
    first_use = FirstUse(
        topics=fixed_topics,
        without_point=table_ids if options.selection.assignment else (),
        starting=starting.text if starting else None,
        ending=ending.text if ending else None,
        latest_by_key=options.latest_by_key,
        with_base=options.with_base,
        route_starts=StreamOffsets(route_starts).to_json(),
    )
    return _with_layout(first_use, options, unpruned_rows)


def _with_layout(first_use: FirstUse, options: SourceOptions, unpruned_rows: RowFormat) -> FirstUse:
    """Return the first use with the task layout of an unpruned read, as it would be planned without the adapter."""
    reader = _FixedReader(options, unpruned_rows)
    reader.first_use = first_use
    try:
        tasks = cast(list[SlicePartition], reader.partitions())
    except DataLoss, DamagedSegment:  # the query reports the error, unless its filters avoid those records
        bounds = [
            Slice(topic.id, topic.name, offsets.partition, start, end, offsets.lineage, 0)
            for topic in first_use.topics
            for offsets, start, end in zip(topic.offsets, topic.start, topic.end, strict=True)
        ]
        return replace(first_use, layout=layouts.by_offsets(options, bounds, ()))
    slices = [*task.value for task in tasks]
    size = sum(task_slice.bytes for task_slice in slices)
    count = sum(task_slice.end - task_slice.start for task_slice in slices)
    is_small = size <= _SMALL_BYTES and count <= _SMALL_ROWS and not options.push_down_predicate
    return replace(first_use, layout=layout_of(task.value for task in tasks if not task.steps), is_small=is_small)


def _absolute_time(options: SourceOptions, boundary: Boundary | None) -> Instant | None:
    """Return the time that a relative boundary such as `-10 minutes` means now, or None for any other boundary."""
    if not isinstance(boundary, Instant):
        return None
    now_us = open_store(options.path).backend.now_us()
    is_absolute = boundary.at_us(now_us) == boundary.at_us(now_us + 1_000_000)
    if is_absolute:
        return None
    try:
        return Instant((EPOCH + timedelta(microseconds=boundary.at_us(now_us))).isoformat())
    except OverflowError:  # the time is before or after all records
        return None


def _topic_positions(view: TopicView, offsets: Sequence[int]) -> TopicPositions:
    pairs = zip(view.offsets.values(), offsets, strict=True)
    return TopicPositions(
        view.id, {offsets.partition: StreamPosition(offset, offsets.lineage) for offsets, offset in pairs}
    )


def _fixed_topics(options: SourceOptions, first_use: FirstUse) -> list[Topic]:
    """Open the topics of the first use, even if they have been renamed or replaced.

    A deleted topic is reported as data loss.
    """
    topics = []
    names = options.selection.names
    for read in sorted(first_use.topics, key=lambda topic: (names.index(topic.name) if names else 0, topic.name)):
        try:
            topics.append(pinned_topic(options.path, read.id))
        except TopicDeleted:
            ranges.LossPolicy(options.fail_on_data_loss).report_loss(
                f"topic {read.name!r} was deleted", topic=read.name
            )
    return topics


def points_of(moments: Sequence[Mapping[str, Any] | None], topic: Topic) -> list[ReadPoint | None]:
    """Return where each of a write's reads has read this topic, or None if that is not known."""
    points: list[ReadPoint | None] = []
    for moment in moments:
        points += [None] if moment is None else FirstUse.from_json(moment).read_points(topic)
    return points
