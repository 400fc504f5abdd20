"""Routes for exactly-once writers and jobs."""

from dataclasses import asdict
from typing import Any

from jjq.base.checks import short_repr
from jjq.server.http.errors import RequestError
from jjq.server.http.records import format_instant
from jjq.server.http.requests import Request
from jjq.server.http.responses import OBJECTS, shape
from jjq.server.http.routing import RouteTable, path

table = RouteTable("Writers")


@table.operation(
    "GET",
    "/api/writers",
    "writer.list",
    "List writers.",
    returns=shape("Writers", "Each writer with its last batch.", writers=OBJECTS),
)
async def list_writers(request: Request) -> dict[str, Any]:
    writers = [asdict(writer) for writer in await request.run(request.store.writers)]
    return {"writers": [writer | {"updated_at": format_instant(writer["updated_at"])} for writer in writers]}


@table.operation(
    "DELETE",
    "/api/writers/{writer}",
    "writer.reset",
    "Reset a writer. Its batch IDs can then be used again.",
    parameters=[path("writer", "Writer ID.")],
)
async def reset_writer(request: Request) -> None:
    name = request.arguments["writer"]
    if not await request.run(request.store.reset_writer, name):
        raise RequestError(f"writer {short_repr(name)} not found", "writer_not_found")


@table.operation(
    "POST",
    "/api/jobs/{job}/retire",
    "job.retire",
    "Leave a Spark query or Delta export out of the statistics, until it commits again.",
    parameters=[path("job", "The `id` of an entry of `jobs` in the statistics.")],
)
async def retire_job(request: Request) -> None:
    job_id = request.arguments["job"]
    if not await request.run(request.store.retire_job, job_id):
        raise RequestError(f"job {short_repr(job_id)} not found", "writer_not_found")
