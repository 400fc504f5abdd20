"""Reads records as changes. The store works out the images of a keyed topic's records; all other records are inserts."""

import math
from collections.abc import Iterable, Iterator, Sequence

import pyarrow as pa

from jjq.errors import InvalidArgument
from jjq.format.projection import output_schema
from jjq.model import TableRead
from jjq.scans.reading import base_snapshot_end_offsets, check_base_stays, in_order_of, read_parts
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess, TableSource

CHANGE_TYPE = "_change_type"
INSERT = "insert"


def feed_schema(user_schema: pa.Schema, metadata: Sequence[str]) -> pa.Schema:
    return output_schema(user_schema.append(pa.field(CHANGE_TYPE, pa.string())), metadata)


def check_feed(topic: TableSource) -> None:
    """Raises InvalidArgument if the topic's feed cannot be read."""
    if any(field.name.lower() == CHANGE_TYPE for field in topic.schema or ()):
        raise InvalidArgument(
            f"topic {topic.name!r} has its own column {CHANGE_TYPE}, which a change feed adds; read its records "
            "instead, or replace the topic with one in which that column has another name",
            topic=topic.name,
        )


def read_feed(
    log: LogAccess, parts: Sequence[Part], user: pa.Schema, metadata: Sequence[str], target_bytes: int
) -> Iterator[pa.RecordBatch]:
    """Yields the changes of `parts` with the columns of `feed_schema`. Each part must be of a different partition.

    The rows of a base snapshot become inserts. Changes in the gaps between a part's offset ranges may be included.
    """
    topic = log.topic
    schema = feed_schema(user, metadata)
    request = TableRead((), user, tuple(metadata) or ("_offset",), log.skip, target_bytes=target_bytes)
    parts = [part for part in parts if part.rows.spans]
    if not topic.key:
        yield from _as_inserts(read_parts(log, parts, user, request.metadata, target_bytes), schema)
        return
    current_base_ends = base_snapshot_end_offsets(topic, parts)
    base_parts = []
    change_parts = []
    for part in parts:
        rows = part.rows
        base_end = part.base_end or 0
        end = part.rows.spans[-1][1]
        if part.first == rows.start and current_base_ends.get(rows.partition, math.inf) <= end:
            # This part covers the entire current base snapshot, so using that snapshot affects no other part.
            base_end = current_base_ends[rows.partition]
            check_base_stays(log, part, base_end)
        if part.first < base_end:
            base_parts.append(rows._replace(end=base_end, spans=((part.first, min(base_end, end)),)))
        if (start := max(base_end, part.first)) < end:
            change_parts.append(rows._replace(end=end, spans=((start, end),)))
    if base_parts and change_parts:
        metadata = tuple(dict.fromkeys((*metadata, "_partition")))
        request = request._replace(metadata=metadata)
    reads = (
        [_as_inserts(topic.read_table(request._replace(parts=base_parts)), feed_schema(user, metadata))]
        if base_parts
        else []
    )
    if change_parts:
        reads.append(topic.read_table(request._replace(parts=change_parts, metadata=tuple(metadata), changes=True)))
    yield from (rows.select(schema.names) for rows in in_order_of(parts, reads) if len(rows))


def _as_inserts(batches: Iterable[pa.RecordBatch], schema: pa.Schema) -> Iterator[pa.RecordBatch]:
    for rows in batches:
        columns = [pa.repeat(INSERT, len(rows)) if name == CHANGE_TYPE else rows[name] for name in schema.names]
        yield pa.RecordBatch.from_arrays(columns, schema=schema)
