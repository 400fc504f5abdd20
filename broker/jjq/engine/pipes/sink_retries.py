"""Keeps the retried dead letters of Spark's sink from replacing newer rows.

Such a dead letter has no source offset. It has its target's end offsets instead, from before the commit that left it
out. It is not applied if its key has changed after those. If that change came after the dead letter's commit, it is
left out. Otherwise either row may be the newer, so it is rejected.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.columns import compute as pc
from jjq.columns.declared_key import DELETED, KeyFormat
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.decoding.rows import DecodedBatch
from jjq.engine.channels.dead_letter_topics import PREFIX
from jjq.engine.pipes.source_position_columns import SOURCE_OFFSET, SOURCE_PARTITION, SOURCE_TOPIC
from jjq.engine.pipes.stored_rows import has_source_columns, stored_rows, with_microseconds
from jjq.engine.topic_log import find_topic, log_reader
from jjq.history.sink_dead_letters import POSITION_HEADER, TRUNCATED_HEADER, TargetPosition
from jjq.model import Segment
from jjq.storage.context import Context

_TRUNCATED_REASON = "this dead letter was truncated, so only its large object has the row"
_KEY_CHANGED_REASON = (
    "this key was also written in the dead letter's commit or later, so a retry could replace a newer row"
)
_HISTORY_EXPIRED_REASON = "the table's history no longer shows whether this key has changed since the letter"

type RowChange = dict[str, Any]  # the source position, deletion flag and sequence value of a row


class _DeadLetter(NamedTuple):
    row_number: int  # among the decoded rows
    position: TargetPosition


def without_unsafe_dead_letters(
    context: Context, target: Topic, decoded: DecodedBatch, records: pa.RecordBatch, source: str
) -> DecodedBatch:
    """Leaves out or rejects the sink's dead letters that are truncated, or whose key may have changed since."""
    if not _has_dead_letters(records["_headers"]):
        return decoded
    reasons: dict[int, str | None] = {}
    dead_letters = []
    for row_number, pairs in enumerate(records["_headers"].take(decoded.indices).to_pylist()):
        headers = {pair["key"]: pair["value"] for pair in pairs or ()}
        position = _position_in(target, headers)
        if TRUNCATED_HEADER in headers:
            reasons[row_number] = _TRUNCATED_REASON
        elif position is not None and target.key:
            dead_letters.append(_DeadLetter(row_number, position))
    if dead_letters:
        reasons |= _find_conflicts(context, target, decoded, records, source, dead_letters)
    indices = decoded.indices.to_pylist()
    rejections = {
        **decoded.rejected,
        **{indices[row_number]: reason for row_number, reason in reasons.items() if reason},
    }
    is_safe = pa.array([row_number not in reasons for row_number in range(len(indices))], pa.bool_())
    return decoded.filter_rows(is_safe, reason=None)._replace(rejected=rejections)


def _has_dead_letters(headers: pa.Array) -> bool:
    if headers.null_count == len(headers):
        return False
    return bool(pc.starts_with(headers.flatten().field(0), PREFIX).true_count)


def _position_in(target: Topic, headers: Mapping[str, bytes | None]) -> TargetPosition | None:
    """Returns the target's end offsets when Spark's sink wrote the dead letter with these headers.

    Returns None unless the record is a dead letter that the sink wrote for `target`.
    """
    position = TargetPosition.from_header(headers.get(POSITION_HEADER))
    if position is not None and position.origin == target.row.table_id:
        return position
    named_topic = headers.get(PREFIX + "topic")
    was_retried = named_topic is None and PREFIX + "writer" in headers  # a pipe's dead letter loses that header
    if PREFIX + "offset" not in headers and (named_topic == target.name.encode() or was_retried):
        # The target was recreated, or an older release wrote the dead letter, so any row may be newer.
        return TargetPosition(target.row.table_id, target.id, [])
    return None


