"""A TCP proxy that simulates network faults by cutting or stalling connections."""

import contextlib
import socket
import threading
import time
from collections.abc import Iterator

from tests.support.ports import free_port

_CHUNK = 64 << 10


class Proxy:
    """Forwards connections from `port` to the broker's current port, `target`."""

    def __init__(self, target: int) -> None:
        self.target = target
        self._listening = socket.create_server(("127.0.0.1", free_port()))
        self.port = int(self._listening.getsockname()[1])
        self._mutex = threading.Lock()
        self._sockets: set[socket.socket] = set()
        self._threads: list[threading.Thread] = []
        # While an event is cleared, traffic in its direction stalls.
        self._requests, self._answers = threading.Event(), threading.Event()
        self.flow()
        self._closed = False
        self.connections = 0  # so far
        self.passed = 0  # bytes so far, both ways
        self.cut_after: int | None = None  # cuts everything once so many more bytes have passed
        self.hang_after: int | None = None  # stalls everything once so many more bytes have passed
        self.chunk_bytes = _CHUNK
        self.latency = 0.0  # seconds added to each round trip
        self.requests = 0  # round trips so far
        self.downloaded = 0  # bytes from the server so far
        self.refusing = False  # close new connections at once
        self._awaiting_reply: set[socket.socket] = set()
        self.lose_reply_to: bytes | None = None  # the next request with these bytes arrives, but its reply does not
        self.lost_replies = 0
        self._doomed: socket.socket | None = None
        self._start(self._accept)

    @property
    def url(self) -> str:
        return f"jjq://127.0.0.1:{self.port}"

    def _start(self, run: object, *args: object) -> None:
        thread = threading.Thread(target=run, args=args, daemon=True)  # type: ignore[arg-type]
        self._threads.append(thread)
        thread.start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listening.accept()
            except OSError:
                return
            if self.refusing:
                client.close()
                continue
            try:
                broker = socket.create_connection(("127.0.0.1", self.target))
            except OSError:
                client.close()
                continue
            for each in (client, broker):  # disable Nagle's algorithm, as gRPC does
                each.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with self._mutex:
                self.connections += 1
                self._sockets |= {client, broker}
            self._start(self._pump, client, broker, self._requests)
            self._start(self._pump, broker, client, self._answers)

    def _pump(self, source: socket.socket, sink: socket.socket, flows: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(self.chunk_bytes):
                flows.wait()
                if flows is self._requests:
                    self._awaiting_reply.add(sink)
                    if (marker := self.lose_reply_to) and marker in data:
                        self.lose_reply_to, self._doomed = None, sink
                elif source is self._doomed:
                    self.lost_replies += 1
                    break
                else:
                    self._count_and_delay_reply(source, len(data))
                with self._mutex:
                    self.passed += len(data)
                    cut = self.cut_after is not None and (left := self.cut_after - len(data)) <= 0
                    if self.cut_after is not None:
                        self.cut_after = None if cut else left
                if cut:  # in the middle of a message
                    sink.sendall(data[: len(data) // 2])
                    self.cut()
                    return
                sink.sendall(data)
                if (until_hang := self.hang_after) is not None:
                    self.hang_after = until_hang - len(data) if until_hang > len(data) else None
                    if self.hang_after is None:
                        self.hang()
        self._end(source, sink)

    def _count_and_delay_reply(self, server: socket.socket, size: int) -> None:
        with self._mutex:
            starts_reply = server in self._awaiting_reply
            self._awaiting_reply.discard(server)
            self.requests += starts_reply
            self.downloaded += size
        if starts_reply and self.latency:
            time.sleep(self.latency)

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        """Cut all connections and refuse new ones until the block ends."""
        self.refusing = True
        self.cut()
        try:
            yield
        finally:
            self.refusing = False

    def _end(self, *sockets: socket.socket) -> None:
        for each in sockets:
            with self._mutex:
                self._sockets.discard(each)
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()

    def cut(self) -> None:
        """Close all connections, even in the middle of a message."""
        with self._mutex:
            sockets = list(self._sockets)
        self._end(*sockets)

    def hang(self, *, answers_only: bool = False) -> None:
        """Silently stop forwarding. With `answers_only`, requests still reach the broker."""
        self._answers.clear()
        if not answers_only:
            self._requests.clear()

    def flow(self) -> None:
        self._requests.set()
        self._answers.set()

    def close(self) -> None:
        self._closed = True
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        self.flow()
        self.cut()
        for each in self._threads:
            each.join(30)


@contextlib.contextmanager
def proxy(target: int) -> Iterator[Proxy]:
    server = Proxy(target)
    try:
        yield server
    finally:
        server.close()
