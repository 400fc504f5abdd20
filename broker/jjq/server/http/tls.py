"""Accepts TLS connections for the HTTP server and bounds the number of unfinished handshakes."""

import asyncio
import logging
import socket
import ssl
from collections.abc import Callable

from jjq.server.counters import HttpCounters
from jjq.system import platform

log = logging.getLogger("jjq.server.http")

_HANDSHAKE_S = 10.0
_ACCEPT_RETRY_S = 1.0  # after a local failure, such as running out of file descriptors
# Slow enough for a burst of real clients to finish their handshakes, and fast enough to clear a full listen backlog
# of idle connections in two seconds.
_EVICTIONS_PER_S = 500


def handshake_limit(max_connections: int) -> int:
    """The number of concurrent handshakes: at most an eighth of the open-file limit, which the store shares."""
    return min(max_connections, platform.open_file_limit() // 8)


async def accept_tls(
    listener: socket.socket,
    context: ssl.SSLContext,
    connect: Callable[[], asyncio.Protocol],
    limit: int,
    counters: HttpCounters,
) -> None:
    """Accepts connections until cancelled. With `limit` handshakes unfinished, a new one evicts the oldest.

    asyncio's own TLS listener neither reports nor bounds its unfinished handshakes.
    """
    loop = asyncio.get_running_loop()
    listener.setblocking(False)
    handshakes: dict[asyncio.Task[None], float] = {}  # start times, oldest first
    handshake_ended = asyncio.Event()

    async def handshake(client: socket.socket) -> None:
        try:
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            # ssl_shutdown_timeout keeps its default: a slow client reads the rest of its response in that time.
            await loop.connect_accepted_socket(connect, client, ssl=context, ssl_handshake_timeout=_HANDSHAKE_S)
        except OSError:  # timed out, or not acceptable TLS
            client.close()

    def forget(task: asyncio.Task[None]) -> None:
        del handshakes[task]
        handshake_ended.set()

    def evict(task: asyncio.Task[None]) -> None:
        if task.cancel():
            counters.refused_connections += 1

    try:
        while True:
            try:
                client, _ = await loop.sock_accept(listener)
            except ConnectionAbortedError:
                continue
            except OSError as error:
                log.warning("cannot accept a connection: %s", error)
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            task = loop.create_task(handshake(client))
            handshakes[task] = loop.time()
            task.add_done_callback(forget)
            await asyncio.sleep(0)  # sock_accept does not yield while the backlog has connections
            if len(handshakes) > limit:
                oldest_task, started_at = next(iter(handshakes.items()))
                # Accept nothing until a handshake ends. The oldest gets a minimum time, which limits the eviction rate.
                min_handshake_s = limit / _EVICTIONS_PER_S
                eviction = loop.call_at(started_at + min_handshake_s, evict, oldest_task)
                handshake_ended.clear()
                await handshake_ended.wait()
                eviction.cancel()
    finally:
        listener.close()
        for task in handshakes:
            task.cancel()
