"""The request object that handlers receive: authentication, body reading and JSON responses."""

import asyncio
import contextlib
import functools
import gzip
import io
import ipaddress
import socket
import time
import zlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, MutableMapping
from typing import Any
from urllib.parse import SplitResult, parse_qsl, urlsplit

from starlette.requests import cookie_parser
from starlette.responses import Response

from jjq.access.by_name import by_name
from jjq.api.topic import Topic
from jjq.base.checks import reject_duplicate_keys, short_repr
from jjq.server.auth.guard import Caller
from jjq.server.http import tickets
from jjq.server.http.bodies import Body, check_body, parse_json
from jjq.server.http.errors import RequestError
from jjq.server.http.parameters import CONTENT_ENCODING, TICKET
from jjq.server.http.routing import JSON, Operation
from jjq.server.http.state import HttpState
from jjq.server.memory import CHECK_S, TOO_SLOW
from jjq.server.operations.internals import DamageReports, describe_existing
from jjq.server.operations.json_memory import parsing_bytes
from jjq.server.operations.json_rows import encode_json
from jjq.server.operations.limits import check_limit
from jjq.server.operations.redaction import without_paths
from jjq.server.workers import LARGE_WRITE_BYTES, WorkKind, work_kind

type Scope = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[MutableMapping[str, Any]]]
type Send = Callable[[MutableMapping[str, Any]], Awaitable[None]]

_BODY_PAUSE_S = 30.0  # longest pause within a body
_DOCUMENT_BYTES = 8 << 20  # for JSON other than records, which can grow thirtyfold when parsed
_SMALL_BYTES = 64 << 10  # smaller bodies parse faster in the event loop than in a thread
_GZIP_CHUNK_BYTES = 256 << 10
_MAX_HOSTS = 100
_EMPTY_BODIES = (b"", b"{}")
_SAFE_METHODS = frozenset(("GET", "HEAD", "OPTIONS"))


class ClientGone(Exception):
    """The client disconnected before the response."""


