"""Finds the dead letters that a table's channels have written, and plans their redaction."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import pyarrow as pa

from jjq.api.redaction import erase_replaced_hint
from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.decoding.names import NO_COLUMNS
from jjq.engine.channels import dead_letter_topics
from jjq.engine.redaction.letter_selection import LetterOrigins, LetterSelection
from jjq.engine.redaction.own_headers import letter_header
from jjq.engine.redaction.run import Redaction, read_remaining, record_ranges
from jjq.engine.redaction.selection import POSITION_COLUMNS, RedactionSelection, is_redactable
from jjq.engine.redaction.tables import Authorize, TableRedaction, has_base_rows, replaced_rows
from jjq.engine.topic_log import open_topic
from jjq.errors import Hint, InvalidArgument
from jjq.model import TopicRow, is_replaced, visible_name
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange


@dataclass
class _LetterCounts:
    """How many of a topic's letters each method of `LetterOrigins` marks."""

    own: int = 0
    direct: int = 0
    current: int = 0


class DeadLetterSearch:
    """Plans the redaction of the letters that came from `topic`, which has replaced the topics in `old_rows`.

    `covered_names` has the dead-letter topics that can have the table's values in no other records.
    """

    def __init__(
        self,
        context: Context,
        topic: TopicRow,
        old_rows: Sequence[TopicRow],
        selection: RedactionSelection,
        authorize: Authorize,
    ) -> None:
        self._context = context
        self._topic = topic
        self._rows = [topic, *old_rows]
        self._selection = selection
        self._authorize = authorize
        self._table_ids: dict[str, str] = {}  # by the ID of a topic that has had dead letters
        self._origins = LetterOrigins(topic, lambda topic_id: self._is_id_of(self._rows, topic_id))
        self._planned_ranges: dict[str, list[OffsetRange]] = {}  # by topic ID
        self.covered_names = set[str]()

    def plan(self) -> Iterator[TableRedaction]:
        """Yields a redaction for each dead-letter topic, before those that get its own dead letters.

        A later call leaves out the topics that have not changed since. Raises InvalidArgument if the condition cannot be
        applied to a letter.
        """
        visited_names = {self._topic.name}
        sources = [self._rows]
        while sources:
            for row in self._find_targets(sources.pop(0)):
                if row.name in visited_names:
                    continue
                visited_names.add(row.name)
                topic = open_topic(self._context, row)
                ranges = record_ranges(topic)
                old_rows = replaced_rows(self._context, topic)
                sources.append([row, *old_rows])
                if self._planned_ranges.get(row.id) != ranges:
                    self._planned_ranges[row.id] = ranges
                    yield self._plan_table(topic, ranges, old_rows)

    def _is_id_of(self, rows: Sequence[TopicRow], topic_id: str) -> bool:
        """Whether a table has had this ID. `rows` has its current topic, and then the replaced ones."""
        if rows[0].table_id in (topic_id, self._table_ids.get(topic_id)):
            return True
        return any(row.stands_for(topic_id) or topic_id in row.succession.reverted_topic_ids for row in rows)

    def _find_targets(self, rows: Sequence[TopicRow]) -> list[TopicRow]:
        """Returns the current topics to which a table's channels, including deleted ones, may have sent letters."""
        context = self._context
        routes = dead_letter_topics.find_routes(context)
        self._table_ids |= {route.source_id: route.table_id for route in routes if route.table_id}
        source_ids = {route.source_id for route in routes}
        own_ids = {topic_id for topic_id in source_ids if self._is_id_of(rows, topic_id)}
        names = {channel.dead_letter for channel in context.catalog.channels() if channel.topic_id == rows[0].id}
        for target_id in {route.target_id for route in routes if route.source_id in own_ids}:
            if target := context.catalog.topic_by_id(target_id):
                names.add(visible_name(target.name))
        if not names:
            return []
        # Pipes have routes too.
        names -= dead_letter_topics.topics_named_by_pipes(context) - dead_letter_topics.topics_used_by_channels(context)
        return list(filter(None, map(context.catalog.topic, sorted(names))))

    def _plan_table(self, topic: Topic, ranges: Sequence[OffsetRange], old_rows: Sequence[TopicRow]) -> TableRedaction:
        if topic.name not in dead_letter_topics.topics_named_by_pipes(self._context):
            self.covered_names.add(topic.name)
        current = self._plan_topic(topic.row, topic, ranges)
        replaced = []
        for row in old_rows:
            old_topic = topic.pinned(row.id)
            replaced.append(self._plan_topic(row, old_topic, record_ranges(old_topic)))
        return TableRedaction(self._context, current, replaced)

    def _plan_topic(self, row: TopicRow, topic: Topic, ranges: Sequence[OffsetRange]) -> Redaction:
        counts = self._count_letters(topic, ranges)
        if not counts.own and not has_base_rows(self._context, topic):
            return Redaction(self._context, topic, [], self._selection, is_copy=True)
        if not self._is_default_topic(row):
            self._authorize(row)
        try:
            self._check_condition(counts)
            if not is_redactable(row):
                raise InvalidArgument("it has a key or was compacted")
            selection = self._selection.for_copy(topic, is_missing_null=counts.current == counts.own)
        except InvalidArgument as error:
            subject = f"a topic that {topic.name!r} has replaced" if is_replaced(row.name) else f"topic {topic.name!r}"
            raise InvalidArgument(
                f"the redaction cannot be applied to the dead letters of {self._topic.name!r} in {subject} "
                f"({error.message}), and they may have the same values",
                hint=erase_replaced_hint(topic.name) if is_replaced(row.name) else _empty_hint(row),
                topic=topic.name,
            ) from None
        return Redaction(self._context, topic, ranges, LetterSelection(selection, self._origins), is_copy=True)

    def _count_letters(self, topic: Topic, ranges: Sequence[OffsetRange]) -> _LetterCounts:
        """Reads a topic's headers, and counts the table's letters."""
        reader = self._context.reader(topic.id, topic.name)
        planner = reader.pinned(ranges)
        plan = [*planner.plan(*offset_range, skip_lost=True) for offset_range in ranges]
        counts = _LetterCounts()
        for batch in read_remaining(reader, plan, NO_COLUMNS, ["_offset", "_headers"]):
            headers = batch["_headers"]
            is_own = self._origins.is_own(headers)
            counts.own += is_own.true_count
            counts.direct += self._origins.is_direct(headers).true_count
            counts.current += self._origins.is_current(headers).true_count
            self._origins.remember(topic.id, batch["_offset"].filter(is_own))
            if self._may_have_values(headers.filter(pc.invert(is_own))):
                self.covered_names.discard(topic.name)
        return counts

    def _may_have_values(self, other_headers: pa.Array) -> bool:
        """Whether any of the other letters is a pipe's, or is from an unknown topic that had the same name."""
        has_same_name = pc.equal(letter_header(other_headers, "topic"), self._topic.name.encode())
        return bool(has_same_name.true_count or letter_header(other_headers, "pipe").is_valid().true_count)

    def _check_condition(self, counts: _LetterCounts) -> None:
        """Raises InvalidArgument if the condition tests what the letters do not know of their records."""
        tested_columns = self._selection.tested_columns
        if tested_columns & POSITION_COLUMNS and counts.current < counts.own:
            raise InvalidArgument("_offset and _partition name other records there")
        if "_timestamp" in tested_columns and counts.direct < counts.own:
            raise InvalidArgument("a letter of a letter does not have the record's _timestamp")
        if "_headers" in tested_columns:
            raise InvalidArgument("a letter has other _headers than its record")

    def _is_default_topic(self, row: TopicRow) -> bool:
        """Whether one of the table's channels has created this topic under its default name."""
        source, channel = dead_letter_topics.find_owning_channel(self._context, row) or ("", "")
        return source == self._topic.name and dead_letter_topics.is_default_name(
            visible_name(row.name), source, channel
        )


def _empty_hint(row: TopicRow) -> Hint:
    advice = "select by other columns, or first" if is_redactable(row) else "first"
    advice += " handle all letters in that topic and remove them with"
    return Hint(
        f"{advice} store.empty_topic({row.name!r})",
        cli=f"{advice} `jjq topic empty {row.name}`",
        http=f"{advice} POST /api/topics/{row.name}/empty",
    )
