"""Finds the route of a change feed's batch read that starts before a correction. `route_tasks` plans its tasks."""

import contextlib
from collections.abc import Mapping

from jjq import TopicDeleted
from jjq.history.stretches import TopicPositions
from jjq.scans.feed_ranges import find_route
from jjq.scans.scan import Scan
from pyspark_jjq.options.boundaries import LATEST, Instant, TimesByTopic, Version
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.read import feed_ranges, ranges, scans
from pyspark_jjq.read.feed_ranges import RoutedView
from pyspark_jjq.read.rows import RowFormat
from pyspark_jjq.stores import TopicView


def with_routes(
    options: SourceOptions,
    rows: RowFormat,
    views: Mapping[str, TopicView],
    policy: ranges.LossPolicy,
    fixed_starts: Mapping[str, TopicPositions],
) -> Mapping[str, TopicView]:
    """Return the views, with a RoutedView for each topic whose feed starts in a topic that it has replaced.

    `fixed_starts` has, by name, the positions at which a DataFrame's first use has started.
    """
    if not (options.change_feed and isinstance(options.starting, Version | Instant | TimesByTopic)):
        return views
    ranges.check_topics(options.starting, views, options, end=False)
    ranges.check_topics(options.ending or LATEST, views, options, end=True)
    routed_views = dict(views)
    for name, view in views.items():
        with contextlib.suppress(TopicDeleted):  # reported when its records are planned
            routed_views[name] = _with_route(options, rows, view, policy, fixed_starts.get(name))
    return routed_views


def _with_route(
    options: SourceOptions,
    rows: RowFormat,
    view: TopicView,
    policy: ranges.LossPolicy,
    fixed_start: TopicPositions | None,
) -> TopicView:
    log = scans.SparkLog.of(options, view, policy)
    start: object = "earliest"
    first_version = None
    if fixed_start is not None:
        start = fixed_start
    elif isinstance(options.starting, Version):
        first_version = options.starting.number
    elif options.starting is not None:
        start = scans.to_read_position(options, options.starting, view)
    end: object = "latest"
    last_version = None
    if isinstance(options.ending, Version):
        last_version = options.ending.number
    elif options.ending is not None:
        end = scans.to_read_position(options, options.ending, view)
    partitions = list(view.offsets) if options.selection.assignment else None
    scan = Scan(log.topic, start, end, partitions=partitions, with_base=True, changes=True, skip=log.skip)
    route = find_route(log, scan, first_version, last_version, shows_versions=bool(rows.commit_columns))
    if route is None:
        return view
    if route[-1].end is not None:
        feed_ranges.check_end_in_replaced_topic(options, log.topic, route[-1].end)
    return RoutedView(view.id, view.name, view.offsets, view.reader, route)
