"""The part of a TCP server that no protocol changes: an event loop in its own thread, and the limit on connections."""

import asyncio
import contextlib
import logging
import socket
import ssl
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from typing import Any, Protocol

from jjq.server.auth.certificates import reload_certificates, tls_context
from jjq.server.settings import ServerSettings
from jjq.server.workers import Workers, new_loop
from jjq.system import notification

_WORKERS = 64  # threads for each kind of call to the store; waiting clients do not occupy one
_BACKLOG = 1024


class TcpConnection(Protocol):
    transport: asyncio.Transport

    def stop(self) -> None:
        """Close after answering what has been received."""


class TcpSession(Protocol):
    is_established: bool  # the client has completed every required handshake


class TcpServer[Connection: TcpConnection, Session: TcpSession](ABC):
    """Accepts and limits connections. It cannot be restarted. `on_exit` is called if it exits unexpectedly."""

    def __init__(self, name: str, port: int, settings: ServerSettings, on_exit: Callable[[], object]) -> None:
        self._name = name
        self.port = port
        self._settings = settings
        self._on_exit = on_exit
        self._sessions: dict[Connection, Session] = {}  # oldest first
        self._tasks: set[asyncio.Task[None]] = set()
        self._grace: Future[float] = Future()  # set by `stop`
        self._loop: Future[asyncio.AbstractEventLoop] = Future()  # set once it accepts connections
        self._tls: ssl.SSLContext | None = None
        self._listeners = contextlib.ExitStack()
        self._thread: threading.Thread | None = None

    @abstractmethod
    def _new_connection(self, tls: ssl.SSLContext | None) -> asyncio.Protocol:
        """Create a connection, which calls `_on_connected` once it has its transport."""

    @abstractmethod
    def _begin_session(
        self, connection: Connection, peer: tuple[str, int]
    ) -> tuple[Session, Coroutine[Any, Any, None]]:
        """The session of an admitted connection, and the coroutine that serves it."""

    @abstractmethod
    def _encode_refusal(self, reason: str) -> bytes:
        """Return the bytes that a client is sent before its connection is refused."""

    def start(self) -> int:
        """Serve and return the port. Raises OSError if it cannot listen, or InvalidArgument for a bad certificate."""
        self._tls = tls_context(self._settings)
        listener = self._listen(self.port)
        self.port = int(listener.getsockname()[1])
        name = f"jjq-{self._name}"
        self._thread = threading.Thread(target=self._run, args=(listener,), name=name, daemon=True)
        self._thread.start()
        return self.port

    def _listen(self, port: int) -> socket.socket:
        address = self._settings.host, port
        family = socket.getaddrinfo(*address, type=socket.SOCK_STREAM)[0][0]
        return socket.create_server(address, family=family, backlog=_BACKLOG)

    def _add_listener(self, listener: socket.socket) -> None:
        """Also serve the clients of another socket, until the server stops. Call it after `start`."""
        asyncio.run_coroutine_threadsafe(self._accept_from(listener), self._loop.result()).result()

    def stop(self, grace: float) -> None:
        """Give received requests `grace` seconds to finish."""
        thread = self._thread
        self._thread = None
        if thread is not None:
            self._grace.set_result(grace)
            thread.join()

    @property
    def session_count(self) -> int:
        return len(self._sessions)

    def sessions(self) -> list[Session]:
        """Return the connected clients. Thread-safe."""
        return list(self._sessions.copy().values())

    def _run(self, listener: socket.socket) -> None:
        try:
            with listener, asyncio.Runner(loop_factory=new_loop) as runner:
                runner.run(self._serve(listener))
        except Exception:
            logging.getLogger(f"jjq.server.{self._name}").exception("the %s server ended", self._name)
            self._loop.cancel()  # ends any wait for it
            self._on_exit()

    async def _accept_from(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        server = await loop.create_server(lambda: self._new_connection(self._tls), sock=listener, backlog=_BACKLOG)
        self._listeners.callback(server.close)

    async def _serve(self, listener: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(Workers(_WORKERS, f"jjq-{self._name}-call"))
        await self._accept_from(listener)
        with self._listeners, contextlib.ExitStack() as cleanup:
            cleanup.enter_context(notification.read_in(loop))
            if self._tls is not None:
                cleanup.callback(asyncio.create_task(reload_certificates(self._tls, self._settings)).cancel)
            self._loop.set_result(loop)
            grace = await asyncio.wrap_future(self._grace)
        for connection in self._sessions:
            connection.stop()
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=grace)

    def _on_connected(self, connection: Connection) -> None:
        transport = connection.transport
        limit = self._settings.max_connections
        peer = transport.get_extra_info("peername")
        if peer is None or self._grace.done():
            transport.abort()
            return
        if len(self._sessions) >= limit and not self._evict():
            transport.write(self._encode_refusal(f"the broker has reached max_connections ({limit:,})"))
            transport.close()
            return
        transport.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._sessions[connection], handler = self._begin_session(connection, peer[:2])
        task = asyncio.create_task(handler)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        task.add_done_callback(lambda _: self._sessions.pop(connection, None))

    def _evict(self) -> bool:
        """Close the oldest connection that is still in its handshake, so that idle sockets cannot lock clients out."""
        oldest_client = next((client for client, session in self._sessions.items() if not session.is_established), None)
        if oldest_client is not None:
            del self._sessions[oldest_client]
            oldest_client.transport.abort()
        return oldest_client is not None


async def start_tls(
    transport: asyncio.Transport, protocol: asyncio.Protocol, context: ssl.SSLContext, received: bytes, timeout_s: float
) -> asyncio.Transport | None:
    """Perform the server's TLS handshake on a paused transport, and return the TLS transport.

    `received` has the handshake bytes that were already read from the socket. They are replayed to the TLS layer.
    """
    loop = asyncio.get_running_loop()

    def replay(rest: bytes) -> None:
        while rest and not transport.is_closing():
            tls: Any = transport.get_protocol()
            size = min(len(rest), len(buffer := tls.get_buffer(len(rest))))
            buffer[:size], rest = rest[:size], rest[size:]
            tls.buffer_updated(size)

    async def replay_after_start() -> None:
        loop.call_soon(replay, received)

    # Tasks and callbacks run in order. `replay` therefore runs after `loop.start_tls` has set up the TLS protocol, and
    # before the loop reads the socket again.
    handshake = loop.start_tls(transport, protocol, context, server_side=True, ssl_handshake_timeout=timeout_s)
    return (await asyncio.gather(handshake, replay_after_start()))[0]
