"""Routes for maintenance, verification, redaction and vacuuming."""

from collections.abc import Callable
from typing import Any

from jjq.api.redaction import check_request, run_steps
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.http.bodies import Redaction, Vacuum
from jjq.server.http.parameters import TOPIC
from jjq.server.http.requests import Request
from jjq.server.http.responses import shape
from jjq.server.http.routing import RouteTable, query
from jjq.server.operations import rights
from jjq.server.operations.reports import hide_location

table = RouteTable("Maintenance")


@table.operation("POST", "/api/maintain", "maintain", "Run maintenance now.", returns=dict)
async def maintain_store(request: Request) -> dict[str, Any]:
    return await _run_and_report(request, lambda: request.store.maintain().to_dict())


@table.operation(
    "POST",
    "/api/verify",
    "verify",
    "Verify the store's files. The response is sent when the check ends, which can take a long time.",
    parameters=[query("sample", "Random fraction of sealed files to read; all by default.", float, ge=0.001, le=1)],
    returns=dict,
)
async def verify_store(request: Request) -> dict[str, Any]:
    sample = request.arguments["sample"]
    return await _run_and_report(request, lambda: request.store.verify(sample=sample).to_dict())


@table.operation(
    "POST",
    "/api/topics/{topic}/redact",
    "topic.redact",
    "Set the values of matching records to null. This cannot be undone, and can take a long time.",
    parameters=[TOPIC],
    body=Redaction,
    returns=shape(
        "Redacted",
        "`copied_records` were in replaced topics and dead letters. `copies` names other topics that may have the values.",
        records=int,
        copied_records=int,
        copies=list,
    ),
)
async def redact_records(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    selection = check_request(request.arguments["topic"], body["where"], body.get("columns"))
    async with request.state.slow_request_slots:
        redaction = await request.run(
            lambda: run_steps(rights.redact(request.store, request.caller, *selection, False), None)
        )
    copies = [
        copy for copy in redaction.copies or () if request.caller.can(PERMISSION_FOR["topic.list"], copy["topic"])
    ]
    return {"records": redaction.records, "copied_records": redaction.copied_records, "copies": copies}


@table.operation(
    "POST",
    "/api/topics/{topic}/vacuum",
    "topic.erase",
    "Erase the rows that were replaced or deleted before a period. This cannot be undone, and can take a long time.",
    parameters=[TOPIC],
    body=Vacuum,
    returns=shape(
        "Vacuumed",
        "`copies` names the topics and exports downstream, in the order in which to erase them. `stranded` names the "
        "readers that `force` has overridden.",
        topic=str,
        hours=float,
        copies=list,
        stranded=list,
    ),
)
async def vacuum_topic(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    arguments = request.arguments["topic"], body.get("hours"), body.get("force", False)
    async with request.state.slow_request_slots:
        report = await request.run(rights.vacuum, request.store, request.caller, *arguments)
    return report.to_dict()


async def _run_and_report(request: Request, act: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    async with request.state.slow_request_slots:
        return hide_location(request.store, await request.run(act))
