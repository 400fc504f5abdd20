"""Stores the bitmaps of a correction with its draft, and checks them at the swap."""

import itertools
from collections import Counter
from collections.abc import Sequence

from jjq.catalog import changed_blocks
from jjq.catalog.rows import Statements, topic_row
from jjq.engine.swaps.swap_state import SwapState
from jjq.errors import InvalidArgument
from jjq.format.changed_offsets import ChangedBlock
from jjq.history.continuation import CORRECT, CopiedPartition
from jjq.model import TopicRow, visible_name
from jjq.storage.context import Context


def add_before_copy(context: Context, draft_id: str, blocks: Sequence[ChangedBlock]) -> None:
    """See `TopicLog.add_changed_blocks`."""
    context.check_open(write=True)

    def attempt() -> None:
        # The transaction of `begin_copy` makes this one durable.
        with context.catalog.driver.scoped(f"bitmaps {draft_id}").write(durable=False) as tx:
            if (row := tx.row("topic_by_id", id=draft_id)) is None:
                raise context.catalog.deleted_error(draft_id)
            draft = topic_row(row)
            if draft.draft.mode != CORRECT or not draft.draft.replaces or draft.draft.copied:
                raise InvalidArgument(f"topic {draft.name!r} is not the new draft of a correction")
            add(tx, draft, blocks)

    context.catalog.retry(attempt)


def add(tx: Statements, draft: TopicRow, blocks: Sequence[ChangedBlock]) -> None:
    """Adds blocks to the draft of a correction."""
    old_state = SwapState.seen_by(draft.draft)
    assert old_state is not None
    if any(block.range.partition >= draft.partitions for block in blocks):
        raise InvalidArgument(f"a block names a partition that topic {visible_name(draft.name)!r} lacks")
    changed_blocks.add_blocks(tx, draft.id, old_state.topic_id, blocks)


def check(tx: Statements, draft: TopicRow, copies: Sequence[CopiedPartition]) -> None:
    """Raises InvalidArgument if the draft has announced bitmaps, and they are incomplete or disagree with `copies`."""
    if draft.succession.changed_block_count is None:
        return
    subject = f"the bitmaps of the correction of topic {visible_name(draft.name)!r}"
    if (ranges := changed_blocks.read_ranges(tx, draft)) is None:
        raise InvalidArgument(f"{subject} are incomplete, so nothing was changed")
    removed_counts = Counter[int]()
    for changed_range in ranges:
        removed_counts[changed_range.partition] += changed_range.removed
    has_other_counts = any(copy.removed != removed_counts[partition] for partition, copy in enumerate(copies))
    is_beyond_copy = any(changed_range.end > copies[changed_range.partition].end for changed_range in ranges)
    has_overlap = any(
        earlier.partition == later.partition and earlier.end > later.start
        for earlier, later in itertools.pairwise(ranges)
    )
    if has_other_counts or is_beyond_copy or has_overlap:
        raise InvalidArgument(f"{subject} do not match its corrected copy, so nothing was changed")