def _find_conflicts(
    context: Context,
    target: Topic,
    decoded: DecodedBatch,
    records: pa.RecordBatch,
    source: str,
    dead_letters: Sequence[_DeadLetter],
) -> dict[int, str | None]:
    """Returns the dead letters that must not be applied, as a reason for each row number.

    A reason of None means that a later change has superseded the dead letter, which is then dropped and not rejected.
    """
    assert target.key
    sequence = target.config.sequence_by
    compared_columns = [name for name in (DELETED, sequence) if name and name not in SOURCE_COLUMNS.names]
    rows = records.select([*SOURCE_COLUMNS.names, "_partition", "_offset"]).take(decoded.indices)
    for name in compared_columns:
        rows = rows.append_column(name, decoded.columns[decoded.schema.names.index(name)])
    retried_rows = rows.to_pylist()
    keys, _ = KeyFormat(decoded.schema, target.key).apply(decoded.columns)
    changes = _stored_changes(context, target, keys, compared_columns)
    partitions = target.offsets()
    commit_times = _CommitTimes(context, source)

    reasons: dict[int, str | None] = {}
    for row_number, position in dead_letters:
        key_changes = changes.get(keys[row_number].as_py(), [])
        later_changes = [change for change in key_changes if change["_offset"] >= position.end_of(change["_partition"])]
        has_gap = any(bounds.start > position.end_of(bounds.partition) for bounds in partitions)
        if position.topic_id != target.id or (has_gap and not key_changes):
            reasons[row_number] = _HISTORY_EXPIRED_REASON
            continue
        rival_changes = list(_find_rival_changes(later_changes, retried_rows[row_number], sequence))
        if rival_changes:
            is_outdated = commit_times.precedes_any(retried_rows[row_number], rival_changes)
            reasons[row_number] = None if is_outdated else _KEY_CHANGED_REASON
    return reasons


def _stored_changes(
    context: Context, target: Topic, keys: pa.Array, columns: list[str]
) -> dict[bytes, list[RowChange]]:
    if has_source_columns(target.schema):
        columns = [*SOURCE_COLUMNS.names, *columns]
    changes: dict[bytes, list[RowChange]] = {}
    for batch in stored_rows(context, target, columns, ["_key", "_partition", "_timestamp"]):
        for change in with_microseconds(batch.filter(pc.is_in(batch["_key"], keys))):
            changes.setdefault(change["_key"], []).append(change)
    return changes


def _find_rival_changes(
    changes: Sequence[RowChange], dead_letter: RowChange, sequence: str | None
) -> Iterator[RowChange]:
    """Yields the stored `changes` of a key that conflict with retrying its `dead_letter`.

    A change does not conflict if the `sequence` column orders the two, or if it is the retry of an earlier dead letter.
    """
    retried_offsets = set()
    for change in changes:
        has_delete = change[DELETED] or dead_letter[DELETED]
        if sequence and not has_delete and change.get(sequence) != dead_letter[sequence]:
            continue
        is_retry = all(change.get(name) == dead_letter[name] for name in (SOURCE_TOPIC, SOURCE_PARTITION))
        offset = change.get(SOURCE_OFFSET)
        is_earlier_retry = is_retry and offset is not None and offset < dead_letter[SOURCE_OFFSET]
        if is_earlier_retry and offset not in retried_offsets:  # an UPDATE repeats a retried row's position
            retried_offsets.add(offset)
        else:
            yield change


class _CommitTimes:
    """Bounds the time of each dead letter's commit by the last append to its segment."""

    def __init__(self, context: Context, source: str) -> None:
        self._topic = find_topic(context, source)
        self._last_segments: dict[int, Segment] = {}  # by partition

    def precedes_any(self, dead_letter: RowChange, changes: Sequence[RowChange]) -> bool:
        """Returns whether a change was written after the dead letter's commit.

        Rows that a pipe wrote do not count, because they may be late retries themselves.
        """
        segment = self._find_segment(dead_letter["_partition"], dead_letter["_offset"])
        if segment is None or not segment.appended_at:
            return False
        return any(
            change.get(SOURCE_TOPIC) is None and change["_timestamp"] > segment.appended_at for change in changes
        )

    def _find_segment(self, partition: int, offset: int) -> Segment | None:
        last_segment = self._last_segments.get(partition)
        if last_segment is not None and last_segment.base <= offset < last_segment.end:
            return last_segment
        for log_slice in log_reader(self._topic).plan(partition, offset, offset + 1, skip_lost=True):
            if log_slice.segment is not None:
                self._last_segments[partition] = log_slice.segment
                return log_slice.segment
        return None
