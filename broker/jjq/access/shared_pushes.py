"""Appends the concurrent single pushes to a topic with one request. See `jjq.base.shared_calls`.

A push takes its record, its time and the end of its delay when it is made, without asking the store. If the handle's
definition refuses the record, the push keeps a copy. One refresh then decides for all such pushes that wait together.
"""

from abc import abstractmethod
from collections.abc import Sequence
from typing import Any, NamedTuple

from jjq.access.append import try_append
from jjq.access.append_requests import first_key_of, general_request, small_request, with_newer_schema
from jjq.access.topic_log import TopicLog
from jjq.access.topic_state import Headers, Timestamp, TopicState
from jjq.base.shared_calls import Call, CallKind, Resend, copy_error, fail_or_halve
from jjq.columns.buffers import Key, key_to_bytes
from jjq.columns.copying import copy_row
from jjq.columns.deferral import Delay, defer_all
from jjq.columns.headers import check_headers
from jjq.errors import InvalidArgument, JjqError
from jjq.format.requests import OVERHEAD_BYTES, Append, TopicAppend
from jjq.model import Position, make_position

_MAX_PUSHES = 1024  # of one request
_MAX_BYTES = 4 << 20
_LARGE_VALUE_BYTES = 64 << 10  # joining larger values would only add a copy


class PushTarget(TopicState):
    """A topic handle as single pushes use it. `Topic` implements the abstract member."""

    _log: TopicLog

    @abstractmethod
    def _push_alone(
        self, value: Any, key: Key, headers: Headers, timestamp: Timestamp, partition: int | None, delay: Delay
    ) -> Position:
        """`Topic.push` with a request of its own."""


class Push(NamedTuple):
    """A push that shares no mutable value with its caller. It has a `value` unless its row is in `request`."""

    topic: PushTarget
    request: Append | None
    value: Any
    key: bytes | None
    header_lists: list[Any] | None
    timestamp: Timestamp
    partition: int | None
    delay: Delay

    def needs_refresh(self) -> bool:
        """Whether a newer definition than the handle's might accept a refused push, or refuse its delay."""
        if self.delay is not None and self.topic._is_delay_limit_outdated():
            return True
        has_unchecked_row = self.request is None and self.topic.schema is not None
        return has_unchecked_row or (self.partition is not None and self.topic._may_be_new_partition(self.partition))


def take_push(
    topic: PushTarget, value: Any, key: Key, headers: Headers, timestamp: Timestamp, partition: int | None, delay: Delay
) -> Push:
    """Checks and copies the arguments of `Topic.push`, without waiting for the store."""
    key_bytes = None if key is None else key_to_bytes(key)
    pairs = header_lists(topic, headers, delay)
    if timestamp is None and topic.config.timestamps == "producer":
        timestamp = topic._log.now_us()
    if topic._row_format is None:
        if value is not None and type(value) is not bytes:
            value = topic.plain(value)
        return Push(topic, None, value, key_bytes, pairs, timestamp, partition, delay)
    try:
        request = small_request(topic, value, key_bytes, pairs, timestamp)
    except InvalidArgument:
        request = None
    row = copy_row(value) if request is None else None
    return Push(topic, request, row, key_bytes, pairs, timestamp, partition, delay)


def send(push: Push) -> Position:
    """Pushes for a thread."""
    if not _can_share(push):
        return _push_alone(push)
    position: Position = push.topic._log.shared_calls.call(_PUSHES, push.topic.name, push)
    return position


async def asend(push: Push) -> Position:
    """Pushes for a coroutine."""
    kind = _PUSHES if _can_share(push) else _UNSHARED_PUSHES
    position: Position = await push.topic._log.shared_calls.acall(kind, push.topic.name, push)
    return position


def header_lists(topic: PushTarget, headers: Headers, delay: Delay) -> list[Any] | None:
    """Checks one record's headers and delay, and returns them as the `headers` of `single_request`."""
    pairs = None if headers is None else [check_headers(headers)]
    if delay is not None:
        return defer_all(pairs, 1, topic.check_delay(delay, topic._log.now_us()))
    return pairs


def append_single(topic: PushTarget, request: Append, partition: int | None) -> Position:
    """Routes and appends a request for one record. It routes again if the topic has gained partitions."""
    key = first_key_of(request)
    while True:
        request.error = None
        destination, partition_count = topic.choose(partition, key)
        if try_append(topic, topic._log, destination, partition_count, request):
            return make_position((destination, request.offset, request.timestamp))


def _can_share(push: Push) -> bool:
    if push.topic.config.ephemeral:  # a full topic refuses or drops each record separately
        return False
    return type(push.value) is not bytes or len(push.value) < _LARGE_VALUE_BYTES


def _push_alone(push: Push) -> Position:
    if push.delay is not None:
        push.topic._refresh_delay_limit()
        push.topic.check_delay(push.delay, push.topic._log.now_us())
    if push.request is not None:
        return append_single(push.topic, push.request, push.partition)
    headers = None if push.header_lists is None else push.header_lists[0]
    return push.topic._push_alone(push.value, push.key, headers, push.timestamp, push.partition, None)


