"""Runs the redaction of a topic and its copies, and starts it again if one of them is replaced before it ends."""

import functools
import time
from collections.abc import Callable, Iterator, Sequence

from jjq.access.by_name import by_name
from jjq.api.backend import RedactionStep
from jjq.api.topic import Topic
from jjq.engine import redaction_state
from jjq.engine.redaction.copies import find_copies
from jjq.engine.redaction.letters import DeadLetterSearch
from jjq.engine.redaction.run import await_pending_transactions, record_ranges
from jjq.engine.redaction.selection import POSITION_COLUMNS, RedactionSelection
from jjq.engine.redaction.tables import Authorize, TableRedaction, plan_table, replaced_rows
from jjq.engine.topic_log import find_topic
from jjq.errors import TopicDeleted
from jjq.filters.value_lists import sql_of
from jjq.model import Where
from jjq.storage.context import Context


class _Attempt:
    """Covers the records that the topic has when the attempt is created, and their copies."""

    def __init__(
        self, context: Context, topic: Topic, where: Where, columns: list[str] | None, authorize: Authorize
    ) -> None:
        self._context = context
        self._authorize = authorize
        self.topic = topic
        self._ranges = record_ranges(topic)
        self.selection = RedactionSelection(topic, where, columns)

    def steps(self, only_count: bool) -> Iterator[RedactionStep]:
        """Searches all topics and only then rewrites segments, so that a refusal changes nothing."""
        context = self._context
        old_rows = replaced_rows(context, self.topic)
        own_table = plan_table(context, self.topic, self._ranges, self.selection, old_rows, self._authorize)
        letters = DeadLetterSearch(context, self.topic.row, old_rows, self.selection, self._authorize)
        tables = [own_table, *letters.plan()]
        for table in tables:
            yield from table.search(only_count)
        if not only_count:
            # A letter may lose the headers that lead to its own letters, so those go first.
            for table in reversed(tables):
                yield from table.rewrite()
            if self._await_readers(tables):
                # Channels have gone on meanwhile. From now on, they cannot write a letter with the old values.
                for table in letters.plan():
                    yield from table.search(only_count)
                    yield from table.rewrite()
                    self._await_readers([table])
        effects = [*table.current.effects for table in tables]
        yield RedactionStep(0, 1, 1, [*find_copies(context, self.topic.row, letters.covered_names), *effects])

    def _await_readers(self, tables: Sequence[TableRedaction]) -> bool:
        """Waits until consumers have dropped what they read ahead. Returns False at once if nothing has changed."""
        if not any(table.has_changed for table in tables):
            return False
        time.sleep(redaction_state.RECHECK_S)
        # During the wait, a consumer could still write an old batch to the disk cache.
        redactions = (*table.redactions for table in tables)
        self._context.hot.decoded.forget({*redaction.replaced_segments for redaction in redactions})
        return True


def redaction_steps(
    context: Context, name: str, where: Where, columns: list[str] | None, only_count: bool, authorize: Authorize
) -> Iterator[RedactionStep]:
    """Checks the request, and returns the steps that carry it out.

    `authorize` is called with each other topic that has copies of the records, and refuses by raising.
    A restart finds only the records that still have values, so the steps count each record once.
    """

    def start(find: Callable[[str], Topic]) -> _Attempt:
        topic = find(name)
        if not only_count:
            await_pending_transactions(context, topic, where, columns)
        return _Attempt(context, topic, where, columns, authorize)

    open_topic = functools.partial(find_topic, context)
    if "_offset" in sql_of(where).lower():  # in a corrected topic, the same offsets may belong to other records
        first_attempt = start(open_topic)
    else:
        first_attempt = by_name(open_topic, start)

    def find_same_table(_: str) -> Topic:
        """Opens the current topic, unless the condition would select other records in it."""
        first_row = first_attempt.topic.row
        row = context.catalog.topic(name)
        is_by_position = bool(first_attempt.selection.tested_columns & POSITION_COLUMNS)
        if row is None or row.table_id != first_row.table_id or (is_by_position and row.id != first_row.id):
            first_attempt.topic.refresh()  # raises the error that says what has happened
        return open_topic(name)

    def all_steps() -> Iterator[RedactionStep]:
        attempt: _Attempt | None = first_attempt
        lost_ids = set[str | None]()
        while True:
            totals = RedactionStep()
            try:
                for step in (attempt or start(find_same_table)).steps(only_count):
                    totals = step.added_to(totals)
                    yield step
                return
            except TopicDeleted as error:
                if (topic_id := error.details.get("topic_id")) in lost_ids:  # a restart would fail in the same way
                    raise
                lost_ids.add(topic_id)
            attempt = None
            if only_count:  # the next attempt counts these records again
                yield RedactionStep(-totals.records, copied_records=-totals.copied_records)

    return all_steps()
