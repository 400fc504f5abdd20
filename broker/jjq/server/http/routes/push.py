"""Routes for pushing and publishing records."""

import contextlib
import functools
import itertools
from collections.abc import Iterator, Sequence
from typing import Any
from urllib.parse import quote

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.base.checks import estimate_bytes, short_repr
from jjq.columns.buffers import key_to_bytes
from jjq.columns.headers import headers_size
from jjq.columns.json_rows import JsonRow
from jjq.columns.views import buffer_bytes
from jjq.errors import JjqError, RecordTooLarge, SchemaMismatch
from jjq.format import flatbuffers
from jjq.model import Position, Positions
from jjq.server.http.batching import PendingRecord
from jjq.server.http.bodies import NewRecord, NewRecords, check_body, parse_json
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import CONTENT_ENCODING, TARGET_PARTITION, TOPIC
from jjq.server.http.push_memory import reserve_for_push
from jjq.server.http.records import decode_bytes, headers_for, position_json, timestamp_for, value_for
from jjq.server.http.requests import Request, decompressed_too_large_error
from jjq.server.http.responses import PUSHED, shape
from jjq.server.http.routing import ARROW, BINARY, BYTES, JSON, LINES, TEXT, RouteTable, header, query
from jjq.server.http.state import unless_all_none
from jjq.server.http.webhook_headers import HeaderPairs, parse_names, record_headers
from jjq.server.operations.batches import check_batch, check_rows
from jjq.server.operations.internals import store_time_us
from jjq.server.operations.large_json_rows import to_json_row
from jjq.server.operations.messages import value_of
from jjq.server.operations.rights import check_may_write_as
from jjq.server.settings import ServerSettings

table = RouteTable("Records")
_MAX_POSITIONS = 1000
_BLANKS = b"\r \t"
_DELAY = query("delay", "Seconds before channels deliver the records.", float, ge=0, le=1e9)


@table.operation(
    "POST",
    "/api/topics/{topic}/records",
    "push",
    "Push records. The response is sent once they are as durable as the topic's `sync` setting requires. A JSON "
    "body holds one or several records. Bytes or text become one record's value. With NDJSON, each line is a value, "
    "or a JSON object if the topic has a schema. An Arrow stream holds the topic's columns. The topic is created on "
    "first use.",
    parameters=[
        TOPIC,
        query("key", "Record key. For Arrow, the name of the key column."),
        TARGET_PARTITION,
        _DELAY,
        query("timestamp", "Arrow only: the column of producer timestamps."),
        query("writer_id", "Arrow only: the writer, for exactly-once delivery."),
        query("batch_id", "Arrow only: the writer's batch number. A repeated batch is ignored.", int, ge=0, le=1 << 62),
        CONTENT_ENCODING,
    ],
    body={JSON: (NewRecord, NewRecords), BYTES: BINARY, TEXT: str, LINES: str, ARROW: BINARY},
    returns=PUSHED,
)
async def push_records(request: Request) -> dict[str, Any]:
    media_type = request.media_type
    arguments = request.arguments
    arrow_options = [name for name in ("timestamp", "writer_id", "batch_id") if arguments[name] is not None]
    if media_type != ARROW and arrow_options:
        raise RequestError(f"{arrow_options[0]} applies only to Arrow streams ({ARROW})")
    if media_type == ARROW:
        if arguments["delay"] is not None:
            raise RequestError("delay is not supported for Arrow streams")
        return await _push_arrow(request)
    if media_type == JSON:
        if arguments["key"] is not None:
            raise RequestError(
                f"the key parameter does not apply to JSON; set `key` in each record; {_value_url_advice(request)}"
            )
        data = await request.body()
        await reserve_for_push(request, arguments["topic"], data, is_document=True)
        return push_result_json(await request.run(_push_document, request, data))
    if media_type == LINES:
        data = await request.body()
        await reserve_for_push(request, arguments["topic"], data, has_lines=True)
        return push_result_json(await request.run(_push_lines, request, data))
    key = None if arguments["key"] is None else arguments["key"].encode()
    position = await push_value(
        request, arguments["topic"], await request.body(), key, arguments["partition"], arguments["delay"]
    )
    return push_result_json([position])


