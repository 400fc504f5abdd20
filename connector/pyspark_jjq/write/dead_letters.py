"""The sink option deadLetter: its topic, and the dead letters for rows that their own topic cannot store."""

import contextlib
import hashlib
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, NamedTuple

import pyarrow as pa

from jjq import Forbidden, InvalidArgument, RecordTooLarge, SchemaMismatch, Store, Topic, TopicExists
from jjq.access.objects import HEADER as OBJECT_HEADER
from jjq.api.produce.checking_stage import CheckingStage
from jjq.base.clock import EPOCH
from jjq.columns.headers import headers_array
from jjq.columns.json_values import json_text, jsonable
from jjq.columns.records import python_value
from jjq.config import MAX_RECORD_BYTES
from jjq.history.sink_dead_letters import POSITION_HEADER, TRUNCATED_HEADER, TargetPosition
from jjq.plans.plan import Append, ChangeRows
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.stores import find_topic, with_retries
from pyspark_jjq.write.destination import Destination, Staging

_HEADER_PREFIX = "jjq-dead-"
_TRUNCATED_BYTES = 64 << 10  # of a dead letter that is too large
_RECORD_OVERHEAD_BYTES = 64  # a generous allowance for offsets, of which each header has more
_HEADER_OVERHEAD_BYTES = 16

type Headers = list[tuple[str, bytes | None]]


class DeadLetterSource(NamedTuple):
    """The writer and the batch or micro-batch that a dead letter names. A plain batch write has neither."""

    writer: str | None = None
    batch: int | None = None


class _DeadLetter(NamedTuple):
    value: bytes | None
    key: bytes | None
    headers: Headers
    time: datetime | None

    @property
    def size(self) -> int:
        """An upper bound of the size that the store counts."""
        headers = sum(_HEADER_OVERHEAD_BYTES + len(name.encode()) + len(value or b"") for name, value in self.headers)
        return _RECORD_OVERHEAD_BYTES + len(self.value or b"") + len(self.key or b"") + headers


def takes_dead_letters(target: Destination) -> bool:
    """Return whether the write only adds rows, and so can set rows aside as dead letters.

    In any other write, leaving a row out would wrongly delete or keep a stored row.
    """
    plan = target.plan
    if isinstance(plan, ChangeRows):
        return plan.read_at is None and plan.replaces is None
    return isinstance(plan, Append)


def check_appends(options: SinkOptions, *, only_appends: bool) -> None:
    if options.dead_letter is not None and not only_appends:
        raise InvalidArgument(
            "deadLetter is for writes that only add rows, and not for overwrites, complete mode or statements that "
            "create or change a table; remove the option, and filter the rows",
            option="deadLetter",
        )


def find_dead_letter_topic(store: Store, name: str) -> Topic | None:
    """Return the topic if it exists. Raises SchemaMismatch if it cannot store dead letters."""
    topic = find_topic(store, name)
    if topic is not None and (topic.schema is not None or topic.config.ephemeral):
        problem = "is ephemeral" if topic.schema is None else "has a schema"
        raise SchemaMismatch(
            f"topic {name!r} {problem}, so it cannot hold dead letters; give deadLetter another name",
            option="deadLetter",
        )
    return topic


def _dead_letter_topic(store: Store, name: str) -> Topic:
    """Return the dead-letter topic, and create it if it is missing.

    A new topic accepts the largest possible records, because a row may have been refused for its size.
    """
    while (topic := find_dead_letter_topic(store, name)) is None:
        try:
            with contextlib.suppress(TopicExists):
                return store.create_topic(name, partitions=1, timestamps="producer", max_record_bytes=MAX_RECORD_BYTES)
        except Forbidden as error:
            raise Forbidden(
                f"{error.message}, and the deadLetter topic {name!r} is missing; create it with `jjq topic create {name}`"
            ) from error
    return topic


def stage_dead_letters(
    target: Destination, staging: Staging, rows: pa.RecordBatch, reasons: Sequence[str], source: DeadLetterSource
) -> None:
    """Stage a dead letter for each row, so that they are committed with the other rows."""
    name = target.options.dead_letter
    assert name is not None
    if name not in staging.topics:
        staging.topics[name] = _dead_letter_topic(staging.store, name)
    writer = _DeadLetterWriter(target, staging, staging.topics[name])
    positions: dict[str | None, Headers] = {}  # by target
    added_headers = []
    for index, reason in enumerate(reasons):
        row = rows.slice(index, 1)
        target_name = topic_of_row(target, row)
        if target_name not in positions:
            positions[target_name] = _position_headers(staging, target_name)
        details = {"topic": target_name, "writer": source.writer, "batch": source.batch, "reason": reason}
        headers: Headers = [
            (_HEADER_PREFIX + key, str(value).encode()) for key, value in details.items() if value is not None
        ]
        added_headers.append(headers + positions[target_name])
    try:
        writer.write(rows, added_headers)
    except InvalidArgument as error:
        message = f"the deadLetter topic {name!r} cannot store a letter: {error.message_for('spark')}"
        raise type(error)(message, topic=name, option="deadLetter") from None


def topic_of_row(target: Destination, row: pa.RecordBatch) -> str | None:
    """Return the topic that a single row is meant for."""
    if target.options.topic is not None:
        return target.options.topic
    name = _only_value(row["topic"])
    return name if isinstance(name, str) else None


def _position_headers(staging: Staging, name: str | None) -> Headers:
    """Record where a keyed target ends, so that a retry can find the rows that are newer than the dead letter."""
    topic = staging.topics.get(name or "")
    if topic is None or not topic.key:
        return []
    end_offsets = [partition.end for partition in with_retries(topic.offsets)]
    return [(POSITION_HEADER, TargetPosition(topic.row.table_id, topic.id, end_offsets).to_header())]


