"""Redacts a topic together with the topics that it has replaced, so that no earlier version keeps the values."""

from collections.abc import Callable, Iterator, Sequence

from jjq.api.backend import RedactionStep
from jjq.api.redaction import erase_replaced_hint
from jjq.api.topic import Topic
from jjq.catalog.pipes import PipeCatalog
from jjq.engine import erasure, inventory
from jjq.engine.redaction.run import Redaction, SearchedFiles, record_ranges
from jjq.engine.redaction.selection import POSITION_COLUMNS, RedactionSelection, is_redactable
from jjq.engine.write.objects import locate_orphans
from jjq.errors import InvalidArgument
from jjq.model import TopicRow, is_replaced
from jjq.plans.preconditions import check_may_change
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange

type Authorize = Callable[[TopicRow], object]  # refuses the redaction of a copy by raising


class TableRedaction:
    """The redactions of a current topic and of its replaced topics.

    A restore, revert or correction copies records into a draft. Its swap fails if the current topic's redaction state
    has changed since the draft was created, and saving that state raises TopicDeleted after a swap. The state is saved
    after the last rewrite, so either the swap fails, or the redaction starts again and covers the new topic.
    """

    def __init__(self, context: Context, current: Redaction, replaced: Sequence[Redaction]) -> None:
        self._context = context
        self.current = current
        self.redactions = [current, *replaced]
        self.has_changed = False

    def search(self, only_count: bool) -> Iterator[RedactionStep]:
        searched_files: SearchedFiles | None = {} if len(self.redactions) > 1 else None
        for redaction in self.redactions:
            yield from redaction.search(only_count, searched_files)
        if self.current.has_matches:
            check_may_change(self.current.topic)

    def rewrite(self) -> Iterator[RedactionStep]:
        """Rewrites what the search has found. Afterwards, no draft or pipe can pass on values that it read earlier."""
        pending = [redaction for redaction in self.redactions if redaction.has_work()]
        if not pending:
            return
        if self.current not in pending:  # after an interruption, its state tells the next call to finish
            self.current.save_state(finished=False)
        self._wake_replaced_topics()
        for redaction in pending:  # all of them first, because a rewrite changes every topic that shares the file
            redaction.begin_rewrites()
        if any(redaction.has_matches for redaction in pending):
            locate_orphans(self._context, {redaction.topic.id for redaction in self.redactions})
        for redaction in pending:
            yield from redaction.rewrite()
        for redaction in pending:
            if redaction is not self.current:
                redaction.save_state(finished=True)
        self._finish()

    def _wake_replaced_topics(self) -> None:
        """Lets maintenance archive the rewritten files of replaced topics."""
        if len(self.redactions) > 1:
            self._context.catalog.dormant.wake_name(self.current.topic.name)

    def _finish(self) -> None:
        topic = self.current.topic
        self._wake_replaced_topics()  # again, since maintenance may have run before the rewrites
        # An overwrite that has no draft to erase yet notices the redaction by this saved state.
        self.current.save_state(finished=False)
        erasure.erase(self._context, topic.name, lambda row: not is_replaced(row.name))
        pipes = PipeCatalog(self._context.catalog.driver)
        for pipe in (pipe for pipe in pipes.all() if pipe.source_id == topic.id):
            is_stopped_at_record = pipe.state == "stopped" and any(
                progress.blocked for progress in pipes.progress().get(pipe.id, {}).values()
            )
            if is_stopped_at_record:
                # Resume the pipe to clear its error, which may quote a value. It stops again if the cause remains.
                pipes.set_paused(pipe, False, False)
            elif pipe.target_id is not None:
                pipes.fence_pending_commits(pipe.target_id)
        self._context.catalog.driver.rows("erase_old_pages")
        self.current.save_state(finished=True)
        self.has_changed = True


def replaced_rows(context: Context, topic: Topic) -> list[TopicRow]:
    """Returns a topic's replaced topics. Retired ones count too, since streams and running reads still use them."""
    rows = [row for row, _ in inventory.list_with_times(context, topic.name) if is_replaced(row.name)]
    topic.refresh()  # raises TopicDeleted if the list is that of a later topic
    return rows


def has_base_rows(context: Context, topic: Topic) -> bool:
    """Whether a topic has rows outside its log."""
    if is_redactable(topic.row):
        return False
    return any(snapshot.file.rows for snapshot in context.catalog.snapshots.base_snapshots(topic.id))


def plan_table(
    context: Context,
    topic: Topic,
    ranges: Sequence[OffsetRange],
    selection: RedactionSelection,
    rows: Sequence[TopicRow],
    authorize: Authorize,
) -> TableRedaction:
    """Plans the redaction of a topic and its replaced `rows`. Raises InvalidArgument if one cannot be redacted."""
    replaced = []
    for row in rows:
        old_topic = topic.pinned(row.id)
        old_ranges = record_ranges(old_topic)
        if all(start == end for _, start, end in old_ranges) and not has_base_rows(context, old_topic):
            continue
        authorize(row)
        try:
            if selection.tested_columns & POSITION_COLUMNS:
                raise InvalidArgument("_offset and _partition name other records there")
            if not is_redactable(row):
                raise InvalidArgument("it has a key or was compacted")
            old_selection = selection.for_copy(old_topic)
        except InvalidArgument as error:
            raise InvalidArgument(
                f"the redaction cannot be applied to a topic that {topic.name!r} has replaced ({error.message}), and "
                "that may have the same values",
                hint=erase_replaced_hint(topic.name),
                topic=topic.name,
            ) from None
        replaced.append(Redaction(context, old_topic, old_ranges, old_selection, is_copy=True))
    return TableRedaction(context, Redaction(context, topic, ranges, selection, is_copy=False), replaced)
