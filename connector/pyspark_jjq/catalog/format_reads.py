"""The reads of `format("jjq")` through the adapter.

A DataFrame's first use fixes its topics and ranges. The adapter keeps them, as the moment of all its later queries.
"""

from __future__ import annotations

import contextlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any

from pyspark.sql.types import IntegerType, StructField, StructType

from jjq import PartitionOffsets, ReadPoint, Topic, TopicDeleted
from jjq.integration import Divided, has_bases, is_hidden, last_emptied, last_redacted, store_time_us
from pyspark_jjq.catalog.filters import ALWAYS, all_of, translate
from pyspark_jjq.catalog.names import Request
from pyspark_jjq.catalog.scan import QueryReader
from pyspark_jjq.options.boundaries import Boundary, Instant
from pyspark_jjq.options.parse import SourceOptions, parse_source, warn_ignored
from pyspark_jjq.read import ranges, scans
from pyspark_jjq.read.offsets import Position, TopicPositions
from pyspark_jjq.read.rows import Rows
from pyspark_jjq.session_tables import to_read, warn_about_read
from pyspark_jjq.stores import TopicView, open_store, open_topics, pinned_topic, snapshot, view_of, with_retries

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_NO_COLUMNS = StructType().json()


@dataclass(frozen=True)
class FormatRead:
    """The options and columns of a `load()`, or of a table in Spark's own catalog."""

    given: Mapping[str, str]
    schema: StructType
    inferred: bool  # Spark has asked the source for the schema

    @classmethod
    def of(cls, request: Request) -> FormatRead:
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


class FormatReader(QueryReader):
    """One query's columns and filters of a DataFrame. `moment` is what its first use has fixed."""

    def __init__(self, request: Request) -> None:
        read = FormatRead.of(request)
        options, self.moment = read.options(), request["moment"]
        if self.moment and not options.live_read:
            topics = _fixed_topics(options, self.moment)
        else:
            topics = open_topics(options.path, options.selection)
        if not self.moment:
            warn_ignored(() if read.inferred else options.ignored)
            warn_about_read(read.given, read.schema)
            Rows.of(topics, read.schema, options)
            self.moment = with_retries(lambda: _fix(options, topics))
        if not options.live_read:
            starting, ending = (self.moment[side] and Instant(self.moment[side]) for side in ("starting", "ending"))
            options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
        rows = _pruned_rows(request, read, topics, options)
        pushed = translate(request.get("filters", ()), {field.name: field for field in rows.schema})
        where = all_of([rows.where or ALWAYS, pushed])
        names = {} if options.live_read or not topics else {each["id"]: each["name"] for each in self.moment["topics"]}
        rows = replace(rows, where=None if where == ALWAYS else where, topic_names=names)
        super().__init__(options, rows, list(names), topics)
        self._pushed = pushed if options.push_down_predicate else None
        if options.live_read:
            self._declared = Rows.of(topics, read.schema, without_column_options(options), pruned=True)

    def _views(self) -> dict[str, TopicView]:
        if self.options.live_read:
            return super()._views()
        views = {}
        for fixed in self.moment["topics"]:
            with contextlib.suppress(TopicDeleted):  # `_fixed_topics` has reported it
                offsets = (PartitionOffsets(*values) for values in fixed["offsets"])
                view = view_of(pinned_topic(self.options.path, fixed["id"]), offsets)
                views[fixed["name"]] = replace(view, name=fixed["name"])
        return views

    def _ranges(self, views: Mapping[str, TopicView]) -> list[tuple[TopicView, TopicPositions, TopicPositions]]:
        if self.options.live_read:
            return super()._ranges(views)
        return [
            (view, _positions(view, fixed["start"]), _positions(view, fixed["end"]))
            for fixed in self.moment["topics"]
            if (view := views.get(fixed["name"])) is not None
        ]

    def _scan(self, view: TopicView, partitions: Sequence[int], policy: ranges.LossPolicy) -> list[Divided]:
        """A scan begins with what the topic has now, so it would not notice a loss since the first use."""
        divided = super()._scan(view, partitions, policy)
        if not self.options.live_read and self.options.selection.version is None:
            fixed = next(each for each in self.moment["topics"] if each["name"] == view.name)
            if _has_lost_rows(self.options, fixed, view):
                what = f"records of topic {view.name!r} were removed after the DataFrame's first use; call load() again"
                policy.lost(what, topic=view.name)
        return divided


