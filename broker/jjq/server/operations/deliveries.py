"""Tracking of the channel deliveries that a remote consumer has in flight."""

import contextlib
import itertools
import secrets
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

from jjq.api.consume.channel import Channel, Delivery
from jjq.errors import DeliveryExpired
from jjq.model import Record
from jjq.server.operations.internals import EngineChannel

_ID_BYTES = 16


class DeliveryTracker:
    """Owns one channel handle and identifies its deliveries by random IDs, or those from `identify`. Thread-safe.

    A delivery is remembered until `grace_s` after its timeout.
    """

    def __init__(
        self, channel: Channel, *, grace_s: float = 0.0, identify: Callable[[Record], str] | None = None
    ) -> None:
        self.channel = cast(EngineChannel, channel)  # a broker's store is embedded
        self.channel.share_records()
        self._grace_s = grace_s
        self._identify = identify
        self._mutex = threading.Lock()
        self._deliveries: dict[str, tuple[Delivery, float]] = {}  # with deadlines, earliest first

    def receive(self, max_records: int, max_bytes: int, timeout: float = 0.0) -> dict[str, Delivery]:
        """Return new deliveries by ID."""
        self.prune()
        return self.add(self.channel.receive(max_records, timeout, max_bytes=max_bytes))

    def add(self, deliveries: list[Delivery]) -> dict[str, Delivery]:
        """Track deliveries that the caller got from the channel, and return them by ID."""
        if not deliveries:
            return {}
        if self._identify is None:
            # One call produces the random bytes of all IDs, which `hex` separates with spaces.
            ids = secrets.token_bytes(_ID_BYTES * len(deliveries)).hex(" ", _ID_BYTES).split()
        else:
            ids = [self._identify(delivery.record) for delivery in deliveries]
        deliveries_by_id = dict(zip(ids, deliveries, strict=True))
        with self._mutex:
            self._track(deliveries_by_id)
        return deliveries_by_id

    def settle(self, action: str, ids: Sequence[str], **options: Any) -> list[str]:
        """Apply "ack", "requeue", "release", "reject" or "touch". Return the IDs that were unknown or had expired."""
        deliveries = self._find(ids)
        with contextlib.suppress(DeliveryExpired):  # the unexpired deliveries are still settled
            getattr(self.channel, f"{action}_many")(list(deliveries.values()), **options)
        settled_deliveries = {name: delivery for name, delivery in deliveries.items() if not delivery.expired}
        with self._mutex:
            for name in deliveries:
                self._deliveries.pop(name, None)
            if action == "touch":
                self._track(settled_deliveries)
        return [name for name in ids if name not in settled_deliveries]

    def mark_started(self, ids: Sequence[str]) -> None:
        """Record that the client's worker has passed these deliveries to its handler."""
        for delivery in self._find(ids).values():
            delivery._is_started = True  # noqa: SLF001

    def take(self, ids: Sequence[str]) -> dict[str, Delivery]:
        """Stop tracking the deliveries with these IDs, and return those that were known."""
        with self._mutex:
            return {name: self._deliveries.pop(name)[0] for name in ids if name in self._deliveries}

    def _find(self, ids: Sequence[str]) -> dict[str, Delivery]:
        with self._mutex:
            return {key: self._deliveries[key][0] for key in ids if key in self._deliveries}

    def _track(self, deliveries: Mapping[str, Delivery]) -> None:
        deadline = time.monotonic() + self.channel.ack_timeout + self._grace_s
        for delivery_id in deliveries.keys() & self._deliveries.keys():
            del self._deliveries[delivery_id]  # moves it to the end
        self._deliveries.update((key, (delivery, deadline)) for key, delivery in deliveries.items())

    def __contains__(self, delivery_id: str) -> bool:
        return delivery_id in self._deliveries

    def prune(self) -> int:
        """Forget deliveries past their deadline, and return how many remain."""
        now = time.monotonic()
        with self._mutex:
            for delivery_id in list(itertools.takewhile(lambda key: self._deliveries[key][1] < now, self._deliveries)):
                del self._deliveries[delivery_id]
            return len(self._deliveries)

    def close(self) -> None:
        """Return all unsettled deliveries to the channel."""
        self.channel.close()
