"""A revert copies the replaced topic. The copy takes over what refers to that *reverted topic*."""

from collections.abc import Sequence

from jjq.catalog.pipes import PipeProgress, copy_positions
from jjq.catalog.rows import Statements
from jjq.catalog.versions import closed_offsets
from jjq.engine.swaps import inherited_past
from jjq.model import PartitionOffsets, TopicRow

_MAX_REVERTED_TOPICS = 64


def take_over(
    tx: Statements, reverted_topic: TopicRow, copy: TopicRow, offsets: Sequence[PartitionOffsets]
) -> TopicRow:
    """Gives the copy the reverted topic's positions and history, in the swap's transaction. Returns the row to save."""
    reverted_offsets = closed_offsets(tx, reverted_topic.id)

    def move_progress(partition: int, progress: PipeProgress) -> PipeProgress:
        old_bounds = reverted_offsets[partition]
        new_bounds = offsets[partition]
        offset = min(progress.offset, old_bounds.end) - old_bounds.end + new_bounds.end
        return progress._replace(offset=offset, lineage=new_bounds.lineage)

    copy_positions(tx, reverted_topic.id, copy.id, move_progress)
    tx.run("copy_topic_meta", old=reverted_topic.id, new=copy.id)
    continuation = copy.continuation
    assert continuation is not None
    original_ids = [*reverted_topic.succession.reverted_topic_ids, *reverted_topic.earlier_ids, reverted_topic.id]
    continuation = continuation._replace(originals=original_ids[-_MAX_REVERTED_TOPICS:])
    if tx.row("has_route_from", topic_id=reverted_topic.id):
        continuation = continuation._replace(piped_floors=[bounds.end for bounds in reverted_offsets])
    origin = reverted_topic.table_id if copy.table_id == copy.id else copy.table_id  # no topic had the name
    copy = inherited_past.inherit(tx, reverted_topic, reverted_offsets, copy, offsets)
    copy = copy.with_tenure(copy.tenure._replace(origin=origin))
    return copy.with_succession(copy.succession._replace(continuation=continuation))
