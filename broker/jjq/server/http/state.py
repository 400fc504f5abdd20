"""State shared by all requests of one HTTP server."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Executor
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.errors import InvalidArgument, TopicNotFound
from jjq.model import Position
from jjq.server.auth.guard import Guard
from jjq.server.auth.tokens import hash_secret
from jjq.server.counters import HttpCounters
from jjq.server.http.batching import PendingRecord, RecordPushes
from jjq.server.http.broadcasters import StreamHub
from jjq.server.http.consumers import HttpConsumers
from jjq.server.http.health import HealthChecker
from jjq.server.http.routing import Operation
from jjq.server.http.shared_call import SharedCall
from jjq.server.operations.internals import cluster_of, new_shared_calls, reaches_bucket, store_id
from jjq.server.operations.json_memory import ParsingBudget
from jjq.server.operations.messages import value_of
from jjq.server.operations.topics import TopicHandles
from jjq.server.protocols import PROTOCOLS, ProtocolServer
from jjq.server.settings import ServerSettings
from jjq.store import Store

_MAX_SLOW_REQUESTS = 4
_STATS_FRESH_S = 1.0
EVENT_SCHEMA = pa.schema([("type", pa.string()), ("body", pa.binary())])


class HttpState:
    def __init__(
        self,
        store: Store,
        settings: ServerSettings,
        guard: Guard,
        executor: Executor,
        operations: Sequence[Operation],
        counters: HttpCounters,
        peers: Mapping[str, ProtocolServer],
    ) -> None:
        self.store = store
        self.settings = settings
        self.guard = guard
        self.executor = executor
        self.operations = tuple(operations)
        self.counters = counters
        self.peers = peers
        self.batcher = RecordPushes(self._push_batch, lambda: new_shared_calls(store))
        self.key_reads = new_shared_calls(store)
        self.hub = StreamHub(store)
        self.consumers = HttpConsumers(store)
        self.health = HealthChecker(store)
        self.stopping = asyncio.Event()
        self.slow_request_slots = asyncio.Semaphore(_MAX_SLOW_REQUESTS)  # slow requests must not occupy every worker
        self.parsing_budget = ParsingBudget(guard.memory.limit)
        self.topics = TopicHandles(self._open)
        self.push = self.topics.push
        self.cached_topic = self.topics.get
        # Cookies ignore ports, so brokers on one host need different names unless they share their tokens.
        tokens = "" if cluster_of(store) is not None else settings.tokens_file
        self.cookie_name = f"jjq-token-{hash_secret(f'{store_id(store)} {tokens}')[:12]}"
        self.accepted_hosts: set[str] = set()  # Host headers already accepted without a token
        self._stats = SharedCall(store.stats)
        self._bucket_probe = SharedCall(lambda: reaches_bucket(store))

    def open_events_topic(self) -> Topic:
        """Open or create the events topic. Raises InvalidArgument if it has the wrong layout."""
        store = self.store
        settings = self.settings
        try:
            topic = store.topic(settings.events_topic)
        except TopicNotFound:
            if not store.create_topics or store.read_only:
                raise
            topic = store.create_topic(
                settings.events_topic,
                schema=EVENT_SCHEMA,
                exist_ok=True,
                segment_bytes=settings.events_segment_bytes,
                retention_segments=settings.events_segments,
            )
        types = {field.name: field.type for field in topic.schema or ()}
        if topic.partitions != 1 or any(types.get(field.name) != field.type for field in EVENT_SCHEMA):
            raise InvalidArgument(
                f"topic {topic.name!r} cannot hold events, which need one partition and the columns type (string) "
                "and body (binary); name another topic in the setting `events_topic`"
            )
        return self.topics.add(topic)

    def _open(self, name: str, push: Callable[[Topic], object]) -> Topic:
        if name == self.settings.events_topic:
            with contextlib.suppress(InvalidArgument):  # an ordinary topic may have this name
                return self.open_events_topic()
        return self.store.topic_on_first_use(name, push)

    def _push_batch(self, name: str, records: Sequence[PendingRecord]) -> Sequence[Position]:
        values, keys, headers, _ = map(list, zip(*records, strict=True))

        def push(topic: Topic) -> Sequence[Position]:
            topic_values = [value_of(topic, value) for value in values]
            return topic.push_many(topic_values, keys=unless_all_none(keys), headers=unless_all_none(headers))

        return self.push(name, push)

    def broker_stats(self) -> dict[str, Any]:
        counters = self.counters
        streams = list(self.hub.streams)
        return {
            "uptime_s": round(time.time() - counters.started_at, 1),
            "requests": counters.answer_counts.copy().total(),
            "streams": len(streams),
            "waiting_bytes": sum(stream.outbox.size for stream in streams),
            "slow_clients": counters.slow_clients,
            "refused_connections": counters.refused_connections,
            "channel_consumers": len(self.consumers),
        }

    def tcp_urls(self) -> dict[str, str]:
        """The advertised addresses of this broker's Kafka and NSQ ports, by protocol."""
        urls = {}
        for protocol in PROTOCOLS:
            port = getattr(self.peers.get(protocol.name), "port", None)
            if port is not None:
                urls[protocol.name] = self.settings.advertised_url(protocol, port)
        return urls

    async def store_stats(self) -> dict[str, Any]:
        """Return recent store statistics. Concurrent requests share one computation."""
        return await self._stats.result(_STATS_FRESH_S)

    async def reaches_bucket(self) -> bool:
        return await self._bucket_probe.result(_STATS_FRESH_S)


def unless_all_none(values: list[Any]) -> list[Any] | None:
    """Return None instead of a list of only None, which lets a push skip that column."""
    return values if any(value is not None for value in values) else None
