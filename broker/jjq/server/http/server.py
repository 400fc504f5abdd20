"""The HTTP server: uvicorn on one event loop in its own thread."""

import asyncio
import contextlib
import functools
import logging
import socket
import ssl
import threading
from collections.abc import Callable, Mapping

import uvicorn

from jjq.server.auth.certificates import reload_certificates, tls_context
from jjq.server.auth.guard import Guard
from jjq.server.counters import HttpCounters
from jjq.server.http.app import App, all_operations
from jjq.server.http.protocol import HttpConnection
from jjq.server.http.state import HttpState
from jjq.server.http.tls import accept_tls, handshake_limit
from jjq.server.protocols import ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.server.workers import Workers, new_loop
from jjq.store import Store
from jjq.system import platform

_WORKER_THREADS = 24  # worker threads for each kind of call; waiting clients do not occupy one
_BACKLOG = 1024
_KEEP_ALIVE_S = 75
_UNSENT_BYTES = 128 << 10
# A Python that was built with old headers, as conda-forge's is, lacks the name although Linux has the option.
_TCP_NOTSENT_LOWAT: int | None = 25 if platform.LINUX else getattr(socket, "TCP_NOTSENT_LOWAT", None)

log = logging.getLogger("jjq.server.http")


class HttpServer:
    """Serves a store over HTTP. It cannot be restarted."""

    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        on_exit: Callable[[], object] = lambda: None,
        peers: Mapping[str, ProtocolServer] | None = None,
    ) -> None:
        """Prepare the server, which does not listen until `start` is called.

        `on_exit` is called if the server exits unexpectedly. `peers` are the other protocols' servers, whose statistics
        this server reports.
        """
        self._peers = peers or {}
        self.requests = HttpCounters()
        self.session_count = 0
        self._store = store
        self._settings = settings
        self._guard = guard
        self._on_exit = on_exit
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._server: uvicorn.Server | None = None
        self._state: HttpState | None = None
        self._ready = threading.Event()
        self._failure: BaseException | None = None
        self._stopping = False
        self._tls_tasks: list[asyncio.Future[None]] = []  # TLS accept and certificate reload tasks

    def start(self) -> int:
        """Serve and return the port. Raises OSError if it cannot listen, or InvalidArgument for a bad certificate."""
        context = tls_context(self._settings)
        listener = self._bind()
        port = int(listener.getsockname()[1])
        self._thread = threading.Thread(target=self._run, args=(listener, context), name="jjq-http", daemon=True)
        self._thread.start()
        self._ready.wait()
        if self._failure is not None:
            self._thread.join()
            raise self._failure
        return port

    def stop(self, grace: float) -> None:
        """Tell streaming clients to reconnect, and give running requests `grace` seconds."""
        thread = self._thread
        server = self._server
        loop = self._loop
        state = self._state
        if thread is None or server is None or loop is None or state is None:
            return
        self._thread = None
        self._stopping = True
        # uvicorn takes whole seconds, and 0 would allow no time at all.
        server.config.timeout_graceful_shutdown = max(1, round(grace))

        def begin_shutdown() -> None:
            state.stopping.set()
            server.should_exit = True
            self._cancel_tls_tasks()

        with contextlib.suppress(RuntimeError):  # the loop has already exited
            loop.call_soon_threadsafe(begin_shutdown)
        thread.join()

    def _bind(self) -> socket.socket:
        host = self._settings.host
        port = self._settings.http_port
        family = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0][0]
        listener = socket.create_server((host, port), family=family, backlog=_BACKLOG)
        if _TCP_NOTSENT_LOWAT is not None:
            # Inherited by connections. Unread output then waits in the bounded outbox, not in large kernel buffers.
            listener.setsockopt(socket.IPPROTO_TCP, _TCP_NOTSENT_LOWAT, _UNSENT_BYTES)
        return listener

    def _run(self, listener: socket.socket, context: ssl.SSLContext | None) -> None:
        """Run the event loop in this thread. A failure during startup is saved for `start` to raise."""
        try:
            with asyncio.Runner(loop_factory=new_loop) as runner:
                try:
                    runner.run(self._serve(listener, context))
                # Report an unexpected exit before the runner's cleanup, which may hang after a failure.
                finally:
                    if self._ready.is_set() and not self._stopping:
                        self._on_exit()
        except BaseException as error:
            if self._ready.is_set():
                log.exception("the HTTP server ended")
            else:
                self._failure = error
        finally:
            listener.close()
            self._ready.set()

    async def _serve(self, listener: socket.socket, context: ssl.SSLContext | None) -> None:
        loop = self._loop = asyncio.get_running_loop()
        calls = Workers(_WORKER_THREADS, "jjq-http-call")
        loop.set_default_executor(calls)
        state = self._state = HttpState(
            self._store, self._settings, self._guard, calls, all_operations(), self.requests, self._peers
        )
        # uvicorn creates connections from a class, so a subclass carries this server's limit and counters.
        connection = type(
            "Connection",
            (HttpConnection,),
            {"max_connections": self._settings.max_connections, "counters": state.counters, "lingering": set()},
        )
        config = uvicorn.Config(
            App(state),
            http=connection,
            ws="none",
            lifespan="off",
            log_config=None,
            log_level="error",
            access_log=False,
            server_header=False,
            proxy_headers=False,
            timeout_keep_alive=_KEEP_ALIVE_S,
            backlog=_BACKLOG,
        )
        server = self._server = uvicorn.Server(config)
        # With TLS, `accept_tls` accepts the connections instead of uvicorn, to limit unfinished handshakes.
        serve_task = asyncio.ensure_future(server.serve(sockets=[listener] if context is None else []))
        while not server.started and not serve_task.done():
            await asyncio.sleep(0.005)
        if context is not None:
            connect = functools.partial(connection, config=config, server_state=server.server_state, app_state={})
            limit = handshake_limit(self._settings.max_connections)
            accept_loop = accept_tls(listener, context, connect, limit, state.counters)
            self._tls_tasks = [
                asyncio.ensure_future(job) for job in (accept_loop, reload_certificates(context, self._settings))
            ]
            # The server is useless without these tasks, so it exits and lets the supervisor restart it.
            for task in self._tls_tasks:
                task.add_done_callback(lambda _: setattr(server, "should_exit", True))
        self._ready.set()
        try:
            await serve_task
        finally:
            self._cancel_tls_tasks()
            state.stopping.set()
            await asyncio.to_thread(state.batcher.close)
            await asyncio.to_thread(state.consumers.close)
            for leftover in list(server.server_state.connections):  # such as one still discarding a request body
                leftover.transport.abort()

    def _cancel_tls_tasks(self) -> None:
        for task in self._tls_tasks:
            task.cancel()
