"""Routes for the console, the API description, and the sessions and tickets of browsers."""

from importlib.resources import files
from typing import Any
from urllib.parse import parse_qsl

from starlette.responses import Response
from starlette.routing import compile_path

import jjq
from jjq.base.clock import format_iso
from jjq.errors import Unauthorized
from jjq.server.auth.tokens import ACTIONS, hash_secret
from jjq.server.http import tickets
from jjq.server.http.bodies import Login, NewTicket
from jjq.server.http.errors import RequestError
from jjq.server.http.openapi import document
from jjq.server.http.parameters import TICKET
from jjq.server.http.requests import Json, Request
from jjq.server.http.responses import shape
from jjq.server.http.routing import HTML, RouteTable, path, query
from jjq.server.operations.internals import cluster_of

table = RouteTable("Pages")

_MEDIA_TYPES = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
}
_STATIC = files("jjq.server.http") / "static"
_LOGIN_BYTES = 4096


def _serve_asset(name: str) -> Response:
    media_type = _MEDIA_TYPES.get(name.rpartition(".")[2])
    # Matching against the directory listing rules out path traversal.
    asset = None if media_type is None else next((file for file in _STATIC.iterdir() if file.name == name), None)
    if asset is None:
        raise RequestError("file not found", "path_not_found")
    return Response(asset.read_bytes(), media_type=media_type, headers={"cache-control": "no-cache"})


@table.operation("GET", "/", None, "Open the console.", returns={HTML: str}, lenient=True)
async def index(request: Request) -> Response:
    return _serve_asset("index.html")


@table.operation("GET", "/docs", None, "Browse the API reference.", returns={HTML: str}, lenient=True)
async def docs(request: Request) -> Response:
    return _serve_asset("docs.html")


@table.operation("GET", "/openapi.json", None, "Get the OpenAPI 3.1 description.", returns=dict, lenient=True)
async def openapi(request: Request) -> dict[str, Any]:
    return document(request.state.operations)


@table.operation(
    "GET",
    "/static/{name}",
    None,
    "Get a web asset.",
    parameters=[path("name", "File name.")],
    returns={"text/css": str, "text/javascript": str},
    lenient=True,
)
async def static(request: Request) -> Response:
    return _serve_asset(request.arguments["name"])


@table.operation(
    "POST",
    "/api/session",
    None,
    "Log in. Stores the token in an HttpOnly cookie.",
    body=Login,
    returns=shape("Identity", "The token's name.", name=str),
)
async def log_in(request: Request) -> Response:
    token = (await request.json_body(_LOGIN_BYTES))["token"]
    is_unsafe_in_cookie = not (token.isascii() and token.isprintable()) or set(token) & set(' ",;\\')
    if is_unsafe_in_cookie:
        raise Unauthorized("unknown token")
    caller = request.state.guard.caller(token)
    response = Json({"name": caller.name})
    response.set_cookie(
        request.state.cookie_name,
        token,
        httponly=True,
        samesite="strict",
        secure=request.scope["scheme"] == "https",
        path="/",
    )
    return response


@table.operation("DELETE", "/api/session", None, "Log out.")
async def log_out(request: Request) -> Response:
    response = Response(status_code=204)
    response.delete_cookie(request.state.cookie_name, httponly=True, samesite="strict", path="/")
    return response


@table.operation(
    "GET",
    "/api/session",
    "topic.list",
    "Identify the caller.",
    parameters=[query("topic", "Report the permissions on this topic in `can`.")],
    returns=shape(
        "Session",
        "`can` lists the permissions held on every topic, and `can_somewhere` those held on at least one. `flight` has "
        "the configured scheme, host and port.",
        name=str,
        can=list[str],
        can_somewhere=list[str],
        version=str,
        shared=bool,
        flight=dict | None,
    ),
    scope="list",
)
async def who(request: Request) -> dict[str, Any]:
    caller = request.caller
    settings = request.state.settings
    flight = {
        "scheme": "jjq+tls" if settings.tls else "jjq",
        "host": settings.advertise_host,
        "port": settings.advertise_flight_port or settings.flight_port or None,
    }
    return {
        "name": caller.name,
        "can": [action for action in ACTIONS if caller.can(action, request.arguments["topic"])],
        "can_somewhere": list(filter(caller.can_somewhere, ACTIONS)),
        "events_topic": settings.events_topic,
        "version": jjq.__version__,
        "shared": cluster_of(request.store) is not None,
        "flight": flight if settings.flight else None,
    }


@table.operation(
    "POST",
    "/api/tickets",
    "topic.list",
    "Get a stream URL that needs no token. It follows only that stream, from any `start`, with the caller's "
    "permissions, until it expires or the token is revoked.",
    body=NewTicket,
    returns=shape("Ticket", "`url` is the given path and query with a ticket.", url=str, expires_at=str),
    scope="list",
)
async def create_ticket(request: Request) -> dict[str, Any]:
    body = await request.json_body()
    url = body["url"]
    route, _, parameters = url.partition("?")
    streams = [operation.path for operation in request.state.operations if TICKET in operation.parameters]
    if not any(compile_path(template)[0].match(route) for template in streams):
        raise RequestError(f"url must be the path and query of a stream, without a host: {', '.join(streams)}")
    if not (url.isascii() and url.isprintable()) or "#" in url or TICKET.name in dict(parse_qsl(parameters)):
        raise RequestError("url must be percent-encoded, and have no fragment or ticket")
    # The extra second makes up for rounding the current time down.
    expires_s = request.state.guard.now_us() // 1_000_000 + body.get("seconds", NewTicket(url).seconds) + 1
    ticket = tickets.sign(hash_secret(request.token() or ""), route, parameters, expires_s)
    return {
        "url": f"{route}?{parameters}{parameters and '&'}ticket={ticket}",
        "expires_at": format_iso(expires_s * 1_000_000),
    }
