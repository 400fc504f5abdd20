"""Where the rows of an overwrite were read, and which metadata they have. The write plan's checks depend on both."""

import json
from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Any, Literal

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic

_VARIABLE = "jjq_read_points"  # in the DuckDB connection of a query, which the relations derived from it share


@dataclass(frozen=True)
class Provenance:
    """Describes the new rows of an overwrite.

    `source` says whether the rows come from the overwritten topic. The write must undo no change after `read_at`. The
    defaults suit a write that has no new rows, and so loses no metadata.
    """

    source: Literal["itself", "elsewhere", "unknown"] = "elsewhere"
    read_at: ReadPoint | None = None
    metadata: frozenset[str] = frozenset({"_key", "_headers"})  # the metadata columns for which the rows have values
    is_strict: bool = False  # the program chose `read_at`, so later appends and retention conflict too
    may_read_later: bool = False  # the rows may come from records that were appended after `read_at`


def record_read_points(connection: Any, reads: Iterable[tuple[Topic, ReadPoint]]) -> None:
    """Record where a query of `Store.sql` reads its topics, for `read_point_of`."""
    points = {topic.row.table_id: [point.to_json(), point.removed] for topic, point in reads}
    connection.execute(f"SET VARIABLE {_VARIABLE} = ?", [json.dumps(points)])


def read_point_of(rows: Any, topic: Topic) -> ReadPoint | None:
    """Return the point at which a relation from `Store.sql` reads this topic, or a topic that it has replaced."""
    if not (type(rows).__name__ == "DuckDBPyRelation" and hasattr(type(rows), "materialize")):  # added in DuckDB 2
        return None
    ((text,),) = rows.query(_VARIABLE, f"SELECT getvariable('{_VARIABLE}')").fetchall()
    if (saved_point := json.loads(text or "{}").get(topic.row.table_id)) is None:
        return None
    point_json, removed_count = saved_point
    return replace(ReadPoint.from_json(point_json), removed=removed_count)
