"""The broker's memory budget for the requests that it is receiving or executing, on all ports.

A request is charged for its bytes as they arrive or are decompressed, never for a size that it only announces. While
the budget is exceeded, large requests pause, and their connections are not read. One at a time may *overdraw* until it
ends, so incomplete requests that fill the budget cannot wait for each other.
"""

import asyncio
import contextlib
import threading
import time
from collections.abc import Callable
from typing import Self

SMALL_BYTES = 64 << 10  # such a request never waits, so heartbeats and acknowledgements always pass
# While requests wait, a client that holds memory must keep to this rate, and may fall this far behind it.
_MIN_BYTES_PER_S = 1 << 20
_SLACK_S = 5.0
CHECK_S = 1.0  # how often the owner of a large reservation checks `is_overdue`
TOO_SLOW = "the request arrived too slowly while others were waiting for request_memory_bytes"


class RequestMemory:
    """Accounts for all reservations, and decides which may continue. Thread-safe."""

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self.used_bytes = 0
        self._shortage: tuple[float, float | None] = 0.0, None  # the seconds of earlier ones, and this one's start
        self._mutex = threading.Lock()
        self._waiters: dict[Reservation, Callable[[], object]] = {}  # oldest first; empty unless `_overdrawer` is set
        self._overdrawer: Reservation | None = None

    @property
    def waiting_count(self) -> int:
        return len(self._waiters)

    def shortage_s(self) -> float:
        """Return the total time in which some request has waited. Slow clients do no harm at other times."""
        earlier_s, started_at = self._shortage
        return earlier_s if started_at is None else earlier_s + time.monotonic() - started_at

    def new_reservation(self) -> Reservation:
        return Reservation(self)

    def charge(self, reservation: Reservation, size: int) -> None:
        with self._mutex:
            if not reservation.is_closed:  # a thread may outlive its connection
                reservation.size += size
                self.used_bytes += size

    def admit(self, reservation: Reservation, wake: Callable[[], object] | None = None) -> bool:
        """Return whether a reservation may continue. If not, `wake` is called once it may.

        One reservation at a time, the overdrawer, may exceed the budget, so that some request can always finish.
        """
        with self._mutex:
            if reservation.has_room:
                return True
            if self._overdrawer in (None, reservation):
                self._overdrawer = reservation
                return True
            if wake is not None:
                self._waiters[reservation] = wake
                self._shortage = self.shortage_s(), time.monotonic()
            return False

    def settle(self, reservation: Reservation, size: int) -> None:
        """Set a reservation's size, end its right to exceed the budget, and wake the waiters that may now continue.

        All waiters continue if the total is within the budget. Otherwise, if no reservation is overdrawing the budget,
        the oldest waiter may do so.
        """
        with self._mutex:
            self.used_bytes += size - reservation.size
            reservation.size = size
            if self._overdrawer is reservation:
                self._overdrawer = None
            if not self._waiters:
                return
            self._waiters.pop(reservation, None)
            admitted_waiters = list(self._waiters) if self.used_bytes <= self.limit else []
            if self._waiters and not admitted_waiters and self._overdrawer is None:
                self._overdrawer = next(iter(self._waiters))
                admitted_waiters.append(self._overdrawer)
            wakes = [self._waiters.pop(waiter) for waiter in admitted_waiters]
            if not self._waiters:
                self._shortage = self.shortage_s(), None
        for wake in wakes:
            wake()


class Reservation:
    """The share of one connection or request. As a context manager, it is closed at the end.

    Its owner calls `grow` for new bytes, and asks for admission before it reads or expands any more.
    """

    def __init__(self, memory: RequestMemory) -> None:
        self._memory = memory
        self.size = 0
        self.is_closed = False
        self.restart_clock()

    @property
    def is_large(self) -> bool:
        return self.size > SMALL_BYTES

    @property
    def has_room(self) -> bool:
        """Whether the reservation may grow without overdrawing the budget. Reading ahead requires that."""
        return self.size <= SMALL_BYTES or self._memory.used_bytes <= self._memory.limit

    @property
    def is_overdue(self) -> bool:
        """Whether other requests have waited too long for this client. Ask only while waiting for the client."""
        return self.is_large and self._memory.shortage_s() > self._deadline

    def restart_clock(self) -> None:
        """Reset the client's deadline, because it did not cause the delay so far."""
        self._deadline = self._memory.shortage_s() + _SLACK_S

    def grow(self, size: int) -> None:
        max_due = self._memory.shortage_s() + _SLACK_S
        self._deadline = min(self._deadline + size / _MIN_BYTES_PER_S, max_due) if self.is_large else max_due
        self._memory.charge(self, size)

    def settle(self, size: int = 0) -> None:
        """A request has ended. Keep `size` bytes for those that follow it, and let another request overdraw."""
        self._memory.settle(self, size)
        self.restart_clock()

    def try_admit(self) -> bool:
        """Whether it may continue without waiting."""
        return self.has_room or self._memory.admit(self)

    def admit(self) -> None:
        """Block until the reservation may continue. Never call this in a thread pool, which admitted requests need."""
        if not self.has_room and not self._memory.admit(self, (admission := threading.Event()).set):
            admission.wait()

    async def admit_async(self) -> None:
        """Wait until the reservation may continue. After a cancellation, call `settle` or `close`."""
        if self.has_room:
            return
        loop = asyncio.get_running_loop()
        admission = asyncio.Event()

        def wake() -> None:
            with contextlib.suppress(RuntimeError):  # the loop is closed
                loop.call_soon_threadsafe(admission.set)

        if not self._memory.admit(self, wake):
            await admission.wait()
            self.restart_clock()

    def close(self) -> None:
        self.is_closed = True
        self.settle()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