@table.operation(
    "POST",
    "/api/topics/{topic}/value",
    "push",
    "Push the body as one record's value. This suits webhooks and devices, since the content type is ignored. A topic "
    "without a schema stores the body unchanged, and one with a schema takes a JSON object of its columns. The record "
    "keeps a binary CloudEvent's `ce-*` headers and Content-Type. A structured CloudEvent has no `ce-*` header, so name "
    "Content-Type in `headers` to keep it. The topic is created on first use.",
    parameters=[
        TOPIC,
        query("key", "Record key."),
        TARGET_PARTITION,
        _DELAY,
        query("headers", "Comma-separated names of other request headers to keep. Credentials are refused."),
        CONTENT_ENCODING,
        header("ce-specversion", "A CloudEvent's version. The record keeps every header that begins with `ce-`."),
        header("ce-id", "A CloudEvent's ID."),
        header("ce-source", "A CloudEvent's source."),
        header("ce-type", "A CloudEvent's type."),
    ],
    body={JSON: dict, BYTES: BINARY, TEXT: str},
    returns=PUSHED,
)
async def push_body(request: Request) -> dict[str, Any]:
    arguments = request.arguments
    key = None if arguments["key"] is None else arguments["key"].encode()
    header_names = () if arguments["headers"] is None else parse_names(arguments["headers"])
    headers = record_headers(request.scope["headers"], header_names, request.state.guard.is_secret)
    value = JsonRow(await request.body())
    await reserve_for_push(request, arguments["topic"], value)
    position = await _push_one(
        request, arguments["topic"], value, key, arguments["partition"], arguments["delay"], headers or None
    )
    return push_result_json([position])


def _value_url_advice(request: Request) -> str:
    return (
        f"to push the whole body as one value or row, post it to /api/topics/{quote(request.arguments['topic'])}/value"
    )


async def push_value(
    request: Request,
    name: str,
    value: bytes,
    key: bytes | None = None,
    partition: int | None = None,
    delay: float | None = None,
) -> Position:
    """Push one raw value, which a topic with a schema refuses."""
    with explain_schema_mismatch(name):
        return await _push_one(request, name, value, key, partition, delay)


async def _push_one(
    request: Request,
    name: str,
    value: bytes,
    key: bytes | None,
    partition: int | None,
    delay: float | None,
    headers: HeaderPairs | None = None,
) -> Position:
    """Push one record, batched with concurrent requests where possible."""
    size = len(value) + len(key or b"")
    if headers is not None:
        size += headers_size(headers)
    request.admit_record(size)
    if partition is None and delay is None:
        return await request.state.batcher.push(name, PendingRecord(value, key, headers, size))

    def push(topic: Topic) -> Position:
        topic_value = value_of(topic, value)
        if isinstance(topic_value, JsonRow):  # only `push_many` parses these
            keys = unless_all_none([key])
            all_headers = unless_all_none([headers])
            return topic.push_many([topic_value], keys=keys, headers=all_headers, partition=partition, delay=delay)[0]
        return topic.push(topic_value, key=key, headers=headers, partition=partition, delay=delay)

    return await request.run(request.state.push, name, push)


@contextlib.contextmanager
def explain_schema_mismatch(topic: str) -> Iterator[None]:
    """Explain how to send JSON if a raw value is pushed to a topic with a schema."""
    try:
        yield
    except SchemaMismatch as error:
        raise SchemaMismatch(
            f"{error.message_for('http')}; post a JSON object of its columns to /api/topics/{quote(topic)}/value"
        ) from error


