"""Subscribers: durable cursors on a topic.

A cursor holds the next offset and its lineage for each partition. `pop` and `peek` work at the cursor. `poll` and
iteration start there, advance in memory, and move the cursor on `commit`.
"""

import contextlib
import logging
import threading
from abc import abstractmethod
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from dataclasses import asdict
from typing import Any, NamedTuple

from jjq.access.store_state import StoreState
from jjq.api import notebook
from jjq.api.handle import Handle, HidesInternals, embedded_only
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread, with_lock
from jjq.base.checks import Timeout, check_byte_limit, check_int, check_timeout
from jjq.errors import SubscriberBusy
from jjq.model import TAKE_BYTES, LogPosition, PartitionLag, Record, SubscriberRow
from jjq.start import ReadPosition

_log = logging.getLogger("jjq.subscriber")


class Credit(NamedTuple):
    """Lets a broker make one live delivery from `positions`, which has every partition in order."""

    epoch: int  # the listener's count of changes when live delivery began
    max_records: int
    max_bytes: int
    seconds: float  # until the credit expires
    positions: Sequence[LogPosition]


class Subscriber(HidesInternals, Handle):
    """A thread-safe handle for one subscriber. Close it, or use a `with` block.

    Any number of handles and processes may `pop`, and each record goes to one of them. Only one handle and thread at a
    time may `poll` or iterate. `timeout` is in seconds: 0 checks once and None waits forever. A waiting call raises
    TopicDeleted, SubscriberNotFound or StoreClosed as soon as that applies.

    Records that were removed unread raise DataLoss; `seek` continues from any position. With on_data_loss="skip", they
    are logged and counted in `skipped` instead. `Topic.empty` moves cursors, so it causes no loss. An error in one
    partition is raised after the current records of the others have been returned, and recurs until it is resolved.
    """

    _factory = "subscriber"
    _internal = frozenset(
        {"commit_to", "cursors", "hold_lock", "poll_from", "polled", "row", "seeks", "shares_records"}
    )

    def __init__(self, store: StoreState, topic: Topic, row: SubscriberRow) -> None:
        super().__init__(store)
        self._topic = topic
        self.row = row
        topic._switches = "to consume"  # the handle switches to the successor after each correction
        self.skipped = 0  # lost records that this handle has skipped
        self._is_polling = False
        self._iterating_thread: int | None = None  # the thread that has an open iterator
        self._consumer: object | None = None  # set during a poll or one step of an iterator

    @property
    def id(self) -> str:
        """The unique ID."""
        return self.row.id

    @property
    def name(self) -> str:
        """The name, which is unique in the store."""
        return self.row.name

    @property
    def topic(self) -> Topic:
        """The topic that it reads."""
        return self._topic

    @property
    def on_data_loss(self) -> str:
        """`error` or `skip`; see `Store.create_subscriber`."""
        return self.row.on_data_loss

    @property
    def created_at(self) -> int:
        """Microseconds since the epoch."""
        return self.row.created_at

    def __repr__(self) -> str:
        if self._closed:
            state = "closed"
        elif self._is_polling:
            state = "polling"
        else:
            state = "open"
        return f"<Subscriber {self.name!r} of topic {self._topic.name!r} {state}>"

    def _repr_html_(self) -> str:
        return notebook.render(self, lambda: [notebook.lag_table(self.lag())])

    def pop(self, timeout: Timeout = 0.0) -> Record | None:
        """Returns the next record and durably moves the cursor past it. Returns None on timeout.

        Exactly one caller gets each record, so delivery is at most once if that caller dies. Raises StoreReadOnly.
        """
        self._check_writable("pop")
        return self._pop(check_timeout(timeout))

    def peek(self, timeout: Timeout = 0.0) -> Record | None:
        """Returns the record that `pop` would return next, without moving the cursor."""
        return self._peek(check_timeout(timeout))

    def poll(
        self, max_records: int = 500, timeout: Timeout = 0.0, *, max_bytes: int | str | None = TAKE_BYTES
    ) -> list[Record]:
        """Returns up to `max_records` records as soon as one is available, or an empty list on timeout.

        Their keys, values and headers total at most `max_bytes` (a number, a size such as `"16MB"`, or None for no
        limit); a larger record is returned alone. Partitions are merged fairly, each in order. The cursor moves only on
        `commit`. Raises SubscriberBusy while another consumer is polling.
        """
        record_limit = check_int(max_records, "max_records", 1)
        size_limit = check_byte_limit(max_bytes, "max_bytes")
        seconds = check_timeout(timeout)
        with self._consuming():
            return self._poll(record_limit, seconds, size_limit)

    async def apoll(
        self, max_records: int = 500, timeout: Timeout = 0.0, *, max_bytes: int | str | None = TAKE_BYTES
    ) -> list[Record]:
        """The awaitable form of `poll`. If it is cancelled, its records stay for the next poll and are not committed."""
        record_limit = check_int(max_records, "max_records", 1)
        size_limit = check_byte_limit(max_bytes, "max_bytes")
        return await self._poll_async(record_limit, check_timeout(timeout), size_limit)

    async def _poll_async(
        self, max_records: int, seconds: float | None, max_bytes: int, *, iterating: bool = False
    ) -> list[Record]:
        claim = object()
        try:
            await with_lock(self._mutex, lambda: self._claim(claim))
            if self._lacks_lock():
                await in_thread(self._take_lock)
            else:
                await with_lock(self._mutex, self._take_lock)
            return await self._apoll(max_records, seconds, max_bytes, iterating=iterating)
        finally:
            if self._consumer is claim:
                self._consumer = None

    def __iter__(self) -> Iterator[Record]:
        """Yields records from the cursor on, forever. A `commit` in the loop includes the current record."""
        self._check_open()
        return self._records()

    def _records(self) -> Iterator[Record]:
        with self._consuming():
            self._iterating_thread = threading.get_ident()
        try:
            while True:
                with self._consuming():
                    record = self._next_record()
                yield record
        finally:
            self._iterating_thread = None

    def __aiter__(self) -> AsyncIterator[Record]:
        """Iterates without blocking the event loop."""
        self._check_open()
        return self._records_async()

    async def _records_async(self) -> AsyncIterator[Record]:
        def begin() -> None:
            self._claim(None)  # only checks that the handle is free; each step claims it
            self._iterating_thread = threading.get_ident()

        await with_lock(self._mutex, begin)
        try:
            while True:
                records = await self._poll_async(max_records=1, seconds=None, max_bytes=TAKE_BYTES, iterating=True)
                yield records[0]
        finally:
            self._iterating_thread = None

    @contextlib.contextmanager
    def _consuming(self) -> Iterator[None]:
        """Makes this thread the subscriber's only consumer, across handles and processes."""
        claim = object()
        try:
            self._claim(claim)
            self._take_lock()
            yield
        finally:
            if self._consumer is claim:
                self._consumer = None

    def _claim(self, consumer: object) -> None:
        """Reserves this handle for a consumer. Raises SubscriberBusy if another is polling or iterating."""
        with self._mutex:
            if self._consumer is not None or self._iterating_thread not in (None, threading.get_ident()):
                raise SubscriberBusy(
                    f"another thread is polling subscriber {self.name!r} through this handle; use pop to share a "
                    "subscriber"
                )
            self._consumer = consumer

    async def acommit(self) -> None:
        """The awaitable form of `commit`."""
        await self._store.shared_calls.acall_unshared(self, self.commit)

    def commit(self) -> None:
        """Moves the cursor past every record that this handle has polled, but never backwards.

        Each handle commits only its own progress, so committing an unused handle logs a warning. Raises SubscriberBusy
        if another handle has sought or taken over since the poll; the next poll then starts at the cursor.
        """
        with self._mutex:
            self._check_writable("commit")
            if not self._commit():
                _log.warning(
                    "subscriber %r: this handle has polled nothing, so commit has no effect; commit on the handle that polled",
                    self.name,
                )

    def describe(self) -> dict[str, Any]:
        """The settings, positions and lag, in total and by partition."""
        lags = self.lag()
        return {
            "name": self.name,
            "id": self.id,
            "topic": self.topic.name,
            "on_data_loss": self.on_data_loss,
            "created_at": self.created_at,
            "records": sum(lag.records for lag in lags),
            "bytes": sum(lag.bytes for lag in lags),
            "seconds": max((lag.seconds for lag in lags if lag.seconds is not None), default=None),
            "lost": sum(lag.lost for lag in lags),
            "positions": {str(lag.partition): lag.position for lag in lags},
            "partitions": [asdict(lag) for lag in lags],
        }

    @abstractmethod
    def seek(self, start: ReadPosition) -> None:
        """Durably moves the cursor to `start` (see `jjq.start`). A mapping moves only the partitions it names.

        Raises SubscriberBusy while another consumer is polling, OffsetOutOfRange, or DataLoss for an expired offset
        or a start within the topic's base.
        """

    @abstractmethod
    def positions(self) -> dict[int, int]:
        """The cursor's next offset in each partition."""

    @abstractmethod
    def lag(self) -> list[PartitionLag]:
        """The distance from the cursor to the end of each partition."""

    @abstractmethod
    def sleep(self) -> None:
        """Frees read-ahead buffers and cached segments that no other subscriber needs. Positions are kept."""

    @abstractmethod
    def wakeup(self) -> None:
        """Reads ahead now, so that the next pop or poll does not have to."""

    @abstractmethod
    def close(self) -> None:
        """Closes the handle so that another consumer can poll. Uncommitted records are delivered again."""

    # A broker uses the following methods to poll on behalf of a client.

    def polled(self) -> dict[int, LogPosition]:
        """The polling position in each partition; empty before the first poll."""
        raise embedded_only("polled")

    def poll_from(self, places: Mapping[int, LogPosition]) -> None:
        """Resumes polling at the positions of an earlier handle."""
        raise embedded_only("poll_from")

    def commit_to(self, places: Mapping[int, LogPosition]) -> None:
        """Commits up to these positions, but not beyond the polling position."""
        raise embedded_only("commit_to")

    def cursors(self) -> dict[int, LogPosition]:
        """The cursor's offset and lineage in each partition."""
        raise embedded_only("cursors")

    @abstractmethod
    def _pop(self, seconds: float | None) -> Record | None:
        """`pop` with checked arguments."""

    @abstractmethod
    def _peek(self, seconds: float | None) -> Record | None:
        """`peek` with checked arguments."""

    @abstractmethod
    def _poll(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Record]:
        """`poll` with checked arguments."""

    @abstractmethod
    def _next_record(self) -> Record:
        """Waits for the next record of an iterator."""

    @abstractmethod
    async def _apoll(self, max_records: int, seconds: float | None, max_bytes: int, *, iterating: bool) -> list[Record]:
        """Reads ahead in a thread and takes the records on the event loop, so that cancellation loses none."""

    @abstractmethod
    def _commit(self) -> bool:
        """Commits under the mutex. Returns False if the handle has not been used."""

    def _lacks_lock(self) -> bool:
        """Whether `_take_lock` would ask the store."""
        return False

    def _take_lock(self) -> None:
        """Excludes other handles from polling, where the backend does not do so as part of the poll."""
        self._check_open()
