"""Routes for reading, searching and following one topic."""

import functools
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

import pyarrow as pa
from starlette.responses import Response, StreamingResponse

from jjq.access.data_loss import ON_DATA_LOSS
from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT, short_repr
from jjq.base.clock import format_iso
from jjq.errors import TopicDeleted
from jjq.format.codec import compact_slice
from jjq.model import Record
from jjq.scans import backdated
from jjq.scans.past import resolve_scan
from jjq.scans.planning import omitted_base_rows
from jjq.scans.reading import open_scan
from jjq.scans.scan import Scan
from jjq.server.http.cursors import (
    LogPositions,
    convert_start,
    format_cursor,
    offsets_of,
    parse_cursor,
    positions_of,
    with_offsets,
)
from jjq.server.http.errors import RequestError
from jjq.server.http.feeds import FeedResponse, open_feed_response
from jjq.server.http.long_poll import long_poll
from jjq.server.http.parameters import LAST_EVENT_ID, OFFSET, PARTITION, PARTITION_FILTER, TICKET, TOPIC, max_records
from jjq.server.http.records import RecordEncoding, parse_start_text, record_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import PAGE, RECORD, SEARCH
from jjq.server.http.routing import ARROW, BINARY, BYTES, EVENTS, JSON, RouteTable, query
from jjq.server.http.sse import EventStream, TopicSource
from jjq.server.operations.avro_values import decode_each, decoded_values, has_decoder
from jjq.server.operations.browsing import RecordPage, browse
from jjq.server.operations.internals import Fetcher
from jjq.server.operations.limits import RESPONSE_BYTES
from jjq.server.operations.rights import check_former_name
from jjq.server.operations.search import search

table = RouteTable("Records")

_START_FORMS = (
    "An offset, -N for the last N records, `earliest`, `latest`, an ISO-8601 time with a zone, `-10 minutes`, "
    "offsets by partition such as `0:17,1:4`, or `next` from a response."
)
_NEXT_HEADER = "jjq-next"
START = query("start", _START_FORMS, default="earliest")
BEFORE = query("before", "`newest` only: leave out records from this time on. Pass `before` from the previous page.")
DECODE = query("decode", "JSON only: add `decoded` to Avro and Protobuf records whose schema a pipe knows.", bool)


@table.operation(
    "GET",
    "/api/topics/{topic}/records",
    "read",
    "Read records. They are ordered within each partition; pass `next` as the following `start`. If the Accept "
    "header asks for Arrow, all records up to `end` are streamed.",
    parameters=[
        TOPIC,
        START,
        query("max", "JSON only: maximum number of records; 100 by default.", int, ge=1, le=10_000),
        query("timeout", "JSON only: seconds to wait for the first record.", float, ge=0, le=300),
        PARTITION_FILTER,
        query("end", "Arrow only: the end position; `latest` by default."),
        query("columns", "Arrow only: comma-separated column names."),
        query("on_data_loss", "Arrow only: `skip` logs and skips lost or damaged records.", Literal[ON_DATA_LOSS]),
        query("metadata", "Arrow only: any of _topic, _partition, _offset, _timestamp, _key and _headers."),
        query("where", "Arrow only: a SQL predicate that the rows must match."),
        query("latest_by_key", "Arrow only: return the latest record of each key, without deleted keys.", bool),
        query(
            "change_feed",
            "Arrow only: return how records and corrections changed the table, with `_change_type`. The response header "
            f"`{_NEXT_HEADER}` is the following `start`. `metadata` can add _commit_version and _commit_timestamp.",
            bool,
        ),
        query("starting_version", "Change feed only: the first version, in place of `start`.", int, ge=0),
        query("ending_version", "Change feed only: the last version, in place of `end`.", int, ge=0),
        DECODE,
    ],
    returns={JSON: PAGE, ARROW: BINARY},
)
async def read_records(request: Request) -> Any:
    arguments = request.arguments
    for name in ("starting_version", "ending_version"):
        if arguments[name] is not None and not arguments["change_feed"]:
            raise RequestError(f"{name} applies only to a change feed; add change_feed=true")
    if request.accepts(ARROW):
        return await _read_arrow(request)
    arrow_options = [
        name
        for name in ("end", "columns", "metadata", "on_data_loss", "where", "change_feed")
        if arguments[name] is not None
    ]
    if arrow_options:
        raise RequestError(f"{arrow_options[0]} applies only to Arrow streams; send Accept: {ARROW}")
    if arguments["latest_by_key"]:
        raise RequestError("latest_by_key applies only to Arrow streams; for JSON, get /api/topics/TOPIC/table")
    records, next_cursor = await _next_page(request)
    return await request.json_response({"records": await _to_json(request, records), "next": next_cursor})


