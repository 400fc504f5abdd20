"""Routes for pipes."""

from typing import Annotated, Any, Literal

from msgspec import Meta
from starlette.responses import Response

from jjq.columns.evolution import schema_to_text
from jjq.server.http.bodies import NAME, Body, Columns, Start, TopicName
from jjq.server.http.cursors import convert_start
from jjq.server.http.parameters import TOPIC
from jjq.server.http.records import format_instant
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import OBJECTS, shape
from jjq.server.http.routes.topics import parse_columns
from jjq.server.http.routing import RouteTable, path, query
from jjq.server.operations import pipes

table = RouteTable("Pipes")

_PIPE = path("pipe", "Pipe name.")
_PIPE_INFO = shape(
    "Pipe",
    "A pipe's settings and progress. `state` is running, paused, delayed or stopped, and `problem` says why.",
    name=str,
    source=str,
    target=str,
    state=str,
    format=str,
    dead_letter=str,
    lag=int,
    rows=int,
    dead=int,
    rescued=int,
    rebuild=dict | None,
    rebuilt=dict | None,
    problem=str | None,
    positions=dict,
    message=str | None,
    warnings=list,
)


class _PipeSettings(Body):
    """The settings that creating, altering and rebuilding a pipe share."""

    format: Literal["json", "avro", "protobuf", "debezium"] | None = None
    registry: str | None = None
    proto: Annotated[str, Meta(description="The text of a .proto file, or a descriptor set in base64.")] | None = None
    message: str | None = None
    key: str | list[str] | None = None
    sequence_by: str | None = None
    history: str | None = None
    partitions: int | None = None
    schema: Columns | None = None
    epoch_unit: Literal["s", "ms", "us", "ns"] | None = None
    timezone: str | None = None
    max_columns: int | None = None
    on_error: Literal["dead_letter", "stop", "rescue"] | None = None
    dead_letter: TopicName | None = None
    placeholder: str | None = None
    allow_new_columns: bool | None = None
    decimals: Literal["base64", "string"] | None = None


class PipeChanges(_PipeSettings):
    """Needs read on the source and admin on the target. Null restores a default, and `schema` adds declared columns."""

    warnings: Annotated[None, Meta(description="Null clears the pipe's warnings.")] = None


class PipeRebuild(_PipeSettings):
    """With `accept_loss`, the new table may lose or undo what the present one has."""

    accept_loss: bool = False


class NewPipe(_PipeSettings, kw_only=True):
    """Needs read on `source` and admin on `target`. A `registry` needs admin on every topic."""

    source: TopicName
    target: TopicName
    name: Annotated[str, Meta(extra_json_schema={"pattern": NAME})] | None = None
    start: Start = "earliest"
    exist_ok: bool = False


async def _read_settings(request: Request) -> dict[str, Any]:
    settings: dict[str, Any] = await request.json_body()
    if settings.get("schema") is not None:
        settings["schema"] = schema_to_text(parse_columns(settings["schema"]))
    return settings


def pipe_json(pipe: dict[str, Any]) -> dict[str, Any]:
    return pipe | {"created_at": format_instant(pipe["created_at"])}


@table.operation(
    "GET",
    "/api/pipes",
    "pipe.list",
    "List pipes.",
    returns=shape("Pipes", "Pipes from readable topics into visible ones.", pipes=OBJECTS),
    scope="list",
)
async def list_pipes(request: Request) -> dict[str, Any]:
    return {"pipes": list(map(pipe_json, await request.run(pipes.list_pipes, request.store, request.caller)))}


@table.operation(
    "POST",
    "/api/pipes",
    "pipe.create",
    "Create a pipe.",
    body=NewPipe,
    returns=_PIPE_INFO,
    statuses=[201],
    scope="body",
)
async def create_pipe(request: Request) -> Response:
    settings = await _read_settings(request)
    name = settings.pop("name", None)
    start = settings.pop("start", "earliest")
    exist_ok = settings.pop("exist_ok", False)

    def create() -> dict[str, Any]:
        request.caller.require("read", settings["source"])
        position = convert_start(start, lambda: request.store.topic(settings["source"]))
        return pipes.create_pipe(request.store, request.caller, settings, name, position, exist_ok)

    return Json(pipe_json(await request.run(create)), 201)


