"""Routes for statistics, health checks and metrics."""

import asyncio
import contextlib
import functools
from collections.abc import Awaitable
from typing import Any

from starlette.responses import Response

from jjq.errors import JjqError
from jjq.server.http.errors import error_body
from jjq.server.http.metrics import Scrape
from jjq.server.http.parameters import TICKET, TOPIC_FILTER
from jjq.server.http.records import format_instant
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import DAMAGE, HEALTH, OBJECTS, shape
from jjq.server.http.routes.pipes import pipe_json
from jjq.server.http.routing import EVENTS, TEXT, RouteTable, query
from jjq.server.http.shared_call import in_own_thread
from jjq.server.http.sse import EventStream
from jjq.server.operations.jobs import visible_jobs, visible_readers
from jjq.server.operations.json_rows import encode_json
from jjq.server.operations.pipes import visible_pipes
from jjq.server.operations.reports import hide_location

table = RouteTable("Monitoring")


_STREAM_INTERVAL_S = 2.0
_SCRAPE_TIMEOUT_S = 10.0  # Prometheus's default
_SCRAPE_SHARE = 0.75  # the share of the timeout spent collecting; the rest is for rendering and sending


def visible_stats(request: Request, stats: dict[str, Any]) -> dict[str, Any]:
    """Add the broker's counters to store statistics, and remove what the caller may not see."""
    store = {name: value for name, value in stats["store"].items() if name != "path"}
    jobs = visible_jobs(request.caller, stats["jobs"])
    stats = {
        **stats,
        "store": store,
        "cold": hide_location(request.store, stats["cold"]),
        "at": format_instant(stats["at"]),
        "hidden": [
            row | {"at": format_instant(row["at"])} for row in stats["hidden"] if request.can_read(row["topic"])
        ],
        "retired": [row for row in stats["retired"] if request.can_read(row["topic"])],
        "damaged": request.visible_damage(stats["damaged"]),
        "pipes": visible_pipes(request.store, request.caller, map(pipe_json, stats["pipes"])),
        "jobs": [job | {"committed_at": format_instant(job["committed_at"])} for job in jobs],
        "readers": visible_readers(request.store, request.caller, stats["readers"]),
        "broker": request.state.broker_stats() | {"urls": request.state.tcp_urls()},
    }
    if request.caller.can("read", None):
        return stats
    topic_names = {topic["name"] for topic in stats["topics"] if request.can_read(topic["name"])}
    return {
        "at": stats["at"],
        "broker": stats["broker"],
        "store": {},
        "pipes": stats["pipes"],
        "jobs": stats["jobs"],
        "readers": stats["readers"],
        "hidden": stats["hidden"],
        "retired": stats["retired"],
        "topics": [topic for topic in stats["topics"] if topic["name"] in topic_names],
        "subscribers": [subscriber for subscriber in stats["subscribers"] if subscriber["topic"] in topic_names],
        "channels": [channel for channel in stats["channels"] if channel["topic"] in topic_names],
        "groups": [group for group in stats["groups"] if group["topic"] in topic_names],
        "transactions": [row for row in stats["transactions"] if row["topics"] and topic_names >= set(row["topics"])],
        "damaged": [damage for damage in stats["damaged"] if request.can_read(damage["topic"])],
    }


@table.operation(
    "GET",
    "/api/stats",
    "stats",
    "Get statistics.",
    parameters=[TOPIC_FILTER, query("cached", "Without `topic`, accept figures up to a second old.", bool)],
    returns=shape(
        "Stats",
        "Statistics of readable topics.",
        topics=OBJECTS,
        subscribers=OBJECTS,
        channels=OBJECTS,
        groups=OBJECTS,
        transactions=OBJECTS,
        pipes=OBJECTS,
        jobs=OBJECTS,
        readers=OBJECTS,
        hidden=OBJECTS,
        damaged=[DAMAGE],
        broker=dict,
    ),
    scope="list",
)
async def read_stats(request: Request) -> Json:
    topic = request.topic_filter()
    if request.arguments["cached"] and topic is None:
        stats = await request.state.store_stats()
    else:
        stats = await request.run(request.store.stats, topic)
    return await request.run(lambda: Json(visible_stats(request, stats)))


