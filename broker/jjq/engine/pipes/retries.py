"""Retried dead letters arrive late. They must neither repeat a row nor undo the changes that followed them."""

import itertools
from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.decoding.framing import KEY_HEADER, prepend_schema_ids
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.decoding.rows import DecodedBatch
from jjq.engine.pipes.sink_retries import without_unsafe_dead_letters
from jjq.engine.pipes.source_position_columns import SOURCE_OFFSET, SOURCE_PARTITION, SOURCE_TOPIC
from jjq.engine.pipes.stored_rows import has_source_columns, stored_rows, with_microseconds
from jjq.engine.pipes.target import with_source_columns
from jjq.storage.context import Context

_HISTORY_EXPIRED_REASON = "the table's history no longer shows whether a later record deleted this key"
_UNMATCHED_DELETE_REASON = (
    "the delete found no row, but it may belong to an earlier dead letter, and is kept for the retry of that"
)


def without_superseded(
    context: Context, target: Topic, decoded: DecodedBatch, records: pa.RecordBatch, source: str
) -> DecodedBatch:
    """Omits each retried dead letter that the target already has, or whose key has changed since.

    A retry is rejected if the target's history no longer shows whether its key was deleted later. With `sequence_by`,
    two rows with different sequence values are not compared, because that column orders them.
    """
    decoded = without_unsafe_dead_letters(context, target, decoded, records, source)
    is_retry = pc.not_equal(records[SOURCE_TOPIC], pa.scalar(source, pa.string()))
    if not is_retry.true_count:
        return decoded
    is_retry = is_retry.take(decoded.indices)  # now by row instead of by record
    if not is_retry.true_count:
        return decoded
    dead_letters = records.select([*SOURCE_COLUMNS.names, "_timestamp"]).take(decoded.indices)
    if not target.key:
        keep = pc.or_(pc.invert(is_retry), _mask_new_dead_letters(context, target, dead_letters))
        return decoded.filter_rows(keep, reason=None)
    if not has_source_columns(target.schema):
        return decoded
    sequence = target.config.sequence_by
    compared_columns = [name for name in (DELETED, sequence) if name and name not in SOURCE_COLUMNS.names]
    for name in compared_columns:
        dead_letters = dead_letters.append_column(name, decoded.columns[decoded.schema.names.index(name)])
    keys, _ = KeyFormat(decoded.schema, target.key).apply(decoded.columns)
    changes: dict[bytes, list[dict[str, Any]]] = {}  # the target's records with the keys of this batch
    for batch in stored_rows(context, target, [*SOURCE_COLUMNS.names, *compared_columns], ["_key", "_timestamp"]):
        for change in with_microseconds(batch.filter(pc.is_in(batch["_key"], keys))):
            changes.setdefault(change["_key"], []).append(change)
    horizon = _history_start(target)
    is_current = []  # no stored change supersedes the row
    is_known = []  # no delete that the target has forgotten can supersede it
    for key, dead_letter, is_retried in zip(
        keys.to_pylist(), with_microseconds(dead_letters), is_retry.to_pylist(), strict=True
    ):
        is_delete = dead_letter[DELETED]
        rivals = (
            change
            for change in changes.get(key, ())
            if is_delete or change[DELETED] or not sequence or change[sequence] == dead_letter[sequence]
        )
        is_superseded = is_retried and any(_supersedes(rival, dead_letter) for rival in rivals)
        is_current.append(not is_superseded)
        adds_row = is_retried and not is_delete and key not in changes
        may_revive = adds_row and horizon is not None and dead_letter["_timestamp"] <= horizon
        is_known.append(not may_revive)
    decoded = decoded.filter_rows(pa.array(is_current), reason=None)
    remaining_are_known = pa.array(itertools.compress(is_known, is_current), pa.bool_())
    return decoded.filter_rows(remaining_are_known, reason=_HISTORY_EXPIRED_REASON)


