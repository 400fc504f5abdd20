"""Answers the concurrent reads by key of a topic with one lookup. See `jjq.base.shared_calls`."""

import contextlib
from collections.abc import Hashable, Sequence, ValuesView
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access import row_keys
from jjq.access.data_loss import skips_loss
from jjq.base.shared_calls import Call, CallKind, halving_on_error
from jjq.columns.buffers import binary_array, integer_array
from jjq.columns.records import to_values
from jjq.errors import InvalidArgument
from jjq.scans.lookups import current_rows, ordered_rows
from jjq.scans.source import TableSource

_MAX_CALLS = 512  # of one request
_MAX_SHARED_KEYS = 100  # of one `aget_many`; more would delay the other callers


class Lookup(NamedTuple):
    """A `Topic` and the arguments of its `get_many`. A `get` has a list of one key, and no metadata.

    A coroutine passes copies, since others can change its arguments while it waits.
    """

    topic: TableSource
    keys: Any
    columns: Sequence[str] | None
    metadata: Sequence[str] | None
    on_data_loss: str


def get(lookup: Lookup) -> Any:
    """Reads one key for a thread."""
    return lookup.topic._log.shared_calls.call(_GETS, _queue_key(lookup), lookup)


async def aget(lookup: Lookup) -> Any:
    """Reads one key for a coroutine."""
    return await lookup.topic._log.shared_calls.acall(_GETS, _queue_key(lookup), lookup)


async def aget_many(lookup: Lookup) -> pa.Table:
    """Reads several keys for a coroutine."""
    # The copy of a set is a view.
    is_small = isinstance(lookup.keys, (list, range, ValuesView)) and len(lookup.keys) <= _MAX_SHARED_KEYS
    kind = _SMALL_LOOKUPS if is_small else _LARGE_LOOKUPS
    return await lookup.topic._log.shared_calls.acall(kind, _queue_key(lookup), lookup)


def _queue_key(lookup: Lookup) -> Hashable:
    """Returns a value that is equal for lookups that differ only in their keys."""
    topic = lookup.topic
    selection = _names_key(lookup.columns), _names_key(lookup.metadata), skips_loss(lookup.on_data_loss)
    return topic.id, topic.name, topic._is_pinned, topic._switches, selection


def _names_key(names: object) -> Hashable:
    if names is None:
        return None
    if isinstance(names, (list, tuple)) and all(type(name) is str for name in names):
        return tuple(names)
    return object()  # an iterator or an invalid value, which only the plain path may read


def _get_alone(lookup: Lookup) -> Any:
    topic = lookup.topic
    record_keys = row_keys.distinct_keys(topic, lookup.keys)
    for batch in current_rows(topic, record_keys, lookup.columns, (), skip=skips_loss(lookup.on_data_loss)).batches:
        for value in to_values(batch, topic.schema is None):
            return value
    return None


def _get_many_alone(lookup: Lookup) -> pa.Table:
    return ordered_rows(*lookup)


def _encode_keys(calls: Sequence[Call[Lookup]]) -> dict[Call[Lookup], list[bytes]]:
    """Returns the record keys of each call. A call with an invalid key gets its error instead."""
    with contextlib.suppress(InvalidArgument):
        all_keys = [*call.argument.keys for call in calls]
        record_keys = iter(row_keys.encode_each(calls[0].argument.topic, all_keys))
        return {call: [next(record_keys) for _ in call.argument.keys] for call in calls}
    keys_by_call = {}
    for call in calls:
        try:
            keys_by_call[call] = row_keys.record_keys(call.argument.topic, call.argument.keys)
        except InvalidArgument as error:
            call.outcome = error
    return keys_by_call


def _look_up(calls: Sequence[Call[Lookup]]) -> tuple[pa.Table, dict[Call[Lookup], list[int]]]:
    """Reads the keys of all calls. Returns the rows, and the numbers of each valid call's rows, in its order."""
    lookup = calls[0].argument
    metadata = lookup.topic._metadata_of(lookup.metadata)
    metadata_with_key = tuple(dict.fromkeys((*metadata, "_key")))
    keys_by_call = _encode_keys(calls)
    distinct_keys = binary_array(list({*keys for keys in keys_by_call.values()}))
    skip = skips_loss(lookup.on_data_loss)
    found_rows = current_rows(lookup.topic, distinct_keys, lookup.columns, metadata_with_key, skip=skip)
    rows = found_rows.table()
    numbers_by_key = {key: number for number, key in enumerate(rows["_key"].to_pylist())}
    numbers_by_call = {}
    for call, keys in keys_by_call.items():
        numbers_by_call[call] = [numbers_by_key[key] for key in dict.fromkeys(keys) if key in numbers_by_key]
    return rows.select([*found_rows.user_schema.names, *metadata]), numbers_by_call


def _take_rows(rows: pa.Table, numbers: list[int]) -> pa.Table:
    """Copies rows, so that no caller keeps the rows of the others in memory."""
    indexes = integer_array(numbers, pa.int32())
    if not rows.num_columns:  # `take` would lose the row count
        return pa.table({"index": indexes}).select([])
    return rows.take(indexes)


def _get_together(calls: Sequence[Call[Lookup]]) -> None:
    with halving_on_error(calls):
        rows, numbers_by_call = _look_up(calls)
        # A row is repeated for each of its callers, since they may change their results.
        rows = _take_rows(rows, [*numbers for numbers in numbers_by_call.values()])
        values = iter(to_values(rows, calls[0].argument.topic.schema is None))
        for call, numbers in numbers_by_call.items():
            call.outcome = next(values) if numbers else None


def _get_many_together(calls: Sequence[Call[Lookup]]) -> None:
    with halving_on_error(calls):
        rows, numbers_by_call = _look_up(calls)
        rows = rows.combine_chunks()
        for call, numbers in numbers_by_call.items():
            call.outcome = _take_rows(rows, numbers)


_GETS = CallKind(_get_alone, _get_together, _MAX_CALLS, is_read=True)
_SMALL_LOOKUPS = CallKind(_get_many_alone, _get_many_together, _MAX_CALLS, is_read=True)
_LARGE_LOOKUPS = CallKind(_get_many_alone, is_read=True)