class Request:
    """A routed request. `arguments` holds its parsed parameters."""

    def __init__(self, state: HttpState, operation: Operation, scope: Scope, receive: Receive, send: Send) -> None:
        self.state = state
        self.store = state.store
        self.operation = operation
        self.scope = scope
        self.receive = receive
        self.send = send
        self.headers: Mapping[str, str] = _decode_headers(scope)
        self.arguments: dict[str, Any] = {}
        self.caller = Caller("nobody")
        self.resources = contextlib.ExitStack()  # released when the handler returns
        self.memory = self.resources.enter_context(state.guard.memory.new_reservation())
        self.omitted_base_rows = 0  # reported in a response header
        self._ticket: str | None = None

    def admit(self) -> None:
        """Authenticate the caller and reject cross-site requests."""
        if TICKET in self.operation.parameters and self._admit_ticket():
            return
        token = self.token()
        self._check_origin()
        if self.operation.action is not None and (token is None or not self.state.guard.needs_tokens):
            self._check_host()
        if self.operation.action is not None:
            self.caller = self.state.guard.caller(token)

    def _admit_ticket(self) -> bool:
        """Authenticate the caller by the ticket in the URL. Return False if there is no ticket, or none is needed."""
        query = self.scope["query_string"].decode("latin-1")
        ticket = dict(parse_qsl(query)).get(TICKET.name)
        if ticket is None or not self.state.guard.needs_tokens:
            return False
        path = self.scope["raw_path"].decode("latin-1").partition("?")[0]
        self.caller = tickets.authenticate(self.state.guard, ticket, path, query)
        self._ticket = ticket
        return True

    def check_ticket(self) -> None:
        """Raise Unauthorized if the request was admitted by a ticket that has expired since."""
        if self._ticket is not None:
            tickets.check_unexpired(self.state.guard, self._ticket)

    @property
    def cookies(self) -> dict[str, str]:
        """The request's cookies. Parsing is lenient, because other programs on the host may set any cookie."""
        return cookie_parser(self.headers.get("cookie", ""))

    def token(self) -> str | None:
        """Return the token from the Authorization header or the session cookie."""
        authorization = self.headers.get("authorization")
        if authorization is not None:
            scheme, _, token = authorization.partition(" ")
            if scheme.lower() != "bearer" or not token.strip():
                raise RequestError("Authorization must be `Bearer TOKEN`")
            return token.strip()
        if "cookie" not in self.headers:
            return None
        return self.cookies.get(self.state.cookie_name) or None

    def _check_origin(self) -> None:
        """Refuse a request that could change data if a browser sent it from a site that is not allowed."""
        if self.scope["method"] in _SAFE_METHODS:
            return
        origin = self.headers.get("origin")
        allowed_origins = self.state.settings.origins
        if origin is not None:
            host = self.headers.get("host", "").lower()
            if origin not in allowed_origins and (not host or _split_url(origin).netloc.lower() != host):
                raise RequestError(
                    "cross-origin request refused; add the site to the setting `origins`", "wrong_origin"
                )
        elif self.headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
            raise RequestError("cross-site request refused", "wrong_origin")

    def _check_host(self) -> None:
        """Prevent DNS rebinding: unless a token is checked, Host must be a name that an attacker cannot control."""
        host = self.headers.get("host", "")
        accepted_hosts = self.state.accepted_hosts
        if host in accepted_hosts:
            return
        # Browsers always send Host, so a request without one is safe.
        if host and not self._is_own_host(_split_url(f"//{host}").hostname or "?"):
            raise RequestError(
                "unrecognized Host header; use the broker's IP address, require tokens, or add the name to `origins`",
                "wrong_host",
            )
        if len(accepted_hosts) < _MAX_HOSTS:
            accepted_hosts.add(host)

    def _is_own_host(self, name: str) -> bool:
        settings = self.state.settings
        own_names = {settings.host.lower(), socket.gethostname().lower(), "localhost"}
        own_names |= {_split_url(origin).hostname or "localhost" for origin in settings.origins}
        if name in own_names or name.endswith(".localhost"):
            return True
        try:
            ipaddress.ip_address(name)
        except ValueError:
            return False
        return True

    def authorize(self, action: str, topic: str | None) -> None:
        self.caller.authorize(action, topic)

    def can_read(self, topic: str) -> bool:
        return self.caller.can("read", topic)

    def topic(self) -> Topic:
        """Open the topic named by the `topic` parameter. Blocks."""
        return self.store.topic(self.arguments["topic"])

    async def read_topic[Result](self, read: Callable[[Topic], Result]) -> Result:
        """Call `read` with the request's topic in a thread, and again if a correction replaces the topic meanwhile."""
        name = self.arguments["topic"]

        def read_current() -> Result:
            return by_name(lambda _: self.topic(), lambda find: read(find(name).stay()))

        return await self.run(read_current)

    def visible_damage(self, damaged: DamageReports) -> DamageReports:
        return [damage | {"error": without_paths(damage["error"], self.store.location)} for damage in damaged]

    def listing(self, key: str, entries: Iterable[Any], describe: Callable[[Any], Any]) -> dict[str, Any]:
        """Describe entries under `key`, skipping deleted ones and reporting damaged ones separately."""
        damaged: DamageReports = []
        return {key: describe_existing(entries, describe, damaged), "damaged": self.visible_damage(damaged)}

    def topic_filter(self) -> str | None:
        """Return the optional `topic` parameter of a listing, after checking read permission."""
        topic: str | None = self.arguments["topic"]
        if topic is not None:
            self.authorize("read", topic)
        return topic

    @property
    def host_name(self) -> str | None:
        """The Host header without its port."""
        return _split_url(f"//{self.headers.get('host', '')}").hostname

    @property
    def media_type(self) -> str:
        """The body's media type in lower case, without parameters."""
        return self.headers.get("content-type", "").partition(";")[0].strip().lower()

    def accepts(self, kind: str) -> bool:
        """Whether the Accept header names this media type."""
        return any(term.partition(";")[0].strip().lower() == kind for term in self.headers.get("accept", "").split(","))

    async def body(self, max_bytes: int | None = None) -> bytes:
        """Read the entire body. Raises RequestError if it is too large or stalls.

        If the route has the parameter `CONTENT_ENCODING`, the body may be compressed. The limit applies to both sizes.
        """
        limit = self.state.settings.max_request_bytes if max_bytes is None else max_bytes
        is_compressed = self._content_encoding in ("gzip", "x-gzip") and CONTENT_ENCODING in self.operation.parameters
        if not is_compressed:
            return await self._collect(self.chunks(limit))
        compressed_body = await self._collect(self._received_chunks(limit))
        return await self._collect(self._decompressed_chunks(compressed_body, limit))

    async def _collect(self, chunks: AsyncIterator[bytes]) -> bytes:
        collected_chunks = []
        async for chunk in chunks:
            collected_chunks.append(chunk)
            await self.use_memory(len(chunk))
        return b"".join(collected_chunks)

    async def _decompressed_chunks(self, data: bytes, limit: int) -> AsyncIterator[bytes]:
        """Decompress gzip a chunk at a time, so that a small body cannot expand far beyond the limit."""
        size = 0
        with gzip.GzipFile(fileobj=io.BytesIO(data)) as file:
            while chunk := await self.run(_read_gzip_chunk, file):
                size += len(chunk)
                if size > limit:
                    raise decompressed_too_large_error(limit)
                yield chunk

    @property
    def _content_encoding(self) -> str:
        return self.headers.get("content-encoding", "identity").strip().lower()

    async def use_memory(self, size: int) -> None:
        """Charge the request for more bytes, and wait if the broker has none to spare."""
        self.memory.grow(size)
        _classify_write(self.memory.size)
        await self.memory.admit_async()

    async def use_parsing_memory(self, size: int) -> None:
        """Wait until the body may be parsed into this many bytes. Call it once, after reading the whole body."""
        if size:
            await self.state.parsing_budget.acquire(size)
            self.resources.callback(self.state.parsing_budget.release, size)

    def chunks(self, limit: int) -> AsyncIterator[bytes]:
        """Iterate over an uncompressed body as it arrives."""
        if self._content_encoding != "identity":
            alternative = ", or use gzip" if CONTENT_ENCODING in self.operation.parameters else ""
            raise RequestError(
                f"this route does not support the Content-Encoding {short_repr(self._content_encoding)}; "
                f"send the body uncompressed and omit that header{alternative}",
                "unsupported_media_type",
            )
        return self._received_chunks(limit)

    async def _received_chunks(self, limit: int) -> AsyncIterator[bytes]:
        if self.headers.get("transfer-encoding", "chunked").strip().lower() != "chunked":
            raise RequestError("unsupported Transfer-Encoding; use chunked alone, or Content-Length")
        if self.scope["http_version"] == "1.0" and not self._declares_body():
            # Such a client may end its body by closing the connection, which the parser reports as an empty body.
            raise RequestError("an HTTP/1.0 request needs a Content-Length header, even for an empty body")
        length = self.headers.get("content-length", "")
        if length.isdecimal() and int(length) > limit:
            raise _too_large_error(limit)
        size = 0
        has_more = True
        while has_more:
            message = await self._receive_body()
            if message["type"] == "http.disconnect":
                raise ClientGone
            chunk: bytes = message.get("body", b"")
            has_more = message.get("more_body", False)
            size += len(chunk)
            if size > limit:
                raise _too_large_error(limit)
            _classify_write(size)
            yield chunk

    async def _receive_body(self) -> MutableMapping[str, Any]:
        deadline = time.monotonic() + _BODY_PAUSE_S
        while not self.memory.is_overdue:
            if (remaining_s := deadline - time.monotonic()) <= 0:
                raise RequestError("timed out reading the body", "request_timeout")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(min(remaining_s, CHECK_S)):
                    return await self.receive()
        raise RequestError(f"{TOO_SLOW}; send it again", "request_timeout")

    def _declares_body(self) -> bool:
        return "content-length" in self.headers or "transfer-encoding" in self.headers

    async def json_body(self, max_bytes: int | None = None) -> Any:
        """Read a JSON body and validate it against the route's model."""
        self._check_json_media_type()
        return await self._parse_document(await self._read_document(max_bytes))

    async def optional_json_body(self) -> Any:
        """Like `json_body`, but an empty body or `{}` may have any media type, as curl's `-d` gives it."""
        data = await self._read_document()
        if data.strip() in _EMPTY_BODIES:
            return {}
        self._check_json_media_type()
        return await self._parse_document(data)

    async def refuse_body(self) -> None:
        """Raise RequestError if the request has a body other than `{}`. It could be meant to limit the operation."""
        if not self._declares_body() or (await self.body(_SMALL_BYTES)).strip() in _EMPTY_BODIES:
            return
        names = [parameter.name for parameter in self.operation.parameters if parameter.where == "query"]
        advice = f", and put its parameters ({', '.join(names)}) in the URL" if names else ""
        raise RequestError(f"{self.operation.method} {self.operation.path} takes no body; send none{advice}")

    def _check_json_media_type(self) -> None:
        if self.media_type not in ("", JSON):
            raise RequestError(
                f"the Content-Type header must be {JSON}, not {self.media_type}", "unsupported_media_type"
            )

    async def _read_document(self, max_bytes: int | None = None) -> bytes:
        """Read a body that may be absent, within the size limit for JSON."""
        limit = min(max_bytes or _DOCUMENT_BYTES, self.state.settings.max_request_bytes)
        return await self.body(limit) if self.media_type or self._declares_body() else b""

    async def _parse_document(self, data: bytes) -> Any:
        model = self.operation.model
        if len(data) <= _SMALL_BYTES:
            return _parse_body(data, model)
        await self.use_parsing_memory(await self.run(parsing_bytes, data))
        return await self.run(_parse_body, data, model)

    async def json_response(self, content: Any) -> Json:
        """Encode a potentially large response in a thread."""
        return await self.run(Json, content)

    async def run[Result](self, call: Callable[..., Result], *arguments: Any, **keywords: Any) -> Result:
        """Run a blocking call in a worker thread."""
        loop = asyncio.get_running_loop()
        return await loop.run_in_executor(self.state.executor, functools.partial(call, *arguments, **keywords))

    def check_record_size(self, size: int) -> None:
        check_limit("the record", size, self.state.settings.max_record_bytes, "max_record_bytes")

    def admit_record(self, size: int) -> None:
        """Check one record against the size and rate limits."""
        self.check_record_size(size)
        self.caller.charge_rate_limit(1, size)

    async def wait_until_gone(self) -> None:
        """Wait until the client disconnects or the broker stops."""
        shutdown = asyncio.ensure_future(self.state.stopping.wait())
        disconnect = asyncio.ensure_future(self.wait_for_disconnect())
        try:
            await asyncio.wait((shutdown, disconnect), return_when=asyncio.FIRST_COMPLETED)
        finally:
            shutdown.cancel()
            disconnect.cancel()

    async def wait_for_disconnect(self) -> None:
        """Wait until the client disconnects. Discards any unread body."""
        while (await self.receive())["type"] != "http.disconnect":
            pass


