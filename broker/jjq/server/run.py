"""The broker's life cycle: open the store, start the protocol servers, wait for a signal and stop."""

import contextlib
import errno
import functools
import gc
import logging
import os
import select
import signal
import socket
import threading
from collections.abc import Callable
from typing import Self

from jjq.base.urls import is_database_url
from jjq.errors import InvalidArgument, JjqError
from jjq.server.auth.certificates import tls_context, warn_if_expiring
from jjq.server.auth.guard import Guard
from jjq.server.children.supervisor import supervise_children
from jjq.server.membership import join_cluster
from jjq.server.open_files import is_out_of_files
from jjq.server.operations.internals import background_work, internals
from jjq.server.operations.pipes import dead_letter_routes
from jjq.server.operations.shared_tokens import SharedTokens
from jjq.server.protocols import PROTOCOLS, Protocol, ProtocolServer, enabled_protocols
from jjq.server.settings import ServerSettings
from jjq.store import Store
from jjq.system import platform

log = logging.getLogger("jjq.server")

_STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT)
_GIVE_UP = 0  # no signal has this number
_STOP_EXTRA_S = 5.0  # time for cleanup after the grace period
_EXIT_EXTRA_S = 1.5  # the process exits this long after the grace period, even if cleanup hangs
_MIN_EXIT_S = 4.5  # but a shorter grace period does not cut cleanup short
_MAX_FILES = 65536  # matches conf/jjq.service
_OTHER_FILES = 500  # reserved for segments and locks
_CHECK_INTERVAL_MS = 5000


class Addresses(dict[str, str]):
    """The URLs of the enabled protocols, by name. Any protocol's URL is also an attribute, which is None if it is off."""

    def __getattr__(self, name: str) -> str | None:
        if all(protocol.name != name for protocol in PROTOCOLS):
            raise AttributeError(name)
        return self.get(name)


