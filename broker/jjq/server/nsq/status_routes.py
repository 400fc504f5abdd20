"""nsqd's status routes, and nsqlookupd's routes for discovering brokers."""

import socket
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlsplit

from starlette.responses import Response

from jjq.errors import InvalidName, TopicNotFound
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import TOPIC_FILTER
from jjq.server.http.requests import Json, Request
from jjq.server.http.routing import JSON, TEXT, RouteTable, query
from jjq.server.nsq.identify import VERSION
from jjq.server.nsq.protocol import is_name
from jjq.server.nsq.routes import name_parameter
from jjq.server.nsq.server import NsqServer
from jjq.server.nsq.session import NsqSession
from jjq.server.operations.internals import DamageReports, internals

table = RouteTable("NSQ")

_NO_LATENCIES = {"count": 0, "percentiles": None}  # as from an nsqd that does not measure them
_MESSAGE_STATES = ("depth", "in_flight", "deferred", "acked", "dead", "lost")


def _json(content: Mapping[str, Any]) -> Json:
    """Return JSON with NSQ's version header. Without it, clients expect the envelope from before NSQ 1.0."""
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
    return _json({"channels": channels, "producers": await request.run(_list_brokers, request)})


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
    return _json({"producers": [broker | topics for broker in await request.run(_list_brokers, request)]})


def _topic_names(request: Request) -> list[str]:
    names = internals(request.store).topic_ids().values()
    return sorted(name for name in names if is_name(name) and request.caller.can("any", name))


def _channel_names(request: Request) -> list[str] | None:
    """Return the names of the topic's readable channels, or None if the topic does not exist."""
    topic = request.arguments["topic"]
    try:
        channels = request.store.channels(topic)
    except TopicNotFound, InvalidName:
        return None
    return [channel.name for channel in channels] if request.can_read(topic) else []


def _list_brokers(request: Request) -> list[dict[str, Any]]:
    brokers = []
    for broker in request.store.brokers():  # none are registered in a directory store
        if broker.nsq is not None:
            tcp = urlsplit(broker.nsq)
            http = urlsplit(broker.http or "")
            brokers.append(_describe_broker(tcp.hostname or "", tcp.port or 0, http.port or 0, broker.version))
    return brokers if brokers or _nsq_server(request) is None else [_this_broker(request)]


def _this_broker(request: Request) -> dict[str, Any]:
    """Advertise the name that the client used, which is known to be reachable and to match the certificate."""
    address, http_port = request.scope.get("server") or ("", 0)
    nsq = _nsq_server(request)
    host = request.host_name or address
    broker = _describe_broker(host, 0 if nsq is None else nsq.port, http_port, VERSION)
    return broker | {"hostname": socket.gethostname()}


def _describe_broker(host: str, tcp_port: int, http_port: int, version: str) -> dict[str, Any]:
    return {
        "hostname": host,
        "broadcast_address": host,
        "remote_address": f"[{host}]:{tcp_port}" if ":" in host else f"{host}:{tcp_port}",
        "tcp_port": tcp_port,
        "http_port": http_port,
        "version": version,
    }


def _sessions(request: Request) -> list[NsqSession]:
    return [] if (server := _nsq_server(request)) is None else server.sessions()


def _nsq_server(request: Request) -> NsqServer | None:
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
    topics, damage = await request.run(_collect_stats, request)
    health = "OK" if verdict.ok else f"NOK - {verdict.reason}"
    started_at = int(request.state.counters.started_at)
    if request.arguments["format"] == "json":
        return _json(
            {
                "version": VERSION,
                "health": health,
                "start_time": started_at,
                "topics": topics,
                "producers": _list_publishers(request) if _includes_clients(request) else [],
                "damaged": damage,
            }
        )
    lines = _format_stats(health, topics)
    lines += [f"   damaged: {fault['what']} {fault['name']}: {fault['error']}" for fault in damage]
    return Response("\n".join(lines) + "\n", media_type="text/plain")


def _includes_clients(request: Request) -> bool:
    return request.arguments["include_clients"] not in ("false", "0")


