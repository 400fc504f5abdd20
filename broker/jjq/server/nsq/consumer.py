"""The channel consumer behind a SUB command."""

import contextlib
import random
from collections import Counter, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from typing import Any

from jjq.api.consume.channel import Channel, Delivery
from jjq.errors import ChannelNotFound, TopicNotFound
from jjq.model import EPHEMERAL
from jjq.server.auth.guard import Caller
from jjq.server.nsq.identify import ClientOptions
from jjq.server.nsq.protocol import MAX_READY, error_frame, id_of, message_frame
from jjq.server.operations.deliveries import DeliveryTracker
from jjq.server.operations.internals import Receive
from jjq.server.operations.messages import body_of
from jjq.server.operations.rights import get_channel
from jjq.store import Store

ACTIONS = {"FIN": "ack", "REQ": "requeue", "TOUCH": "touch"}
_LOOP_MESSAGES = 64  # more of them are encoded in a thread


class NsqConsumer:
    """Delivers a channel's messages to one client. For one thread at a time.

    It waits in its channel's queue while RDY leaves room, and is woken through `wake`.
    """

    def __init__(self, store: Store, caller: Caller, topic: str, name: str, options: ClientOptions, host: str) -> None:
        channel = _open_channel(store, caller, topic, name)
        try:
            channel.consume_for(host, 0)  # NSQ clients report no process ID
            self.id = channel.join(options.msg_timeout / 1000 or None)
        except BaseException:
            channel.close()
            raise
        self._tracker = DeliveryTracker(channel, identify=id_of)
        self.channel = self._tracker.channel
        self.wake: Callable[[], object] = lambda: None  # called in any thread
        self._receive: Receive | None = None
        # These FINs are not yet committed, or not yet reported.
        self._pending_fins: deque[tuple[Future[None], dict[str, Delivery]]] = deque()
        self._sample_rate = options.sample_rate
        self.ready_count = 0  # the latest RDY count
        self.is_closing = False  # after CLS
        self.counts: Counter[str] = Counter()

    @property
    def needs_thread(self) -> bool:
        """Whether `deliver` may block or take long."""
        return bool(self._sample_rate) or (self._receive is not None and len(self._receive.deliveries) > _LOOP_MESSAGES)

    def deliver(self, max_bytes: int) -> bytes:
        """Return the frames of the messages that the channel has dispatched, and request as many more as RDY allows.

        The request stays pending in the channel, which calls `wake` when it has messages. `max_bytes` is 0 if the
        client can take no messages now.
        """
        frames = self._report_fins(wait=False)
        receive = self._receive
        room = max(0, self.ready_count - self._tracker.prune()) if max_bytes else 0
        if receive is not None and (room < receive.max_records or receive.is_done):
            self._receive = None
            if room < receive.max_records:  # the client has lowered RDY or stopped reading
                self.channel.cancel_receive(receive)
            else:
                deliveries = self._track_deliveries(self.channel.end_receive(receive))
                room -= len(deliveries)
                frames += b"".join(
                    message_frame(message_id, delivery.record.timestamp, delivery.attempts, body_of(delivery.record))
                    for message_id, delivery in deliveries.items()
                )
        if self._receive is not None:
            self._receive.max_records = room
        elif room:
            self._receive = self.channel.begin_receive(room, max_bytes, self.wake)
        return frames

    def _track_deliveries(self, new_deliveries: list[Delivery]) -> dict[str, Delivery]:
        deliveries = self._tracker.add(new_deliveries)
        if self._sample_rate:
            skipped_ids = [name for name in deliveries if random.randrange(100) >= self._sample_rate]  # noqa: S311
            self._tracker.settle("ack", skipped_ids)
            for name in skipped_ids:
                del deliveries[name]
        self.counts["sent"] += len(deliveries)
        return deliveries

    def finish_soon(self, ids: Sequence[str]) -> bool:
        """Queue FIN acknowledgements for the channel's next transaction. FIN has no reply, so nothing waits for that.

        Returns False, and queues nothing, if an ID is repeated or not in flight.
        """
        if len(set(ids)) < len(ids) or not all(message_id in self._tracker for message_id in ids):
            return False
        deliveries = self._tracker.take(ids)
        commit = self.channel.ack_soon(list(deliveries.values()))
        self._pending_fins.append((commit, deliveries))
        self.counts["FIN"] += len(deliveries)

        def wake_on_failure(_: object) -> None:
            if commit.exception() or any(delivery.expired for delivery in deliveries.values()):
                self.wake()

        commit.add_done_callback(wake_on_failure)
        return True

    def _report_fins(self, *, wait: bool) -> bytes:
        """Return error frames for the queued FINs whose messages had expired. With `wait`, first commit all of them."""
        frames = b""
        if wait and self._pending_fins:
            self.channel.flush_acks()
        while self._pending_fins and (wait or self._pending_fins[0][0].done()):
            commit, deliveries = self._pending_fins.popleft()
            commit.result()
            if failed_ids := [message_id for message_id, delivery in deliveries.items() if delivery.expired]:
                self.counts["FIN"] -= len(failed_ids)
                frames += _not_in_flight_errors("FIN", failed_ids)
        return frames

    def settle(self, command: str, ids: Sequence[str], delay_ms: int) -> bytes:
        """Apply FIN, REQ or TOUCH. Return an error frame for each message that is not in flight."""
        options = {}
        if command == "REQ":  # as nsqd does, shorten a delay that is too long
            options["delay"] = self._tracker.channel._limit_backoff(delay_ms / 1000)  # noqa: SLF001
        fin_errors = self._report_fins(wait=True)
        failed_ids = self._tracker.settle(ACTIONS[command], ids, **options)
        self.counts[command] += len(ids) - len(failed_ids)
        return fin_errors + _not_in_flight_errors(command, failed_ids)

    def close(self) -> None:
        self._tracker.close()


def _not_in_flight_errors(command: str, ids: Sequence[str]) -> bytes:
    return b"".join(error_frame(f"E_{command}_FAILED", f"message {name} is not in flight") for name in ids)


def _open_channel(store: Store, caller: Caller, topic: str, name: str) -> Channel:
    """Open a channel without changing its settings, or create it with nsqd's."""
    with contextlib.suppress(TopicNotFound, ChannelNotFound):
        return store.channel(topic, name, max_in_flight=MAX_READY)
    settings: dict[str, Any] = {
        "start": _choose_start(store, topic, name),
        "max_attempts": None,
        "max_in_flight": MAX_READY,
    }
    return get_channel(store, caller, topic, name, create=True, settings=settings)


def _choose_start(store: Store, topic: str, name: str) -> str:
    """Choose where a new channel starts. As in nsqd, only the first channel receives the backlog.

    An ephemeral channel of a durable topic never does, or it would replay the entire history at each reconnection.
    """
    try:
        other_names = [channel.name for channel in store.channels(topic)]
    except TopicNotFound:
        return "earliest"
    if topic.endswith(EPHEMERAL):
        is_first = not other_names
    else:
        is_first = not name.endswith(EPHEMERAL) and all(other_name.endswith(EPHEMERAL) for other_name in other_names)
    return "earliest" if is_first else "latest"
