"""Channel consumers that the broker keeps for HTTP clients between their requests."""

import contextlib
import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from jjq.api.consume.channel import MAX_IN_FLIGHT
from jjq.base.checks import counted
from jjq.base.clock import monotonic
from jjq.errors import DeliveryExpired, JjqError, TooManyRequests
from jjq.server.operations.deliveries import DeliveryTracker
from jjq.store import Store

_IDLE_S = 60.0  # a consumer with nothing in flight is closed after this time
_MAX_CONSUMERS = 1000


@dataclass(eq=False)
class HttpConsumer:
    """Shared by all requests that give the same topic, channel and consumer name."""

    key: tuple[str, str, str]
    tracker: DeliveryTracker
    used_at: float = field(default_factory=monotonic)
    waiting_polls: int = 0  # long polls in progress


class HttpConsumers:
    """A thread-safe registry of consumers."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._mutex = threading.Lock()
        self._consumers: dict[tuple[str, str, str], HttpConsumer] = {}

    def __len__(self) -> int:
        return len(self._consumers)

    def get(self, topic: str, channel: str, name: str, max_in_flight: int | None) -> HttpConsumer:
        """Return the named consumer of a channel, creating it if needed. Idle consumers are closed first."""
        key = (topic, channel, name)
        cutoff = monotonic() - _IDLE_S
        for candidate in list(self._consumers.values()):
            is_idle = candidate.used_at < cutoff and not candidate.waiting_polls and not candidate.tracker.prune()
            if is_idle:
                self.drop(candidate)
        with self._mutex:
            consumer = self._consumers.get(key)
            if consumer is not None:
                consumer.used_at = monotonic()
                return consumer
            if len(self._consumers) >= _MAX_CONSUMERS:
                raise TooManyRequests(
                    f"the broker has reached its limit of {_MAX_CONSUMERS} HTTP consumers; reuse consumer names, or "
                    f"wait {_IDLE_S:.0f} seconds for idle ones to expire",
                    retry_after=_IDLE_S,
                )
        tracker = DeliveryTracker(self._store.channel(topic, channel, max_in_flight=max_in_flight or MAX_IN_FLIGHT))
        with self._mutex:
            consumer = self._consumers.setdefault(key, HttpConsumer(key, tracker))
        another_request_created_it = consumer.tracker is not tracker
        if another_request_created_it:
            tracker.close()
        return consumer

    def settle(self, topic: str, channel: str, action: str, deliveries: Sequence[str], **options: Any) -> int:
        """Apply an action such as "ack" to deliveries of any of a channel's consumers, and return their number.

        If some IDs are not in flight, the others are still settled, and DeliveryExpired is then raised.
        """
        ids = dict.fromkeys(deliveries)
        settled_count = 0
        for consumer in list(self._consumers.values()):
            if consumer.key[:2] == (topic, channel) and (own_ids := [name for name in ids if name in consumer.tracker]):
                consumer.used_at = monotonic()
                settled_count += len(own_ids) - len(consumer.tracker.settle(action, own_ids, **options))
        if settled_count < len(ids):
            raise DeliveryExpired(
                f"{len(ids) - settled_count} of {counted(len(ids), 'delivery', 'deliveries')} not in flight "
                "(already settled, timed out or unknown); any others were settled"
            )
        return settled_count

    def drop(self, consumer: HttpConsumer) -> None:
        """Close a consumer, which returns its deliveries to the channel."""
        with self._mutex:
            if self._consumers.get(consumer.key) is consumer:
                del self._consumers[consumer.key]
        with contextlib.suppress(JjqError):
            consumer.tracker.close()

    def close(self) -> None:
        for consumer in list(self._consumers.values()):
            self.drop(consumer)
