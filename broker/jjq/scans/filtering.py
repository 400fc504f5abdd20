"""Applies `where` in the process that has the store open, so that only matching rows leave a broker."""

import copy
import math
from collections.abc import Iterator

import pyarrow as pa

from jjq.columns.schema import METADATA_TYPES
from jjq.filters.language import parse_where
from jjq.filters.predicates import column_paths
from jjq.filters.probe import Probe
from jjq.filters.pruning import Filter
from jjq.format.fields import select_field_paths
from jjq.format.projection import output_schema
from jjq.model import TableRead, Where
from jjq.scans.dividing import divide
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess, TableSource


def filter_fields(topic: TableSource) -> dict[str, pa.Field]:
    """Return the columns and metadata that a filter can name."""
    return {field.name: field for field in output_schema(topic.select(None), tuple(METADATA_TYPES))}


def read_filtered(topic: TableSource, request: TableRead, condition: Where) -> Iterator[pa.RecordBatch]:
    """Run the read that `request` describes, and return only the rows that match the SQL `condition`.

    Empty batches are returned too, so that a broker notices a cancelled read even while no row matches.
    """
    topic = copy.copy(topic)  # another thread may refresh the caller's handle
    stored_fields = filter_fields(topic)
    fields = stored_fields | {field.name: field for field in request.user}
    predicate = parse_where(condition, fields)
    filter_names = sorted({path[0] for path in column_paths(predicate)})
    names = [*request.user.names, *request.metadata]
    # A predicate is exact only for the request's types, so a column that was widened since cannot be pruned.
    where = Filter(predicate, {name: name for name in filter_names if fields[name].type == stored_fields[name].type})
    needed_names = dict.fromkeys((*names, *filter_names))
    user_schema = select_field_paths(
        [fields[name] for name in needed_names if name not in METADATA_TYPES], zip(names), column_paths(predicate)
    )
    metadata = tuple(name for name in needed_names if name in METADATA_TYPES)
    if request.records:
        log = LogAccess(topic, request.skip)
        ranges = [part for part in request.parts if part.spans]
        logs = log.slices([(part, part.spans[0][0], part.end) for part in ranges])
        parts = [Part(topic.id, part, False, log=slices) for part, slices in zip(ranges, logs, strict=True)]
        pruned_slices = [*division.pieces for division in divide(topic, parts, where, math.inf)]
        filter_columns = (
            select_field_paths(user_schema, (), column_paths(predicate)),
            [name for name in filter_names if name in METADATA_TYPES],
        )
        rows = Probe(filter_columns, (user_schema, metadata), predicate.mask).read(
            pruned_slices, topic.reader.matching, log.read
        )
    else:
        parts = [Part(topic.id, part, True, request.deletes) for part in request.parts]
        ranges = [division.only(division.pieces).rows for division in divide(topic, parts, where, math.inf)]
        rows = topic.read_table(request._replace(parts=ranges, user=user_schema, metadata=metadata, where=None))
    return (batch.select(names).filter(predicate.mask(batch)) for batch in rows)
