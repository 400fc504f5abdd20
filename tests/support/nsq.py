"""A minimal NSQ client that exposes frames, and an in-process broker for it. It shares no code with the server."""

import contextlib
import json
import socket
import ssl
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

import httpx

import jjq
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.http import SSL_CONTEXT, WAIT_TIMEOUT_S

RESPONSE, ERROR, MESSAGE = range(3)


def sized(body: bytes) -> bytes:
    return len(body).to_bytes(4) + body


def pub(topic: str, body: bytes) -> bytes:
    return f"PUB {topic}\n".encode() + sized(body)


def mpub(topic: str, bodies: Sequence[bytes]) -> bytes:
    framed = b"".join([len(each).to_bytes(4) + each for each in bodies])
    return f"MPUB {topic}\n".encode() + sized(len(bodies).to_bytes(4) + framed)


def identify(**options: Any) -> bytes:
    return b"IDENTIFY\n" + sized(json.dumps(options).encode())


def auth(secret: str) -> bytes:
    return b"AUTH\n" + sized(secret.encode())


def port_of(url: str) -> int:
    return int(url.rpartition(":")[2])


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


class Message(NamedTuple):
    timestamp_ns: int
    attempts: int
    id: bytes
    body: bytes


class Client:
    def __init__(self, port: int, magic: bytes = b"  V2") -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT_S)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.input = self.socket.makefile("rb", 1 << 16)
        self.send(magic)

    def close(self) -> None:
        self.input.close()
        self.socket.close()

    def send(self, data: bytes) -> None:
        self.socket.sendall(data)

    def frame(self, expected: int) -> bytes:
        size, kind = struct.unpack(">ii", self.input.read(8))
        payload = self.input.read(size - 4)
        assert kind == expected, payload
        return payload

    def call(self, data: bytes) -> bytes:
        self.send(data)
        return self.frame(RESPONSE)

    def error(self, data: bytes = b"") -> str:
        """Send a command and return its error code."""
        if data:
            self.send(data)
        return self.frame(ERROR).split()[0].decode()

    def fatal(self, data: bytes = b"") -> str:
        """Like `error`, and assert that the broker closes the connection."""
        code = self.error(data)
        assert self.input.read() == b""
        return code

    def message(self) -> Message:
        payload = self.frame(MESSAGE)
        return Message(*struct.unpack_from(">qH16s", payload), payload[26:])

    def subscribe(self, topic: str, channel: str, ready: int = 1) -> Client:
        assert self.call(f"SUB {topic} {channel}\nRDY {ready}\n".encode()) == b"OK"
        return self

    def assert_idle(self) -> None:
        """Assert that earlier commands have run and caused no frame. Messages follow replies, hence two round trips."""
        for _ in range(2):
            assert self.error(b"TOUCH ffffffffffffffff\n") == "E_TOUCH_FAILED"

    def start_tls(self, context: ssl.SSLContext) -> None:
        assert json.loads(self.call(identify(feature_negotiation=True, tls_v1=True)))["tls_v1"]
        self.input.close()
        self.socket = context.wrap_socket(self.socket, server_hostname="localhost")
        self.input = self.socket.makefile("rb")
        assert self.frame(RESPONSE) == b"OK"


@dataclass
class NsqBroker:
    broker: Broker
    store: jjq.Store
    port: int
    http: httpx.Client
    clients: contextlib.ExitStack

    def connect(self, magic: bytes = b"  V2") -> Client:
        return self.clients.enter_context(contextlib.closing(Client(self.port, magic)))

    def values(self, topic: str) -> list[bytes]:
        return self.store.topic(topic).read().read_all()["value"].to_pylist()


@contextlib.contextmanager
def nsq_serving(location: Any, **settings: Any) -> Iterator[NsqBroker]:
    broker = Broker(load({"store": location, "flight": False, "http_port": 0, "nsq_port": 0} | settings, {}))
    addresses = broker.start()
    with contextlib.ExitStack() as opened:
        opened.callback(broker.stop)
        store = opened.enter_context(jjq.open(location, maintenance=False))
        http = opened.enter_context(
            httpx.Client(base_url=addresses.http or "", timeout=WAIT_TIMEOUT_S, verify=SSL_CONTEXT)
        )
        yield NsqBroker(broker, store, port_of(addresses.nsq), http, opened)


Serve = Callable[..., NsqBroker]