async def _next_page(request: Request) -> tuple[list[Record], str]:
    """Wait for a page of records, and return them with the cursor after them.

    If a correction replaces the topic meanwhile, the wait continues in the new topic.
    """
    arguments = request.arguments
    start = arguments["start"] or "earliest"
    deadline = time.monotonic() + (arguments["timeout"] or 0.0)
    while True:
        topic, fetcher = await request.read_topic(functools.partial(_open_fetcher, request, start))
        poll = functools.partial(fetcher.take_many, arguments["max"] or 100, RESPONSE_BYTES)
        try:
            records = await long_poll(request, topic, poll, deadline - time.monotonic())
            return records, format_cursor({topic.id: fetcher.positions()})
        except TopicDeleted:
            if await request.run(topic.successor_row) is None:
                raise
            start = format_cursor({topic.id: fetcher.positions()})


async def _to_json(request: Request, records: Sequence[Record]) -> list[dict[str, Any]]:
    documents = list(map(record_json, records))
    if request.arguments["decode"]:
        for index, value in (await request.run(decoded_values, request.state.store, records)).items():
            documents[index]["decoded"] = value
    return documents


def _resolve_start(request: Request, topic: Topic, start: str, partition: int | None = None) -> LogPositions:
    positions = positions_of(topic, start, partition)
    if any(offsets_of(positions).values()):
        _count_omitted_base_rows(request, topic, start, partition)
    return positions


def _count_omitted_base_rows(request: Request, topic: Topic, start: str, partition: int | None) -> None:
    if parse_cursor(start) is None:
        request.omitted_base_rows = omitted_base_rows(
            topic, parse_start_text(start), None if partition is None else [partition]
        )


def _open_fetcher(request: Request, start: str, topic: Topic) -> tuple[Topic, Fetcher]:
    partition = request.arguments["partition"]
    return topic, Fetcher(topic, _resolve_start(request, topic, start, partition), new_partitions=partition is None)


@table.operation(
    "GET",
    "/api/topics/{topic}/partitions/{partition}/records/{offset}",
    "read",
    "Get one record. With Accept: application/octet-stream, only its raw value is returned.",
    parameters=[TOPIC, PARTITION, OFFSET],
    returns={JSON: RECORD, BYTES: BINARY},
)
async def read_record(request: Request) -> Any:
    arguments = request.arguments
    record = await request.read_topic(lambda topic: read_one_record(topic, arguments["partition"], arguments["offset"]))
    if not request.accepts(BYTES):
        return await request.json_response(record_json(record))
    if isinstance(record.value, dict):
        raise RequestError("this topic has a schema, so its records have no raw value; request JSON")
    return Response(record.value or b"", media_type=BYTES, headers={"content-disposition": "attachment"})


def read_one_record(topic: Topic, partition: int, offset: int) -> Record:
    """Read one record, or raise RequestError if the offset is out of range."""
    topic.check_partition(partition)
    bounds = next(offsets for offsets in topic.offsets() if offsets.partition == partition)
    if not bounds.start <= offset < bounds.end:
        raise RequestError(
            f"partition {partition} of topic {topic.name!r} holds [{bounds.start}, {bounds.end}), not {offset}",
            "record_not_found",
        )
    return next(iter(topic.records(topic.plan(partition, offset, offset + 1))))


@table.operation(
    "GET",
    "/api/topics/{topic}/browse",
    "read",
    "Read partitions merged by time. `newest` goes back from just before `start`, which defaults to `latest`; `oldest` "
    "goes forward, by default from `earliest`. Expired and lost records are skipped.",
    parameters=[
        TOPIC,
        query("order", "Which records come first.", Literal["newest", "oldest"], default="newest"),
        query("start", _START_FORMS),
        BEFORE,
        max_records(100, 1000),
        PARTITION_FILTER,
        DECODE,
    ],
    returns=SEARCH,
)
async def browse_records(request: Request) -> Any:
    arguments = request.arguments
    return await _answer_page(request, browse, arguments["max"], backwards=arguments["order"] != "oldest")