class Broker:
    """A store and its protocol servers. As a context manager, it starts and stops them."""

    def __init__(
        self, settings: ServerSettings, on_exit: Callable[[], object] = lambda: None, *, has_children: bool = False
    ) -> None:
        """Prepare a broker, which opens nothing until `start` is called.

        `on_exit` is called, from any thread, if a protocol server exits unexpectedly. Without `has_children`, all work
        stays in this process, whatever the settings say.
        """
        self._has_children = has_children
        self.settings = settings
        self._on_exit = on_exit
        self._store: Store | None = None
        self._servers: dict[str, ProtocolServer] = {}
        self._membership = contextlib.ExitStack()

    def start(self) -> Addresses:
        """Open the store and all ports. On failure, nothing stays open."""
        settings = self.settings
        ports: dict[Protocol, int] = {}
        try:
            # Open a shared store early, because its catalog has the tokens. A directory store is opened after the
            # checks, so that a failed start creates no directory.
            in_catalog = settings.tokens is None and is_database_url(settings.store)
            guard = Guard(settings, SharedTokens(self._open_store()) if in_catalog else None)
            check_exposure(settings, guard.needs_tokens)
            tls_context(settings)
            warn_if_expiring(settings)
            classes = {protocol: protocol.server_class() for protocol in enabled_protocols(settings)}
            self._store = self._open_store()
            internals(self._store).begin_serving()
            internals(self._store).warm()
            guard.dead_letter_routes = functools.partial(dead_letter_routes, self._store)
            for protocol, server_class in classes.items():
                server = server_class(self._store, settings, guard, self._on_exit, dict(self._servers))
                ports[protocol] = self._start(server, protocol)
            self._membership.enter_context(join_cluster(self._store, settings, ports, list(self._servers.values())))
            work = self._membership.enter_context(background_work(self._store, pipes=settings.pipes))
            if self._has_children:
                self._membership.enter_context(supervise_children(work, settings))
        except BaseException:
            self.stop()
            raise
        addresses = Addresses(
            {protocol.name: protocol.url(settings.host, port, tls=settings.tls) for protocol, port in ports.items()}
        )
        urls = {protocol.name: addresses.get(protocol.name) for protocol in PROTOCOLS}
        log.info("ready", extra={"fields": urls | {"store": self._store.location, "tokens": guard.needs_tokens}})
        if not settings.on_loopback and not (settings.tls and guard.needs_tokens):
            log.warning("allow_insecure is set: other machines can reach this broker without TLS or without tokens")
        if self._store.read_only:
            log.warning(
                "no write permission for %s, so writes will be refused; run the broker as the directory's owner, or "
                "change the owner with chown -R",
                self._store.location,
            )
        return addresses

    def _open_store(self) -> Store:
        settings = self.settings
        self._store = self._store or settings.open_store(
            hot_bytes=settings.hot_bytes, create_topics=settings.auto_create, maintenance=settings.maintenance
        )
        internals(self._store).default_partitions = settings.default_partitions
        return self._store

    def _start(self, server: ProtocolServer, protocol: Protocol) -> int:
        name = protocol.name
        flag = f"--{name.replace('_', '-')}-port"
        configured_port = protocol.port(self.settings)
        try:
            port = server.start()
        except OSError as error:
            reason = (error.strerror or str(error)).partition(" (while")[0]  # Python's suffix repeats the address
            if isinstance(error, socket.gaierror) or error.errno == errno.EADDRNOTAVAIL:
                hint = "--host takes an address of this machine"
            elif error.errno == errno.EACCES:
                hint = f"use another {flag}; ports below 1024 require root"
            else:
                hint = f"use another {flag}, or stop the process that listens on it"
            raise InvalidArgument(
                f"cannot listen on {self.settings.host}:{configured_port} for {name}: {reason}; {hint}"
            ) from error
        self._servers[name] = server
        return port

    def stop(self) -> None:
        """Finish requests within `stop_grace_s` and close the store. Idempotent."""
        self._membership.close()
        grace_s = self.settings.stop_grace_s
        servers = self._servers.values()
        self._servers = {}
        threads = [
            threading.Thread(target=_stop, args=(server, grace_s), name="jjq-stop", daemon=True) for server in servers
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join(grace_s + _STOP_EXTRA_S)
            if thread.is_alive():
                log.error("a protocol server did not stop in time; closing the store anyway")
        store = self._store
        self._store = None
        if store is not None:
            store.close()

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()


def _stop(server: ProtocolServer, grace: float) -> None:
    try:
        server.stop(grace)
    except Exception:
        log.exception("a protocol server failed to stop")


def serve(settings: ServerSettings, ready: Callable[[Addresses], None]) -> None:
    """Serve until SIGTERM or SIGINT, calling `ready` once the ports are open.

    Must run in the main thread. A second signal exits immediately without losing acknowledged writes. Raises JjqError
    if a protocol server exits, so that a supervisor restarts the process.
    """
    raise_file_limit(settings)
    platform.limit_malloc_arenas(2)  # gRPC spreads large batches over many threads
    with _Signals() as signals:
        broker = Broker(settings, signals.give_up, has_children=True)
        addresses = broker.start()
        # Otherwise each full garbage collection would stop all requests while it scans the imported modules.
        gc.freeze()
        stop_signal = None
        try:
            ready(addresses)
            notify_systemd("READY=1")
            stop_signal = signals.wait(_warn_if_out_of_files)
            if stop_signal is None:
                raise JjqError("a protocol server exited unexpectedly; check the log and restart the broker")
            log.info("stopping", extra={"fields": {"signal": stop_signal.name}})
            notify_systemd("STOPPING=1")
        finally:
            timeout_s = max(_MIN_EXIT_S, settings.stop_grace_s + _EXIT_EXTRA_S)
            exit_status = int(stop_signal is None)
            exit_timer = threading.Timer(timeout_s, _exit_now, [timeout_s, exit_status])
            exit_timer.start()
            try:
                broker.stop()
            finally:
                exit_timer.cancel()
        log.info("stopped")


def _exit_now(waited_s: float, status: int) -> None:
    """Exit without cleanup. Like a kill, this loses no acknowledged write."""
    log.warning("exiting without cleanup, because a request or the store has not finished after %.1f s", waited_s)
    os._exit(status)


def raise_file_limit(settings: ServerSettings) -> None:
    """Raise the open-file limit, which often starts at 1024. Each connection takes one descriptor."""
    soft_limit = platform.raise_open_file_limit(_MAX_FILES)
    if soft_limit < settings.max_connections + _OTHER_FILES:
        log.warning(
            "the open-file limit %d is too low for max_connections (%d) and the segments; raise `ulimit -n`",
            soft_limit,
            settings.max_connections,
        )


def _warn_if_out_of_files() -> None:
    """Warn if descriptors have run out, because uvloop silently closes the connections that it cannot accept."""
    if is_out_of_files():
        log.warning(
            "the broker has reached its limit of %d open files, so connections and requests may fail; raise "
            "`ulimit -n`, or lower max_connections",
            platform.open_file_limit(),
        )


class _Signals:
    """Waits for a stop signal, including one that arrived before the wait.

    sigwait would need the signals blocked in every thread, but numpy starts threads before jjq runs.
    """

    def __enter__(self) -> Self:
        self._read, self._write = os.pipe()
        os.set_blocking(self._write, False)
        self._previous_wakeup_fd = signal.set_wakeup_fd(self._write, warn_on_full_buffer=False)
        self._previous_handlers = {number: signal.signal(number, lambda *_: None) for number in _STOP_SIGNALS}
        return self

    def wait(self, check: Callable[[], object]) -> signal.Signals | None:
        """Return the signal, or None after `give_up`, and call `check` periodically until then.

        A further signal terminates the process.
        """
        pipe = select.poll()
        pipe.register(self._read, select.POLLIN)
        signal_number = -1
        while signal_number not in (*_STOP_SIGNALS, _GIVE_UP):
            if pipe.poll(_CHECK_INTERVAL_MS):
                signal_number = os.read(self._read, 1)[0]
            else:
                check()
        for number in _STOP_SIGNALS:
            # SIGINT gets SIGTERM's handler too, so that it ends the process instead of raising KeyboardInterrupt.
            signal.signal(number, self._previous_handlers[signal.SIGTERM])
        return None if signal_number == _GIVE_UP else signal.Signals(signal_number)

    def give_up(self) -> None:
        """End the wait without a signal. Thread-safe."""
        with contextlib.suppress(BlockingIOError):  # a full pipe ends the wait too
            os.write(self._write, bytes([_GIVE_UP]))

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)
        signal.set_wakeup_fd(self._previous_wakeup_fd)
        os.close(self._read)
        os.close(self._write)


def check_exposure(settings: ServerSettings, has_tokens: bool) -> None:
    """Refuse to listen beyond loopback without TLS and tokens, unless `allow_insecure` is set."""
    if settings.tokens is not None and not has_tokens:
        raise InvalidArgument(
            f"there are no tokens in {settings.tokens}; create one with `jjq token create NAME --tokens "
            f"{settings.tokens}`"
        )
    if settings.on_loopback or settings.allow_insecure:
        return
    problems = []
    if not settings.tls:
        problems.append("there is no TLS (--tls-cert and --tls-key)")
    if not has_tokens:
        problems.append("there are no tokens (`jjq token create`)")
    if problems:
        raise InvalidArgument(
            f"{settings.host} can be reached from other machines, and {' and '.join(problems)}; configure what is "
            "missing, or pass --allow-insecure"
        )


def notify_systemd(state: str) -> None:
    """Report a state to systemd when running as a Type=notify service."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.connect("\0" + address[1:] if address.startswith("@") else address)
        sock.sendall(state.encode())
