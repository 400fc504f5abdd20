"""The Kafka server."""

import ssl
import threading
from collections.abc import Callable, Coroutine, Mapping
from functools import cached_property
from typing import Any, cast

import msgspec  # noqa: F401 - topics with a schema need it, so a broker without it must not start

from jjq.base.clock import parse_duration
from jjq.server.auth.guard import Guard
from jjq.server.counters import RequestCounters
from jjq.server.kafka.connection import KafkaConnection
from jjq.server.kafka.groups.coordinator import GroupCoordinator
from jjq.server.kafka.groups.expiry import start_expiry
from jjq.server.kafka.session import Handler, KafkaSession, build_handlers
from jjq.server.kafka.state import Address, Client, Node, ServerState, log
from jjq.server.protocols import ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.server.shared_core import SharedCore
from jjq.server.tcp import TcpServer
from jjq.store import Store


class KafkaServer(TcpServer[KafkaConnection, KafkaSession]):
    """Serves a store to Kafka clients."""

    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        on_exit: Callable[[], object],
        peers: Mapping[str, ProtocolServer] | None = None,
    ) -> None:
        super().__init__("kafka", settings.kafka_port or 0, settings, on_exit)
        self._store = store
        self._guard = guard
        self.requests = RequestCounters()
        self._stopped = threading.Event()
        self._core = SharedCore()
        self._second_addresses: dict[int, Address] = {}  # the advertised one, by the port that is bound

    def start(self) -> int:
        port = super().start()
        if (
            self._settings.shared_core and not self._settings.flight
        ):  # otherwise Flight's instance serves the whole process
            self._core.start()
        if (age_us := parse_duration(self._settings.group_retention, "group_retention")) is not None:
            start_expiry(self._store, age_us, self._stopped)
        return port

    def start_second_listener(self) -> int:
        """Serve `second_kafka_port` too, and return it. Raises OSError."""
        settings = self._settings
        listener = self._listen(settings.second_kafka_port or 0)
        port: int = listener.getsockname()[1]
        host = settings.advertised_host_of("second_kafka")
        self._second_addresses[port] = Address(host, settings.advertise_second_kafka_port or port)
        self._add_listener(listener)
        return port

    def stop(self, grace: float) -> None:
        self._stopped.set()
        self._core.stop()
        super().stop(grace)
        if "_shared" in vars(self):
            self._shared[0].close()

    @cached_property
    def _shared(self) -> tuple[ServerState, dict[str, Handler]]:
        """The state and handlers of all connections. They are created for the first client, when the port is known."""
        settings = self._settings
        node = Node.from_address(settings.advertised_host, settings.advertise_kafka_port or self.port)
        state = ServerState(self._store, settings, self._guard, node, self.requests)
        return state, build_handlers(GroupCoordinator(state))

    def _new_connection(self, tls: ssl.SSLContext | None) -> KafkaConnection:
        return KafkaConnection(self._on_connected, tls, self._guard.memory.new_reservation())

    def _begin_session(
        self, connection: KafkaConnection, peer: tuple[str, int]
    ) -> tuple[KafkaSession, Coroutine[Any, Any, None]]:
        state, handlers_by_api = self._shared
        port = connection.transport.get_extra_info("sockname")[1]
        client = Client(state, peer[0], state.response_memory.new_reservation(), self._second_addresses.get(port))
        session = KafkaSession(client, handlers_by_api, self.requests, connection.memory)
        return session, connection.serve(session, peer[0])

    def _encode_refusal(self, reason: str) -> bytes:
        log.warning("refused a connection: %s", reason)  # the protocol has no message for this
        return b""


class SecondListener:
    """Gives the Kafka server a second port. That server counts the port's clients and requests, and closes it."""

    requests = None
    session_count = 0

    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        on_exit: Callable[[], object],
        peers: Mapping[str, ProtocolServer],
    ) -> None:
        self._server = cast(KafkaServer, peers["kafka"])
        self.port = 0

    def start(self) -> int:
        self.port = self._server.start_second_listener()
        return self.port

    def stop(self, grace: float) -> None:
        """The Kafka server's own `stop` closes both ports."""
