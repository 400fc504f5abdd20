"""Applies `where` in the process that has the store open, so that only matching rows leave a broker."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator

import pyarrow as pa

from jjq.columns.schema import METADATA_TYPES
from jjq.filters.language import parse_where
from jjq.filters.predicates import paths
from jjq.filters.probe import Probe
from jjq.filters.pruning import Filter
from jjq.format.fields import narrowed
from jjq.format.projection import output_schema
from jjq.model import TableRead
from jjq.scans.dividing import divide
from jjq.scans.scan import Part
from jjq.scans.source import LogAccess, TableSource


def read_filtered(topic: TableSource, request: TableRead, sql: str) -> Iterator[pa.RecordBatch]:
    """`TopicLog.read_table` with a filter. Batches may be empty, so that a broker notices a cancelled read."""
    topic = copy.copy(topic)  # another thread may refresh the caller's handle
    stored = {each.name: each for each in output_schema(topic.select(None), tuple(METADATA_TYPES))}
    fields = stored | {each.name: each for each in request.user}
    predicate = parse_where(sql, fields)
    used = sorted({path[0] for path in paths(predicate)})
    names = [*request.user.names, *request.metadata]
    # A predicate is exact only for the request's types, so a column that was widened since cannot be pruned.
    where = Filter(predicate, {name: name for name in used if fields[name].type == stored[name].type})
    needed = dict.fromkeys((*names, *used))
    user = narrowed([fields[name] for name in needed if name not in METADATA_TYPES], zip(names), paths(predicate))
    metadata = tuple(name for name in needed if name in METADATA_TYPES)
    if request.records:
        log = LogAccess(topic, request.skip)
        ranges = [each for each in request.parts if each.spans]
        logs = log.slices([(each, each.spans[0][0], each.end) for each in ranges])
        parts = [Part(topic.id, each, False, log=own) for each, own in zip(ranges, logs, strict=True)]
        pieces = [piece for each in divide(topic, parts, where, math.inf) for piece in each.pieces]
        tested = narrowed(user, (), paths(predicate)), [name for name in used if name in METADATA_TYPES]
        rows = Probe(tested, (user, metadata), predicate.mask).read(pieces, topic.reader.matching, log.read)
    else:
        parts = [Part(topic.id, each, True, request.deletes) for each in request.parts]
        ranges = [each.only(each.pieces).rows for each in divide(topic, parts, where, math.inf)]
        rows = topic.read_table(request._replace(parts=ranges, user=user, metadata=metadata, where=None))
    return (each.select(names).filter(predicate.mask(each)) for each in rows)
