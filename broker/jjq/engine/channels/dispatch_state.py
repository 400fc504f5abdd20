"""Which of a channel's waiting receives get records, when and in which thread, as a value with pure transitions.

A dispatch reads the log once, leases records in one transaction, and gives them to the receives at the front of the queue.
`ChannelOwner` runs the dispatches.
"""

import math
from collections.abc import Collection, Hashable, Sequence
from typing import NamedTuple, Protocol


class QueuedReceive(Protocol):
    """A receive. One consumer can have several."""

    @property
    def consumer(self) -> Hashable: ...


class DispatchState[Receive: QueuedReceive](NamedTuple):
    """The queue and the schedule of one channel in one process. Times are monotonic."""

    queue: tuple[Receive, ...] = ()  # the longest wait first
    # These must settle a delivery first. Their receives keep their position in the queue.
    full_consumers: frozenset[Hashable] = frozenset()
    freed_consumers: frozenset[Hashable] = frozenset()  # these have settled a delivery since the dispatch began
    may_have_more: bool = True  # no dispatch has reached the end of the channel since the last periodic check
    is_notified: bool = False  # a change was announced since the last dispatch began
    runners: frozenset[Hashable] = frozenset()  # they are running dispatches, and the last to stop schedules the next
    needs_thread: bool = False  # the next dispatch may block, so the dispatcher cannot run it
    check_at: float = math.inf  # the next periodic check
    standby_until: float = math.inf  # the same, while another process is watching the channel
    ack_at: float = math.inf  # when the pending acknowledgements stop waiting for a dispatch
    # These lose their records unless they collect them in time.
    uncollected_receives: tuple[tuple[float, Receive], ...] = ()

    @property
    def ready_receives(self) -> tuple[Receive, ...]:
        """The receives that can take records, the longest wait first."""
        return (
            tuple(receive for receive in self.queue if receive.consumer not in self.full_consumers)
            if self.full_consumers
            else self.queue
        )

    def needs_dispatch(self, *, is_watching: bool) -> bool:
        """Whether a receive may get records now. Notifications count only in the process that watches the channel."""
        return (self.may_have_more or (is_watching and self.is_notified)) and bool(self.ready_receives)

    def is_due(self, now: float, *, is_watching: bool) -> bool:
        """Whether a dispatch or an acknowledgement needs a transaction now."""
        return now >= self.ack_at or self.needs_dispatch(is_watching=is_watching)

    def wake_at(self, *, is_watching: bool) -> float:
        """The earliest deadline."""
        return min(self._next_check(is_watching), self.ack_at, *[deadline for deadline, _ in self.uncollected_receives])

    def _next_check(self, is_watching: bool) -> float:
        if not self.queue:
            return math.inf
        return self.check_at if is_watching or not self.ready_receives else self.standby_until

    def join(self, receive: Receive) -> DispatchState[Receive]:
        """Adds a receive, or keeps its position. Its consumer's limit is checked again."""
        queue = self.queue if receive in self.queue else (*self.queue, receive)
        return self._replace(queue=queue, full_consumers=self.full_consumers - {receive.consumer})

    def leave(self, receives: Collection[Receive]) -> DispatchState[Receive]:
        queue = tuple(receive for receive in self.queue if receive not in receives)
        return self._replace(
            queue=queue,
            full_consumers=self.full_consumers and self.full_consumers & {receive.consumer for receive in queue},
        )

    def notify(self) -> DispatchState[Receive]:
        return self._replace(is_notified=True)

    def free(self, consumer: Hashable) -> DispatchState[Receive]:
        """Records that a consumer has settled a delivery."""
        return self._replace(
            full_consumers=self.full_consumers - {consumer}, freed_consumers=self.freed_consumers | {consumer}
        )

    def check(self) -> DispatchState[Receive]:
        """The periodic check, which finds timeouts, lost notifications and a watching process that has frozen."""
        return self._replace(full_consumers=frozenset(), may_have_more=True)

    def check_if_due(self, now: float, *, is_watching: bool) -> DispatchState[Receive]:
        return self.check() if now >= self._next_check(is_watching) else self

    def check_later(self, check_at: float, standby_until: float) -> DispatchState[Receive]:
        return self._replace(check_at=check_at, standby_until=standby_until)

    def start_running(self, runner: Hashable) -> DispatchState[Receive]:
        return self._replace(runners=self.runners | {runner})

    def stop_running(self, runner: Hashable) -> DispatchState[Receive]:
        return self._replace(runners=self.runners - {runner})

    def require_thread(self) -> DispatchState[Receive]:
        return self._replace(needs_thread=True)

    def acknowledge_by(self, deadline: float) -> DispatchState[Receive]:
        return self._replace(ack_at=min(self.ack_at, deadline))

    def end_transaction(self, *, needs_thread: bool, has_acks: bool) -> DispatchState[Receive]:
        return self._replace(needs_thread=needs_thread, ack_at=self.ack_at if has_acks else math.inf)

    def collect_by(self, receive: Receive, deadline: float) -> DispatchState[Receive]:
        return self._replace(uncollected_receives=(*self.uncollected_receives, (deadline, receive)))

    def collect(self, receive: Receive) -> DispatchState[Receive]:
        return self._replace(
            uncollected_receives=tuple(entry for entry in self.uncollected_receives if entry[1] is not receive)
        )

    def begin_dispatch(self) -> DispatchState[Receive]:
        """Records the start of a dispatch. It sets `may_have_more`, so that an interrupted dispatch is repeated."""
        return self._replace(freed_consumers=frozenset(), may_have_more=True, is_notified=False)

    def end_dispatch(
        self, served_receives: Collection[Receive], newly_full_consumers: Collection[Hashable], *, at_end: bool
    ) -> DispatchState[Receive]:
        """Removes the served receives from the queue, and records which consumers are full.

        A dispatch that found a consumer full has not reached the end, because that consumer may have room by now.
        """
        full_consumers = self.full_consumers.union(newly_full_consumers) - self.freed_consumers
        return self._replace(
            full_consumers=full_consumers, may_have_more=bool(newly_full_consumers) or not at_end
        ).leave(served_receives)


def divide_records(limits: Sequence[int], available_count: int) -> list[int]:
    """Divides the available records evenly among the first receives, and returns how many each should request.

    `limits` has the most that each receive accepts. The last receive with a share requests its whole limit, because
    `available_count` omits the records that are due for redelivery.
    """
    count = max(1, min(len(limits), available_count))
    share_sizes = list(limits[:count])
    for served_count, index in enumerate(sorted(range(count), key=limits.__getitem__)):
        even_share = -(-available_count // (count - served_count))
        share_sizes[index] = min(limits[index], even_share)
        available_count -= share_sizes[index]
    return [*share_sizes[:-1], limits[count - 1]]
