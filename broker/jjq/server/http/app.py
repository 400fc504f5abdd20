"""The ASGI application: routes and authorizes a request, calls its handler, and encodes the result or error."""

from __future__ import annotations

import asyncio
import json
import logging
import pkgutil
import time
from typing import Any

from starlette.responses import Response
from starlette.routing import compile_path

from jjq.errors import JjqError, TooManyRequests
from jjq.server.http.errors import RequestError, body_of, status_of
from jjq.server.http.requests import ClientGone, Json, Receive, Request, Scope, Send
from jjq.server.http.routes import (
    channels,
    cluster,
    events,
    groups,
    keyed,
    maintenance,
    multi_topic,
    naming,
    objects,
    pages,
    pipes,
    push,
    read,
    staging,
    stats,
    subscribers,
    topics,
    writers,
)
from jjq.server.http.routing import Operation, segment
from jjq.server.http.state import HttpState
from jjq.server.protocols import PROTOCOLS
from jjq.server.workers import Work, work

log = logging.getLogger("jjq.server.http")

# Routes are tried in this order, so the busiest come first.
MODULES = (
    events,
    push,
    read,
    multi_topic,
    subscribers,
    channels,
    groups,
    topics,
    pipes,
    keyed,
    objects,
    naming,
    writers,
    cluster,
    staging,
    maintenance,
    stats,
    pages,
)

# Other sites may not embed these responses, and the pages may load only this broker's resources.
_HEADERS = [
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"content-security-policy", b"default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"),
]

_OMITTED_BASE = b"jjq-omitted-base-rows"

_WORK: dict[str | None, Work] = {
    **dict.fromkeys(("push", "commit"), Work.WRITE),
    **dict.fromkeys(("read", "subscriber.use", "channel.use"), Work.READ),
}

_PREFLIGHT = {
    "access-control-allow-methods": "GET, POST, PUT, PATCH, DELETE",
    "access-control-allow-headers": "authorization, content-type, accept, last-event-id",
    "access-control-max-age": "600",
}


def all_operations() -> list[Operation]:
    tables = [module.table for module in MODULES]
    tables += [pkgutil.resolve_name(path) for protocol in PROTOCOLS for path in protocol.http_routes]
    return [operation for table in tables for operation in table.operations]


class App:
    def __init__(self, state: HttpState) -> None:
        self._state = state
        self._routes = [(compile_path(each.path)[0], each) for each in state.operations]
        self._plain = {(each.method, each.path): each for each in state.operations if "{" not in each.path}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        began = time.perf_counter()
        answered: list[int] = []
        cors = self._cors_headers(scope)
        added = [*_HEADERS, *cors]

        async def sending(message: Any) -> None:
            if message["type"] == "http.response.start":
                answered.append(message["status"])
                message["headers"] = [*message.get("headers", ()), *added]
            await send(message)

        if cors and scope["method"] == "OPTIONS":
            await Response(status_code=204, headers=_PREFLIGHT)(scope, receive, sending)
            return

        counters = self._state.counters
        name = "none"
        try:
            try:
                operation, path_values = self._find(scope)
                name = operation.id
            finally:
                counters.begin(name)
            request = Request(self._state, operation, scope, receive, sending)
            work.set(_WORK.get(operation.action, Work.OTHER))
            with request.memory:
                response = await self._answer(request, path_values)
            if rows := request.omitted_base_rows:
                added += [(_OMITTED_BASE, b"%d" % rows), (b"access-control-expose-headers", _OMITTED_BASE)]
            await response(scope, receive, sending)
        except ClientGone:
            pass
        except asyncio.CancelledError:
            if answered or not self._state.stopping.is_set():
                raise
            await self._error_response(_interrupted(scope["method"]), scope)(scope, receive, sending)
        except Exception as error:
            if answered:  # the response has started, so the connection must be dropped
                log.exception("%s failed after its response had started", name)
                raise
            await self._error_response(error, scope)(scope, receive, sending)
        finally:
            counters.end(name, str(answered[0] if answered else 499), time.perf_counter() - began)

    def _cors_headers(self, scope: Scope) -> list[tuple[bytes, bytes]]:
        """Return CORS headers if the request comes from an allowed origin."""
        allowed = self._state.settings.origins
        if not allowed:
            return []
        origin = next((value for name, value in scope["headers"] if name == b"origin"), b"")
        if origin.decode("latin-1") not in allowed:
            return []
        return [(b"access-control-allow-origin", origin), (b"vary", b"Origin")]

    def _find(self, scope: Scope) -> tuple[Operation, dict[str, str]]:
        method = "GET" if scope["method"] == "HEAD" else scope["method"]
        # The raw path keeps an encoded slash inside its name.
        path = scope["raw_path"].decode("latin-1").partition("?")[0]
        plain = self._plain.get((method, path))
        if plain is not None:
            return plain, {}
        others: list[str] = []
        for pattern, operation in self._routes:
            if match := pattern.match(path):
                if operation.method == method:
                    return operation, {name: segment(text) for name, text in match.groupdict().items()}
                others.append(operation.method)
        if others:
            allowed = ", ".join(sorted(set(others)))
            raise RequestError(f"this path supports only {allowed}", "method_not_allowed", allow=allowed)
        raise RequestError("unknown path; see /docs for all routes", "path_not_found")

    async def _answer(self, request: Request, path_values: dict[str, str]) -> Any:
        operation = request.operation
        request.admit()
        request.arguments = operation.arguments(path_values, request.scope["query_string"], request.headers)
        if self._state.stopping.is_set() and operation.action is not None:
            raise _stopping()  # before the audit log records the operation
        if operation.action is not None and not operation.scope:
            request.allow(operation.action, request.arguments.get("topic"))
        try:
            answer = await operation.handler(request)
        except Exception as error:
            request.caller.failed(error)
            if isinstance(error, JjqError) and (redacted := request.caller.redact(error)) is not error:
                raise redacted from None
            raise
        if answer is None:
            return Response(status_code=204)
        return Json(answer) if isinstance(answer, (dict, list)) else answer

    def _error_response(self, error: Exception, scope: Scope) -> Response:
        status = status_of(error)
        body = body_of(error, self._state.store)
        if status >= 500 and isinstance(error, JjqError):
            log.warning("%s %s: %s", scope["method"], scope["path"], error)
        headers = {"cache-control": "no-store"}
        if status == 401:
            headers["www-authenticate"] = 'Bearer realm="jjq"'
        elif status == 405 and isinstance(error, JjqError):
            headers["allow"] = str(error.details["allow"])
        elif isinstance(error, TooManyRequests) and error.retryable:
            headers["retry-after"] = str(max(1, round(error.retry_after)))
        elif status == 503 and body["retryable"]:
            headers["retry-after"] = "1"
        if status in (408, 413):
            headers["connection"] = "close"  # the rest of the body is not read
        text = json.dumps(body, ensure_ascii=False, default=str)
        return Response(text.encode("utf-8", "backslashreplace"), status, headers, "application/json")


def _stopping() -> RequestError:
    return RequestError("the broker is stopping; try again in a moment", "stopping")


def _interrupted(method: str) -> RequestError:
    """For a request that outlasted the shutdown grace period. Its worker thread may still complete it."""
    if method in ("GET", "HEAD"):
        return _stopping()
    message = "the broker stopped during this request; check whether it took effect before repeating it"
    return RequestError(message, "stopping", outcome="unknown")