def _list_publishers(request: Request) -> list[dict[str, Any]]:
    topic_filter = request.arguments["topic"]
    publishers = []
    for session in _sessions(request):
        counts = [
            {"topic": topic, "count": count}
            for topic, count in dict(session.publish_counts).items()
            if (not topic_filter or topic == topic_filter) and request.can_read(topic)
        ]
        if counts:
            publishers.append(session.describe() | {"pub_counts": counts})
    return publishers


def _collect_stats(request: Request) -> tuple[list[dict[str, Any]], DamageReports]:
    """Return the readable topics in the format of nsqd's /stats, and their damage reports.

    As in nsqd, a topic has a depth of its own only while it has no channels.
    """
    topic_filter = request.arguments["topic"]
    channel_filter = request.arguments["channel"]
    if topic_filter:
        request.authorize("stats", topic_filter)
    try:
        stats = request.store.stats(topic_filter or None)
    except TopicNotFound, InvalidName:
        return [], []
    clients_by_id = {
        session.consumer.id: session.describe() for session in _sessions(request) if session.consumer is not None
    }
    channels: dict[str, list[dict[str, Any]]] = {}
    for channel_stats in stats["channels"]:
        topic_channels = channels.setdefault(channel_stats["topic"], [])
        if not channel_filter or channel_stats["name"] == channel_filter:
            topic_channels.append(
                _describe_channel(channel_stats, clients_by_id, _includes_clients(request), stats["at"])
            )
    damage = [fault for fault in request.visible_damage(stats["damaged"]) if request.can_read(fault["topic"])]
    topics = [
        {
            "topic_name": topic["name"],
            "channels": channels.get(topic["name"], []),
            "depth": 0 if topic["name"] in channels else topic["records"],
            "backend_depth": 0 if topic["name"] in channels else topic["records"],
            "message_count": topic["pushed_records"],
            "message_bytes": topic["pushed_bytes"],
            "paused": topic["paused"],
            "e2e_processing_latency": _NO_LATENCIES,
        }
        for topic in stats["topics"]
        if request.can_read(topic["name"])
    ]
    return topics, damage


def _describe_channel(
    channel: Mapping[str, Any], clients_by_id: Mapping[str, dict[str, Any]], with_clients: bool, now_us: int
) -> dict[str, Any]:
    clients = [
        {
            "client_id": consumer["id"],
            "hostname": consumer["host"],
            "in_flight_count": consumer["in_flight"],
            "connect_ts": int(consumer["started_at"] / 1_000_000),
            "connected_s": int((now_us - consumer["started_at"]) / 1_000_000),
        }
        | clients_by_id.get(consumer["id"], {})
        for consumer in channel["consumers"]
    ]
    return {
        "channel_name": channel["name"],
        "depth": channel["depth"],
        "backend_depth": channel["depth"],
        "in_flight_count": channel["in_flight"],
        "deferred_count": channel["deferred"],
        "message_count": sum(channel[state] for state in _MESSAGE_STATES),
        "requeue_count": channel["requeued"],
        "timeout_count": channel["timed_out"],
        "client_count": len(clients),
        "clients": clients if with_clients else [],
        "paused": channel["paused"],
        "e2e_processing_latency": _NO_LATENCIES,
    }


def _format_stats(health: str, topics: list[dict[str, Any]]) -> list[str]:
    lines = [f"jjq {VERSION}", f"Health: {health}", "", "Topics:"]
    for topic in topics:
        prefix = "*P " if topic["paused"] else "   "
        lines.append(f"{prefix}[{topic['topic_name']}] depth: {topic['depth']} msgs: {topic['message_count']}")
        for channel in topic["channels"]:
            prefix = "*P " if channel["paused"] else "   "
            lines.append(
                f"   {prefix}[{channel['channel_name']}] depth: {channel['depth']} inflt: {channel['in_flight_count']} "
                f"def: {channel['deferred_count']} re-q: {channel['requeue_count']} timeout: "
                f"{channel['timeout_count']} "
                f"msgs: {channel['message_count']}"
            )
    return lines if topics else [*lines, "   (none)"]