async def _find_pipe(request: Request, operation: str | None = None) -> dict[str, Any]:
    return await request.run(pipes.find_pipe, request.store, request.caller, request.arguments["pipe"], operation)


@table.operation(
    "GET", "/api/pipes/{pipe}", "pipe.list", "Describe a pipe.", parameters=[_PIPE], returns=_PIPE_INFO, scope="pipe"
)
async def describe_pipe(request: Request) -> dict[str, Any]:
    return pipe_json(await _find_pipe(request))


@table.operation(
    "PATCH",
    "/api/pipes/{pipe}",
    "pipe.alter",
    "Change a pipe's settings.",
    parameters=[_PIPE],
    body=PipeChanges,
    returns=_PIPE_INFO,
    scope="pipe",
)
async def alter_pipe(request: Request) -> dict[str, Any]:
    name = request.arguments["pipe"]
    settings = await _read_settings(request)
    return pipe_json(await request.run(pipes.alter_pipe, request.store, request.caller, name, settings))


@table.operation(
    "POST",
    "/api/pipes/{pipe}/rebuild",
    "pipe.rebuild",
    "Start to rebuild a pipe's table. The pipe's `rebuild` shows the progress.",
    parameters=[_PIPE],
    body=PipeRebuild,
    scope="pipe",
)
async def rebuild_pipe(request: Request) -> None:
    body = await _read_settings(request)
    accept_loss = body.pop("accept_loss", False)
    await request.run(pipes.rebuild_pipe, request.store, request.caller, request.arguments["pipe"], body, accept_loss)


@table.operation(
    "DELETE", "/api/pipes/{pipe}/rebuild", "pipe.cancel_rebuild", "Cancel a rebuild.", parameters=[_PIPE], scope="pipe"
)
async def cancel_rebuild(request: Request) -> None:
    await request.run(request.store.cancel_rebuild, (await _find_pipe(request, "pipe.cancel_rebuild"))["name"])


@table.operation("POST", "/api/pipes/{pipe}/pause", "pipe.pause", "Pause a pipe.", parameters=[_PIPE], scope="pipe")
async def pause_pipe(request: Request) -> None:
    await request.run(request.store.pause_pipe, (await _find_pipe(request, "pipe.pause"))["name"])


@table.operation(
    "POST",
    "/api/pipes/{pipe}/resume",
    "pipe.resume",
    "Resume a paused or stopped pipe.",
    parameters=[_PIPE, query("skip", "Dead-letter the record that stopped it, or pass over lost records.", bool)],
    scope="pipe",
)
async def resume_pipe(request: Request) -> None:
    name = (await _find_pipe(request, "pipe.resume"))["name"]
    await request.run(request.store.resume_pipe, name, skip=bool(request.arguments["skip"]))


@table.operation(
    "DELETE", "/api/pipes/{pipe}", "pipe.delete", "Delete a pipe. Its topics stay.", parameters=[_PIPE], scope="pipe"
)
async def delete_pipe(request: Request) -> None:
    await request.run(request.store.delete_pipe, (await _find_pipe(request, "pipe.delete"))["name"])


@table.operation(
    "GET",
    "/api/topics/{topic}/pipe-preview",
    "read",
    "Preview the columns that a JSON pipe would infer.",
    parameters=[TOPIC, query("rescue", "Preview a pipe whose on_error is rescue.", bool)],
    returns=shape(
        "PipePreview",
        "Of `sampled` records from the start, `rejected` do not fit; `problem` is the first reason.",
        columns=OBJECTS,
        sampled=int,
        rejected=int,
        rescued=int,
        problem=str | None,
    ),
)
async def preview_pipe(request: Request) -> dict[str, Any]:
    return await request.run(lambda: pipes.preview(request.topic(), bool(request.arguments["rescue"])))
