"""The topics and end offsets that one statement's reads and write share. The adapter passes them between requests."""

from typing import TypedDict

from jjq import ReadPoint, Topic
from jjq.access.read_point import last_emptied
from pyspark_jjq.adapter.messages import Request
from pyspark_jjq.adapter.scan import current_offsets
from pyspark_jjq.adapter.table import CatalogTable, topic_as_of
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.stores import open_store, pinned_topic


class _TablePoint(TypedDict):
    point: str  # the JSON of a ReadPoint
    removed: int  # the sum of the start offsets


Moment = dict[str, _TablePoint]  # by `_moment_key`


def topic_in(request: Request, table: CatalogTable, options: SourceOptions) -> Topic:
    """Return the topic that the statement reads. It stays the same if the table is replaced between two scans."""
    if (table_point := request.get("moment", {}).get(_moment_key(table, options))) is not None:
        return pinned_topic(options.path, ReadPoint.from_json(table_point["point"]).topic_id)
    return topic_as_of(open_store(options.path).topic(table.topic), table.as_of_us, table.version)


def point_in(request: Request, table: CatalogTable, topic: Topic, options: SourceOptions) -> tuple[ReadPoint, Moment]:
    """Return the statement's read point for a table, and its moment: the read points of all its tables so far.

    The statement's first read of a table adds the current end offsets to the moment. Raises TopicDeleted.
    """
    # The key includes the time of TIMESTAMP AS OF. Such a read waits for commits, so it needs its own end offsets.
    moment = Moment(request["moment"])
    key = _moment_key(table, options)
    if key not in moment:
        offsets = current_offsets(table, topic)
        end_positions = tuple((bounds.end, bounds.lineage) for bounds in offsets)
        point = ReadPoint(topic.id, topic.name, end_positions, last_emptied(topic.row))
        moment[key] = {"point": point.to_json(), "removed": sum(bounds.start for bounds in offsets)}
    point = ReadPoint.from_json(moment[key]["point"])
    table.check_same(point.topic_id)
    return point, moment


def removed_count_in(moment: Moment, table: CatalogTable, options: SourceOptions) -> int:
    """Return the sum of the table's start offsets in a moment that `point_in` has returned."""
    return moment[_moment_key(table, options)]["removed"]


def _moment_key(table: CatalogTable, options: SourceOptions) -> str:
    return f"{table.topic} {table.as_of_us} {table.version} {options.path}"
