"""Routes for uploading and downloading large objects."""

import asyncio
import contextlib
import functools
import re
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import IO, Any

from jjq.access.objects import digest_of
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.errors import InvalidArgument, StoreReadOnly
from jjq.model import Position
from jjq.server.http.bodies import parse_json
from jjq.server.http.errors import RequestError, error_body
from jjq.server.http.parameters import OFFSET, PARTITION, TARGET_PARTITION, TOPIC
from jjq.server.http.records import format_instant, record_json, value_for
from jjq.server.http.requests import Json, Receive, Request, Scope, Send
from jjq.server.http.responses import OBJECTS, RECORD, shape
from jjq.server.http.routes.read import read_one_record
from jjq.server.http.routing import BINARY, BYTES, RouteTable, header, query
from jjq.server.operations.internals import internals
from jjq.server.operations.objects import open_object
from jjq.system import files

table = RouteTable("Objects")

_CHUNK_BYTES = 256 << 10
_RANGE = re.compile(r"bytes=(\d{0,18})-(\d{0,18})")


@table.operation(
    "POST",
    "/api/topics/{topic}/objects",
    "push",
    "Upload an object and push a record that refers to it. The body is streamed to disk, up to `max_object_bytes`. "
    "Identical content is stored once, and deleted with its last record. The header jjq-object holds the reference.",
    parameters=[
        TOPIC,
        query("value", "Record value, such as a file name. For a topic with a schema, a JSON object."),
        query("key", "Record key."),
        TARGET_PARTITION,
    ],
    body={BYTES: BINARY},
    returns=RECORD,
    statuses=[201],
)
async def push_object(request: Request) -> Json:
    arguments = request.arguments
    store = request.store
    if store.read_only:
        raise StoreReadOnly("the store is read-only")
    length = request.headers.get("content-length", "")
    request.caller.charge_rate_limit(1, int(length) if length.isdecimal() else 0)
    file = await request.run(_call_file_io, internals(store).temporary_file)
    try:
        size = 0
        async for chunk in request.chunks(request.state.settings.max_object_bytes):
            size += len(chunk)
            await request.run(_call_file_io, file.write, chunk)
        if not length.isdecimal():
            request.caller.charge_rate_limit(0, size)

        def push(topic: Topic) -> tuple[Topic, Position]:
            _call_file_io(file.seek, 0)  # also flushes
            topic.refresh()
            value: Any = arguments["value"]
            if topic.schema is not None:
                value = None if value is None else value_for(topic, parse_json(value.encode(), exact=True), "value")
            return topic, topic.push_file(file, value, key=arguments["key"], partition=arguments["partition"])

        topic, position = await request.run(request.state.push, arguments["topic"], push)
    finally:
        await request.run(_close, file)
    record = await request.run(read_one_record, topic, position.partition, position.offset)
    return Json(record_json(record), 201)


def _call_file_io(call: Callable[..., Any], *arguments: Any) -> Any:
    with files.translate_errors("write an object to", "the store"):
        return call(*arguments)


def _close(file: IO[bytes]) -> None:
    with contextlib.suppress(OSError):  # unflushed data is no longer needed
        file.close()


@table.operation(
    "GET",
    "/api/topics/{topic}/partitions/{partition}/records/{offset}/object",
    "read",
    "Download a record's object. It is verified before the first byte is sent. An unsatisfiable range gives 416.",
    parameters=[
        TOPIC,
        PARTITION,
        OFFSET,
        query("reference", "Give 404 unless the record's `jjq-object` header has this value."),
        header("Range", "One range: `bytes=0-99`, `bytes=100-` or `bytes=-100`."),
    ],
    returns={BYTES: BINARY},
    statuses=[200, 206],
)
async def read_object(request: Request) -> Any:
    arguments = request.arguments

    def open_file() -> tuple[str, int, IO[bytes]]:
        record = read_one_record(request.topic(), arguments["partition"], arguments["offset"])
        if arguments["reference"] is not None and digest_of(arguments["reference"]) != digest_of(record):
            raise RequestError("this offset has another object now, so the topic was corrected", "record_not_found")
        digest, file = open_object(request.store, request.caller, record)
        return digest, file.seek(0, 2), file

    async with request.state.slow_request_slots:  # verifying a large object is slow
        digest, size, file = await request.run(open_file)
    try:
        start, end = _parse_range(arguments["range"], size)
    except RequestError as error:
        await request.run(file.close)
        return Json(error_body(error, request.store), 416, {"content-range": f"bytes */{size}"})
    headers = {
        "content-type": BYTES,
        "content-length": str(end - start),
        "accept-ranges": "bytes",
        "etag": f'"{digest}"',
        "content-disposition": "attachment",
        "cache-control": "no-store",
    }
    if end - start < size:
        headers["content-range"] = f"bytes {start}-{end - 1}/{size}"
    return functools.partial(_send_range, request, file, range(start, end), headers)


def _parse_range(text: str | None, size: int) -> tuple[int, int]:
    """Parse a Range header as `[start, end)`. Unsupported forms select everything, as HTTP allows."""
    match = None if text is None else _RANGE.fullmatch(text.strip())
    if match is None or match.group() == "bytes=-":
        return 0, size
    first, last = match.groups()
    if not first:
        start = max(0, size - int(last))
        end = size
    else:
        start = int(first)
        end = min(size, int(last) + 1) if last else size
        if last and int(last) < start:
            return 0, size  # an invalid range is ignored
    if start >= end and size:
        raise RequestError(f"the range is outside the object, which has {counted(size, 'byte')}", "invalid_request")
    return start, end


async def _send_range(
    request: Request,
    file: IO[bytes],
    byte_range: range,
    headers: Mapping[str, str],
    scope: Scope,
    _: Receive,
    send: Send,
) -> None:
    """Send part of a file as an ASGI response, then close the file."""
    disconnected = asyncio.ensure_future(request.wait_for_disconnect())  # sending to a closed connection does not raise
    try:
        await send(
            {
                "type": "http.response.start",
                "status": 206 if "content-range" in headers else 200,
                "headers": [(name.encode(), value.encode()) for name, value in headers.items()],
            }
        )
        await request.run(file.seek, byte_range.start)
        remaining_bytes = 0 if scope["method"] == "HEAD" else len(byte_range)
        while remaining_bytes > 0:
            request.authorize("read", request.arguments["topic"])  # permission can be revoked during a download
            chunk = await request.run(file.read, min(remaining_bytes, _CHUNK_BYTES))
            if disconnected.done():
                return
            if not chunk:
                raise InvalidArgument("the object was truncated during the download")
            remaining_bytes -= len(chunk)
            await send({"type": "http.response.body", "body": chunk, "more_body": True})
        await send({"type": "http.response.body", "body": b""})
    finally:
        disconnected.cancel()
        file.close()


@table.operation(
    "GET",
    "/api/objects",
    "stats",
    "List objects.",
    returns=shape("Objects", "Objects that records refer to.", objects=OBJECTS),
)
async def list_objects(request: Request) -> Any:
    def describe_objects() -> list[dict[str, Any]]:
        return [asdict(info) | {"created_at": format_instant(info.created_at)} for info in request.store.list_objects()]

    return await request.json_response({"objects": await request.run(describe_objects)})
