"""A remote channel handle. The broker holds its consumer and its deliveries."""

import asyncio
import contextlib
import functools
import os
import threading
import time
import weakref
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Any

from jjq import wire
from jjq.api.consume.channel import Channel, Delivery
from jjq.api.consume.dead_letters import check_dead_letter_offsets
from jjq.base.awaiting import get_executor, in_thread, with_lock
from jjq.base.backoff import retrying_until
from jjq.base.clock import host
from jjq.client.handle import RemoteHandle
from jjq.client.session import ClientSession
from jjq.errors import JjqError
from jjq.model import ChannelCounts, ConsumerInfo

_CLOSING_S = 2.0  # how long `close` waits for the replies of other threads' receives
_MAX_CANCELLED = 4  # a receive waits while this many cancelled requests still run, because each occupies threads
_MAX_MISSES = 2  # a call keeps its records once it has lost them this often while no coroutine collected any


class _CollectionCounter:
    """Counts how often this process's coroutines have collected records of one channel."""

    count = 0


_collections: weakref.WeakValueDictionary[tuple[str, int], _CollectionCounter] = weakref.WeakValueDictionary()


class RemoteChannel(RemoteHandle, Channel):
    def __init__(self, session: ClientSession, *args: Any) -> None:
        super().__init__(session, *args)
        self._busy_threads: set[int] = set()  # the threads that may hold deliveries which no caller has seen
        self._closing = False
        self._collections = _collections.setdefault((session.identity, self.id), _CollectionCounter())
        self._reclaim_lock = threading.Lock()  # held while uncollected records are released
        self._reclaims = 0
        self._requests: set[threading.Event] = set()  # an event for each running request, set if it was cancelled

    def _counterpart_args(self) -> dict[str, Any]:
        process = self._process or (host(), os.getpid())
        return {"channel": [self._topic.id, self.name, self.id, self._max_in_flight, *process]}

    def _receive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        for wait in self._session.connection.waits(seconds):
            self._fetch(max_records, wait, max_bytes)
            if deliveries := self._take_ahead(max_records, max_bytes):
                return deliveries
        return []

    async def _areceive(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Delivery]:
        """Waits for deliveries without blocking the event loop.

        A thread fetches the records. If the event loop is too busy to collect them, they are reclaimed (released to the
        channel) before they time out, and this call asks again. A miss is a reclaim during which no other coroutine
        collected records of the channel. After `_MAX_MISSES` misses in a row, the call keeps its records.
        """
        misses = 0
        waits = self._session.connection.waits(seconds, in_thread=True)
        wait = next(waits, None)
        while wait is not None:
            reclaims = self._reclaims
            collections = self._collections.count
            if deliveries := await self._await_fetch(
                max_records, wait, max_bytes, keeps_uncollected=misses >= _MAX_MISSES
            ):
                self._collections.count += 1
                return deliveries
            is_reclaimed = self._reclaims != reclaims
            is_miss = is_reclaimed and self._collections.count == collections
            misses = misses + 1 if is_miss else 0
            wait = next(waits, 0.0 if is_reclaimed else None)
        return []

    async def _await_fetch(
        self, max_records: int, wait: float, max_bytes: int, *, keeps_uncollected: bool
    ) -> list[Delivery]:
        """Runs one receive request in a thread, and returns its deliveries.

        Unless `keeps_uncollected` is set, deliveries that this coroutine does not collect in time are released.
        """
        fetch = functools.partial(self._fetch, max_records, max_bytes=max_bytes)
        collected = threading.Event()
        deadline = time.monotonic() + wait
        # A running request whose event is set was cancelled. Limit such requests, because each occupies threads.
        while wait and sum(request.is_set() for request in self._requests.copy()) >= _MAX_CANCELLED:
            await asyncio.sleep(min(wait, 0.02))
            wait = max(0.0, deadline - time.monotonic())

        def request() -> None:
            self._requests.add(collected)
            try:
                # Wait for a running reclaim to finish, so that this request can receive the released records.
                with self._reclaim_lock:
                    pass
                fetch(wait)
            finally:
                self._requests.discard(collected)
            if self._prefetched_deliveries and not keeps_uncollected:
                with contextlib.suppress(RuntimeError):  # the interpreter is exiting
                    get_executor().submit(self._reclaim_unless, collected)

        try:
            await in_thread(request, undo=lambda _: self._return_ahead(), interrupt=self._interrupt)
            return await with_lock(self._mutex, lambda: self._take_ahead(max_records, max_bytes))
        finally:
            collected.set()

    def _reclaim_unless(self, collected: threading.Event) -> None:
        if not collected.wait(self._collect_s):
            with self._reclaim_lock:
                self._reclaims += 1
                self._return_ahead()

    def _take_ahead(self, max_records: int, max_bytes: int) -> list[Delivery]:
        with self._mutex:
            self._check_open()
            return (
                self._take_prefetched(max_records, max_bytes)
                if self._prefetched_deliveries and not self._closing
                else []
            )

    @contextlib.contextmanager
    def _marking_thread_busy(self) -> Iterator[None]:
        try:
            self._busy_threads.add(threading.get_ident())
            yield
        finally:
            self._busy_threads.discard(threading.get_ident())

    def _fetch(self, max_records: int, wait: float, max_bytes: int) -> None:
        """Receives deliveries into the prefetch buffer if it is empty. Replies that earlier calls lost come first."""
        with self._marking_thread_busy():
            if self._closing:
                raise self._closed_error()
            while self._lost_replies and not self._prefetched_deliveries:
                self._take("receive", 0.0, self._buffer_reply, max_records=max_records, max_bytes=max_bytes)
            if self._prefetched_deliveries:
                return
            self._take(
                "receive",
                wait,
                self._buffer_reply,
                max_records=max_records,
                max_bytes=max_bytes,
                suspect_beside=self._max_beside_suspect,
            )

    def _interrupt(self) -> None:
        if not self._closed:
            self._session.connection.tell("interrupt_receive", handle=self._handle, **self._counterpart_args())

    def _return_ahead(self) -> None:
        """Releases the buffered deliveries."""
        with self._marking_thread_busy():
            with self._mutex:
                unseen_deliveries = list(self._prefetched_deliveries)
                self._prefetched_deliveries.clear()
            self._give_back(unseen_deliveries)

    def close(self) -> None:
        try:
            self._store.shared_calls.finish_writes(self)
            if not self._closed and not self._closing:
                self._closing = True
                with contextlib.suppress(JjqError), retrying_until(time.monotonic):
                    self._end_receives()
        finally:
            super().close()

    def _end_receives(self) -> None:
        """Interrupts other threads' receives, and releases the deliveries that no caller has seen.

        Closing the handle on the broker would otherwise count an attempt for each of those deliveries.
        """
        deadline = time.monotonic() + _CLOSING_S
        pause = 0.002
        self._session.check_open()
        while self._busy_threads - {threading.get_ident()} and time.monotonic() < deadline:
            self._interrupt()  # repeated, because it can reach the broker before the receive
            time.sleep(pause := min(0.1, 2 * pause))
        while self._lost_replies:
            self._take("receive", 0.0, self._buffer_reply, max_records=1)
        self._return_ahead()

    def _buffer_reply(self, reply: dict[str, Any]) -> None:
        """Adds the deliveries in the reply of a receive to the prefetch buffer."""
        self._consumer_id = str(self._handle)
        records = wire.unpack_records(reply["records"])
        if (timeout_us := reply.get("ack_timeout_us")) not in (None, self.row.ack_timeout_us):
            self.row = replace(self.row, ack_timeout_us=timeout_us)  # a new session uses the channel's current setting
        suspects = reply.get("suspects", ())
        deliveries = [
            Delivery(self, record, key, attempts, key in suspects)
            for record, (key, attempts) in zip(records, reply["deliveries"], strict=True)
        ]
        with self._mutex:
            self._prefetched_deliveries.extend(deliveries)

    def _settle(self, deliveries: list[Delivery], outcome: str, **options: Any) -> None:
        """Sends an outcome for the deliveries to the broker, and records on each whether it was settled or had
        expired.
        """
        if outcome == "released" and all(delivery._is_started for delivery in deliveries):
            options["is_started"] = True
        owners: dict[Any, list[Delivery]] = {}  # the broker knows a delivery only under the handle that received it
        for delivery in deliveries:
            owners.setdefault(delivery._channel, []).append(delivery)
        for owner, received_deliveries in owners.items():
            expired_leases = set(
                owner._act(
                    "settle", deliveries=[delivery._lease for delivery in received_deliveries], how=outcome, **options
                )
            )
            for delivery in received_deliveries:
                # A touched delivery stays unsettled.
                delivery._settled = (
                    "expired" if delivery._lease in expired_leases else None if outcome == "touched" else outcome
                )

    @property
    def paused(self) -> bool:
        return bool(self._act("channel_is_paused"))

    def pause(self) -> None:
        self._act("pause_channel", paused=True)

    def unpause(self) -> None:
        self._act("pause_channel", paused=False)

    def empty(self) -> None:
        self._act("empty_channel")

    def revive(self, offsets: Iterable[int] | None = None) -> int:
        if offsets is None:
            return int(self._act("revive"))
        return int(self._act("revive", offsets=check_dead_letter_offsets(offsets)))

    def counts(self) -> ChannelCounts:
        return ChannelCounts(**self._act("channel_counts"))

    def consumers(self) -> list[ConsumerInfo]:
        return [ConsumerInfo(**fields) for fields in self._act("channel_consumers")]
