"""Commits an overwrite that only appends records, unless another one has meanwhile written rows that it should replace.

The store knows which records came from overwrites, and the writer knows its condition. The store therefore refuses the
commit with the offsets of each such overwrite, until the writer has compared them.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence

from jjq.access.read_point import OverwritePoint, ReadPoint
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict, DataLoss
from jjq.filters.predicates import Predicate, paths
from jjq.model import Commit
from jjq.plans.preconditions import Precondition
from jjq.plans.target import WriteStore

_log = logging.getLogger("jjq.topic")


def commit_overwrite(
    store: WriteStore, topic: Topic, point: ReadPoint, where: Predicate, commit: Callable[[ReadPoint], Commit]
) -> Commit:
    if not store.backend.features().detects_overlaps:
        _log.warning("the broker cannot detect two overwrites of topic %r at one time; upgrade it", topic.name)
        return commit(point)
    compared = point.ends
    while True:
        try:
            return commit(as_overwrite(point, compared))
        except CommitConflict as error:
            if not (spans := error.details.pop("spans", None)) or _has_match(topic, spans, where):
                raise
            compared |= {partition: end for partition, _, end in spans}


def as_overwrite(point: ReadPoint, compared: Mapping[int, int]) -> OverwritePoint:
    return OverwritePoint(point.topic_id, point.topic, point.places, point.emptied_at, tuple(compared.values()))


def has_later_match(topic: Topic, point: ReadPoint, where: Predicate) -> bool:
    spans = [(at.partition, max(at.start, point.ends.get(at.partition, 0)), at.end) for at in topic.offsets()]
    spans = [(partition, start, end) for partition, start, end in spans if start < end]
    return bool(spans) and _has_match(topic, spans, where)


def _has_match(topic: Topic, spans: Sequence[Sequence[int]], where: Predicate) -> bool:
    starts = {p: start for p, start, _ in spans}
    ends = {p: end for p, _, end in spans}
    used = {"_partition", *(path[0] for path in paths(where))}  # a keyed topic's rows always have DELETED
    columns = sorted(used - METADATA_TYPES.keys())
    metadata = sorted(used & METADATA_TYPES.keys())
    try:
        with topic.read(starts, ends, columns, metadata, partitions=list(starts)) as records:
            rows = (batch.filter(pc.invert(batch[DELETED])) for batch in records) if topic.key else records
            return any(where.mask(batch).true_count for batch in rows)
    except DataLoss as error:
        raise Precondition.HISTORY_KEPT.failed(topic.name) from error
