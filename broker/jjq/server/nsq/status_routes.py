"""nsqd's status routes, and nsqlookupd's routes for discovering brokers."""

from __future__ import annotations

import socket
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from starlette.responses import Response

from jjq.errors import InvalidName, TopicNotFound
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import TOPIC_FILTER
from jjq.server.http.requests import Json, Request
from jjq.server.http.routing import JSON, TEXT, Table, query
from jjq.server.nsq.identify import VERSION
from jjq.server.nsq.protocol import is_name
from jjq.server.nsq.routes import name_parameter
from jjq.server.nsq.server import NsqServer
from jjq.server.nsq.session import Session
from jjq.server.operations.internals import Damaged, internals

table = Table("NSQ")

_NO_LATENCIES = {"count": 0, "percentiles": None}  # as from an nsqd that does not measure them
_MESSAGE_STATES = ("depth", "in_flight", "deferred", "acked", "dead", "lost")


def _json(content: Mapping[str, Any]) -> Json:
    """Without this header, clients expect the envelope that NSQ used before version 1.0."""
    return Json(content, headers={"x-nsq-content-type": "nsq; version=1.0"})


@table.operation(
    "GET",
    "/lookup",
    "topic.describe",
    "Find the brokers that serve a topic to NSQ clients.",
    parameters=[name_parameter("topic")],
    returns=dict,
    lenient=True,
)
async def nsq_lookup(request: Request) -> Json:
    channels = await request.run(_channel_names, request)
    if channels is None:
        raise RequestError("TOPIC_NOT_FOUND", "topic_not_found")
    return _json({"channels": channels, "producers": await request.run(_brokers, request)})


@table.operation("GET", "/topics", "topic.list", "List topic names.", returns=dict, scope="list", lenient=True)
async def nsq_topics(request: Request) -> Json:
    return _json({"topics": await request.run(_topic_names, request)})


@table.operation(
    "GET",
    "/channels",
    "channel.list",
    "List a topic's channel names.",
    parameters=[name_parameter("topic")],
    returns=dict,
    lenient=True,
)
async def nsq_channels(request: Request) -> Json:
    return _json({"channels": await request.run(_channel_names, request) or []})


@table.operation(
    "GET", "/nodes", "topic.list", "List the brokers that serve NSQ clients.", returns=dict, scope="list", lenient=True
)
async def nsq_nodes(request: Request) -> Json:
    names = await request.run(_topic_names, request)
    topics = {"topics": names, "tombstones": [False] * len(names)}
    return _json({"producers": [each | topics for each in await request.run(_brokers, request)]})


def _topic_names(request: Request) -> list[str]:
    names = internals(request.store).topic_ids().values()
    return sorted(each for each in names if is_name(each) and request.caller.can("any", each))


def _channel_names(request: Request) -> list[str] | None:
    """Return None if the topic does not exist."""
    topic = request.arguments["topic"]
    try:
        channels = request.store.channels(topic)
    except (TopicNotFound, InvalidName):
        return None
    return [each.name for each in channels] if request.can_read(topic) else []


def _brokers(request: Request) -> list[dict[str, Any]]:
    brokers = []
    for each in request.store.brokers():  # none are registered in a directory store
        if each.nsq is not None:
            tcp = urlsplit(each.nsq)
            http = urlsplit(each.http or "")
            brokers.append(_broker(tcp.hostname or "", tcp.port or 0, http.port or 0, each.version))
    return brokers if brokers or _server(request) is None else [_this_broker(request)]


def _this_broker(request: Request) -> dict[str, Any]:
    """Advertise the name that the client used, which is known to be reachable and to match the certificate."""
    address, http_port = request.scope.get("server") or ("", 0)
    nsq = _server(request)
    host = request.host_name or address
    return _broker(host, 0 if nsq is None else nsq.port, http_port, VERSION) | {"hostname": socket.gethostname()}


def _broker(host: str, tcp_port: int, http_port: int, version: str) -> dict[str, Any]:
    return {
        "hostname": host,
        "broadcast_address": host,
        "remote_address": f"[{host}]:{tcp_port}" if ":" in host else f"{host}:{tcp_port}",
        "tcp_port": tcp_port,
        "http_port": http_port,
        "version": version,
    }


def _sessions(request: Request) -> list[Session]:
    return [] if (server := _server(request)) is None else server.sessions()


def _server(request: Request) -> NsqServer | None:
    server = request.state.peers.get("nsq")
    return server if isinstance(server, NsqServer) else None


@table.operation(
    "GET",
    "/ping",
    None,
    "Check health. Returns `OK`, or `NOK` with a reason.",
    returns={TEXT: str},
    statuses=[200, 500],
    lenient=True,
)
async def ping(request: Request) -> Response:
    verdict = await request.state.health.check()
    text, status = ("OK", 200) if verdict.ok else (f"NOK - {verdict.reason}", 500)
    return Response(text, status, media_type="text/plain")


