"""Routes for staging files and committing them atomically, across topics and processes."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Any

import pyarrow as pa

from jjq.errors import InvalidArgument
from jjq.model import StagedFile
from jjq.server.http.bodies import StagedCommit, StagedFiles
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import TARGET_PARTITION, TOPIC
from jjq.server.http.requests import Request
from jjq.server.http.responses import shape
from jjq.server.http.routes.push import arrow_body
from jjq.server.http.routing import ARROW, BINARY, RouteTable, query
from jjq.server.operations import staging
from jjq.server.operations.batches import check_rows

table = RouteTable("Writers")


@table.operation(
    "POST",
    "/api/topics/{topic}/stage",
    "commit",
    "Stage an Arrow stream. The files are invisible until committed, and expire after seven days.",
    parameters=[
        TOPIC,
        query("key", "The key column."),
        TARGET_PARTITION,
        query("timestamp", "The column of producer timestamps."),
    ],
    body={ARROW: BINARY},
    returns=StagedFiles,
)
async def stage_records(request: Request) -> dict[str, Any]:
    arguments = request.arguments
    rows = await arrow_body(request)

    def stage() -> list[dict[str, Any]]:
        topic = request.topic()
        check_rows(topic, rows)
        stamps = None if arguments["timestamp"] is None else _timestamp_column(rows, arguments["timestamp"])
        with request.store.stage() as stage:
            stage.write(topic, rows, partition=arguments["partition"], key=arguments["key"], timestamps=stamps)
            return [asdict(file) for file in stage.finish()]

    return {"staged": await request.run(stage)}


def _timestamp_column(rows: pa.Table, name: str) -> pa.ChunkedArray:
    if name not in rows.schema.names:
        raise InvalidArgument(f"timestamp column {name!r} is not in the data")
    return rows.column(name)


@table.operation(
    "POST",
    "/api/commit",
    "commit",
    "Commit staged files atomically. With writer_id and batch_id, a repeated commit is ignored.",
    body=StagedCommit,
    returns=shape(
        "Committed",
        "`positions` gives offsets [start, end) by topic and partition.",
        positions=dict,
        duplicate=bool,
        transaction=str,
    ),
    scope="body",
)
async def commit_staged(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    files = await request.run(_parse_files, request, body.pop("staged"))
    receipt = await request.run(staging.commit, request.store, request.caller, files, {}, **body)
    positions = {
        name: {str(p): list(bounds) for p, bounds in ranges.items()} for name, ranges in receipt["positions"].items()
    }
    return receipt | {"positions": positions}


@table.operation("POST", "/api/discard", "commit", "Remove uncommitted staged files.", body=StagedFiles, scope="body")
async def discard_staged(request: Request) -> None:
    staged = (await request.json_body())["staged"]
    await request.run(lambda: request.store.discard(_parse_files(request, staged)))


def _parse_files(request: Request, documents: Sequence[Any]) -> list[StagedFile]:
    """Authorize and parse a client's staged files."""
    for name in {document.get("topic") for document in documents}:
        if not isinstance(name, str):
            raise RequestError("each staged file needs its `topic`; pass the files as the stage route returned them")
        request.authorize("commit", name)
    files = [StagedFile.from_json(json.dumps(document)) for document in documents]
    for file in files:
        staging.check_target(request.store.topic(file.topic), file)
    return files
