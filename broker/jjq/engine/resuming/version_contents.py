"""Compares the rows of a table's versions, one batch at a time."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.errors import DataLoss
from jjq.history.undone_commits import TableState
from jjq.model import TopicRow
from jjq.storage.context import Context

type OpenTopic = Callable[[Context, TopicRow], Topic]

_BATCH_ROWS = 4096
_FEED_COLUMNS = ("_change_type", "_commit_version")
_REMOVED_IMAGES = ("delete", "update_preimage")
_FULL_COMPARISONS = 3


class VersionContents:
    """Compares versions by the sum of their rows' digests, which does not depend on the order of the rows."""

    def __init__(self, topic: Topic) -> None:
        self._topic = topic

    def have_same_rows(self, earlier_version: int, later_version: int) -> bool:
        """Return whether two versions have the same rows, in the columns that both have. This reads both in full.

        Raises DataLoss if either version is no longer readable.
        """
        topic = self._topic
        is_keyed = bool(topic.key)
        with (
            topic.read(version=earlier_version, latest_by_key=is_keyed, metadata=()) as earlier_rows,
            topic.read(version=later_version, latest_by_key=is_keyed, metadata=()) as later_rows,
        ):
            schema = pa.schema([field for field in later_rows.schema if field.name in earlier_rows.schema.names])
            try:
                return _sum_of_digests(earlier_rows, schema) == _sum_of_digests(later_rows, schema)
            except pa.ArrowInvalid, pa.ArrowNotImplementedError, pa.ArrowTypeError:  # a replacement changed a type
                return False

    def equals_any(self, rollback: TableState, earlier_states: Sequence[TableState]) -> bool:
        """Return whether a rollback is known to have the rows of one of `earlier_states`, oldest first.

        Within the current topic of a keyed table, this reads only the changes since those states. Otherwise, it
        compares the last few of them in full.
        """
        if not self._topic.key:
            earlier_states = [state for state in earlier_states if state.records == rollback.records]
        topic_versions = [state.version for state in earlier_states if state.topic_id == self._topic.id]
        try:
            if self._topic.key and topic_versions and rollback.topic_id == self._topic.id:
                return self._changes_cancel_out(topic_versions, rollback.version)
            last_states = earlier_states[-_FULL_COMPARISONS:]
            return any(self.have_same_rows(state.version, rollback.version) for state in last_states)
        except DataLoss:
            return False

    def _changes_cancel_out(self, earlier_versions: Sequence[int], last_version: int) -> bool:
        """Return whether the changes after one of `earlier_versions`, up to `last_version`, together have no effect."""
        effect_by_version = Counter[int]()
        with self._topic.change_feed(
            metadata=["_commit_version"], starting_version=earlier_versions[0] + 1, ending_version=last_version
        ) as changes:
            schema = pa.schema([field for field in changes.schema if field.name not in _FEED_COLUMNS])
            for batch in changes:
                change_types = batch["_change_type"].to_pylist()
                versions = batch["_commit_version"].to_pylist()
                for digest, change_type, version in zip(_digests(batch, schema), change_types, versions, strict=True):
                    effect_by_version[version] += -digest if change_type in _REMOVED_IMAGES else digest
        for earlier_version in earlier_versions:
            if sum(effect for version, effect in effect_by_version.items() if version > earlier_version) == 0:
                return True
        return False


def _sum_of_digests(rows: pa.RecordBatchReader, schema: pa.Schema) -> int:
    return sum(*_digests(batch, schema) for batch in rows)


def _digests(batch: pa.RecordBatch, schema: pa.Schema) -> Iterator[int]:
    """Yield a digest of each row's values in the columns of `schema`."""
    plain_schema = pa.schema([_without_times(field) for field in schema])
    plain_batch = batch.select(schema.names).cast(schema).cast(plain_schema)
    for start in range(0, len(plain_batch), _BATCH_ROWS):
        for row in plain_batch.slice(start, _BATCH_ROWS).to_pylist():
            digest = hashlib.blake2b(repr(row).encode(), digest_size=16).digest()
            yield int.from_bytes(digest, "big")


def _without_times(field: pa.Field) -> pa.Field:
    """Replace temporal types with integers, because Python's types cannot hold all their values."""
    data_type = field.type
    if pa.types.is_temporal(data_type) and not pa.types.is_interval(data_type):
        return field.with_type(pa.int32() if data_type.bit_width == 32 else pa.int64())
    if pa.types.is_struct(data_type):
        return field.with_type(pa.struct([_without_times(child) for child in data_type]))
    if pa.types.is_map(data_type):
        return field.with_type(pa.map_(_without_times(data_type.key_field), _without_times(data_type.item_field)))
    if pa.types.is_list(data_type) or pa.types.is_large_list(data_type):
        return field.with_type(pa.large_list(_without_times(data_type.value_field)))
    return field
