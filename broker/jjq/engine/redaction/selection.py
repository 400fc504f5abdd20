"""The records and columns that a redaction erases. This module does no I/O."""

from __future__ import annotations

import functools
from collections.abc import Collection, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.api.writes.preconditions import check_may_change
from jjq.columns import compute as pc
from jjq.columns.schema import METADATA_TYPES
from jjq.config import has_bases
from jjq.decoding.names import SOURCE
from jjq.errors import InvalidArgument
from jjq.filters.language import parse_where
from jjq.filters.predicates import paths
from jjq.filters.pruning import Filter
from jjq.format.projection import output_schema

_MAX_CHARACTERS = 1_000_000  # 25,000 UUIDs
_METADATA = ("_key", "_headers")


class Selection:
    """Raises InvalidArgument for a topic, condition or column that cannot be redacted."""

    def __init__(self, topic: Topic, where: str, columns: Sequence[str] | None) -> None:
        check_topic(topic)
        self._schema = topic.select(None)
        fields = {field.name: field for field in output_schema(self._schema, tuple(METADATA_TYPES))}
        predicate = parse_where(where, fields, strict=True, exact=True, max_characters=_MAX_CHARACTERS)
        self.filter = Filter(predicate, {path[0]: path[0] for path in paths(predicate)})
        # Without its rows' positions in the source, a pipe would write those rows again.
        kept = {*METADATA_TYPES, *SOURCE.names}.difference(_METADATA)
        self.erased = set(fields) - kept if columns is None else set(columns)
        if fixed := sorted(self.erased & kept):
            raise InvalidArgument(f"a redacted record keeps its position and time; leave out {', '.join(fixed)}")
        topic.select(sorted(self.erased.difference(_METADATA)))
        if topic.schema is None and "value" in self.erased and not self.erased.issuperset(_METADATA):
            raise InvalidArgument(
                "a record with a key or headers but no value is read as a delete; omit the columns to erase all three"
            )

    def time_columns(self) -> list[str]:
        """The erased columns that are times or may have one as a field."""
        erased = (field for field in self._schema if field.name in self.erased)
        return [field.name for field in erased if pa.types.is_temporal(field.type) or pa.types.is_struct(field.type)]

    def projection(self, also: Collection[str] = ()) -> tuple[pa.Schema, list[str]]:
        """The columns and metadata columns to read for `matches`."""
        names = {*self.filter.stored, *also, "_offset"}
        user = pa.schema([field for field in self._schema if field.name in names])
        return user, [name for name in METADATA_TYPES if name in names]

    def matches(self, batch: pa.RecordBatch) -> pa.Array:
        return self.filter.predicate.mask(batch).fill_null(False)

    def has_values(self, batch: pa.RecordBatch) -> pa.Array:
        """Marks the rows that have something to erase in the columns of this batch."""
        valid = (batch[name].is_valid() for name in batch.schema.names if name in self.erased)
        return functools.reduce(pc.or_, valid, pa.repeat(False, len(batch)))

    def erase(self, batch: pa.RecordBatch, rows: pa.Array) -> pa.RecordBatch:
        """Sets the erased columns to null in the marked rows.

        It builds new buffers even if no row is marked, because the old ones may have later rows' values as padding.
        """
        kept = pc.if_else(rows, None, pc.arange(0, len(batch)))
        columns = [batch[name].take(kept) if name in self.erased else batch[name] for name in batch.schema.names]
        return pa.RecordBatch.from_arrays(columns, schema=batch.schema)


def check_topic(topic: Topic) -> None:
    if topic.key or topic.config.cleanup_policy == "compact" or has_bases(topic.row.config):
        raise InvalidArgument(
            f"topic {topic.name!r} {'has a key' if topic.key else 'is or was compacted'}, so it cannot be redacted; "
            "remove the rows with delete_rows (`jjq topic delete-rows`), and set a history so that earlier records expire"
        )
    check_may_change(topic)
