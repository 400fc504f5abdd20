"""Routes for a topic's current table, and for deleting keys from it."""

from __future__ import annotations

import functools
from typing import Annotated, Any, Literal

from msgspec import Meta

from jjq.access.data_loss import ON_DATA_LOSS
from jjq.access.row_keys import from_text
from jjq.api.topic import Topic
from jjq.base.checks import size_of
from jjq.base.clock import iso
from jjq.columns.records import METADATA, to_records
from jjq.model import Positions, Record
from jjq.scans.backdated import times_of
from jjq.scans.past import replaced_ids, resolve_scan
from jjq.scans.reading import open_scan
from jjq.scans.scan import Part, Scan
from jjq.server.http.bodies import Body, check, parse_json
from jjq.server.http.cursors import checked_start, format_cursor, moved, offsets_of, parse_cursor, places_of, topic_key
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import PARTITION_FILTER, TOPIC, max_records
from jjq.server.http.records import plain_bytes, record_json
from jjq.server.http.requests import Request
from jjq.server.http.responses import PUSHED, RECORD, shape
from jjq.server.http.routes.push import pushed
from jjq.server.http.routes.read import names_in, topic_of_table
from jjq.server.http.routes.topics import described_columns
from jjq.server.http.routing import JSON, Table, query
from jjq.server.operations.json_rows import row_for
from jjq.server.operations.limits import RESPONSE_BYTES, bytes_of

table = Table("Records")
# Joins the parts of a page's `next`: where to continue, where the table ends, and any end and start times that still matter.
_UNTIL = "~"
_DECODED_ROWS = 256  # at a time, since a page may end early


class DeletedKeys(Body):
    """Each key is an object with the key columns, or their values. Without a schema, it is a record key."""

    keys: Annotated[list[Any], Meta(min_length=1)]
    atomic: bool = False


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
        query("key", "Look up this key in the current table. A key of several columns is a JSON array or object."),
        query("columns", "Comma-separated column names."),
        query("where", "A SQL predicate that the rows must match. Repeat it for every page."),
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
    topic = await request.run(request.topic)
    if request.arguments["key"] is not None and topic.key:
        return await request.answer(await request.run(_row, topic, request.arguments))
    async with request.state.searches:  # reads every key
        if request.arguments["key"] is not None:
            return await request.answer(await request.read_topic(lambda current: _row(current, request.arguments)))
        return await request.answer(await request.read_topic(lambda current: _page(request, current)))


def _row(topic: Topic, given: dict[str, Any]) -> dict[str, Any]:
    if (
        given["start"] not in (None, "earliest")
        or given["end"] not in (None, "latest")
        or given["version"] is not None
        or given["partition"] is not None
        or given["where"] is not None
        or given["all_records"]
    ):
        raise RequestError(
            "key looks up the current row, so it takes no start, end, version, partition, where or all_records"
        )
    topic.refresh()
    key = from_text(topic, given["key"])
    columns = names_in(given["columns"])
    policy = given["on_data_loss"] or "error"
    rows = topic.get_many([key], columns=columns, metadata=METADATA, on_data_loss=policy)
    records = (to_records(topic.name, each, topic.schema is None and columns != []) for each in rows.to_batches())
    return _answer(topic, [record for some in records for record in some], None)


def _answer(topic: Topic, records: list[Record], following: str | None) -> dict[str, Any]:
    return {"records": list(map(record_json, records)), "next": following, "columns": described_columns(topic)}


def _page(request: Request, topic: Topic) -> dict[str, Any]:
    """Read one page of a table's rows.

    A later page is a read from a later start: the records that survive there are those of the whole range.
    """
    given = request.arguments
    start, _, until = (given["start"] or "earliest").partition(_UNTIL)
    until, _, moment = until.partition(_UNTIL)
    moment, _, since = moment.partition(_UNTIL)
    if until:
        cursor = parse_cursor(until) or {}
        if topic_key(topic.id) not in cursor:  # the topic may have been replaced since the first page
            kept = (topic_id for topic_id in replaced_ids(topic) if topic_key(topic_id) in cursor)
            topic = topic_of_table(request, topic, next(kept, topic.id))
    scan = Scan(
        topic,
        start=since or checked_start(start, lambda: topic),
        starts=offsets_of(places_of(topic, start)) if since else {},
        end=moment or checked_start(until or given["end"] or "latest", lambda: topic),
        columns=names_in(given["columns"]),
        metadata=METADATA,
        partitions=None if given["partition"] is None else [given["partition"]],
        where=given["where"],
        current=not given["all_records"],
        skip=given["on_data_loss"] == "skip",
        ends=places_of(topic, until) if moment else {},
        version=None if until else given["version"],
        as_of=True,
        exact=bool(given["exact"]),
    )
    scan = resolve_scan(scan)  # before the read, whose errors may describe a topic that the caller must not see
    topic = topic_of_table(request, topic, scan.topic.id)
    records: list[Record] = []
    size = 0
    raw = topic.schema is None and scan.columns != []
    parts, rows = open_scan(scan)
    with rows:
        chunks = (batch.slice(at, _DECODED_ROWS) for batch in rows for at in range(0, len(batch), _DECODED_ROWS))
        for chunk in chunks:
            for record in to_records(topic.name, chunk, raw):
                if len(records) == given["max"] or size >= RESPONSE_BYTES:
                    return _answer(topic, records, _next_page(scan, parts, record))
                records.append(record)
                size += bytes_of(record)
    return _answer(topic, records, None)


def _next_page(scan: Scan, parts: list[Part], record: Record) -> str:
    last = {each.rows.partition: (each.rows.end, each.rows.lineage or 0) for each in parts}
    unread = {each.rows.partition: each.first for each in parts if each.rows.partition > record.partition}
    following = last | moved(last, unread | {record.partition: record.offset})
    cursors = [format_cursor({parts[0].topic_id: each}) for each in (following, last)]
    since = None
    until = parts[0].rows.before  # a producer time, which is the same in all partitions
    if scan.topic.row.swap.backdated:  # offsets alone cannot select those rows
        since = times_of(scan.topic, scan.start).get(record.partition)
        if not scan.current:
            until = times_of(scan.topic, scan.end).get(record.partition)
    times = ["" if time is None else iso(time) for time in (until, since)]
    return _UNTIL.join([*cursors, *times]).rstrip(_UNTIL)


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
    return pushed(await request.run(functools.partial(_delete, request, await request.body())))


def _delete(request: Request, data: bytes) -> Positions:
    body = parse_json(data, exact=True)  # a decimal key needs every digit
    check(body, DeletedKeys)
    request.caller.spend(len(body["keys"]), len(data))
    topic = request.topic()
    keys: list[Any] = []
    for i, key in enumerate(body["keys"]):
        if topic.schema is not None:
            keys.append(row_for(topic, topic.deletion(key)[0], f"key {i}"))
        else:
            keys.append(key if type(key) is int else plain_bytes(key, f"key {i}"))
        request.check_record(size_of(keys[-1] or b""))
    return topic.delete_many(keys, atomic=body.get("atomic", False))
