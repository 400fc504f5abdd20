"""Makes a broker a member of its shared store's cluster."""

import contextlib
import uuid
from collections.abc import Iterator, Mapping, Sequence

import jjq
from jjq.reports import BrokerInfo
from jjq.server.operations.internals import CACHE, cluster_of, store_time_us
from jjq.server.protocols import Protocol, ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.store import Store


@contextlib.contextmanager
def join_cluster(
    store: Store, settings: ServerSettings, ports: Mapping[Protocol, int], servers: Sequence[ProtocolServer]
) -> Iterator[None]:
    """Registers the broker and caches its segments until the block ends. Does nothing for a directory store."""
    if (cluster := cluster_of(store)) is None:
        yield
        return
    broker_id = uuid.uuid4().hex
    started_at = store_time_us(store)
    urls = {protocol.name: settings.advertised_url(protocol, port) for protocol, port in ports.items()}

    def describe() -> BrokerInfo:
        clients = sum(server.session_count for server in servers)
        return BrokerInfo.serving(
            urls, id=broker_id, version=jjq.__version__, started_at=started_at, clients=clients, cache_bytes=CACHE.bytes
        )

    CACHE.configure(settings.cache_bytes, cluster.owns)
    try:
        cluster.join(describe, runs_pipes=settings.pipes)
        yield
    finally:
        cluster.leave()
        CACHE.configure(0)
