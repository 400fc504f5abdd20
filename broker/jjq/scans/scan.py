"""A read of a topic as a value, and the parts into which the planner turns it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa

from jjq.base.checks import check_list
from jjq.errors import InvalidArgument
from jjq.filters.pruning import offset_ranges_of
from jjq.model import LogPosition, Slice, TablePart, Where
from jjq.scans import latest
from jjq.scans.source import TableSource


def check_selection(
    columns: Any, metadata: Any, partitions: Any, where: object
) -> tuple[list[str] | None, list[str] | None, list[int] | None, Where | None]:
    """Checks the types of a read's arguments. Raises InvalidArgument."""
    columns = None if columns is None else check_list(columns, str, "columns must be a list of names")
    metadata = None if metadata is None else check_list(metadata, str, "metadata must be a list of names")
    partitions = None if partitions is None else check_list(partitions, int, "partitions must be a list of numbers")
    if where is not None and not isinstance(where, Where):
        raise InvalidArgument(f"where must be SQL text, such as 'total > 100', not {type(where).__name__}")
    return columns, metadata, partitions, where


@dataclass(frozen=True)
class Scan:
    """What to read. The fields from `start` to `where` are as in `Topic.read`."""

    topic: TableSource
    start: Any = "earliest"
    end: Any = "latest"
    columns: Sequence[str] | None = None
    metadata: Sequence[str] | None = None
    partitions: Sequence[int] | None = None
    where: Where | None = None
    current: bool = False  # the last record of each key, instead of all records
    deletes: bool = False  # with `current`, also those that are deletes
    with_base: bool = False  # without `current`, the records follow the rows of the base
    skip: bool = False  # the policy for data loss
    # From an earlier moment; later records are ignored.
    ends: Mapping[int, LogPosition] = field(default_factory=dict)
    changes: bool = False  # with `with_base`, the change feed of those rows
    from_point: bool = False  # `start` is from a read point, so its offsets are known to be of this topic
    version: int | None = None  # in place of `end`
    as_of: bool = False  # without `current`, a time as `end` selects the topic that had the table at that time
    exact: bool = False  # with `as_of`, it also selects whole commits, and records that were removed since are a loss
    is_resolved: bool = False  # by `past.resolve_scan`
    starts: Mapping[int, int] = field(default_factory=dict)  # where a read that began at `start` continues

    def selection(self) -> tuple[pa.Schema, tuple[str, ...]]:
        """The columns and metadata of the result."""
        topic = self.topic
        metadata = self.topic._metadata_of(self.metadata)
        if self.changes or (self.current and not self.deletes):
            return latest.table_columns(topic, self.columns), metadata
        return topic.select(topic._with_deleted(self.columns)), metadata


@dataclass(frozen=True)
class Part:
    """Rows of one partition. A part can be pickled, and names no snapshot, so it outlives the files that it was planned on."""

    topic_id: str
    rows: TablePart
    current: bool
    deletes: bool = False
    log: Sequence[Slice] | None = None  # the records, if the reader fetches them; otherwise the store finds the rows
    base_end: int | None = None  # without `current`, the rows below this offset come from the base
    is_first: bool = True  # no other part has earlier rows of the partition
    deletes_from: int = 0  # `log` is known to have no deletes below this offset
    changes: bool = False  # for the change feed of a keyed topic
    is_fixed: bool = False  # every read must give the same rows, so a newer base is a loss

    @classmethod
    def of_records(cls, log: Sequence[Slice]) -> Part:
        rows = TablePart(log[0].partition, log[0].start, log[-1].end, log[0].lineage, offset_ranges_of(log))
        return cls(log[0].topic_id, rows, current=False, log=log)

    @classmethod
    def last_changes(cls, log: Sequence[Slice]) -> Part:
        """The last change of each key among some records."""
        return replace(cls.of_records(log), current=True, deletes=True)

    @property
    def needs_store(self) -> bool:
        return self.changes or self.log is None or self.base_end is not None

    @property
    def first(self) -> int:
        """The lowest offset that a row can have."""
        return self.rows.spans[0][0] if self.rows.spans else self.rows.end
