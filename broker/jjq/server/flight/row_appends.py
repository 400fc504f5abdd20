"""Appends a message with a few rows for each of any topics. Each topic succeeds or fails alone."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from jjq import wire
from jjq.access import outcomes
from jjq.api.produce.received import append_topics, format_of, rows_request
from jjq.api.topic import Topic
from jjq.base.checks import check_int, estimate_bytes
from jjq.errors import InvalidArgument, JjqError, StoreError, TopicDeleted
from jjq.format.requests import MorePartitions, TopicAppend
from jjq.server.flight.actions import FlightCall, report_error
from jjq.server.flight.sessions import raise_unknown_outcome
from jjq.server.operations.internals import InconclusiveSearch, find_resent, physical_schema

_MAX_ROWS = 256  # for one partition in a message


class _TopicRows(NamedTuple):
    """One topic of a message. `rows_by_partition` has lists of values, keys, headers and timestamps."""

    topic_id: str
    name: str
    version: int
    partition_count: int
    id: int
    search_offsets: dict[int, int]
    rows_by_partition: dict[int, list[Any]]


def append_rows(call: FlightCall, session_id: str, producer: bytes, message: Any) -> dict[str, Any]:
    """Append a client's message of rows, at most once, and return a reply for each of its topics."""
    try:
        entries = list(map(_parse_entry, message["topics"]))
    except (KeyError, TypeError, ValueError) as error:
        raise InvalidArgument(f"invalid message of rows: {error!r}") from error
    if len({entry.topic_id for entry in entries}) < len(entries):
        raise InvalidArgument("a message of rows must name each topic once")
    with call.state.sessions.get(session_id, call.caller.name) as session:
        replies = call.state.sessions.run_once(
            session,
            message,
            lambda: _append(call, producer, entries, is_resent=False),
            lambda: _append(call, producer, entries, is_resent=True),
        )
    return {"topics": replies}


def _parse_entry(fields: Mapping[str, Any]) -> _TopicRows:
    """Validate and decode one topic's entry in a message of rows."""
    rows_by_partition = {}
    for partition, values, keys, headers, stamps in fields["parts"]:
        columns = rows_by_partition[check_int(partition, "partition")] = [values, keys, headers, stamps]
        rows = check_int(len(values), "the number of rows", 1, _MAX_ROWS)
        if any(column is not None and (type(column) is not list or len(column) != rows) for column in columns):
            raise ValueError("the values, keys, headers and timestamps of a part must be lists of one length")
    has_distinct_partitions = 0 < len(rows_by_partition) == len(fields["parts"])
    if not has_distinct_partitions:
        raise ValueError("parts must name each partition once")
    search_offsets = {
        partition: check_int(offset, "since")
        for partition, offset in zip(rows_by_partition, fields["since"], strict=True)
    }
    version, partition_count, number = (check_int(fields[name], name) for name in ("version", "among", "id"))
    return _TopicRows(
        str(fields["topic_id"]),
        str(fields["name"]),
        version,
        partition_count,
        number,
        search_offsets,
        rows_by_partition,
    )


