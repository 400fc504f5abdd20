"""Selects the dead letters that came from one table, by their `jjq-dead-*` headers. This module does no I/O."""

import functools
from collections.abc import Callable, Collection

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.engine.channels.dead_letter_topics import EARLIER_TOPICS
from jjq.engine.redaction.own_headers import erase_reasons, has_reason, letter_header
from jjq.engine.redaction.selection import POSITION_COLUMNS, RedactionSelection
from jjq.filters.pruning import Filter
from jjq.model import TopicRow

_SOURCE_COLUMNS = {*POSITION_COLUMNS, "_timestamp", "_topic"}  # a letter has other values here than its record


class LetterOrigins:
    """Recognises the letters of a table's channels, and the letters that other channels have made of those.

    `is_own_id` says whether a topic ID is one that the table has had.
    """

    def __init__(self, topic: TopicRow, is_own_id: Callable[[str], bool]) -> None:
        self.topic = topic
        self._is_own_id = is_own_id
        self._letter_offsets: dict[str, list[pa.Array]] = {}  # by the ID of their dead-letter topic

    def remember(self, topic_id: str, offsets: pa.Array) -> None:
        """Notes where the table has letters. A letter of a letter from before release 0.18.0 has only that position."""
        self._letter_offsets.setdefault(topic_id, []).append(offsets)

    def is_current(self, headers: pa.Array) -> pa.Array:
        """Marks the letters of the current topic. No correction has changed or moved their records."""
        return pc.equal(letter_header(headers, "topic-id"), self.topic.id.encode()).fill_null(False)

    def is_direct(self, headers: pa.Array) -> pa.Array:
        """Marks the letters of the table's own channels."""
        return self._names_own_id(letter_header(headers, "topic-id"))

    def is_own(self, headers: pa.Array) -> pa.Array:
        """Marks all letters that have the values of one of the table's records."""
        source_ids = letter_header(headers, "topic-id")
        masks = [self._names_own_id(source_ids), self._names_own_id(letter_header(headers, EARLIER_TOPICS))]
        for topic_id, offsets in self._letter_offsets.items():
            is_from_topic = pc.equal(source_ids, topic_id.encode()).fill_null(False)
            if is_from_topic.true_count:
                is_at_letter = pc.is_in(_number_header(headers, "offset"), pa.concat_arrays(offsets))
                masks.append(pc.and_(is_from_topic, is_at_letter))
        return functools.reduce(pc.or_, masks)

    def _names_own_id(self, values: pa.Array) -> pa.Array:
        own_values = [
            value
            for value in values.drop_null().unique().to_pylist()
            if any(map(self._is_own_id, value.decode(errors="replace").split()))
        ]
        return pc.is_in(values, pa.array(own_values, values.type))


class LetterSelection:
    """A `RedactionSelection` for a dead-letter topic, which may be shared with other topics.

    A letter is tested with the position and time of the record that it was. It always loses its reason too, because
    that is often the text of an exception, which may quote the values.
    """

    def __init__(self, selection: RedactionSelection, origins: LetterOrigins) -> None:
        self._selection = selection
        self._origins = origins
        self.tested_columns = selection.tested_columns
        self.erased_columns = selection.erased_columns
        self.is_everything = selection.is_everything
        self.time_columns = selection.time_columns
        self.rule_for = selection.rule_for
        self.tests_location = False  # it tests the record's location, which is in the letter's headers
        prunable_names = {name: name for name in selection.tested_columns - _SOURCE_COLUMNS}
        self.filter = Filter(selection.filter.predicate, prunable_names)

    def projection(self, extra_columns: Collection[str] = ()) -> tuple[pa.Schema, list[str]]:
        return self._selection.projection([*extra_columns, "_headers"])

    def matches(self, batch: pa.RecordBatch) -> pa.Array:
        headers = batch["_headers"]
        for name in self.tested_columns & _SOURCE_COLUMNS:
            if name == "_topic":
                values = pa.repeat(self._origins.topic.name, len(batch))
            else:
                values = _number_header(headers, name.removeprefix("_")).cast(METADATA_TYPES[name], safe=False)
            batch = batch.set_column(batch.schema.get_field_index(name), name, values)
        return pc.and_(self._origins.is_own(headers), self._selection.matches(batch))

    def has_values(self, batch: pa.RecordBatch) -> pa.Array:
        return pc.or_(self._selection.has_values(batch), has_reason(batch["_headers"]))

    def erase(self, batch: pa.RecordBatch, rows: pa.Array) -> pa.RecordBatch:
        index = batch.schema.get_field_index("_headers")
        batch = batch.set_column(index, batch.schema.field(index), erase_reasons(batch["_headers"], rows))
        return self._selection.erase(batch, rows)


def _number_header(headers: pa.Array, name: str) -> pa.Array:
    """Returns the numbers in a header. A producer can set it too, so a malformed value becomes null."""
    values = letter_header(headers, name)
    is_number = pc.match_substring_regex(values, r"^-?[0-9]{1,18}$")
    return pc.if_else(is_number, values, None).cast(pa.string()).cast(pa.int64())
