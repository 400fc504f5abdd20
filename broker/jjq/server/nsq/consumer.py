"""The channel consumer behind a SUB command."""

from __future__ import annotations

import contextlib
import random
import time
from collections import Counter
from collections.abc import Sequence
from typing import Any

from jjq.api.channel import Channel, Delivery
from jjq.base.blocking import WouldBlock
from jjq.errors import ChannelNotFound, TopicNotFound
from jjq.model import EPHEMERAL
from jjq.server.auth.guard import Caller
from jjq.server.nsq.identify import Options
from jjq.server.nsq.protocol import MAX_READY, error_frame, id_of, message_frame
from jjq.server.operations.deliveries import DeliveryTracker
from jjq.server.operations.internals import Steps, Wait
from jjq.server.operations.messages import body_of
from jjq.server.operations.rights import get_channel
from jjq.store import Store

ACTIONS = {"FIN": "ack", "REQ": "requeue", "TOUCH": "touch"}
_FALLBACK_POLL_S = 0.1  # without notifications
_FULL_POLL_S = 0.5  # while RDY is exhausted, to notice timeouts


class Consumer:
    """For one thread at a time. Call `deliver` again after `poll_s`, or when `listener` wakes if it is `armed`."""

    def __init__(self, store: Store, caller: Caller, topic: str, name: str, options: Options, host: str) -> None:
        channel = _open_channel(store, caller, topic, name)
        try:
            channel.consume_for(host, 0)  # NSQ clients report no process ID
            self.id = channel.join(options.msg_timeout / 1000 or None)
        except BaseException:
            channel.close()
            raise
        self._tracker = DeliveryTracker(channel, identify=id_of)
        self.channel = self._tracker.channel
        self.listener = self.channel.listener
        self._wait = Wait(time.monotonic())  # a subscription is one long wait
        self._sample_rate = options.sample_rate
        self.ready = 0  # the latest RDY count
        self.closing = False  # after CLS
        self.counts: Counter[str] = Counter()
        self.armed: int | None = None
        self.poll_s = 0.0

    @property
    def can_defer_fins(self) -> bool:
        """Whether no message is waiting for a FIN to take effect. FIN has no reply."""
        return self.armed is not None and not self.listener.woken(self.armed) and not self.channel.ordered

    def deliver(self, max_bytes: int) -> bytes:
        """Return the frames of as many available messages as RDY allows."""
        room = self._room(max_bytes)
        return self._frames(self.channel.poll(room, max_bytes, self._wait), room) if room else b""

    def deliver_live(self, max_bytes: int) -> Steps[bytes]:
        """`deliver`, as in `EngineChannel.poll_live`."""
        if self._sample_rate:
            raise WouldBlock
        room = self._room(max_bytes)
        return self._frames((yield from self.channel.poll_live(room, max_bytes, self._wait)), room) if room else b""

    def _room(self, max_bytes: int) -> int:
        self.armed, self.poll_s = None, _FULL_POLL_S
        room = self.ready - self._tracker.prune()
        return max(0, room) if max_bytes else 0

    def _frames(self, received: list[Delivery], room: int) -> bytes:
        deliveries = self._tracker.add(received)
        if self._sample_rate:
            skipped = [each for each in deliveries if random.randrange(100) >= self._sample_rate]  # noqa: S311
            self._tracker.settle("ack", skipped)
            for message_id in skipped:
                del deliveries[message_id]
        if len(deliveries) < room:
            self.poll_s = 0.0
            if self.channel.is_drained:
                self.armed = self.channel.armed
                self.poll_s = self.channel.seconds_until_due() if self.listener.is_notified else _FALLBACK_POLL_S
        self.counts["sent"] += len(deliveries)
        return b"".join(
            message_frame(message_id, each.record.timestamp, each.attempts, body_of(each.record))
            for message_id, each in deliveries.items()
        )

    def settle(self, command: str, ids: Sequence[str], delay_ms: int) -> bytes:
        """Apply FIN, REQ or TOUCH. Return an error frame for each message that is not in flight."""
        options = {"delay": delay_ms / 1000} if command == "REQ" else {}
        return self._report(command, ids, self._tracker.settle(ACTIONS[command], ids, **options))

    def finish_live(self, ids: Sequence[str]) -> Steps[bytes]:
        """`settle` for FIN, as in `EngineChannel.ack_live`."""
        return self._report("FIN", ids, (yield from self._tracker.ack_live(ids)))

    def _report(self, command: str, ids: Sequence[str], failed: Sequence[str]) -> bytes:
        self.counts[command] += len(ids) - len(failed)
        return b"".join(error_frame(f"E_{command}_FAILED", f"message {each} is not in flight") for each in failed)

    def close(self) -> None:
        self._tracker.close()


def _open_channel(store: Store, caller: Caller, topic: str, name: str) -> Channel:
    """Open a channel without changing its settings, or create it with nsqd's."""
    with contextlib.suppress(TopicNotFound, ChannelNotFound):
        return store.channel(topic, name, max_in_flight=MAX_READY)
    settings: dict[str, Any] = {"start": _start(store, topic, name), "max_attempts": None, "max_in_flight": MAX_READY}
    return get_channel(store, caller, topic, name, create=True, settings=settings)


def _start(store: Store, topic: str, name: str) -> str:
    """As in nsqd, only the first channel receives the backlog.

    An ephemeral channel of a durable topic never does, or it would replay the entire history at each reconnection.
    """
    try:
        others = [each.name for each in store.channels(topic)]
    except TopicNotFound:
        return "earliest"
    if topic.endswith(EPHEMERAL):
        first = not others
    else:
        first = not name.endswith(EPHEMERAL) and all(each.endswith(EPHEMERAL) for each in others)
    return "earliest" if first else "latest"