def _refresh_handles(calls: Sequence[Call[Push]]) -> None:
    """Refreshes the handles of some pushes, with one request for each topic. If that is refused, its pushes fail."""
    handles_by_topic: dict[tuple[str, str], dict[PushTarget, list[Call[Push]]]] = {}
    for call in calls:
        topic = call.argument.topic
        handles_by_topic.setdefault((topic.id, topic._switches), {}).setdefault(topic, []).append(call)
    for calls_by_handle in handles_by_topic.values():
        first_handle, *other_handles = calls_by_handle
        try:
            first_handle.refresh_for_write()
            for handle in other_handles:
                if handle.id == first_handle.id:
                    handle._set_row(first_handle.row)
                else:  # the first has switched to a corrected topic
                    handle.refresh_for_write()
        except JjqError as error:
            if error.retryable:  # the store is unavailable, which concerns all pushes
                raise
            for handle_calls in calls_by_handle.values():
                for call in handle_calls:
                    call.outcome = copy_error(error)


def _route(push: Push) -> tuple[int, Append]:
    """Checks a push against its handle's definition. Returns its partition, and the request that would append it alone."""
    topic, request, value, key, pairs, timestamp, partition, delay = push
    if delay is not None:
        topic.check_delay(delay, topic._log.now_us())
    if partition is not None:
        topic._check_known_partition(partition)
    row_format = topic._row_format
    if request is None:
        request = small_request(topic, value, key, pairs, timestamp)
        request = request or general_request(topic, value, key, pairs, timestamp)
    elif request.row_format is not None and row_format is not None and request.version < row_format.version:
        request = with_newer_schema(request, row_format)  # otherwise it could pass the handle's earlier pushes
    request.error = None
    destination, request.partition_count = topic.choose(partition, first_key_of(request))
    return destination, request


class _SharedAppend:
    """Pushes that were checked against the same definition of one topic, perhaps through different handles."""

    def __init__(self, topic: PushTarget, version: int) -> None:
        self._log = topic._log
        self._row = topic.row
        self._version = version
        self._partition_count = 0
        self._pushes_by_partition: dict[int, list[tuple[Call[Push], Append]]] = {}
        self.free_bytes = min(_MAX_BYTES, topic.config.max_batch_bytes, self._log.append_bytes // 2)

    def add_if_fitting(self, call: Call[Push], partition: int, request: Append) -> None:
        """Adds a push, unless it needs another request. The first always fits."""
        is_arrow = request.batch is not None  # a row near the size limit, which goes alone
        is_first = not self._pushes_by_partition
        if not is_first and not self._matches(call.argument.topic, request):
            return
        self.free_bytes = -1 if is_arrow else self.free_bytes - request.size
        if is_first or self.free_bytes >= 0:
            self._partition_count = self._partition_count or request.partition_count
            self._pushes_by_partition.setdefault(partition, []).append((call, request))

    def _matches(self, topic: TopicState, request: Append) -> bool:
        has_same_routing = not self._partition_count or request.partition_count in (0, self._partition_count)
        return has_same_routing and request.version == self._version and topic.id == self._row.id

    def write(self) -> None:
        """Appends the records, and sets the outcome of each push."""
        requests = [
            (partition, _join([request for _, request in pushes]))
            for partition, pushes in sorted(self._pushes_by_partition.items())
        ]
        write = TopicAppend(self._row.id, self._row.name, requests, self._partition_count)
        with write.recording_error():
            self._log.append_all(requests, self._partition_count)
        for partition, request in requests:
            calls = [call for call, _ in self._pushes_by_partition[partition]]
            _set_outcomes(calls, partition, request)


def _join(requests: list[Append]) -> Append:
    """Joins requests that each have one record as Python values."""
    first_request = requests[0]
    if len(requests) == 1:
        return first_request
    headers = [request.headers[0] if request.headers else None for request in requests]
    return Append(
        first_request.version,
        keys=[request.keys[0] if request.keys else None for request in requests],
        values=[request.values[0] for request in requests],
        headers=None if headers.count(None) == len(headers) else headers,
        stamps=[request.stamps[0] for request in requests if request.stamps] or None,
        size=sum([request.size - OVERHEAD_BYTES for request in requests]) + OVERHEAD_BYTES,
        row_format=first_request.row_format,
    )


def _set_outcomes(calls: Sequence[Call[Push]], partition: int, request: Append) -> None:
    """Gives the pushes to one partition their positions or errors."""
    if request.offset >= 0:
        for index, call in enumerate(calls):
            timestamp = request.timestamp if request.stamps is None else request.stamps[index]
            call.outcome = make_position((partition, request.offset + index, timestamp))
    elif isinstance(request.error, JjqError):
        fail_or_halve(calls, request.error)
        if request.error.outcome == "unknown":
            for call in calls:
                call.outcome.details["unknown_partition"] = partition
    else:  # another partition failed first, or the topic has gained partitions
        for call in calls:
            call.outcome = Resend.IN_HALVES


def _push_together(calls: Sequence[Call[Push]]) -> None:
    _refresh_handles([call for call in calls if call.argument.needs_refresh()])
    shared_append = None
    for call in calls:
        if call.outcome is not Resend.LATER:
            continue
        try:
            partition, request = call.context.run(_route, call.argument)
        except Exception as error:
            if isinstance(error, JjqError) and error.retryable:  # the check needed the store, which is unavailable
                raise
            call.outcome = error
            continue
        if shared_append is None:
            shared_append = _SharedAppend(call.argument.topic, request.version)
        shared_append.add_if_fitting(call, partition, request)
        if shared_append.free_bytes < 0:
            break
    if shared_append is not None:
        shared_append.write()


_PUSHES = CallKind(_push_alone, _push_together, _MAX_PUSHES)
_UNSHARED_PUSHES = CallKind(_push_alone)
