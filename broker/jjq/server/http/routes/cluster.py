"""The route that lists a cluster's brokers."""

from dataclasses import asdict
from typing import Any

from jjq.server.http.records import format_instant
from jjq.server.http.requests import Request
from jjq.server.http.responses import OBJECTS, shape
from jjq.server.http.routing import RouteTable

table = RouteTable("Cluster")


@table.operation(
    "GET",
    "/api/cluster",
    "stats",
    "List the live brokers of a shared store.",
    returns=shape("Cluster", "Each broker with its addresses and load; none for a directory store.", brokers=OBJECTS),
)
async def list_brokers(request: Request) -> dict[str, Any]:
    brokers = await request.run(request.store.brokers)
    return {
        "brokers": [
            asdict(info) | {"urls": info.urls, "started_at": format_instant(info.started_at)} for info in brokers
        ]
    }
