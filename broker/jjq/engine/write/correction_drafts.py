"""Decides whether a correction keeps the offsets, and prepares its draft before that has any records."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace

from jjq.api.writes.preconditions import Precondition
from jjq.base.continuation import CORRECT, RETENTION_WAITS_US, Copied
from jjq.catalog.continuations import is_marked, mark_key
from jjq.catalog.pipes import PipeCatalog
from jjq.errors import DamagedSegment, InvalidArgument, StoreError, TopicInUse
from jjq.model import DRAFT, SWAP, TopicRow, visible_name
from jjq.storage.context import Context

_log = logging.getLogger("jjq.topic")


def mark(context: Context, topic: TopicRow) -> None:
    """See `Topic.keep_offsets`. Only the first call in a process reads the catalog."""
    catalog, metadata = context.catalog, context.metadata(topic.id)
    if metadata.is_marked or context.read_only or topic.config.get("key") or topic.config.get("ephemeral"):
        return

    def attempt() -> None:
        with context.storage.topics.lock(topic.id) as lock, lock.renaming():  # which saves the copy for a repair
            catalog.set_meta(mark_key(topic), "1")

    try:
        if not is_marked(catalog.driver, topic):
            try:
                catalog.retry(attempt)
            except DamagedSegment:  # its other partitions can still be read
                catalog.set_meta(mark_key(topic), "1")
        metadata.is_marked = True
    except StoreError as error:
        if context.cluster is not None:  # a directory's disk may be full, and readers must be able to drain it
            raise
        _log.warning("a correction of topic %r may change the offsets of its readers: %s", topic.name, error)


def needs_offsets(context: Context, topic: TopicRow) -> bool:
    """Whether anything holds positions in a topic. Raises TopicInUse if a pipe's rebuild is about to replace it."""
    catalog = context.catalog
    pipes = PipeCatalog(catalog.driver).all()
    for pipe in pipes:
        if pipe.rebuild and topic.name in (pipe.settings.target, pipe.settings.dead_letter):
            user = f"pipe {pipe.visible_name!r}"
            message = f"topic {topic.name!r} cannot be corrected while {user} is being rebuilt; wait for that to end"
            raise TopicInUse(message, topic=topic.name, users=[user])
    return (
        is_marked(catalog.driver, topic)
        or any(pipe.source_id == topic.id or pipe.settings.dead_letter == topic.name for pipe in pipes)
        or any(kind != "follower" for kind, _ in catalog.driver.rows("topic_users", topic_id=topic.id, name=topic.name))
        or any(topic.name in state.topics for state in catalog.groups.states().values())  # before their first commit
    )


def begin_copy(context: Context, draft_id: str, copied: Sequence[Copied], removed: int | None, is_strict: bool) -> None:
    """See `TopicLog.begin_copy`. Manifests and sidecars have offsets, so the starts cannot be set later."""
    context.check_open(write=True)

    def attempt() -> None:
        with context.storage.topics.lock(draft_id) as lock:
            draft = context.topic_row(draft_id)
            state = draft.swap
            if state.mode != CORRECT or not state.replaces or state.copied not in ((), list(map(list, copied))):
                raise InvalidArgument(f"topic {draft.name!r} is not the new draft of a correction")
            if len(copied) != draft.partitions:
                raise Precondition.SAME_DEFINITION.failed(visible_name(draft.name))
            if state.keeps_offsets:
                if any(part.rows > part.end for part in copied):
                    raise InvalidArgument("a corrected copy that keeps the offsets cannot have additional rows")
                starts = [{"partition": p, "start_offset": part.end - part.rows} for p, part in enumerate(copied)]
                with context.catalog.driver.write(durable=True) as tx:
                    tx.run_many("start_draft_at", [start | {"topic_id": draft_id} for start in starts])
            state = state._replace(
                copied=copied, is_strict=is_strict, removed=state.removed if removed is None else removed
            )
            lock.save(replace(draft, config=draft.config | {SWAP: state.stored()}))

    context.catalog.retry(attempt)


def being_corrected(topics: Iterable[TopicRow], now: int) -> set[str]:
    """The names of the topics whose retention waits, so that it removes no segment that a correction is reading."""
    drafts = (row for row in topics if row.name.startswith(DRAFT) and row.swap.mode == CORRECT)
    return {visible_name(row.name) for row in drafts if now - row.created_at < RETENTION_WAITS_US}