@table.operation(
    "GET",
    "/api/topics/{topic}/search",
    "read",
    "Search keys, headers and values, including nested columns. A search stops after about two seconds and can be "
    "continued. `oldest` goes through one partition at a time, by default from `earliest`. `newest` merges them by "
    "time, and goes back from just before `start`, by default from `latest`.",
    parameters=[
        TOPIC,
        query("contains", "Literal text to find.", required=True, min_length=1, max_length=1000),
        query("ignore_case", "Match upper and lower case alike.", bool),
        query("displayed", "Also find the text in the forms that the console displays, and in records' times.", bool),
        query("order", "Which records come first.", Literal["newest", "oldest"], default="oldest"),
        query("start", _START_FORMS),
        BEFORE,
        max_records(100),
        PARTITION_FILTER,
        DECODE,
    ],
    returns=SEARCH,
)
async def search_records(request: Request) -> Any:
    arguments = request.arguments
    store = request.state.store
    displayed = bool(arguments["displayed"])
    is_decoded = displayed and arguments["decode"] and await request.run(has_decoder, store, arguments["topic"])
    decode = functools.partial(decode_each, store) if is_decoded else None
    find = functools.partial(search, ignore_case=bool(arguments["ignore_case"]), displayed=displayed, decode=decode)
    async with request.state.slow_request_slots:
        return await _answer_page(
            request, find, arguments["contains"], arguments["max"], backwards=arguments["order"] == "newest"
        )


async def _answer_page(request: Request, find: Callable[..., RecordPage], *arguments: object, backwards: bool) -> Any:
    """Answer a browse or search request with one page of records and the values that continue it.

    `find` is called with the topic, the start offset of each partition, and `arguments`.
    """
    start = request.arguments["start"] or ("latest" if backwards else "earliest")
    before = request.arguments["before"]
    if before and not backwards:
        raise RequestError("before needs order=newest")

    def read(topic: Topic) -> tuple[RecordPage, dict[str, str]]:
        positions = _resolve_start(request, topic, start, request.arguments["partition"])
        offsets = offsets_of(positions)
        # A correction can write backdated rows, whose offsets are not in time order. Going back from a time then needs
        # the offset ranges of all earlier rows, wherever they are in the partition.
        start_us = _time_of(topic, start) if backwards and topic.row.succession.backdated else None
        before_us = _time_limit(topic, before, start_us)
        offset_ranges = {}
        continuation = {}
        if before_us is not None:
            limits = offsets if start_us is None else dict.fromkeys(offsets, MAX_INT)
            offset_ranges = backdated.offset_ranges_before(topic, before_us, limits)
            offsets |= {partition: backdated.end_of(ranges) for partition, ranges in offset_ranges.items() if ranges}
            continuation["before"] = format_iso(before_us)
        page = find(topic, offsets, *arguments, backwards=backwards, offset_ranges=offset_ranges)
        continuation["next"] = format_cursor({topic.id: with_offsets(positions, page.next)})
        return page, continuation

    page, continuation = await request.read_topic(read)
    return await request.json_response(
        {"records": await _to_json(request, page.records), **continuation, "end": page.end}
    )


def _time_of(topic: Topic, position: str) -> int | None:
    """Return a position in microseconds, if it is a time."""
    if parse_cursor(position) is not None:
        return None
    return min(backdated.times_of(topic, parse_start_text(position)).values(), default=None)


def _time_limit(topic: Topic, before: str | None, start_us: int | None) -> int | None:
    """Return the earlier of the two times, either of which may be missing."""
    if not before:
        return start_us
    before_us = _time_of(topic, before)
    if before_us is None:
        raise RequestError(f"before must be a time such as 2026-01-31T12:00:00Z, not {short_repr(before)}")
    return before_us if start_us is None else min(before_us, start_us)