def _has_lost_rows(options: SourceOptions, fixed: Mapping[str, Any], view: TopicView) -> bool:
    """A table survives when its records are merged into a base, but their changes do not."""
    topic = pinned_topic(options.path, view.id)
    bounds = zip(view.offsets, fixed["start"], fixed["end"], strict=True)
    starts = {partition: start for partition, start, end in bounds if start < end}
    if last_emptied(topic.row) > fixed["emptied_at"]:
        return bool(starts) or (has_bases(topic.row.config) and any(fixed["end"]))
    return options.change_feed and any(now.start > starts.get(now.partition, now.start) for now in topic.offsets())


def _pruned_rows(request: Request, read: FormatRead, topics: Sequence[Topic], options: SourceOptions) -> Rows:
    narrowed = {field.name: field for field in StructType.fromJson(json.loads(request.get("structs", _NO_COLUMNS)))}
    names = request.get("columns", read.schema.names)
    if not topics:  # only the whole schema says what the later topics of a pattern must have
        names = [*names, *read.schema.names]
    fields = [narrowed.get(field.name, field) for field in read.select(names)]
    if not fields:  # a batch needs a column to have rows
        fields = [StructField("partition" if topics[0].schema is None else "_partition", IntegerType())]
    return Rows.of(topics, StructType(fields), without_column_options(options), pruned=True)


def _fix(options: SourceOptions, topics: Sequence[Topic]) -> dict[str, Any]:
    """Return the moment of a first use. That of a liveRead only names the topics."""
    if options.live_read:
        return {"topics": [{"origin": topic.row.origin, "point": None} for topic in topics]}
    starting, ending = _absolute(options, options.starting), _absolute(options, options.ending)
    options = replace(options, starting=starting or options.starting, ending=ending or options.ending)
    if ending and options.selection.ending_time:
        options = replace(options, selection=replace(options.selection, ending_time=ending.text))
    scans.await_ending(options)
    rows = {topic.id: topic.row for topic in topics}
    at_time = rows if options.selection.ending_time else ()
    replaced = {key for key in at_time if is_hidden(open_store(options.path).topic_by_id(key).row.name)}
    fixed = []
    for view, start, end in ranges.batch_ranges(options, snapshot(options.path, options.selection, must_exist=True)):
        row, offsets = rows.get(view.id) or pinned_topic(options.path, view.id).row, view.offsets.values()
        places = tuple((each.end, each.lineage) for each in offsets)
        point = ReadPoint(view.id, view.name, places, last_emptied(row), redacted_at=last_redacted(row))
        fixed.append(
            {
                "id": view.id,
                "name": view.name,
                "origin": row.origin,
                "emptied_at": last_emptied(row),
                "offsets": list(map(astuple, offsets)),
                "start": [start.partitions[p].offset for p in view.offsets],
                "end": [end.partitions[p].offset for p in view.offsets],
                "point": None if options.selection.assigned else point.to_json(),
                "is_replaced": view.id in replaced,
            }
        )
    return {
        "topics": fixed,
        "starting": starting and starting.text,
        "ending": ending and ending.text,
        "is_version": options.selection.version is not None,
    }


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


def _fixed_topics(options: SourceOptions, moment: Mapping[str, Any]) -> list[Topic]:
    """The topics of the first use, even if they have been renamed or replaced. Raises DataLoss for a deleted one."""
    topics, names = [], options.selection.names
    for fixed in sorted(moment["topics"], key=lambda each: names.index(each["name"]) if names else each["name"]):
        try:
            topics.append(pinned_topic(options.path, fixed["id"]))
        except TopicDeleted:
            ranges.LossPolicy(options.fail_on_data_loss).lost(
                f"topic {fixed['name']!r} was deleted", topic=fixed["name"]
            )
    return topics


def points_of(moments: Sequence[Mapping[str, Any] | None], topic: Topic) -> list[ReadPoint | None]:
    """Return where each of a write's reads has read this topic, or None if that is not known."""
    points: list[ReadPoint | None] = []
    for moment in moments:
        if moment is None:
            points.append(None)
            continue
        for fixed in moment.get("topics", ()):
            if fixed["origin"] != topic.row.origin:
                continue
            if fixed["point"] is None:
                points.append(None)
            elif moment["is_version"] or fixed["is_replaced"]:  # such an overwrite is meant to undo the later versions
                points.append(ReadPoint.of(topic))
            else:
                point, removed = ReadPoint.from_json(fixed["point"]), sum(start for _, start, *_ in fixed["offsets"])
                points.append(replace(point, removed=removed, redacted_at=point.redacted_at or 0))
    return points
