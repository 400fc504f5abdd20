"""Writes the concurrent single-record HTTP pushes to a topic as one batch. See `jjq.base.shared_calls`.

Each request is authorized before it waits here, and the write does not depend on its token.
"""

import copy
import itertools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from jjq.base.shared_calls import Call, CallKind, SharedCalls, copy_error, fail_or_halve
from jjq.errors import JjqError
from jjq.model import Position
from jjq.server.workers import LARGE_WRITE_BYTES

_MAX_ROWS = 10_000  # per batch
_MAX_BYTES = 8 << 20


class PendingRecord(NamedTuple):
    """One request's record, in the form that `push_many` takes."""

    value: Any
    key: bytes | None
    headers: Any
    size: int


class _RecordPush(NamedTuple):
    topic: str
    record: PendingRecord


type PushBatch = Callable[[str, Sequence[PendingRecord]], Sequence[Position]]


class RecordPushes:
    """Combines concurrent single-record pushes into batches.

    `push_batch` writes each batch in a worker thread, and must raise the same errors as `Topic.push_many`.
    """

    def __init__(self, push_batch: PushBatch, new_shared_calls: Callable[[], SharedCalls]) -> None:
        self._push_batch = push_batch
        self._kind = CallKind(self._push_alone, self._push_together, _MAX_ROWS, has_remote_callers=True)
        self._small_calls = new_shared_calls()
        self._large_calls = new_shared_calls()  # they may wait for object storage, and must not occupy every sender

    async def push(self, topic: str, record: PendingRecord) -> Position:
        """Return the record's position once it is as durable as the topic requires."""
        shared_calls = self._large_calls if record.size > LARGE_WRITE_BYTES else self._small_calls
        position: Position = await shared_calls.acall(self._kind, topic, _RecordPush(topic, record))
        return position

    def close(self) -> None:
        """Wait for the pushes that have begun."""
        self._small_calls.finish_awaited_writes()
        self._large_calls.finish_awaited_writes()

    def _push_alone(self, push: _RecordPush) -> Position:
        try:
            (position,) = self._push_batch(push.topic, [push.record])
        except JjqError as error:
            if error.outcome is None:
                raise
            for extent in error.written:
                return Position(extent.partition, extent.start, extent.timestamp)
            raise _unknown_outcome_error(error) from None
        return position

    def _push_together(self, calls: Sequence[Call[_RecordPush]]) -> None:
        records = _first_batch([call.argument.record for call in calls])
        calls = calls[: len(records)]
        try:
            positions = self._push_batch(calls[0].argument.topic, records)
        except JjqError as error:
            if error.outcome is None:
                fail_or_halve(calls, error)
                return
            unwritten_groups = _settle_partial_write(calls, error)
        else:
            for call, position in zip(calls, positions, strict=True):
                call.outcome = position
            return
        for group in unwritten_groups:  # separately, so that a failed partition fails only its own records
            self._push_together(group)


def _first_batch(records: Sequence[PendingRecord]) -> Sequence[PendingRecord]:
    """Return the records before the one that exceeds `_MAX_BYTES` or has another value type, and at least one."""
    value_type = type(records[0].value)  # a push converts all values like its first
    size = 0
    for count, record in enumerate(records):
        size += record.size
        if count and (size > _MAX_BYTES or type(record.value) is not value_type):
            return records[:count]
    return records


def _settle_partial_write(calls: Sequence[Call[_RecordPush]], error: JjqError) -> list[list[Call[_RecordPush]]]:
    """Set the outcomes after a failed push that may have written some records.

    A written record gets its position. The calls whose records are known to be unwritten are returned, by partition. Any
    other record gets an error that says that its outcome is unknown.
    """
    ranges = {extent.partition: (itertools.count(extent.start), extent.timestamp) for extent in error.written}
    partitions = error.details.get("record_partitions", [None] * len(calls))
    unwritten_indexes = set(error.unwritten or ())
    unknown_outcome = _unknown_outcome_error(error)
    unwritten_calls: dict[int, list[Call[_RecordPush]]] = {}
    for index, (call, partition) in enumerate(zip(calls, partitions, strict=True)):
        if partition in ranges:
            offsets, timestamp = ranges[partition]
            call.outcome = Position(partition, next(offsets), timestamp)
        elif index in unwritten_indexes:
            unwritten_calls.setdefault(partition, []).append(call)
        else:
            call.outcome = copy_error(unknown_outcome)
    return list(unwritten_calls.values())


def _unknown_outcome_error(error: JjqError) -> JjqError:
    """Copy a batch's error without its details, because a request must not see other requests' counts and offsets."""
    underlying_error = error.__cause__ if error.written and isinstance(error.__cause__, JjqError) else error
    own_error = copy.copy(underlying_error)
    own_error.details = {"outcome": "unknown"}
    return own_error
