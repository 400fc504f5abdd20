"""The reads of `format("jjq")` through the adapter.

A DataFrame's first use fixes its topics, ranges and tasks. The adapter keeps them, as the moment of all its later queries.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from pyspark.sql.datasource import InputPartition
from pyspark.sql.types import IntegerType, StructField, StructType

from jjq import DamagedSegment, DataLoss, ReadPoint, Slice, Topic, TopicDeleted
from jjq.integration import Divided, has_bases, is_hidden, last_emptied, last_redacted, store_time_us
from pyspark_jjq.adapter import layouts
from pyspark_jjq.adapter.filters import ALWAYS, all_of, translate
from pyspark_jjq.adapter.first_use import FirstUse, FixedTopic
from pyspark_jjq.adapter.messages import ReadRequest, Request
from pyspark_jjq.adapter.scan import QueryReader
from pyspark_jjq.options.boundaries import Boundary, Instant
from pyspark_jjq.options.parse import SourceOptions, parse_source, warn_ignored
from pyspark_jjq.read import ranges, scans
from pyspark_jjq.read.layouts import layout_of, of_sizes
from pyspark_jjq.read.offsets import Position, TopicPositions
from pyspark_jjq.read.reader import BatchReader, filled_tasks
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.session_tables import to_read, warn_about_read
from pyspark_jjq.stores import TopicView, open_store, open_topics, pinned_topic, snapshot, view_of, with_retries

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_COLUMNS = StructType().json()
_SMALL_BYTES = 4 << 20
_SMALL_ROWS = 200_000


@dataclass(frozen=True)
class FormatRead:
    """The options and columns of a `load()`, or of a table in Spark's own catalog."""

    given: Mapping[str, str]
    schema: StructType
    inferred: bool  # Spark has asked the source for the schema

    @classmethod
    def of(cls, request: ReadRequest) -> FormatRead:
        described = request["format"]
        return cls(options_of(request), StructType.fromJson(json.loads(described["schema"])), described["inferred"])

    def options(self) -> SourceOptions:
        return parse_source(to_read(self.given, self.schema))

    def select(self, names: Sequence[str]) -> StructType:
        """These columns, each once."""
        fields = {field.name: field for field in self.schema}
        return StructType([fields[name] for name in dict.fromkeys(names)])


def options_of(request: Request) -> dict[str, str]:
    """The options as Spark gives them to a Python source."""
    return {name.lower(): value for name, value in request["options"].items()}


def without_column_options(options: SourceOptions) -> SourceOptions:
    """For a schema that differs from the one that these options have selected."""
    return replace(options, columns=None, metadata=(), include_headers=False)


class _FixedReader(BatchReader):
    """Reads the topics and ranges of a first use."""

    first_use: FirstUse

    def _views(self) -> dict[str, TopicView]:
        if self.options.live_read:
            return super()._views()
        views = {}
        for fixed in self.first_use.topics:
            with contextlib.suppress(TopicDeleted):  # `_fixed_topics` has reported it
                view = view_of(pinned_topic(self.options.path, fixed.id), fixed.offsets)
                views[fixed.name] = replace(view, name=fixed.name)
        return views

    def _ranges(self, views: Mapping[str, TopicView]) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
        if self.options.live_read:
            return super()._ranges(views)
        return [
            (view, _positions(view, fixed.start), _positions(view, fixed.end))
            for fixed in self.first_use.topics
            if (view := views.get(fixed.name)) is not None
        ]


