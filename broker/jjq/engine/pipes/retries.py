"""Retried dead letters arrive late. They must neither repeat a row nor undo the changes that followed them."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.decoding.framing import KEY_HEADER, framed
from jjq.decoding.names import SOURCE
from jjq.decoding.rows import Decoded
from jjq.engine.pipes.stored import has_origins, stored_rows
from jjq.engine.pipes.target import with_origins
from jjq.storage.context import Context

_FORGOTTEN = "the table's history no longer shows whether a later record deleted this key"
_FOLLOWS = "the delete found no row, but it may belong to an earlier dead letter, and is kept for the retry of that"


def without_superseded(
    context: Context, target: Topic, decoded: Decoded, records: pa.RecordBatch, source: str
) -> Decoded:
    """Leaves out each retried change of a key that has changed since.

    With `sequence_by`, two rows with different values in that column are not compared, because the column orders them.
    """
    is_retry = pc.not_equal(records[SOURCE.names[0]], pa.scalar(source, pa.string()))
    if not is_retry.true_count or not (is_retry := is_retry.take(decoded.indices)).true_count:
        return decoded
    letters = records.select([*SOURCE.names, "_timestamp"]).take(decoded.indices)
    if not target.key:
        return decoded.only(pc.or_(pc.invert(is_retry), _are_new(context, target, letters)), None)
    if not has_origins(target.schema):
        return decoded
    sequence = target.config.sequence_by
    own = [name for name in (DELETED, sequence) if name and name not in SOURCE.names]
    for name in own:
        letters = letters.append_column(name, decoded.columns[decoded.schema.names.index(name)])
    keys, _ = KeyFormat(decoded.schema, target.key).apply(decoded.columns)
    changes: dict[bytes, list[dict[str, Any]]] = {}
    for batch in stored_rows(context, target, [*SOURCE.names, *own], ["_key", "_timestamp"]):
        for change in _with_microseconds(batch.filter(pc.is_in(batch["_key"], keys))):
            changes.setdefault(change["_key"], []).append(change)
    horizon = _history_start(target)
    is_current = []
    is_known = []
    for key, letter, retried in zip(keys.to_pylist(), _with_microseconds(letters), is_retry.to_pylist(), strict=True):
        is_delete = letter[DELETED]
        rivals = (
            each
            for each in changes.get(key, ())
            if is_delete or each[DELETED] or not sequence or each[sequence] == letter[sequence]
        )
        is_current.append(not (retried and any(_follows(each, letter) for each in rivals)))
        is_known.append(not retried or is_delete or key in changes or horizon is None or letter["_timestamp"] > horizon)
    decoded = decoded.only(pa.array(is_current), None)
    return decoded.only(pa.array(itertools.compress(is_known, is_current), pa.bool_()), _FORGOTTEN)


def _are_new(context: Context, target: Topic, letters: pa.RecordBatch) -> pa.Array:
    """Whether each letter is the first with its origin and timestamp, counting the target's rows."""
    seen = set[tuple[Any, ...]]()
    found = []
    offset = SOURCE.names[2]
    for batch in stored_rows(context, target, SOURCE.names, ["_timestamp"]) if has_origins(target.schema) else ():
        similar = batch.select(letters.schema.names).filter(pc.is_in(batch[offset], letters[offset]))
        seen.update(tuple(each.values()) for each in _with_microseconds(similar))
    for identity in (tuple(each.values()) for each in _with_microseconds(letters)):
        found.append(identity not in seen)
        seen.add(identity)
    return pa.array(found, pa.bool_())


def _with_microseconds(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    index = batch.schema.get_field_index("_timestamp")
    return list(batch.set_column(index, "_timestamp", batch[index].cast(pa.int64())).to_pylist())


def _follows(change: dict[str, Any], letter: dict[str, Any]) -> bool:
    topic, partition, offset = SOURCE.names
    if (change[topic], change[partition]) == (letter[topic], letter[partition]):
        return bool((change[offset] or 0) >= letter[offset])
    return bool(change["_timestamp"] > letter["_timestamp"])


def _history_start(target: Topic) -> int | None:
    """The latest timestamp that a delete can have had if the target has forgotten it."""
    return max((each.max_ts for each in target.table_snapshots() if each.is_base), default=None)


class LetterKeys:
    """The record keys in a dead-letter topic, which are read only once. `with_ids` adds the schema IDs from headers."""

    def __init__(self, with_ids: bool = False) -> None:
        self._with_ids = with_ids
        self._keys: dict[bytes | None, tuple[int, int]] = {}
        self._ends: dict[tuple[str, int], int] = {}

    def _keys_of(self, records: pa.RecordBatch) -> pa.Array:
        return framed(records["_key"], records["_headers"] if self._with_ids else None, KEY_HEADER)

    def latest(self, dead: Topic) -> Mapping[bytes | None, tuple[int, int]]:
        """The source partition and offset of each key's last letter."""
        offsets = dead.offsets()
        start = {p.partition: min(max(p.start, self._ends.get((dead.id, p.partition), 0)), p.end) for p in offsets}
        for batch in dead._fixed().read(start, columns=[], metadata=["_key", "_partition", "_offset", "_headers"]):
            keys = self._keys_of(batch).to_pylist()
            positions = with_origins(batch, "").select(SOURCE.names[1:]).to_pydict().values()
            self._keys.update(zip(keys, zip(*positions, strict=True), strict=True))
        self._ends = {(dead.id, each.partition): each.end for each in offsets}
        return self._keys

    def deletes_to_keep(
        self, dead: Topic, records: pa.RecordBatch, unused: Collection[int], rejected: Collection[int]
    ) -> dict[int, str]:
        """Returns the deletes that must become dead letters too, by index, each with its reason.

        An `unused` delete leaves no trace in the table, so retrying an earlier letter of its key would revive the row.
        """
        kept = {}
        earlier = set()
        stored = self.latest(dead)
        keys = self._keys_of(records)
        for index in sorted([*unused, *rejected]):
            key = keys[index].as_py()
            if index in rejected:
                earlier.add(key)
            elif any(key in each or None in each for each in (earlier, stored)):
                kept[index] = _FOLLOWS
        return kept
