"""Commits an overwrite that only appends records, unless another one has meanwhile written rows that it should replace.

The store knows which records came from overwrites, and the writer knows its condition. The store therefore refuses the
commit with the offsets of each such overwrite, until the writer has compared them.
"""

from collections.abc import Callable, Mapping, Sequence

from jjq.access.read_point import OverwritePoint, ReadPoint
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict, DataLoss
from jjq.filters.predicates import Predicate, column_paths
from jjq.model import Commit
from jjq.plans.preconditions import Precondition


def commit_overwrite(topic: Topic, point: ReadPoint, where: Predicate, commit: Callable[[ReadPoint], Commit]) -> Commit:
    """Call `commit`, and retry it after a conflict with overwrites that wrote no row matching `where`.

    The store's conflict lists the offset ranges of those overwrites. Each retry says how far they have been checked.
    """
    validated_end_offsets = point.ends
    while True:
        try:
            return commit(as_overwrite(point, validated_end_offsets))
        except CommitConflict as error:
            if not (ranges := error.details.pop("spans", None)) or _has_match(topic, ranges, where):
                raise
            validated_end_offsets |= {partition: end for partition, _, end in ranges}


def as_overwrite(point: ReadPoint, validated_end_offsets: Mapping[int, int]) -> OverwritePoint:
    return OverwritePoint(
        point.topic_id, point.topic, point.places, point.emptied_at, tuple(validated_end_offsets.values())
    )


def has_later_match(topic: Topic, point: ReadPoint, where: Predicate) -> bool:
    ranges = [
        (offsets.partition, max(offsets.start, point.ends.get(offsets.partition, 0)), offsets.end)
        for offsets in topic.offsets()
    ]
    ranges = [(partition, start, end) for partition, start, end in ranges if start < end]
    return bool(ranges) and _has_match(topic, ranges, where)


def _has_match(topic: Topic, ranges: Sequence[Sequence[int]], where: Predicate) -> bool:
    """Return whether a record in the (partition, start, end) ranges matches `where`. Deletes do not count."""
    start_offsets = {partition: start for partition, start, _ in ranges}
    end_offsets = {partition: end for partition, _, end in ranges}
    needed_names = {
        "_partition",
        *(path[0] for path in column_paths(where)),
    }  # a read of a keyed topic adds DELETED by itself
    columns = sorted(needed_names - METADATA_TYPES.keys())
    metadata = sorted(needed_names & METADATA_TYPES.keys())
    try:
        with topic.read(start_offsets, end_offsets, columns, metadata, partitions=list(start_offsets)) as records:
            rows = (batch.filter(pc.invert(batch[DELETED])) for batch in records) if topic.key else records
            return any(where.mask(batch).true_count for batch in rows)
    except DataLoss as error:
        raise Precondition.HISTORY_KEPT.conflict(topic.name) from error
