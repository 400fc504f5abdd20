"""The column that eventTimeOrder names, and its values as integers: microseconds since 1970, with dates at midnight UTC."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, date, datetime

import pyarrow as pa

from jjq import InvalidArgument, Topic
from jjq.access.topic_state import TopicState
from jjq.base.clock import to_us
from jjq.columns import compute as pc
from jjq.filters import columns as filter_columns
from jjq.filters.predicates import Column
from pyspark_jjq.options.parse import SourceOptions

RECORD_TIME = "_timestamp"
NULL_TIME = -(2**63)  # nulls come before all times
LAST_TIME = 2**63 - 1
_DAY_US = 86_400 * 10**6
_LAST_DAY = LAST_TIME // _DAY_US  # dates reach further than timestamps
WITHOUT_LIMIT = "read the backlog in one micro-batch, without maxOffsetsPerTrigger and maxBytesPerTrigger"


def why_unordered(topic: Topic, name: str, options: SourceOptions) -> str | None:
    """Return why the topic cannot be read in the order of this column, or None if it can.

    A keyed topic must end up with the same rows. Records with equal times keep their order, so sorting by `sequence_by`
    keeps the winner of a tie, and sorting by a key column keeps the order of each key's records.
    """
    column = find_column(topic, name)
    if options.latest_by_key:
        return "latestByKey needs its changes in their order"
    if options.change_feed and topic.key:
        return "readChangeFeed needs its changes in their order"
    if topic.row.has_bases:
        return "the rows from before its history must be read together"
    if topic.key and column.path[0] not in (*topic.key, topic.config.sequence_by):
        return f"{name!r} is neither its sequence_by nor in its key, so an older row of a key could replace a newer one"
    return None


def check_topics(topics: Sequence[Topic], name: str, options: SourceOptions) -> None:
    """Raise InvalidArgument unless every topic can be read in the order of this column."""
    for topic in topics:
        if reason := why_unordered(topic, name, options):
            raise InvalidArgument(
                f"eventTimeOrder cannot reorder topic {topic.name!r}, because {reason}. To lose no rows to a "
                f"watermark, leave out eventTimeOrder and {WITHOUT_LIMIT}",
                option="eventTimeOrder",
            )


def find_column(topic: TopicState, name: str) -> Column:
    """Find a time column, a nested field or the record timestamp. Raises InvalidArgument."""
    fields = {field.name: field for field in topic.schema or ()}
    fields[RECORD_TIME] = pa.field(RECORD_TIME, pa.timestamp("us", "UTC"))
    if topic.schema is None:
        fields["timestamp"] = fields[RECORD_TIME]
    unquoted_name = name.replace("`", "")
    is_top_level = unquoted_name.lower() in map(str.lower, fields)
    path = [unquoted_name] if is_top_level else unquoted_name.split(".")
    try:
        column, _ = filter_columns.resolve_column(path, fields)
    except ValueError as error:
        raise InvalidArgument(f"eventTimeOrder: in topic {topic.name!r}, {error}", option="eventTimeOrder") from None
    if not (pa.types.is_timestamp(column.type) or pa.types.is_date(column.type)):
        raise InvalidArgument(
            f"eventTimeOrder needs a timestamp or a date, but {name!r} of topic {topic.name!r} is {column.type}; name "
            f"such a column, or {RECORD_TIME} for the record timestamp",
            option="eventTimeOrder",
        )
    return column


def columns_to_read(column: Column) -> tuple[list[str], list[str]]:
    """The columns and the metadata that a read needs for `times_of`."""
    name = column.path[0]
    if name == RECORD_TIME:
        return [], [RECORD_TIME]
    return [name], []


def times_of(column: Column, batch: pa.RecordBatch) -> pa.Array:
    """Return the column's times in microseconds, with NULL_TIME for a null."""
    values = column.values(batch)
    if pa.types.is_date(values.type):
        days = values.view(pa.int32()).cast(pa.int64())
        days = pc.min_element_wise(days, _LAST_DAY, skip_nulls=False)
        days = pc.max_element_wise(days, -_LAST_DAY, skip_nulls=False)
        values = pc.multiply(days, _DAY_US)
    return values.view(pa.int64()).fill_null(NULL_TIME)


def time_of(bound: date) -> int:
    """Convert a minimum or maximum of the statistics."""
    if isinstance(bound, datetime):
        zoned_time = bound if bound.tzinfo else bound.replace(tzinfo=UTC)
        return to_us(zoned_time)
    return (bound - date(1970, 1, 1)).days * _DAY_US


@dataclass(frozen=True, slots=True)
class TimeRange:
    """The times of one micro-batch. Both limits are inclusive. `redaction_times` is copied from the `Backlog`."""

    column: str
    first_time: int
    last_time: int
    redaction_times: Mapping[str, int]

    def filter(self, column: Column, batch: pa.RecordBatch) -> pa.RecordBatch:
        times = times_of(column, batch)
        first, last = pa.array([self.first_time, self.last_time], pa.int64())
        is_in_range = pc.and_(pc.greater_equal(times, first), pc.less_equal(times, last))
        return batch if is_in_range.true_count == len(batch) else batch.filter(is_in_range)