def _push_document(request: Request, data: bytes) -> Positions:
    """Parse and push a JSON body. Run it in a thread, because parsing a large body would block the event loop."""
    body = parse_json(data, exact=True)
    is_batch = isinstance(body, dict) and "records" in body
    if not is_batch and (not isinstance(body, dict) or "value" not in body):  # a bare row, or a bare list of records
        raise RequestError(
            f'the body must be {{"value": ...}} or {{"records": [{{"value": ...}}, ...]}}, not {short_repr(body)}; '
            + _value_url_advice(request)
        )
    try:
        check_body(body, NewRecords if is_batch else NewRecord)
    except RequestError as error:  # perhaps a plain object that happens to have a field `value` or `records`
        separator = " " if error.message.endswith("?") else "; "
        raise RequestError(error.message + separator + _value_url_advice(request)) from error
    records = body["records"] if is_batch else [body]
    request.caller.charge_rate_limit(len(records), len(data))
    push = functools.partial(_push_documents, request, records, bool(is_batch and body.get("atomic", False)))
    return request.state.push(request.arguments["topic"], push)


def _push_documents(request: Request, records: Sequence[Any], atomic: bool, topic: Topic) -> Positions:
    topic.refresh()
    values = []
    keys = []
    headers = []
    stamps = []
    now = store_time_us(request.store)
    for i, record in enumerate(records):
        label = f"record {i}"
        values.append(value_for(topic, record["value"], label))
        key = record.get("key")
        keys.append(key_to_bytes(key) if type(key) is int else decode_bytes(key, f"the key of {label}"))
        headers.append(headers_for(record.get("headers"), label))
        stamps.append(timestamp_for(record.get("timestamp"), label, now))
        request.check_record_size(
            estimate_bytes(values[-1]) + estimate_bytes(keys[-1] or b"") + estimate_bytes(headers[-1] or b"")
        )
    return topic.push_many(
        values,
        keys=unless_all_none(keys),
        headers=unless_all_none(headers),
        timestamps=unless_all_none(stamps),
        partition=request.arguments["partition"],
        atomic=atomic,
        delay=request.arguments["delay"],
    )


def _push_lines(request: Request, data: bytes) -> Positions:
    lines = [line for line in data.split(b"\n") if line.strip(_BLANKS)]
    if not lines:
        raise RequestError("the body has no lines")
    request.check_record_size(max(map(len, lines)))
    request.caller.charge_rate_limit(len(lines), len(data))
    return request.state.push(request.arguments["topic"], functools.partial(_push_each_line, request, data, lines))


def _push_each_line(request: Request, data: bytes, lines: Sequence[bytes], topic: Topic) -> Positions:
    """Push one record for each of `lines`, which are those of `data` that are not blank."""
    topic.refresh()
    arguments = request.arguments
    values: list[Any] = [line.removesuffix(b"\r") for line in lines]
    schema = topic.schema
    if schema is not None:
        values = [to_json_row(value, schema) for value in values]
    keys = None if arguments["key"] is None else [arguments["key"]] * len(values)
    try:
        return topic.push_many(values, keys=keys, partition=arguments["partition"], delay=arguments["delay"])
    except (SchemaMismatch, RecordTooLarge) as error:
        if (index := error.details.get("record")) is not None:
            number = _line_number(data, index)
            if isinstance(error, SchemaMismatch):
                _check_syntax(lines[index], number)
            error.message = error.message.replace(f"record {index}", f"line {number}", 1)
        raise


def _line_number(data: bytes, record_index: int) -> int:
    """Return the 1-based number of a record's line. Blank lines are not records."""
    numbers = (number for number, line in enumerate(data.split(b"\n"), 1) if line.strip(_BLANKS))
    return next(itertools.islice(numbers, record_index, None))


def _check_syntax(line: bytes, number: int) -> None:
    try:
        parse_json(line, exact=True)
    except RequestError as error:
        raise RequestError(f"line {number}: {error.message}") from error


