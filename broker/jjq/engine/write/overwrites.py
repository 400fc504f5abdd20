"""The offsets that a topic's recent overwrites have appended; see `api/writes/overlaps.py`."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import NamedTuple

from jjq.api.read_point import OverwritePoint, ReadPoint
from jjq.api.writes.preconditions import Precondition
from jjq.catalog.rows import Driver, Statements
from jjq.model import SWAP, TopicRow

_KEPT = 16  # earlier overwrites are joined into one, which includes the appends between them
_REPORTED = 100  # partitions in one error, whose size gRPC limits

Spans = dict[str, list[int]]  # the start, end and lineage, by partition


def key_of(point: OverwritePoint) -> str:
    """The key in the table `meta`, which is also the scope of its changes."""
    return f"overwrites {point.topic_id}"


def check_compared(reads: Statements | Driver, point: OverwritePoint) -> list[Spans]:
    """Returns the overwrites. Raises CommitConflict with the `spans` of the first that the writer has not compared."""
    (text,) = reads.row("meta", key=key_of(point)) or ("[]",)
    overwrites: list[Spans] = json.loads(text)
    for overwrite in overwrites:
        if any(int(partition) >= len(point.places) for partition in overwrite):
            raise Precondition.SAME_DEFINITION.failed(point.topic)
        spans = [
            [p, max(start, point.compared[p]), end]
            for p, (start, end, lineage) in zip(map(int, overwrite), overwrite.values(), strict=True)
            if end > point.compared[p] and lineage >= point.places[p][1]
        ]
        if spans:
            error = Precondition.NO_OVERLAPPING_OVERWRITE.failed(point.topic)
            error.details["spans"] = spans[:_REPORTED]
            raise error
    return overwrites


def record(tx: Statements, point: OverwritePoint, written: Mapping[int, tuple[int, int]]) -> None:
    """Checks again and adds an overwrite, in the transaction that commits it."""
    overwrites = [*check_compared(tx, point), {str(p): [*span, point.places[p][1]] for p, span in written.items()}]
    if len(overwrites) > _KEPT:
        overwrites[:2] = [{p: [0, *span[1:]] for p, span in (overwrites[0] | overwrites[1]).items()}]
    tx.run("set_meta", key=key_of(point), value=json.dumps(overwrites))


class LastLoad(NamedTuple):
    """The last overwrite of a topic without a key, if it only appended."""

    before: ReadPoint
    rows: int
    at: int


def record_load(
    tx: Statements, topic: TopicRow, point: OverwritePoint, written: Mapping[int, tuple[int, int]], now: int
) -> None:
    """Stores what `revert_topic` needs to undo a load. Every overwrite that it has compared came before it."""
    places = tuple((written.get(p, (point.compared[p],))[0], lineage) for p, (_, lineage) in enumerate(point.places))
    before = ReadPoint(topic.id, topic.name, places, point.emptied_at).to_json()
    value = [before, sum(end - start for start, end in written.values()), now, _swapped_at(topic)]
    tx.run("set_meta", key=f"last load {topic.id}", value=json.dumps(value))


def last_load(reads: Driver, topic: TopicRow) -> LastLoad | None:
    """Returns None if the topic has had no load since it was last swapped in."""
    if (found := reads.row("meta", key=f"last load {topic.id}")) is None:
        return None
    before, rows, at, swapped_at = json.loads(found[0])
    return LastLoad(ReadPoint.from_json(before), rows, at) if swapped_at == _swapped_at(topic) else None


def _swapped_at(topic: TopicRow) -> int:
    return int(topic.config.get(SWAP, {}).get("swapped_at", 0))