def _append(call: FlightCall, producer: bytes, entries: list[_TopicRows], *, is_resent: bool) -> list[dict[str, Any]]:
    """Append a message's entries to their topics, and return a reply for each.

    `is_resent` means that another broker, or this one before a restart, may have written any partition's rows.
    """
    in_cluster = call.state.cluster is not None
    checked_writes = dict[Topic, TopicAppend]()
    writes = [TopicAppend(entry.topic_id, entry.name, [], entry.partition_count) for entry in entries]
    all_receipts: list[dict[int, tuple[int, int]]] = [{} for _ in entries]
    for entry, write, receipts in zip(entries, writes, all_receipts, strict=True):
        with write.recording_error():
            if is_resent and not in_cluster:  # in a cluster, the append finds its own receipts
                receipts.update(_find_receipts(call, producer, entry))
            unwritten_rows = {
                partition: rows for partition, rows in entry.rows_by_partition.items() if partition not in receipts
            }
            if unwritten_rows:
                write.partition_count = 0 if receipts else entry.partition_count
                topic = _prepare_write(call, producer, entry._replace(rows_by_partition=unwritten_rows), write)
                checked_writes[topic] = write
    append_topics(checked_writes)
    for entry, write, receipts in zip(entries, writes, all_receipts, strict=True):
        if is_resent and in_cluster and isinstance(write.error, JjqError):
            with write.recording_error():
                # This broker's error does not show whether the earlier attempt, on another broker, wrote the rows.
                if not isinstance(write.error, TopicDeleted):
                    raise outcomes.as_unknown_error(write.error)
                # A replaced topic accepts no more appends, so a search is conclusive.
                receipts.update(_find_receipts(call, producer, entry))
            if len(receipts) == len(entry.rows_by_partition):
                write.error = None
            write.requests = [
                (partition, request) for partition, request in write.requests if partition not in receipts
            ]
            write.fail_unwritten()
        if not isinstance(write.error, JjqError):
            continue
        is_outage = in_cluster and isinstance(write.error, StoreError) and write.error.outcome == "unknown"
        is_wholly_refused = len(writes) == 1 and not receipts and not write.has_started
        if is_outage or is_wholly_refused:
            raise write.error  # after an outage, the client sends the message again
    return [_build_reply(call, *outcome) for outcome in zip(entries, writes, all_receipts, strict=True)]


def _find_receipts(call: FlightCall, producer: bytes, entry: _TopicRows) -> dict[int, tuple[int, int]]:
    """Return the first offset and timestamp for each partition to which an earlier attempt wrote."""
    try:
        topic = call.topic("push", entry.topic_id)
        return {
            partition: receipt
            for partition, search_offset in entry.search_offsets.items()
            if (receipt := find_resent(topic, topic.check_partition(partition), producer, entry.id, search_offset))
        }
    except InconclusiveSearch:
        raise_unknown_outcome()
    except JjqError as error:
        raise outcomes.as_unknown_error(error) from None


def _prepare_write(call: FlightCall, producer: bytes, entry: _TopicRows, write: TopicAppend) -> Topic:
    """Authorize an entry, charge the rate limit, and set `write.requests` to its appends. Return its topic."""
    rows = sum(len(columns[0]) for columns in entry.rows_by_partition.values())
    limit = call.state.settings.max_record_bytes
    size = sum(
        [
            estimate_bytes(cell)
            for columns in entry.rows_by_partition.values()
            for column in columns
            for cell in column or ()
            if cell is not None
        ]
    )
    topic = call.authorize_push(entry.topic_id, rows, size, entry.name)
    row_format = format_of(topic, entry.version, physical_schema)
    write.requests = [
        (partition, rows_request(topic, row_format, partition, limit, *columns))
        for partition, columns in entry.rows_by_partition.items()
    ]
    for _, request in write.requests:
        request.producer, request.sequence = producer, entry.id
    return topic


def _build_reply(
    call: FlightCall, entry: _TopicRows, write: TopicAppend, receipts: dict[int, tuple[int, int]]
) -> dict[str, Any]:
    """Return one topic's reply: the first offset and timestamp for each partition, and any failure.

    `receipts` has the positions that an earlier attempt wrote. An offset of -1 means that the position is missing.
    """
    if isinstance(write.error, MorePartitions):
        return {"error": {"code": wire.MORE_PARTITIONS}}
    positions = receipts | {partition: (request.offset, request.timestamp) for partition, request in write.requests}
    reply: dict[str, Any] = {"parts": [positions.get(partition, (-1, 0)) for partition in entry.rows_by_partition]}
    if write.error is not None:
        failed_partitions = [partition for partition, request in write.requests if request.error is not None]
        reply |= {
            "failure": report_error(write.error, call.state),
            "failed": failed_partitions or [*entry.rows_by_partition.keys() - positions],
        }
    return reply
