"""Sends the small appends of any topics in one message, as Python values instead of Arrow batches."""

import contextlib
import functools
from collections.abc import Callable, Iterable
from typing import Any

import pyarrow as pa

from jjq import wire
from jjq.client.session import ClientSession
from jjq.columns.row_format import RowFormat
from jjq.errors import BrokerUnavailable, JjqError
from jjq.format.requests import Append, TopicAppend
from jjq.format.row_codec import python_converter

_JSON_GROWTH = 8  # JSON's escapes and punctuation can multiply the size of the data by this much

type Convert = Callable[[Any], Any]


def send_rows(session: ClientSession, writes: Iterable[TopicAppend]) -> list[TopicAppend]:
    """Appends the small writes that fit one message, and returns them with their results set."""
    free_bytes = min(session.append_bytes, wire.MAX_ROWS_BYTES) // _JSON_GROWTH
    entries = dict[TopicAppend, dict[str, Any]]()
    with contextlib.ExitStack() as numbers:
        for write in writes:
            if (
                _is_small(write)
                and (free_bytes := free_bytes - sum(_request_size(request) for _, request in write.requests)) >= 0
            ):
                with contextlib.suppress(OverflowError):  # only Arrow can hold a time outside the years 1 to 9999
                    entry = _build_entry(write)
                    if (free_bytes := free_bytes - _nested_size(write, entry)) >= 0:
                        entries[write] = entry
        for write, entry in entries.items():
            with write.recording_error():
                entry["since"] = [
                    session.streams.min_end_offset(write.topic_id, partition) for partition, _ in write.requests
                ]
                entry["id"] = numbers.enter_context(session.connection.next_request_number()).id
            if isinstance(write.error, BrokerUnavailable):  # each further topic would wait for the broker again
                return [write]
        ready_entries = {write: entry for write, entry in entries.items() if write.error is None}
        if ready_entries:
            _exchange(session, ready_entries)
        return list(entries)


def _exchange(session: ClientSession, entries: dict[TopicAppend, dict[str, Any]]) -> None:
    """Sends the entries in one message, and sets the results of their writes."""
    try:
        replies = session.streams.append_rows(list(entries.values()))
    except JjqError:
        for write in entries:
            with write.recording_error():
                raise
        return
    for write, reply in zip(entries, replies, strict=True):
        write.error = session.streams.apply_reply(write.topic_id, write.requests, reply)


def _is_small(write: TopicAppend) -> bool:
    requests = dict(write.requests).values()
    kinds = {(request.is_small, request.version) for request in requests}
    return len(requests) == len(write.requests) and len(kinds) == 1 and kinds.pop()[0]


def _request_size(request: Append) -> int:
    """Estimates a request's size in a message, where even empty headers take space."""
    return request.size + 4 * sum(map(len, filter(None, request.headers or ())))


def _nested_size(write: TopicAppend, entry: dict[str, Any]) -> int:
    """Returns the extra room that an entry with nested values needs.

    It is measured by encoding the entry. No factor bounds the growth, because each struct repeats its field names.
    """
    row_format = write.requests[0][1].row_format
    return len(wire.encode(entry)) // _JSON_GROWTH if row_format is not None and _is_nested(row_format) else 0


@functools.lru_cache(1024)
def _is_nested(row_format: RowFormat) -> bool:
    return any(map(pa.types.is_nested, row_format.schema.types))


def _build_entry(write: TopicAppend) -> dict[str, Any]:
    partition_rows = []
    for partition, request in write.requests:
        values = request.values
        if request.row_format is not None and any(converters := _converters(request.row_format)):
            values = [list(map(_convert_value, converters, row, strict=False)) for row in values]
        partition_rows.append([partition, values, request.keys or None, request.headers, request.stamps])
    topic_fields = {"topic_id": write.topic_id, "name": write.name, "version": write.requests[0][1].version}
    return topic_fields | {"among": write.partition_count, "parts": partition_rows}


@functools.lru_cache(1024)
def _converters(row_format: RowFormat) -> list[Convert | None]:
    return list(map(_converter, row_format.schema.types))


def _convert_value(convert: Convert | None, value: Any) -> Any:
    return value if convert is None or value is None else convert(value)


def _converter(kind: pa.DataType) -> Convert | None:
    """Returns a function that converts a validated value of type `kind` back to a pushable one, or None if unneeded.

    The results use the tags of `wire.wrap_value`: "$m" for a mapping and "$u" for a tuple.
    """
    if pa.types.is_struct(kind):
        names = kind.names
        field_converters = [_converter(field.type) for field in kind]
        return lambda row: {
            "$m": list(zip(names, map(_convert_value, field_converters, row, strict=False), strict=True))
        }
    if pa.types.is_map(kind):
        entry_converters = (_converter(kind.key_type), _converter(kind.item_type))
        has_plain_keys = not kind.key_type.num_fields

        def convert_map(entries: list[Any]) -> Any:
            pairs = [list(map(_convert_value, entry_converters, entry, strict=False)) for entry in entries]
            is_dict = has_plain_keys and len(dict(entries)) == len(entries) and not pa.types.is_floating(kind.key_type)
            return {"$m": pairs} if is_dict else [{"$u": pair} for pair in pairs]

        return convert_map
    if pa.types.is_list(kind) and (item_converter := _converter(kind.value_type)):
        return lambda values: [_convert_value(item_converter, value) for value in values]
    return python_converter(kind) if pa.types.is_temporal(kind) else None