async def _read_arrow(request: Request) -> StreamingResponse:
    arguments = request.arguments
    if arguments["max"] is not None or arguments["timeout"] is not None:
        raise RequestError("max and timeout do not apply to Arrow streams; use `start` and `end`")
    if arguments["change_feed"] and arguments["latest_by_key"]:
        raise RequestError("change_feed cannot be combined with latest_by_key; remove one of them")
    headers = {"cache-control": "no-store"}
    if arguments["change_feed"]:
        topic, (reader, next_cursor) = await request.read_topic(lambda topic: (topic, _open_feed(request, topic)))
        headers |= {_NEXT_HEADER: next_cursor, "access-control-expose-headers": _NEXT_HEADER}
    else:
        topic, reader = await request.read_topic(lambda topic: (topic, _open_rows(request, topic)))
    # Permission can be revoked during a long read.
    check = functools.partial(request.authorize, "read", topic.name)
    chunks: Iterator[bytes] = iter(()) if request.scope["method"] == "HEAD" else _encode_arrow_stream(reader, check)
    return StreamingResponse(chunks, media_type=ARROW, headers=headers)


def _open_feed(request: Request, topic: Topic) -> FeedResponse:
    arguments = request.arguments
    scan = Scan(
        topic,
        arguments["start"] or "earliest",
        arguments["end"] or "latest",
        split_names(arguments["columns"]),
        split_names(arguments["metadata"]),
        None if arguments["partition"] is None else [arguments["partition"]],
        arguments["where"],
        with_base=True,
        skip=arguments["on_data_loss"] == "skip",
        changes=True,
    )
    authorize = functools.partial(_check_replaced_topic, request)
    return open_feed_response(topic, scan, arguments["starting_version"], arguments["ending_version"], authorize)


def _open_rows(request: Request, topic: Topic) -> pa.RecordBatchReader:
    """Open an Arrow reader for the requested range: its records, or the latest record of each key."""
    arguments = request.arguments
    start = convert_start(arguments["start"] or "earliest", lambda: topic)
    end = convert_start(arguments["end"] or "latest", lambda: topic)
    columns = split_names(arguments["columns"])
    metadata = split_names(arguments["metadata"])
    where = arguments["where"]
    partitions = None if arguments["partition"] is None else [arguments["partition"]]
    policy = arguments["on_data_loss"] or "error"
    if not arguments["latest_by_key"]:
        _count_omitted_base_rows(request, topic, arguments["start"] or "earliest", arguments["partition"])
        return topic.read(
            start, end, columns=columns, metadata=metadata, partitions=partitions, on_data_loss=policy, where=where
        )
    topic.refresh()
    scan = resolve_scan(Scan(topic, start, end, columns, metadata, partitions, where, True, skip=policy == "skip"))
    # The scan may read a replaced topic. This call raises unless the caller may read that topic too.
    topic_of_table(request, topic, scan.topic.id)
    return open_scan(scan)[1]


def topic_of_table(request: Request, topic: Topic, topic_id: str) -> Topic:
    """Return `topic`, or the topic with `topic_id` that it replaced, which the caller must be allowed to read."""
    if topic_id == topic.id:
        return topic
    _check_replaced_topic(request, topic_id)
    return topic.pinned(topic_id)


def _check_replaced_topic(request: Request, topic_id: str) -> None:
    check_former_name(request.caller, "read", request.store.topic_by_id(topic_id).row)


def split_names(text: str | None) -> Sequence[str] | None:
    return None if text is None else [name for name in text.split(",") if name]


def _encode_arrow_stream(reader: pa.RecordBatchReader, check: Callable[[], object]) -> Iterator[bytes]:
    """Yield an Arrow IPC stream. Topics have no dictionary columns, so each batch is a single message."""
    yield reader.schema.serialize().to_pybytes()
    for batch in reader:
        check()
        yield compact_slice(batch).serialize().to_pybytes()
    yield b"\xff\xff\xff\xff\0\0\0\0"  # end-of-stream marker


@table.operation(
    "GET",
    "/api/topics/{topic}/stream",
    "read",
    "Follow a topic. Each server-sent event holds one JSON record, and its ID is the position to resume from.",
    parameters=[TOPIC, query("start", _START_FORMS, default="latest"), LAST_EVENT_ID, TICKET],
    returns={EVENTS: str},
)
async def follow_records(request: Request) -> EventStream:
    arguments = request.arguments
    start = arguments["last_event_id"] or arguments["start"] or "latest"
    topic, start_positions = await request.read_topic(lambda topic: (topic, _resolve_start(request, topic, start)))
    check = functools.partial(request.authorize, "read", topic.name)
    return EventStream(
        request,
        TopicSource(topic, RecordEncoding(), start_positions),
        check,
        format_cursor({topic.id: start_positions}),
    )
