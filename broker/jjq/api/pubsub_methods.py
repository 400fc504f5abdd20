"""The methods of `Store` for publishing and subscribing."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any

from jjq.api.backend import Backend
from jjq.api.pubsub import PubSub
from jjq.api.redis_compat import Name, SubscriberCounts, as_payload, as_text, text_list
from jjq.base.awaiting import in_thread
from jjq.base.patterns import check_pattern
from jjq.model import check_name


class PubSubMethods(ABC):
    backend: Backend

    @abstractmethod
    def _open(self, write: bool = False) -> Backend: ...

    def pubsub(self, **settings: Any) -> PubSub:
        """Creates a subscription to topics by name and pattern; see `jjq.PubSub`."""
        return self._open(write=True).pubsub(settings)

    def publish(self, name: Name, data: bytes | str | float) -> int:
        """Pushes a message, creating an ephemeral topic if needed. Returns the number of matching subscriptions.

        A subscription that matches by name and by pattern counts, and receives the message, once for each match.
        """
        return self._open(write=True).publish(check_name(as_text(name), "topic"), as_payload(data))

    async def apublish(self, name: Name, data: bytes | str | float) -> int:
        """The awaitable form of `publish`."""
        return await in_thread(lambda: self.publish(name, data))

    def pubsub_channels(self, pattern: Name = "*") -> list[str]:
        """The subscribed names that match `pattern`."""
        return self.backend.pubsub_channels(check_pattern(as_text(pattern)))

    def pubsub_numsub(self, *names: Name) -> dict[str, int]:
        """The number of live subscriptions to each name."""
        return SubscriberCounts(self.backend.pubsub_numsub(text_list(names)))

    def pubsub_numpat(self) -> int:
        """The number of distinct subscribed patterns."""
        return self.backend.pubsub_numpat()
