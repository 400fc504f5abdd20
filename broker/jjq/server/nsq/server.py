"""The NSQ server."""

import ssl
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from jjq.server.auth.guard import Guard
from jjq.server.nsq.connection import NsqConnection
from jjq.server.nsq.protocol import error_frame
from jjq.server.nsq.session import NsqSession
from jjq.server.operations.topics import TopicHandles
from jjq.server.protocols import ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.server.tcp import TcpServer
from jjq.store import Store


class NsqServer(TcpServer[NsqConnection, NsqSession]):
    """Serves a store to NSQ clients. When it stops, messages in flight return to their channels."""

    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        on_exit: Callable[[], object],
        peers: Mapping[str, ProtocolServer] | None = None,
    ) -> None:
        super().__init__("nsq", settings.nsq_port or 0, settings, on_exit)
        self._store = store
        self._guard = guard
        self._topics = TopicHandles(store.topic_on_first_use)
        self.requests = None  # NSQ clients expect their counts from /stats

    def _new_connection(self, tls: ssl.SSLContext | None) -> NsqConnection:
        return NsqConnection(self._on_connected, tls, self._settings.buffer_bytes, self._guard.memory.new_reservation())

    def _begin_session(
        self, connection: NsqConnection, peer: tuple[str, int]
    ) -> tuple[NsqSession, Coroutine[Any, Any, None]]:
        session = NsqSession(self._store, self._settings, self._guard, self._topics, peer)
        return session, connection.serve(session)

    def _encode_refusal(self, reason: str) -> bytes:
        return error_frame("E_INVALID", reason)
