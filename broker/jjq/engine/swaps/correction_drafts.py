"""Gives the draft of a correction or replacement its start offsets, so that no offset goes back."""

from collections.abc import Iterable, Sequence

from jjq.catalog.pipes import PipeCatalog
from jjq.catalog.rows import Statements
from jjq.catalog.versions import closed_offsets
from jjq.engine.swaps import draft_bitmaps
from jjq.errors import InvalidArgument, TopicInUse
from jjq.format.changed_offsets import ChangedBlock
from jjq.history.continuation import CORRECT, RETENTION_WAITS_US, Continuation, CopiedPartition
from jjq.history.swap_record import Succession
from jjq.model import DRAFT_PREFIX, PartitionOffsets, TopicRow, visible_name
from jjq.plans.preconditions import Precondition
from jjq.scans.history import initial_start_offsets
from jjq.storage.context import Context


def check_no_rebuild(context: Context, topic: TopicRow) -> None:
    """Raises TopicInUse if a pipe's rebuild is about to replace the topic."""
    for pipe in PipeCatalog(context.catalog.driver).all():
        if pipe.rebuild and topic.name in (pipe.settings.target, pipe.settings.dead_letter):
            user = f"pipe {pipe.visible_name!r}"
            message = f"topic {topic.name!r} cannot be corrected while {user} is being rebuilt; wait for that to end"
            raise TopicInUse(message, topic=topic.name, users=[user])


def begin_copy(
    context: Context,
    draft_id: str,
    copies: Sequence[CopiedPartition],
    removed: int | None,
    is_strict: bool,
    block_count: int | None,
    blocks: Sequence[ChangedBlock],
) -> None:
    """Records what the empty draft of a correction will hold, and sets its start offsets.

    They must be set before any record is written, because manifests and sidecars contain offsets. See
    `TopicLog.begin_copy`.
    """
    context.check_open(write=True)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            draft = context.topic_row(draft_id)
            record = draft.draft
            if record.mode != CORRECT or not record.replaces or record.copied not in ((), list(copies)):
                raise InvalidArgument(f"topic {draft.name!r} is not the new draft of a correction")
            if len(copies) != draft.partitions:
                raise Precondition.SAME_DEFINITION.conflict(visible_name(draft.name))
            if any(copy.rows > copy.end for copy in copies):
                raise InvalidArgument("a corrected copy cannot have more rows than its topic has offsets")
            if len(blocks) > (block_count or 0):
                raise InvalidArgument(f"block_count is {block_count}, but the request has {len(blocks)} blocks")
            _set_start_offsets(context, draft_id, [copy.end - copy.rows for copy in copies])
            record = record._replace(
                copied=copies, is_strict=is_strict, removed=record.removed if removed is None else removed
            )
            row = draft.with_draft(record).with_succession(draft.succession._replace(changed_block_count=block_count))
            lock.save(row, also=lambda tx: draft_bitmaps.add(tx, draft, blocks))

    context.catalog.retry(attempt)


def start_at(context: Context, draft: TopicRow, end_offsets: Sequence[int]) -> TopicRow:
    """Makes the new draft of a replacement start at the `used_end_offsets` of the topic that it replaces."""
    start_offsets = [end_offsets[p] if p < len(end_offsets) else 0 for p in range(draft.partitions)]
    row = draft.with_succession(Succession(Continuation.starting_at(start_offsets)))

    def attempt() -> None:
        with context.storage.topics.lock(draft.id) as lock:
            _set_start_offsets(context, draft.id, start_offsets)
            lock.save(row)

    context.catalog.retry(attempt)
    return row


def used_end_offsets(old_topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> list[int]:
    """Returns the offsets up to which readers may have positions, including those of removed partitions.

    The list is empty if the table has never had a record.
    """
    end_offsets = [*(bounds.end for bounds in offsets), *old_topic.succession.former_ends[len(offsets) :]]
    return end_offsets if any(end_offsets) else []


def reuses_offsets(draft: TopicRow, end_offsets: Sequence[int]) -> bool:
    start_offsets = dict(enumerate(initial_start_offsets(draft)))
    return any(start_offsets.get(partition, 0) < end for partition, end in enumerate(end_offsets[: draft.partitions]))


def with_former_end_offsets(tx: Statements, old_topic: TopicRow, new_topic: TopicRow) -> TopicRow:
    """Remembers the end offsets of the partitions that a replacement lacks, for a later one that has them again."""
    if max(old_topic.partitions, len(old_topic.succession.former_ends)) <= new_topic.partitions:
        return new_topic
    former_ends = used_end_offsets(old_topic, closed_offsets(tx, old_topic.id))
    return new_topic.with_succession(new_topic.succession._replace(former_ends=former_ends))


def _set_start_offsets(context: Context, draft_id: str, start_offsets: Sequence[int]) -> None:
    values = [{"topic_id": draft_id, "partition": p, "start_offset": start} for p, start in enumerate(start_offsets)]
    with context.catalog.driver.write(durable=True) as tx:
        tx.run_many("start_draft_at", values)


def topics_being_corrected(topics: Iterable[TopicRow], now: int) -> set[str]:
    """The names of the topics whose retention waits, so that it removes no segment that a correction is reading."""
    drafts = (row for row in topics if row.name.startswith(DRAFT_PREFIX) and row.draft.mode == CORRECT)
    return {visible_name(row.name) for row in drafts if now - row.created_at < RETENTION_WAITS_US}