class _StatsSource:
    """Sends statistics periodically."""

    _task: asyncio.Task[None] | None = None

    async def enter(self, stream: EventStream) -> None:
        pass

    async def begin(self, stream: EventStream) -> None:
        self._task = asyncio.ensure_future(self._send_periodically(stream))

    def leave(self, stream: EventStream) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _send_periodically(self, stream: EventStream) -> None:
        request = stream.request
        try:
            while stream.outbox.end_reason is None:
                stream.put(await request.run(_encode_event, request, await request.state.store_stats()))
                await asyncio.sleep(_STREAM_INTERVAL_S)
        except Exception as error:  # noqa: BLE001 - reported to the client
            stream.outbox.finish(error_body(error, request.store, streaming=True))


def _encode_event(request: Request, stats: dict[str, Any]) -> bytes:
    """Encode the visible statistics as an event. Run it in a thread, because encoding thousands of topics is slow."""
    return b"event: stats\ndata: %b\n\n" % encode_json(visible_stats(request, stats))


@table.operation(
    "GET",
    "/api/stats/stream",
    "stats",
    "Stream statistics every two seconds.",
    parameters=[TICKET],
    returns={EVENTS: str},
    scope="list",
)
async def follow_stats(request: Request) -> EventStream:
    return EventStream(request, _StatsSource(), functools.partial(request.caller.can, "read", None))


@table.operation(
    "GET",
    "/healthz",
    None,
    "Check the disk, open files and worker threads.",
    returns=HEALTH,
    statuses=[200, 503],
    lenient=True,
)
async def healthz(request: Request) -> Response:
    return _health_response(*await request.state.health.check())


@table.operation(
    "GET",
    "/readyz",
    None,
    "Check that the broker is healthy and not stopping.",
    returns=HEALTH,
    statuses=[200, 503],
    lenient=True,
)
async def readyz(request: Request) -> Response:
    if request.state.stopping.is_set():
        return _health_response(False, "the broker is stopping")
    return _health_response(*await request.state.health.check())


@table.operation(
    "GET",
    "/livez",
    None,
    "Check that the broker responds. It does not check the disk, which a restart would not repair.",
    returns=HEALTH,
    statuses=[200, 503],
    lenient=True,
)
async def livez(request: Request) -> Response:
    return _health_response(*await request.state.health.check_alive())


def _health_response(ok: bool, reason: str) -> Response:
    if ok and reason:
        return Json({"status": "ok", "warning": reason}, 200)
    return Json({"status": "ok"} if ok else {"status": "bad", "reason": reason}, 200 if ok else 503)


@table.operation("GET", "/metrics", "stats", "Get Prometheus metrics.", returns={TEXT: str}, lenient=True)
async def metrics(request: Request) -> Response:
    state = request.state
    wait_s = _scrape_timeout_s(request) * _SCRAPE_SHARE

    async def or_none[Result](answer: Awaitable[Result]) -> Result | None:
        with contextlib.suppress(JjqError, TimeoutError):  # a failing store must still report jjq_healthy
            return await asyncio.wait_for(answer, wait_s)
        return None

    verdict, stats, reaches_bucket = await asyncio.gather(
        or_none(state.health.check()), or_none(state.store_stats()), or_none(state.reaches_bucket())
    )
    text = await in_own_thread(Scrape(state, stats, verdict is not None and verdict.ok, bool(reaches_bucket)).render)
    return Response(text, media_type="text/plain; version=0.0.4", headers={"cache-control": "no-store"})


def _scrape_timeout_s(request: Request) -> float:
    with contextlib.suppress(ValueError):
        if (seconds := float(request.headers.get("x-prometheus-scrape-timeout-seconds", ""))) > 0:
            return min(seconds, 300)
    return _SCRAPE_TIMEOUT_S