async def arrow_body(request: Request) -> pa.Table:
    """Read and validate an Arrow body, and charge it to the rate limit.

    The request's memory grows with the body's size: as sent, then decompressed, then with dictionaries and views
    expanded.
    """
    if request.media_type != ARROW:
        raise RequestError(
            f"the Content-Type header must be {ARROW}, not {short_repr(request.media_type)}", "unsupported_media_type"
        )
    data = await request.body()
    settings = request.state.settings
    try:
        unpacked_bytes = await request.run(_unpacked_bytes, data, settings.max_request_bytes)
        await request.use_memory(max(0, unpacked_bytes - len(data)))
        rows, expanded_bytes = await request.run(_arrow_table, data, settings)
        await request.use_memory(max(0, expanded_bytes - unpacked_bytes))
    except JjqError:
        raise
    except (pa.ArrowException, OSError, ValueError) as error:
        raise RequestError(f"invalid Arrow stream: {str(error).splitlines()[0]}") from error
    request.caller.charge_rate_limit(rows.num_rows, buffer_bytes(rows))
    return rows


async def _push_arrow(request: Request) -> dict[str, Any]:
    arguments = request.arguments
    rows = await arrow_body(request)

    def push(topic: Topic) -> Positions:
        topic.refresh()
        check_may_write_as(request.store, request.caller, arguments["writer_id"])
        check_rows(topic, rows)
        return topic.push_table(
            rows,
            key=arguments["key"],
            partition=arguments["partition"],
            timestamp=arguments["timestamp"],
            writer_id=arguments["writer_id"],
            batch_id=arguments["batch_id"],
        )

    return push_result_json(await request.run(request.state.push, arguments["topic"], push))


def _unpacked_bytes(data: bytes, limit: int) -> int:
    """Check the size of an untrusted Arrow stream without decompressing it."""
    size = 0
    for message in pa.ipc.MessageReader.open_stream(data):
        size += flatbuffers.unpacked_bytes(message.metadata.to_pybytes(), memoryview(message.body or b""))
        if size > limit:
            raise decompressed_too_large_error(limit)
    return size


def _arrow_table(data: bytes, settings: ServerSettings) -> tuple[pa.Table, int]:
    """Decode and validate an untrusted Arrow stream. Returns its size with dictionaries and views expanded, too."""
    with pa.ipc.open_stream(data) as reader:
        rows = reader.read_all()
    limits = settings.max_record_bytes, settings.max_request_bytes
    return rows, sum(check_batch(batch, *limits) for batch in rows.to_batches())


def push_result_json(positions: Sequence[Position]) -> dict[str, Any]:
    """Describe a push. Negative offsets stand for the records that a full ephemeral topic dropped."""
    if isinstance(positions, Positions):
        ranges = [(r.partition, r.start, r.end) for r in positions.ranges]
    else:
        ranges = [(p.partition, p.offset, p.offset + 1) for p in positions]
    return {
        "records": len(positions),
        "dropped": sum(end - start for _, start, end in ranges if start < 0),
        "positions": list(map(position_json, positions)) if len(positions) <= _MAX_POSITIONS else [],
        "ranges": [{"partition": p, "start": start, "end": end} for p, start, end in ranges if start >= 0],
    }


@table.operation(
    "POST",
    "/api/topics/{topic}/publish",
    "push",
    "Publish to matching subscriptions. A missing topic is created as ephemeral.",
    parameters=[TOPIC],
    body={BYTES: BINARY, TEXT: str},
    returns=shape("Published", "The number of subscriptions reached.", receivers=int),
)
async def publish(request: Request) -> dict[str, Any]:
    body = await request.body()
    request.admit_record(len(body))
    topic = request.arguments["topic"]
    with explain_schema_mismatch(topic):
        return {"receivers": await request.run(request.store.publish, topic, body)}