def _classify_write(size: int) -> None:
    if size > LARGE_WRITE_BYTES and work_kind.get() is WorkKind.WRITE:
        work_kind.set(WorkKind.LARGE_WRITE)


def _parse_body(data: bytes, model: type[Body]) -> Any:
    document = parse_json(data, reject_duplicate_keys) if data.strip() else {}  # curl sends no body by default
    check_body(document, model)
    return document


def _split_url(url: str) -> SplitResult:
    """Split a URL. An invalid one has no host."""
    try:
        return urlsplit(url)
    except ValueError:
        return urlsplit("")


def _read_gzip_chunk(file: gzip.GzipFile) -> bytes:
    try:
        return file.read(_GZIP_CHUNK_BYTES)
    except (gzip.BadGzipFile, EOFError, zlib.error) as error:
        raise RequestError(
            f"the body is not valid gzip: {error}; send all of the compressed data, or omit Content-Encoding"
        ) from error


def decompressed_too_large_error(limit: int) -> RequestError:
    return RequestError(f"the decompressed body exceeds the limit of {limit:,} bytes", "request_too_large")


def _too_large_error(limit: int) -> RequestError:
    return RequestError(f"the body exceeds the limit of {limit:,} bytes", "request_too_large")


def _decode_headers(scope: Scope) -> dict[str, str]:
    """Return headers by lower-case name. Repeated list headers and cookies are joined; otherwise the last wins."""
    headers: dict[str, str] = {}
    for raw_name, raw_value in scope["headers"]:
        name = raw_name.decode("latin-1")
        value = raw_value.decode("latin-1")
        if name in ("accept", "content-encoding", "transfer-encoding") and name in headers:
            value = f"{headers[name]},{value}"
        headers[name] = f"{headers[name]}; {value}" if name == "cookie" and name in headers else value
    return headers


class Json(Response):
    """A JSON response whose record values are converted by `jsonable`."""

    media_type = JSON

    def __init__(self, content: Any, status_code: int = 200, headers: Mapping[str, str] | None = None) -> None:
        super().__init__(content, status_code, {"cache-control": "no-store", **(headers or {})})

    def render(self, content: Any) -> bytes:
        return encode_json(content)