class FormatReader(_FixedReader, QueryReader):
    """One query's columns and filters of a DataFrame."""

    def __init__(self, request: ReadRequest) -> None:
        read = FormatRead.of(request)
        options = read.options()
        self.first_use = FirstUse.from_json(request["moment"])
        if request["moment"] and not options.live_read:
            topics = _fixed_topics(options, self.first_use)
        else:
            topics = open_topics(options.path, options.selection)
        if not request["moment"]:
            warn_ignored(() if read.inferred else options.ignored)
            warn_about_read(read.given, read.schema)
            whole = Rows.of(topics, read.schema, options)
            self.first_use = with_retries(lambda: _fix(options, topics, whole))
        starting = Instant(self.first_use.starting) if self.first_use.starting else None
        ending = Instant(self.first_use.ending) if self.first_use.ending else None
        options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
        rows = _pruned_rows(request, read, topics, options)
        pushed = translate(request.get("filters", ()), {field.name: field for field in rows.schema})
        where = all_of([rows.where or ALWAYS, pushed])
        names = {fixed.id: fixed.name for fixed in self.first_use.topics} if topics else {}
        rows = replace(rows, where=None if where == ALWAYS else where, topic_names=names)
        QueryReader.__init__(self, options, rows, list(names), topics)
        self._pushed = pushed if options.push_down_predicate else None
        if options.live_read:
            self._declared = Rows.of(topics, read.schema, without_column_options(options), pruned=True)
            self._read_share = 1.0

    def _tasks(
        self, options: SourceOptions, slices: Sequence[Sequence[Slice]], divided: Sequence[Divided]
    ) -> list[InputPartition]:
        if options.live_read:
            return super()._tasks(options, slices, divided)
        layout = self.first_use.layout
        if not (self.exact_tasks or self.numbered_tasks):  # only the order of rows must stay
            layout = layouts.in_order(of_sizes(options, slices, divided, self._read_share), like=layout)
        return [*filled_tasks(options, layout, slices, divided, exact=self.exact_tasks)]

    def _scan(self, view: TopicView, partitions: Sequence[int], policy: ranges.LossPolicy) -> list[Divided]:
        """A scan begins with what the topic has now, so it would not notice a loss since the first use."""
        divided = super()._scan(view, partitions, policy)
        if not self.options.live_read and self.options.selection.version is None:
            fixed = next(topic for topic in self.first_use.topics if topic.name == view.name)
            if _has_lost_rows(self.options, fixed, view):
                what = f"records of topic {view.name!r} were removed after the DataFrame's first use; call load() again"
                policy.lost(what, topic=view.name)
        return divided


def _has_lost_rows(options: SourceOptions, fixed: FixedTopic, view: TopicView) -> bool:
    """A table survives when its records are merged into a base, but their changes do not."""
    topic = pinned_topic(options.path, view.id)
    bounds = zip(view.offsets, fixed.start, fixed.end, strict=True)
    starts = {partition: start for partition, start, end in bounds if start < end}
    if last_emptied(topic.row) > fixed.emptied_at:
        return bool(starts) or (has_bases(topic.row.config) and any(fixed.end))
    return options.change_feed and any(now.start > starts.get(now.partition, now.start) for now in topic.offsets())


def _pruned_rows(request: ReadRequest, read: FormatRead, topics: Sequence[Topic], options: SourceOptions) -> Rows:
    narrowed = {field.name: field for field in StructType.fromJson(json.loads(request.get("structs", _NO_COLUMNS)))}
    names = request.get("columns", read.schema.names)
    if not topics:  # only the whole schema says what the later topics of a pattern must have
        names = [*names, *read.schema.names]
    fields = [narrowed.get(field.name, field) for field in read.select(names)]
    if not fields:  # a batch needs a column to have rows
        fields = [StructField("partition" if topics[0].schema is None else "_partition", IntegerType())]
    return Rows.of(topics, StructType(fields), without_column_options(options), pruned=True)