def _mask_new_dead_letters(context: Context, target: Topic, dead_letters: pa.RecordBatch) -> pa.Array:
    """Marks the dead letters that are neither in the target nor earlier in this batch, by source position and time."""
    seen_identities = set[tuple[Any, ...]]()
    is_new = []
    if has_source_columns(target.schema):
        for batch in stored_rows(context, target, SOURCE_COLUMNS.names, ["_timestamp"]):
            candidates = batch.select(dead_letters.schema.names).filter(
                pc.is_in(batch[SOURCE_OFFSET], dead_letters[SOURCE_OFFSET])
            )
            seen_identities.update(tuple(row.values()) for row in with_microseconds(candidates))
    for dead_letter in with_microseconds(dead_letters):
        identity = tuple(dead_letter.values())
        is_new.append(identity not in seen_identities)
        seen_identities.add(identity)
    return pa.array(is_new, pa.bool_())


def _supersedes(change: dict[str, Any], dead_letter: dict[str, Any]) -> bool:
    """Whether a stored change supersedes a dead letter: by offset in one source partition, and otherwise by time."""
    topic, partition, offset = SOURCE_COLUMNS.names
    if (change[topic], change[partition]) == (dead_letter[topic], dead_letter[partition]):
        return bool((change[offset] or 0) >= dead_letter[offset])
    return bool(change["_timestamp"] > dead_letter["_timestamp"])


def _history_start(target: Topic) -> int | None:
    """The latest timestamp that a delete can have had if the target has forgotten it."""
    return max((snapshot.max_ts for snapshot in target.table_snapshots() if snapshot.is_base), default=None)


class DeadLetterKeys:
    """The record keys in a dead-letter topic, which are read only once. `with_ids` adds the schema IDs from headers."""

    def __init__(self, with_ids: bool = False) -> None:
        self._with_ids = with_ids
        self._positions_by_key: dict[bytes | None, tuple[int, int]] = {}
        self._end_offsets: dict[tuple[str, int], int] = {}

    def _keys_of(self, records: pa.RecordBatch) -> pa.Array:
        """Returns the records' keys, with their schema IDs if those are wanted."""
        return prepend_schema_ids(records["_key"], records["_headers"] if self._with_ids else None, KEY_HEADER)

    def latest_positions(self, topic: Topic) -> Mapping[bytes | None, tuple[int, int]]:
        """Reads the new dead letters, and returns the source partition and offset of each key's last one."""
        offsets = topic.offsets()
        start_offsets = {}
        for bounds in offsets:
            read_until = self._end_offsets.get((topic.id, bounds.partition), 0)
            start_offsets[bounds.partition] = min(max(bounds.start, read_until), bounds.end)
        for batch in topic._fixed_handle().read(
            start_offsets, columns=[], metadata=["_key", "_partition", "_offset", "_headers"]
        ):
            keys = self._keys_of(batch).to_pylist()
            sources = with_source_columns(batch, "")
            positions = zip(sources[SOURCE_PARTITION].to_pylist(), sources[SOURCE_OFFSET].to_pylist(), strict=True)
            self._positions_by_key.update(zip(keys, positions, strict=True))
        self._end_offsets = {(topic.id, bounds.partition): bounds.end for bounds in offsets}
        return self._positions_by_key

    def deletes_to_keep(
        self, topic: Topic, records: pa.RecordBatch, unused_indices: Collection[int], rejected_indices: Collection[int]
    ) -> dict[int, str]:
        """Returns the deletes that must become dead letters too, as reasons by index in `records`.

        `unused_indices` are the deletes that found no row. Such a delete leaves no trace in the table, so retrying an
        earlier dead letter of its key in `topic` would bring the row back.
        """
        reasons = {}
        rejected_keys = set()
        stored_keys = self.latest_positions(topic)
        keys = self._keys_of(records)
        for index in sorted([*unused_indices, *rejected_indices]):
            key = keys[index].as_py()
            if index in rejected_indices:
                rejected_keys.add(key)
                continue
            has_dead_letter = key in rejected_keys or key in stored_keys
            has_keyless_dead_letter = None in rejected_keys or None in stored_keys  # which could be for any row
            if has_dead_letter or has_keyless_dead_letter:
                reasons[index] = _UNMATCHED_DELETE_REASON
        return reasons