class _DeadLetterWriter:
    """Stages dead letters. One that is too large keeps the start of its value, and all of it as a large object."""

    def __init__(self, target: Destination, staging: Staging, topic: Topic) -> None:
        self._target = target
        self._staging = staging
        self._topic = topic
        self._max_bytes = min(topic.config.max_record_bytes, staging.store.backend.max_value_bytes())

    def write(self, rows: pa.RecordBatch, added_headers: Sequence[Headers]) -> None:
        dead_letters = [
            self._build_dead_letter(rows.slice(index, 1), headers) for index, headers in enumerate(added_headers)
        ]
        groups = [dead_letters]
        # A dead letter near the size limit was checked alone, and may fit only in a batch of its own.
        if any(record.size > self._max_bytes for record in dead_letters):
            groups = [[record] for record in dead_letters]
        for group in groups:
            self._staging.stage.write(self._topic, _to_table(group), partition=0)

    def _build_dead_letter(self, row: pa.RecordBatch, added_headers: Headers) -> _DeadLetter:
        """Return the dead letter for a row: its own value, key and headers if it has those, or else the row as JSON.

        A dead letter that is too large is truncated, and its full value is staged as a large object.
        """
        values = {name: _only_value(row[name]) for name in row.schema.names}
        time = None
        if self._topic.config.timestamps == "producer" and self._target.time_column is not None:
            time = _record_time(row[self._target.time_column][0])
        is_record = _is_record(self._target, values)
        if is_record:
            row_headers: Headers = [(header["key"], header["value"]) for header in values.get("headers") or ()]
            dead_letter = _DeadLetter(
                _to_bytes(values["value"]), _to_bytes(values.get("key")), row_headers + added_headers, time
            )
        else:
            dead_letter = _DeadLetter(json_text(jsonable(values)).encode(), None, added_headers, time)
        if self._fits(dead_letter):
            return dead_letter

        truncated_record = self._truncate(dead_letter)
        has_own_object = OBJECT_HEADER in dict(dead_letter.headers)
        if not is_record or has_own_object or truncated_record.size > self._max_bytes:
            # The small columns identify the row, so they must come before the cut.
            smallest_first = {name: values[name] for name in sorted(values, key=lambda name: row[name].nbytes)}
            dead_letter = _DeadLetter(json_text(jsonable(smallest_first)).encode(), None, added_headers, time)
            truncated_record = self._truncate(dead_letter)
        self._staging.store.backend.stage_object(self._topic.id, dead_letter.value or b"")
        return truncated_record

    def _fits(self, dead_letter: _DeadLetter) -> bool:
        if dead_letter.size <= self._max_bytes:
            return True
        stage = CheckingStage(self._staging.store, topics=self._staging.topics)
        try:
            stage.write(self._topic, _to_table([dead_letter]), partition=0)
        except RecordTooLarge:
            return False
        return True

    def _truncate(self, dead_letter: _DeadLetter) -> _DeadLetter:
        """Cut a dead letter's value to fit, and add headers with the full value's length and object reference."""
        value = dead_letter.value or b""
        reference = f"sha256:{hashlib.sha256(value).hexdigest()}"
        headers = [
            *dead_letter.headers,
            (TRUNCATED_HEADER, str(len(value)).encode()),
            (OBJECT_HEADER, reference.encode()),
        ]
        empty_record = dead_letter._replace(value=None, headers=headers)
        free_bytes = max(0, min(_TRUNCATED_BYTES, self._max_bytes - empty_record.size))
        return empty_record._replace(value=value[:free_bytes])


def _to_table(dead_letters: Sequence[_DeadLetter]) -> pa.Table:
    columns = {
        "value": pa.array([record.value for record in dead_letters], pa.binary()),
        "key": pa.array([record.key for record in dead_letters], pa.binary()),
        "headers": headers_array([record.headers for record in dead_letters]),
    }
    if dead_letters[0].time is not None:
        columns["timestamp"] = pa.array([record.time for record in dead_letters], pa.timestamp("us", "UTC"))
    return pa.table(columns)


def _is_record(target: Destination, values: dict[str, Any]) -> bool:
    """Return whether a row is a value, a key and headers that a dead letter can keep as they are."""
    if target.target_schema is not None or values.get(target.options.delete_column or ""):
        return False
    return all(header is not None and isinstance(header["key"], str) for header in values.get("headers") or ())


def _to_bytes(value: str | bytes | None) -> bytes | None:
    return value.encode() if isinstance(value, str) else value


def _record_time(scalar: pa.Scalar) -> datetime:
    """Return a row's record time, or the current time if it has no usable one."""
    value = python_value(scalar)
    if isinstance(value, datetime) and value >= EPOCH:
        return value
    return datetime.now(UTC)


def _only_value(column: pa.Array) -> Any:
    """Return a column's only value. Spark's text need not be UTF-8, and is then given as bytes."""
    try:
        return python_value(column[0])
    except UnicodeDecodeError:
        return python_value(column.cast(_with_binary(column.type))[0])


def _with_binary(kind: pa.DataType) -> pa.DataType:
    if pa.types.is_string(kind) or pa.types.is_large_string(kind):
        return pa.binary()
    if pa.types.is_struct(kind):
        return pa.struct([field.with_type(_with_binary(field.type)) for field in kind])
    if pa.types.is_map(kind):
        return pa.map_(_with_binary(kind.key_type), _with_binary(kind.item_type))
    if pa.types.is_list(kind):
        return pa.list_(_with_binary(kind.value_type))
    return kind