def _fix(options: SourceOptions, topics: Sequence[Topic], whole: Rows) -> FirstUse:
    """Fix a read's topics, times and offsets at its first use, so that later uses get the same rows."""
    origins = [topic.row.origin for topic in topics]
    if options.live_read:
        return FirstUse(without_point=origins)
    starting = _absolute(options, options.starting)
    ending = _absolute(options, options.ending)
    options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
    if ending and options.selection.ending_time:
        options = replace(options, selection=replace(options.selection, ending_time=ending.text))
    scans.await_ending(options)
    rows = {topic.id: topic.row for topic in topics}
    replaced: set[str] = set()
    if options.selection.ending_time:
        replaced = {topic_id for topic_id in rows if is_hidden(open_store(options.path).topic_by_id(topic_id).row.name)}
    fixed = []
    for view, start, end in ranges.batch_ranges(options, snapshot(options.path, options.selection, must_exist=True)):
        row = rows.get(view.id) or pinned_topic(options.path, view.id).row
        fixed_topic = FixedTopic(
            id=view.id,
            name=view.name,
            origin=row.origin,
            emptied_at=last_emptied(row),
            redacted_at=last_redacted(row),
            offsets=list(view.offsets.values()),
            start=[start.partitions[partition].offset for partition in view.offsets],
            end=[end.partitions[partition].offset for partition in view.offsets],
            is_past=view.id in replaced or options.selection.version is not None,
        )
        fixed.append(fixed_topic)
    first_use = FirstUse(
        topics=fixed,
        without_point=origins if options.selection.assigned else (),
        starting=starting.text if starting else None,
        ending=ending.text if ending else None,
    )
    return _with_layout(first_use, options, whole)


def _with_layout(use: FirstUse, options: SourceOptions, whole: Rows) -> FirstUse:
    """Add the tasks that the DataFrame would have without the adapter."""
    reader = _FixedReader(options, whole)
    reader.first_use = use
    try:
        tasks = [task.value for task in reader.partitions()]
    except (DataLoss, DamagedSegment):  # the query reports it, unless its filters avoid those records
        bounds = [
            Slice(topic.id, topic.name, at.partition, start, end, at.lineage, 0)
            for topic in use.topics
            for at, start, end in zip(topic.offsets, topic.start, topic.end, strict=True)
        ]
        return replace(use, layout=layouts.by_offsets(options, bounds, ()))
    pieces = [piece for task in tasks for piece in task]
    size = sum(piece.bytes for piece in pieces)
    count = sum(piece.end - piece.start for piece in pieces)
    is_small = size <= _SMALL_BYTES and count <= _SMALL_ROWS and not options.push_down_predicate
    return replace(use, layout=layout_of(tasks), is_small=is_small)


def _absolute(options: SourceOptions, boundary: Boundary | None) -> Instant | None:
    """Return the time that a boundary such as `-10 minutes` means now, or None if it does not move."""
    if not isinstance(boundary, Instant):
        return None
    now = store_time_us(open_store(options.path))
    if boundary.at_us(now) == boundary.at_us(now + 1_000_000):
        return None
    try:
        return Instant((_EPOCH + timedelta(microseconds=boundary.at_us(now))).isoformat())
    except OverflowError:  # it is before or after all records
        return None


def _positions(view: TopicView, offsets: Sequence[int]) -> TopicPositions:
    both = zip(view.offsets.values(), offsets, strict=True)
    return TopicPositions(view.id, {at.partition: Position(offset, at.lineage) for at, offset in both})


def _fixed_topics(options: SourceOptions, use: FirstUse) -> list[Topic]:
    """The topics of the first use, even if they have been renamed or replaced. Raises DataLoss for a deleted one."""
    topics = []
    names = options.selection.names
    for fixed in sorted(use.topics, key=lambda topic: (names.index(topic.name) if names else 0, topic.name)):
        try:
            topics.append(pinned_topic(options.path, fixed.id))
        except TopicDeleted:
            ranges.LossPolicy(options.fail_on_data_loss).lost(f"topic {fixed.name!r} was deleted", topic=fixed.name)
    return topics


def points_of(moments: Sequence[Mapping[str, Any] | None], topic: Topic) -> list[ReadPoint | None]:
    """Return where each of a write's reads has read this topic, or None if that is not known."""
    points: list[ReadPoint | None] = []
    for moment in moments:
        points += [None] if moment is None else FirstUse.from_json(moment).points(topic)
    return points
