"""The revert of a marked topic copies the replaced one, its *original*. The copy takes over what refers to that."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from jjq.access.rollbacks import inherit_rollbacks
from jjq.catalog.pipes import Progress, copy_positions
from jjq.catalog.rows import Statements
from jjq.catalog.versions import closed_offsets
from jjq.engine.swaps import inherited_past
from jjq.history.continuation import Continuation
from jjq.model import SWAP, PartitionOffsets, TopicRow

_ORIGINALS = 64


def take_over(tx: Statements, original: TopicRow, copy: TopicRow, offsets: Sequence[PartitionOffsets]) -> TopicRow:
    """Runs in the swap's transaction, and returns the copy to save."""
    before = closed_offsets(tx, original.id)

    def moved(partition: int, at: Progress) -> Progress:
        old = before[partition]
        new = offsets[partition]
        offset = min(at.offset, old.end) - old.end + new.end
        if at.offset < old.start:  # a position in a base has no known offset in the copy, so the pipe must stop
            offset = max(0, min(offset, new.start - 1))
        return at._replace(offset=offset, lineage=new.lineage)

    copy_positions(tx, original.id, copy.id, moved)
    tx.run("copy_topic_meta", old=original.id, new=copy.id)
    own = copy.swap.continuation or Continuation.starting_at([0] * copy.partitions)._replace(
        since=copy.named_at, numbered_by=copy.id
    )
    own = own._replace(originals=[*original.swap.originals, *original.earlier_ids, original.id][-_ORIGINALS:])
    if tx.row("has_route_from", topic_id=original.id):
        own = own._replace(piped_floors=[bounds.end for bounds in before])
    record = inherited_past.inherit(tx, original, before, copy, offsets)
    copy = inherit_rollbacks(original, copy)
    return replace(copy, config=copy.config | {SWAP: record._replace(continues=own._asdict()).stored()})