@table.operation(
    "GET", "/info", "stats", "Get the broker's version and address.", returns=dict, scope="list", lenient=True
)
async def info(request: Request) -> Json:
    return _json(_this_broker(request) | {"start_time": int(request.state.counters.started_at)})


@table.operation(
    "GET",
    "/stats",
    "stats",
    "Get topic and channel counts.",
    parameters=[
        query("format", "`json` or `text`."),
        TOPIC_FILTER,
        query("channel", "Restrict the result to this channel."),
        query("include_clients", "`false` omits consumers."),
    ],
    returns={JSON: dict, TEXT: str},
    scope="list",
    lenient=True,
)
async def nsq_stats(request: Request) -> Response:
    verdict = await request.state.health.check()
    topics, damaged = await request.run(_stats, request)
    health = "OK" if verdict.ok else f"NOK - {verdict.reason}"
    started = int(request.state.counters.started_at)
    if request.arguments["format"] == "json":
        return _json(
            {
                "version": VERSION,
                "health": health,
                "start_time": started,
                "topics": topics,
                "producers": _publishers(request) if _with_clients(request) else [],
                "damaged": damaged,
            }
        )
    lines = _lines(health, topics) + [f"   damaged: {each['what']} {each['name']}: {each['error']}" for each in damaged]
    return Response("\n".join(lines) + "\n", media_type="text/plain")


def _with_clients(request: Request) -> bool:
    return request.arguments["include_clients"] not in ("false", "0")


def _publishers(request: Request) -> list[dict[str, Any]]:
    only = request.arguments["topic"]
    publishers = []
    for session in _sessions(request):
        counts = [
            {"topic": topic, "count": count}
            for topic, count in dict(session.published).items()
            if (not only or topic == only) and request.can_read(topic)
        ]
        if counts:
            publishers.append(session.describe() | {"pub_counts": counts})
    return publishers


def _stats(request: Request) -> tuple[list[dict[str, Any]], Damaged]:
    only = request.arguments["topic"]
    channel = request.arguments["channel"]
    if only:
        request.allow("stats", only)
    try:
        found = request.store.stats(only or None)
    except (TopicNotFound, InvalidName):
        return [], []
    connected = {each.consumer.id: each.describe() for each in _sessions(request) if each.consumer is not None}
    channels: dict[str, list[dict[str, Any]]] = {}
    for each in found["channels"]:
        listed = channels.setdefault(each["topic"], [])
        if not channel or each["name"] == channel:
            listed.append(_channel(each, connected, _with_clients(request), found["at"]))
    damaged = [each for each in request.visible_damage(found["damaged"]) if request.can_read(each["topic"])]
    topics = [
        {
            "topic_name": each["name"],
            "channels": channels.get(each["name"], []),
            "depth": 0 if each["name"] in channels else each["records"],
            "backend_depth": 0 if each["name"] in channels else each["records"],
            "message_count": each["pushed_records"],
            "message_bytes": each["pushed_bytes"],
            "paused": each["paused"],
            "e2e_processing_latency": _NO_LATENCIES,
        }
        for each in found["topics"]
        if request.can_read(each["name"])
    ]
    return topics, damaged


def _channel(
    each: Mapping[str, Any], connected: Mapping[str, dict[str, Any]], with_clients: bool, now_us: int
) -> dict[str, Any]:
    clients = [
        {
            "client_id": one["id"],
            "hostname": one["host"],
            "in_flight_count": one["in_flight"],
            "connect_ts": int(one["started_at"] / 1_000_000),
            "connected_s": int((now_us - one["started_at"]) / 1_000_000),
        }
        | connected.get(one["id"], {})
        for one in each["consumers"]
    ]
    return {
        "channel_name": each["name"],
        "depth": each["depth"],
        "backend_depth": each["depth"],
        "in_flight_count": each["in_flight"],
        "deferred_count": each["deferred"],
        "message_count": sum(each[state] for state in _MESSAGE_STATES),
        "requeue_count": each["requeued"],
        "timeout_count": each["timed_out"],
        "client_count": len(clients),
        "clients": clients if with_clients else [],
        "paused": each["paused"],
        "e2e_processing_latency": _NO_LATENCIES,
    }


def _lines(health: str, topics: list[dict[str, Any]]) -> list[str]:
    lines = [f"jjq {VERSION}", f"Health: {health}", "", "Topics:"]
    for each in topics:
        prefix = "*P " if each["paused"] else "   "
        lines.append(f"{prefix}[{each['topic_name']}] depth: {each['depth']} msgs: {each['message_count']}")
        for channel in each["channels"]:
            prefix = "*P " if channel["paused"] else "   "
            lines.append(
                f"   {prefix}[{channel['channel_name']}] depth: {channel['depth']} inflt: {channel['in_flight_count']} "
                f"def: {channel['deferred_count']} re-q: {channel['requeue_count']} timeout: "
                f"{channel['timeout_count']} "
                f"msgs: {channel['message_count']}"
            )
    return lines if topics else [*lines, "   (none)"]
