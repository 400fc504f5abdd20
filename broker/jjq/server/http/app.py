"""The ASGI application: routes and authorizes a request, calls its handler, and encodes the result or error."""

import asyncio
import json
import logging
import pkgutil
import time
from typing import Any

from starlette.responses import Response
from starlette.routing import compile_path

from jjq.errors import JjqError, TooManyRequests
from jjq.server.http.errors import RequestError, error_body, status_of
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
from jjq.server.http.routing import Operation, decode_path_segment
from jjq.server.http.state import HttpState
from jjq.server.protocols import PROTOCOLS
from jjq.server.workers import WorkKind, work_kind

log = logging.getLogger("jjq.server.http")

# Routes are tried in this order, so the busiest come first.
ROUTE_MODULES = (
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
_SECURITY_HEADERS = [
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"no-referrer"),
    (b"cross-origin-resource-policy", b"same-origin"),
    (b"content-security-policy", b"default-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'"),
]

_OMITTED_ROWS_HEADER = b"jjq-omitted-base-rows"

_WORK_BY_ACTION: dict[str | None, WorkKind] = {
    **dict.fromkeys(("push", "commit"), WorkKind.WRITE),
    **dict.fromkeys(("read", "subscriber.use", "channel.use"), WorkKind.READ),
}

_PREFLIGHT_HEADERS = {
    "access-control-allow-methods": "GET, POST, PUT, PATCH, DELETE",
    "access-control-allow-headers": "authorization, content-type, accept, last-event-id",
    "access-control-max-age": "600",
}


def all_operations() -> list[Operation]:
    tables = [module.table for module in ROUTE_MODULES]
    tables += [pkgutil.resolve_name(path) for protocol in PROTOCOLS for path in protocol.http_routes]
    return [*table.operations for table in tables]


class App:
    def __init__(self, state: HttpState) -> None:
        self._state = state
        self._routes = [(compile_path(route.path)[0], route) for route in state.operations]
        self._fixed_routes = {(route.method, route.path): route for route in state.operations if "{" not in route.path}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "http":
            return
        started_at = time.perf_counter()
        sent_statuses: list[int] = []
        cors = self._cors_headers(scope)
        extra_headers = [*_SECURITY_HEADERS, *cors]

        async def send_response(message: Any) -> None:
            if message["type"] == "http.response.start":
                sent_statuses.append(message["status"])
                message["headers"] = [*message.get("headers", ()), *extra_headers]
            await send(message)

        if cors and scope["method"] == "OPTIONS":
            await Response(status_code=204, headers=_PREFLIGHT_HEADERS)(scope, receive, send_response)
            return

        counters = self._state.counters
        operation_id = "none"
        try:
            try:
                operation, path_values = self._find_route(scope)
                operation_id = operation.id
            finally:
                counters.begin(operation_id)
            request = Request(self._state, operation, scope, receive, send_response)
            work_kind.set(_WORK_BY_ACTION.get(operation.action, WorkKind.OTHER))
            with request.resources:
                response = await self._run_handler(request, path_values)
            if rows := request.omitted_base_rows:
                extra_headers += [
                    (_OMITTED_ROWS_HEADER, b"%d" % rows),
                    (b"access-control-expose-headers", _OMITTED_ROWS_HEADER),
                ]
            await response(scope, receive, send_response)
        except ClientGone:
            pass
        except asyncio.CancelledError:
            if sent_statuses or not self._state.stopping.is_set():
                raise
            await self._error_response(_interrupted_error(scope["method"]), scope)(scope, receive, send_response)
        except Exception as error:
            if sent_statuses:  # the response has started, so the connection must be dropped
                log.exception("%s failed after its response had started", operation_id)
                raise
            await self._error_response(error, scope)(scope, receive, send_response)
        finally:
            # As in nginx, status 499 counts a request that ended before a response was sent.
            counters.end(
                operation_id, str(sent_statuses[0] if sent_statuses else 499), time.perf_counter() - started_at
            )

    def _cors_headers(self, scope: Scope) -> list[tuple[bytes, bytes]]:
        """Return CORS headers if the request comes from an allowed origin."""
        allowed_origins = self._state.settings.origins
        if not allowed_origins:
            return []
        origin = next((value for name, value in scope["headers"] if name == b"origin"), b"")
        if origin.decode("latin-1") not in allowed_origins:
            return []
        return [(b"access-control-allow-origin", origin), (b"vary", b"Origin")]

    def _find_route(self, scope: Scope) -> tuple[Operation, dict[str, str]]:
        method = "GET" if scope["method"] == "HEAD" else scope["method"]
        # Match the undecoded path, so that an encoded slash in a name does not separate path segments.
        path = scope["raw_path"].decode("latin-1").partition("?")[0]
        exact_match = self._fixed_routes.get((method, path))
        if exact_match is not None:
            return exact_match, {}
        other_methods: list[str] = []
        for pattern, operation in self._routes:
            if match := pattern.match(path):
                if operation.method == method:
                    return operation, {name: decode_path_segment(text) for name, text in match.groupdict().items()}
                other_methods.append(operation.method)
        if other_methods:
            methods = ", ".join(sorted(set(other_methods)))
            raise RequestError(f"this path supports only {methods}", "method_not_allowed", allow=methods)
        raise RequestError("unknown path; see /docs for all routes", "path_not_found")

    async def _run_handler(self, request: Request, path_values: dict[str, str]) -> Any:
        """Authenticate and authorize a request, call its handler, and return an ASGI response.

        The handler of a route with a `scope` checks permissions itself.
        """
        operation = request.operation
        request.admit()
        request.arguments = operation.arguments(path_values, request.scope["query_string"], request.headers)
        if self._state.stopping.is_set() and operation.action is not None:
            raise _stopping_error()  # before the audit log records the operation
        if operation.action is not None and not operation.scope:
            request.authorize(operation.action, request.arguments.get("topic"))
        try:
            if operation.refuses_body:
                await request.refuse_body()
            answer = await operation.handler(request)
        except Exception as error:
            request.caller.audit_failure(error)
            if isinstance(error, JjqError) and (redacted_error := request.caller.redact(error)) is not error:
                raise redacted_error from None
            raise
        if answer is None:
            return Response(status_code=204)
        return Json(answer) if isinstance(answer, (dict, list)) else answer

    def _error_response(self, error: Exception, scope: Scope) -> Response:
        status = status_of(error)
        body = error_body(error, self._state.store)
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


def _stopping_error() -> RequestError:
    return RequestError("the broker is stopping; try again in a moment", "stopping")


def _interrupted_error(method: str) -> RequestError:
    """Return the error for a request that outlasted the shutdown grace period.

    Its worker thread may still complete it.
    """
    if method in ("GET", "HEAD"):
        return _stopping_error()
    message = "the broker stopped during this request; check whether it took effect before repeating it"
    return RequestError(message, "stopping", outcome="unknown")
