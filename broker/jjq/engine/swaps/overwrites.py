"""The offsets that a topic's recent overwrites have appended; see `plans/overlaps.py`."""

import json
from collections.abc import Mapping
from typing import NamedTuple

from jjq.access.read_point import OverwritePoint, ReadPoint, last_emptied
from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements
from jjq.model import TopicRow
from jjq.plans.preconditions import Precondition
from jjq.scans.history import emptied_at
from jjq.storage.context import Context

_MAX_OVERWRITES = 16  # earlier overwrites are joined into one, which includes the appends between them
_MAX_REPORTED = 100  # partitions in one error, whose size gRPC limits

type OverwriteRanges = dict[str, list[int]]  # the start, end and lineage, by partition


def key_of(point: OverwritePoint) -> str:
    """The key in the table `meta`, which is also the scope of its changes."""
    return Meta.OVERWRITES.key(point.topic_id)


def was_trimmed(reads: Statements | Driver, topic_id: str, start_sum: int) -> bool:
    """Whether a trim, as opposed to retention, has raised the sum of the start offsets above `start_sum`."""
    (trimmed_to,) = reads.row("meta", key=Meta.TRIMMED.key(topic_id)) or (0,)
    return int(trimmed_to) > start_sum


def check_compared(reads: Statements | Driver, point: OverwritePoint) -> list[OverwriteRanges]:
    """Returns the offset ranges of the topic's recent overwrites, if the writer at `point` has compared them all.

    Otherwise it raises CommitConflict, whose `spans` lists the uncompared ranges of the first such overwrite.
    """
    if point.removed is not None and was_trimmed(reads, point.topic_id, point.removed):
        raise Precondition.NOT_TRIMMED.conflict(point.topic)
    (text,) = reads.row("meta", key=key_of(point)) or ("[]",)
    overwrites: list[OverwriteRanges] = json.loads(text)
    for overwrite in overwrites:
        if any(int(partition) >= len(point.places) for partition in overwrite):
            raise Precondition.SAME_DEFINITION.conflict(point.topic)
        offset_ranges = [
            [p, max(start, point.compared[p]), end]
            for p, (start, end, lineage) in zip(map(int, overwrite), overwrite.values(), strict=True)
            if end > point.compared[p] and lineage >= point._end_position(p).lineage
        ]
        if offset_ranges:
            error = Precondition.NO_OVERLAPPING_OVERWRITE.conflict(point.topic)
            error.details["spans"] = offset_ranges[:_MAX_REPORTED]
            raise error
    return overwrites


def record(tx: Statements, point: OverwritePoint, written_ranges: Mapping[int, tuple[int, int]]) -> None:
    """Checks again and adds an overwrite, in the transaction that commits it."""
    overwrites = [
        *check_compared(tx, point),
        {str(p): [*offset_range, point._end_position(p).lineage] for p, offset_range in written_ranges.items()},
    ]
    if len(overwrites) > _MAX_OVERWRITES:
        overwrites[:2] = [{p: [0, *offset_range[1:]] for p, offset_range in (overwrites[0] | overwrites[1]).items()}]
    tx.run("set_meta", key=key_of(point), value=json.dumps(overwrites))


class LastLoad(NamedTuple):
    """An overwrite of a topic without a key that only appended."""

    point_before: ReadPoint
    rows: int


def last_load(context: Context, topic: TopicRow, since: int) -> LastLoad | None:
    """Returns the topic's last load, which is an overwrite that only appended rows.

    Returns None if there was no load after both the time `since` and the topic's last swap.
    """
    driver = context.catalog.driver
    legacy_load = None
    since = max(since, topic.tenure.swapped_at)
    # Release 0.7.0 recorded the load in this entry instead of in a table version.
    if text := context.catalog.meta(Meta.LAST_LOAD.key(topic.id)):
        point, rows, loaded_at, swapped_at = json.loads(text)
        if loaded_at >= since and swapped_at == topic.tenure.swapped_at:
            legacy_load = LastLoad(ReadPoint.from_json(point), rows)
            since = loaded_at
    [(version_number,)] = driver.rows("last_load", origin=topic.table_id, topic_id=topic.id, since=since)
    if version_number is None:
        return legacy_load
    load, previous_version = versions.find(driver, topic.table_id, 2, version_number)
    is_gone = previous_version.state.starts < sum(emptied_at(topic, partition) for partition in range(topic.partitions))
    point = ReadPoint(
        topic.id, topic.name, previous_version.state.end_positions, -1 if is_gone else last_emptied(topic)
    )
    return LastLoad(point, load.summary.added)
