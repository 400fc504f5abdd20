"""An in-process HTTP server on a free port, and a client for server-sent events."""

import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx

import jjq
from jjq.server.auth.guard import Guard
from jjq.server.http.server import HttpServer
from jjq.server.operations.shared_tokens import SharedTokens
from jjq.server.settings import ServerSettings

WAIT_TIMEOUT_S = 60.0  # guards against hangs; speed is not under test
SSL_CONTEXT = httpx.create_ssl_context()  # shared, because each client would load the CA bundle again


@dataclass
class RunningServer:
    """A running HTTP server with its store and a client."""

    http: HttpServer
    store: jjq.Store
    settings: ServerSettings
    port: int
    client: httpx.Client

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    def json(self, method: str, path: str, *, status: int = 200, **options: Any) -> Any:
        """Send a request, assert its status and return the JSON body, or None if it is empty."""
        answer = self.client.request(method, path, **options)
        assert answer.status_code == status, f"{method} {path} -> {answer.status_code} {answer.text}"
        return answer.json() if answer.content else None

    def code(self, method: str, path: str, **options: Any) -> tuple[int, str]:
        """Return the status and code of an error response, which must be well-formed and reveal no path or traceback."""
        answer = self.client.request(method, path, **options)
        body = answer.json()
        assert answer.status_code >= 400, answer.text
        assert isinstance(body["message"], str)
        assert isinstance(body["retryable"], bool)
        assert str(self.store.path) not in answer.text
        assert "Traceback" not in answer.text
        return answer.status_code, body["code"]

    def event(self, kind: str, body: bytes | str, **parameters: str) -> str:
        """Posts an event; returns its id."""
        found = self.json("POST", "/api/events", params={"type": kind, **parameters}, content=body)
        assert set(found) == {"id"}
        return str(found["id"])

    @contextlib.contextmanager
    def stream(self, path: str, **options: Any) -> Iterator[Events]:
        with self.client.stream("GET", path, **options) as answer:
            if answer.status_code != 200:
                answer.read()
                raise AssertionError(f"{answer.status_code} {answer.text}")
            assert answer.headers["content-type"].startswith("text/event-stream")
            yield Events(answer)


@dataclass
class Event:
    """An event as EventSource dispatches it. `fields` lists the block's (name, value) pairs in order."""

    id: str
    type: str
    data: str
    fields: list[tuple[str, str]]


@dataclass
class Events:
    """Event stream parser that follows https://html.spec.whatwg.org/multipage/server-sent-events.html"""

    answer: httpx.Response
    comments: list[str] = field(default_factory=list)
    last_id: str = ""

    def __post_init__(self) -> None:
        self._lines = _lines(self.answer.iter_bytes())
        self.opening = dict(self.block())  # sent as soon as the stream starts
        self.last_id = self.opening.get("id", "")

    def block(self) -> list[tuple[str, str]]:
        """The fields up to the next empty line; StopIteration at the end of the stream."""
        fields = []
        while line := next(self._lines):
            if line.startswith(":"):
                self.comments.append(line[1:].removeprefix(" "))
                continue
            name, _, value = line.partition(":")
            fields.append((name, value.removeprefix(" ")))
        return fields

    def next(self) -> Event:
        """The next event that is dispatched."""
        while True:
            fields = self.block()
            data, kind = [], ""
            for name, value in fields:
                if name == "data":
                    data.append(value)
                elif name == "event":
                    kind = value
                elif name == "id" and "\0" not in value:
                    self.last_id = value
            if data:
                return Event(self.last_id, kind or "message", "\n".join(data), fields)

    def take(self, count: int) -> list[Event]:
        return [self.next() for _ in range(count)]


def _lines(pieces: Iterator[bytes]) -> Iterator[str]:
    """Split a stream at CR LF, LF or CR only, as the standard requires."""
    rest = b""
    for piece in pieces:
        rest += piece
        held, rest = (rest[:-1], rest[-1:]) if rest.endswith(b"\r") else (rest, b"")  # an LF may follow
        *whole, tail = held.replace(b"\r\n", b"\n").replace(b"\r", b"\n").split(b"\n")
        rest = tail + rest
        for line in whole:
            yield line.decode()


@contextlib.contextmanager
def http_serving(
    path: Path | str, *, options: dict[str, Any] | None = None, headers: dict[str, str] | None = None, **settings: Any
) -> Iterator[RunningServer]:
    """Serve the store at `path` over HTTP. `options` are passed to `jjq.open`."""
    chosen = ServerSettings(store=path, flight=False, http_port=0, **settings)
    with jjq.open(path, maintenance=False, **(options or {})) as store:
        tokens = SharedTokens(store) if str(path).startswith("postgres") else None
        http = HttpServer(store, chosen, Guard(chosen, tokens))
        port = http.start()
        try:
            url = f"http://127.0.0.1:{port}"
            with httpx.Client(base_url=url, timeout=WAIT_TIMEOUT_S, headers=headers, verify=SSL_CONTEXT) as client:
                yield RunningServer(http, store, chosen, port, client)
        finally:
            http.stop(5.0)


HttpServerFactory = Callable[..., RunningServer]
