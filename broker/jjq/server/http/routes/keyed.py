"""Routes for a topic's current table, and for deleting keys from it."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Annotated, Any, Literal

from msgspec import Meta

from jjq.access.data_loss import ON_DATA_LOSS
from jjq.access.row_keys import encode_each, from_text
from jjq.api.topic import Topic
from jjq.base.checks import estimate_bytes
from jjq.base.clock import format_iso
from jjq.columns.records import METADATA, to_records
from jjq.filters.language import assume_utc
from jjq.model import LogPosition, Positions, Record
from jjq.scans.backdated import times_of
from jjq.scans.filtering import filter_fields
from jjq.scans.past import find_replaced, resolve_scan
from jjq.scans.reading import open_scan
from jjq.scans.scan import Part, Scan
from jjq.server.http.bodies import Body, check_body, parse_json
from jjq.server.http.cursors import (
    convert_start,
    format_cursor,
    offsets_of,
    parse_cursor,
    positions_of,
    topic_key,
    with_offsets,
)
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import PARTITION_FILTER, TOPIC, max_records
from jjq.server.http.push_memory import reserve_for_push
from jjq.server.http.records import decode_bytes, record_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import PUSHED, RECORD, shape
from jjq.server.http.routes.key_reads import Selection, read_declared_key, read_key
from jjq.server.http.routes.push import push_result_json
from jjq.server.http.routes.read import split_names, topic_of_table
from jjq.server.http.routes.topics import columns_json
from jjq.server.http.routing import JSON, RouteTable, query
from jjq.server.operations.json_rows import row_for
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of

table = RouteTable("Records")
# Joins the parts of a page's `next`: where to continue, where the table ends, and any end and start times that still matter.
_CURSOR_SEPARATOR = "~"
_DECODED_ROWS = 256  # at a time, since a page may end early


class DeletedKeys(Body):
    """Each key is an object with the key columns, or their values. Without a schema, it is a record key.

    `partition` is needed for the keys that Kafka's producers have written to a compacted topic.
    """

    keys: Annotated[list[Any], Meta(min_length=1)]
    atomic: bool = False
    partition: int | None = None


@table.operation(
    "GET",
    "/api/topics/{topic}/table",
    "read",
    "Read the latest record of each key, without deleted keys. Pass `next` as the following `start` until it is null. "
    "All pages show the table as it was at the first one.",
    parameters=[
        TOPIC,
        query("start", "`next` from a response, or a position before which records are ignored.", default="earliest"),
        query("end", "The offsets or time at which to read the table; `latest` by default."),
        query("version", "A version at which to read the table, in place of `end`.", int),
        query(
            "key", "Look up this key, also at `end` or `version`. A key of several columns is a JSON array or object."
        ),
        query("columns", "Comma-separated column names."),
        query("where", "A SQL predicate that the rows must match. Repeat it for every page."),
        query("time_zone", "The zone of the times in `where` that have none.", Literal["UTC"]),
        query("all_records", "Read every record, not the latest of each key. Repeat it for every page.", bool),
        query("exact", "With `all_records` and a time, select whole commits and report removed records.", bool),
        max_records(100),
        PARTITION_FILTER,
        query("on_data_loss", "`skip` accepts expired, damaged and keyless records.", Literal[ON_DATA_LOSS]),
    ],
    returns=shape(
        "TablePage",
        "`next` is null on the last page. `columns` is as in the topic's description, at that time or version.",
        records=[RECORD],
        next=str | None,
        columns=list | None,
    ),
)
async def read_table(request: Request) -> Any:
    arguments = request.arguments
    if arguments["key"] is not None:
        _check_lookup(arguments)
        if arguments["end"] in (None, "latest") and arguments["version"] is None:
            return await _get_current_row(request)
    await request.run(request.topic)  # a missing topic is reported without waiting for a slot
    async with request.state.slow_request_slots:  # reads every key
        return await request.json_response(await request.read_topic(lambda handle: _read_page(request, handle)))


def _check_lookup(arguments: Mapping[str, Any]) -> None:
    if (
        arguments["start"] not in (None, "earliest")
        or arguments["partition"] is not None
        or arguments["where"] is not None
        or arguments["all_records"]
    ):
        raise RequestError(
            "a key selects one row, so it cannot be combined with a filter, start, partition or all_records"
        )


async def _get_current_row(request: Request) -> Any:
    arguments = request.arguments
    selection = Selection(request.store, arguments["topic"], arguments["columns"], arguments["on_data_loss"] or "error")
    page = await read_declared_key(request.state.key_reads, selection, arguments["key"])
    if page is not None:
        return page
    async with request.state.slow_request_slots:  # reads every key
        return await request.read_topic(lambda topic: read_key(topic, selection, arguments["key"]))


def _page_json(topic: Topic, records: list[Record], next_cursor: str | None) -> dict[str, Any]:
    return {"records": list(map(record_json, records)), "next": next_cursor, "columns": columns_json(topic)}


def _read_page(request: Request, topic: Topic) -> dict[str, Any]:
    """Read one page of a table's rows.

    After the first page, the `start` parameter is `start cursor~end cursor~end time~start time`, with optional times.
    Each page scans from its own start to the same end. Only later records replace a row, so that scan finds the same
    rows there as a scan of the whole range would.
    """
    arguments = request.arguments
    start, _, end_cursor = (arguments["start"] or "earliest").partition(_CURSOR_SEPARATOR)
    end_cursor, _, end_time = end_cursor.partition(_CURSOR_SEPARATOR)
    end_time, _, start_time = end_time.partition(_CURSOR_SEPARATOR)
    if end_cursor:
        cursor = parse_cursor(end_cursor) or {}
        if topic_key(topic.id) not in cursor:  # the topic may have been replaced since the first page
            matching_ids = (*find_replaced(topic, "id", key) for key in cursor)
            topic = topic_of_table(request, topic, next(matching_ids, topic.id))
    scan = Scan(
        topic,
        start=start_time or convert_start(start, lambda: topic),
        starts=offsets_of(positions_of(topic, start)) if start_time else {},
        end=end_time or convert_start(end_cursor or arguments["end"] or "latest", lambda: topic),
        columns=split_names(arguments["columns"]),
        metadata=METADATA,
        partitions=None if arguments["partition"] is None else [arguments["partition"]],
        current=not arguments["all_records"],
        skip=arguments["on_data_loss"] == "skip",
        ends=positions_of(topic, end_cursor) if end_time else {},
        version=None if end_cursor else arguments["version"],
        as_of=True,
        exact=bool(arguments["exact"]),
    )
    # Resolve and authorize the topic before the read, whose errors may describe a topic that the caller must not see.
    scan = resolve_scan(scan)
    topic = topic_of_table(request, topic, scan.topic.id)
    scan = replace(scan, where=_row_filter(topic, arguments))
    records: list[Record] = []
    size = 0
    raw = topic.schema is None and scan.columns != []
    tasks, rows = open_scan(scan)
    with rows:
        chunks = (batch.slice(row, _DECODED_ROWS) for batch in rows for row in range(0, len(batch), _DECODED_ROWS))
        for chunk in chunks:
            for record in to_records(topic.name, chunk, raw):
                if len(records) == arguments["max"] or size >= RESPONSE_BYTES:
                    return _page_json(topic, records, _format_next_cursor(scan, tasks, record))
                records.append(record)
                size += bytes_of(record)
    return _page_json(topic, records, None)


def _row_filter(topic: Topic, arguments: Mapping[str, Any]) -> str | None:
    """Return the filter of a page. `topic` is the one that is read, because an earlier table can have other columns."""
    if arguments["key"] is not None:
        (record_key,) = encode_each(topic, [from_text(topic, arguments["key"])])
        return f"_key = X'{record_key.hex()}'"
    where: str | None = arguments["where"]
    if where is not None and arguments["time_zone"]:
        return assume_utc(where, filter_fields(topic))
    return where


def _format_next_cursor(scan: Scan, tasks: list[Part], record: Record) -> str:
    """Return the `next` value of a page: `start cursor~end cursor~end time~start time`, with optional times.

    `record` is the first record of the next page. Partitions are read in order, so the lower ones are finished.
    """
    end_positions = {task.rows.partition: LogPosition(task.rows.end, task.rows.lineage or 0) for task in tasks}
    unread_starts = {task.rows.partition: task.first for task in tasks if task.rows.partition > record.partition}
    next_positions = end_positions | with_offsets(end_positions, unread_starts | {record.partition: record.offset})
    cursors = [format_cursor({tasks[0].topic_id: positions}) for positions in (next_positions, end_positions)]
    start_us = None
    end_us = tasks[0].rows.before  # a producer time, which is the same in all partitions
    # A correction wrote rows with earlier timestamps, so offsets alone cannot select a range of time.
    if scan.topic.row.succession.backdated:
        start_us = times_of(scan.topic, scan.start).get(record.partition)
        if not scan.current:
            end_us = times_of(scan.topic, scan.end).get(record.partition)
    times = ["" if time is None else format_iso(time) for time in (end_us, start_us)]
    return _CURSOR_SEPARATOR.join([*cursors, *times]).rstrip(_CURSOR_SEPARATOR)


@table.operation(
    "POST",
    "/api/topics/{topic}/deletes",
    "push",
    "Delete keys from the table of a keyed topic, or of one without a schema. Each delete is a new record.",
    parameters=[TOPIC],
    body=DeletedKeys,
    returns=PUSHED,
)
async def delete_keys(request: Request) -> dict[str, Any]:
    if request.media_type != JSON:
        raise RequestError(f"the Content-Type header must be {JSON}", "unsupported_media_type")
    data = await request.body()
    await reserve_for_push(request, request.arguments["topic"], data, is_document=True)
    return push_result_json(await request.run(_push_deletes, request, data))


def _push_deletes(request: Request, data: bytes) -> Positions:
    body = parse_json(data, exact=True)  # a decimal key needs every digit
    check_body(body, DeletedKeys)
    request.caller.charge_rate_limit(len(body["keys"]), len(data))
    topic = request.topic()
    keys: list[Any] = []
    for i, key in enumerate(body["keys"]):
        if topic.schema is not None:
            keys.append(row_for(topic, topic.deletion(key)[0], f"key {i}"))
        else:
            keys.append(key if type(key) is int else decode_bytes(key, f"key {i}"))
        request.check_record_size(estimate_bytes(keys[-1] or b""))
    return topic.delete_many(keys, partition=body.get("partition"), atomic=body.get("atomic", False))
