"""Stores the bitmaps of corrections, which `format/changed_offsets.py` describes.

The blocks belong to the correction's draft, whose ID its successor keeps. That topic's `Succession` has their number, so
a reader can tell a correction without changed rows from one whose blocks are gone.
"""

from collections.abc import Sequence

from jjq.catalog.rows import Driver, Statements
from jjq.format.changed_offsets import ChangedBlock, ChangedRange, lost_bitmaps_error
from jjq.model import TopicRow


def add_blocks(tx: Statements, draft_id: str, replaced_id: str, blocks: Sequence[ChangedBlock]) -> None:
    ids = {"topic_id": draft_id, "replaced_id": replaced_id}
    values = (
        ids | block.range._asdict() | {"removed_bits": block.removed_bits, "updated_bits": block.updated_bits}
        for block in blocks
    )
    tx.run_many("add_changed_block", values)


def read_ranges(reads: Statements | Driver, topic: TopicRow) -> list[ChangedRange] | None:
    """See `TopicLog.changed_ranges`."""
    if topic.succession.changed_block_count is None:
        return None
    ranges = [ChangedRange(*row) for row in reads.rows("changed_ranges", topic_id=topic.id)]
    return ranges if len(ranges) == topic.succession.changed_block_count else None


def read_blocks(driver: Driver, topic_id: str, name: str, ranges: Sequence[ChangedRange]) -> list[ChangedBlock]:
    """See `TopicLog.changed_blocks`. `name` is the topic's, for the error."""
    if not ranges:
        return []
    first_range = min(ranges)
    last_range = max(ranges)
    rows = driver.rows(
        "changed_blocks_between",
        topic_id=topic_id,
        first_partition=first_range.partition,
        first_start=first_range.start,
        last_partition=last_range.partition,
        last_start=last_range.start,
    )
    blocks_by_range = {block.range: block for block in map(ChangedBlock.from_fields, rows)}
    for changed_range in ranges:
        if changed_range not in blocks_by_range:
            reason = f"of topic {name!r} are gone; set a longer `history` to keep them with the replaced topic"
            raise lost_bitmaps_error(changed_range, reason, topic=name)
    return [blocks_by_range[changed_range] for changed_range in ranges]
