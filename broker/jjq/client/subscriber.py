"""A remote subscriber handle. It tracks its own polling position, so that a restarted broker can resume there."""

import functools
import itertools
import threading
import time
from collections import deque
from typing import Any

from jjq import wire
from jjq.api.consume.subscriber import Subscriber
from jjq.api.topic import Topic
from jjq.base.awaiting import in_thread, with_lock
from jjq.client.handle import RemoteHandle
from jjq.client.session import ClientSession
from jjq.columns.records import count_fitting
from jjq.errors import JjqError, StoreClosed, SubscriberBusy
from jjq.model import TAKE_BYTES, PartitionLag, Record, SubscriberRow

_PREFETCH_RECORDS = 500  # records that an iterator fetches at once
_TAKEOVER_S = 45.0  # longer than a broker keeps a silent session


class RemoteSubscriber(RemoteHandle, Subscriber):
    def __init__(self, session: ClientSession, topic: Topic, row: SubscriberRow) -> None:
        super().__init__(session, topic, row)
        self._skipped_before = 0  # counted by earlier broker handles
        self._fetch_lock = threading.Lock()
        self._buffered_records: deque[Record] = deque()  # fetched but not yet returned
        self._fetched_positions: dict[int, tuple[int, int]] = {}  # the position after `_buffered_records`
        self._returned_positions: dict[int, tuple[int, int]] = {}  # the position before `_buffered_records`
        self._seek_lock = threading.Lock()  # orders fetches against seeks
        self._popped_end_offsets: dict[int, int] = {}  # a running poll must drop records below these offsets
        # The subscriber's count of seeks at `_fetched_positions`. None before the first poll.
        self._seek_count: int | None = None
        self._in_doubt = False  # a poll failed, and may have left the broker's handle beyond `_fetched_positions`
        self._fenced = False  # the cursor may have been moved, so the next poll starts there
        self._retired_handle: int | None = None  # a replaced broker handle that may still hold the consumer lock
        self._live_epoch: int | None = None  # the broker's epoch, while it offers live delivery
        # Live delivery has moved `_fetched_positions` beyond the position of the broker's handle.
        self._is_ahead = False

    def _counterpart_args(self) -> dict[str, Any]:
        # Read these before the positions, so that a concurrent update cannot pair them with older positions.
        envelope = {
            "seeks": self._seek_count,
            "is_ahead": self._is_ahead,
        }
        positions = [[partition, *position] for partition, position in self._fetched_positions.items()]
        return {
            "subscriber": [self.row.name, self.row.id, self.row.topic_id],
            "places": positions,
            "envelope": envelope,
        }

    def _act(self, name: str, wait_s: float = 0.0, **args: Any) -> Any:
        """Runs an action on the broker's handle.

        After a failover, the previous broker may still hold this client's lock on the subscriber. The action is then
        retried until that lock is released or expires.
        """
        connection = self._session.connection
        started_at = time.monotonic()
        self._check_open()
        self._close_retired()
        while True:
            try:
                return super()._act(name, wait_s, **args)
            except SubscriberBusy as error:
                if error.details.get("fenced"):
                    self._fenced = True
                    raise
                was_ours = self._is_polling or connection.failed_over_at >= started_at
                if not was_ours or time.monotonic() - connection.failed_over_at > _TAKEOVER_S:
                    raise
            time.sleep(0.25)

    def _pop(self, seconds: float | None) -> Record | None:
        record = self._request_one_record("pop", seconds)
        if record is not None:
            with self._mutex:  # this handle must not also poll the record
                self._popped_end_offsets[record.partition] = record.offset + 1
                self._buffered_records = deque(
                    candidate for candidate in self._buffered_records if self._is_unpopped_locked(candidate)
                )
                # Advance the fetched (offset, lineage) too, because a new broker handle would start there.
                if (position := self._fetched_positions.get(record.partition)) is not None:
                    self._fetched_positions[record.partition] = (max(position[0], record.offset + 1), position[1])
        return record

    def _is_unpopped_locked(self, record: Record) -> bool:
        return record.offset >= self._popped_end_offsets.get(record.partition, 0)

    def _peek(self, seconds: float | None) -> Record | None:
        return self._request_one_record("peek", seconds)

    def _request_one_record(self, name: str, seconds: float | None) -> Record | None:
        for wait in self._session.connection.waits(seconds):
            reply = self._wait(self._handle, name, wait)
            while reply is None:
                reply = self._wait(self._handle, name, 0.0)
            self._learn_skipped(reply["skipped"])
            if reply["records"]:
                return wire.unpack_records(reply["records"])[0]
        return None

    def _wait(self, handle: int, name: str, wait: float, **args: Any) -> Any:
        """Runs a waiting action on a broker handle. Returns None if a seek has replaced that handle."""
        try:
            return self._act(name, wait, handle=handle, timeout=wait, **args)
        except StoreClosed:
            if handle == self._handle:
                raise
            return None

    def _learn_skipped(self, broker_count: int) -> None:
        if broker_count < self.skipped - self._skipped_before:  # the broker's handle is new
            self._skipped_before = self.skipped
        self.skipped = self._skipped_before + broker_count

    def _poll(self, max_records: int, seconds: float | None, max_bytes: int) -> list[Record]:
        if not self._buffered_records:
            self._fetch(max_records, seconds, max_bytes)
        with self._mutex:  # the buffer may have been filled under other limits
            records = list(
                itertools.islice(self._buffered_records, count_fitting(self._buffered_records, max_records, max_bytes))
            )
            saved_positions = dict(self._returned_positions)
            remaining_count = len(self._buffered_records) - len(records)
            try:
                for _ in records:
                    self._take_locked()
            except BaseException:  # after an interrupt the caller gets nothing, so rewind
                taken_count = len(records) + remaining_count - len(self._buffered_records)
                self._buffered_records.extendleft(reversed(records[:taken_count]))
                self._returned_positions = saved_positions
                raise
            return records

    def _take_lock(self) -> None:
        """Prepares for polling. After fencing, discards the buffer and positions, so that polling resumes at the
        cursor.

        The broker takes the subscriber's lock itself, with the next poll.
        """
        with self._mutex:
            self._check_open()
            if self._fenced:
                self._buffered_records = deque()
                self._fetched_positions = {}
                self._returned_positions = {}
                self._seek_count = None
                self._replace_handle_locked()
                self._fenced = False

    def _replace_handle_locked(self) -> None:
        """Switches to a new broker handle, which starts at `_fetched_positions`."""
        new_handle = next(self._session.handle_numbers)
        # A handle is not used until the previous one is closed.
        self._retired_handle = self._retired_handle or self._handle
        self._handle = new_handle
        self._in_doubt = False
        self._live_epoch = None

    def _close_retired(self) -> None:
        if (retired_handle := self._retired_handle) is not None:
            self._session.connection.act("close_handle", handle=retired_handle)
            if self._retired_handle == retired_handle:  # another thread may have retired the next one meanwhile
                self._retired_handle = None

    def _fetch(self, max_records: int, seconds: float | None, max_bytes: int = TAKE_BYTES) -> None:
        """Fills the buffer, waiting up to `seconds`."""
        for wait in self._session.connection.waits(seconds):
            if self._fetch_once(max_records, wait, max_bytes):
                return

    def _is_at_end(self) -> bool:
        """Asks whether all records have been fetched. The broker answers this while a poll is waiting."""
        return all(lag.end == self._fetched_positions.get(lag.partition, (lag.position,))[0] for lag in self.lag())

    def _fetch_once(self, max_records: int, wait: float, max_bytes: int = TAKE_BYTES) -> bool:
        """Tries once to fill an empty buffer, by live delivery or a poll. Returns whether there are records to take."""
        # A cancelled fetch may still hold the lock. That fetch ends as soon as there is a record.
        if self._fetch_lock.locked():
            deadline = time.monotonic() + wait
            if self._fetch_lock.acquire(timeout=wait):
                self._fetch_lock.release()
            elif self._is_at_end():
                return bool(self._buffered_records)
            wait = max(0.0, deadline - time.monotonic())
        with self._fetch_lock:
            with self._seek_lock:
                if self._in_doubt:
                    with self._mutex:
                        self._replace_handle_locked()
                handle = self._handle
            if self._live_epoch is not None and wait and not self._buffered_records and not self._popped_end_offsets:
                deadline = time.monotonic() + wait
                if self._fetch_live(handle, max_records, wait, max_bytes):
                    return bool(self._buffered_records)
                self._live_epoch, wait = None, max(0.0, deadline - time.monotonic())
            if not self._buffered_records:
                self._popped_end_offsets = {}  # the broker knows of earlier pops, and the cursor may have moved back
                self._in_doubt = True  # until the reply is in the buffer
                try:
                    reply = self._wait(handle, "poll", wait, max_records=max_records, max_bytes=max_bytes)
                except JjqError as error:
                    self._in_doubt = error.outcome is not None
                    raise
                with self._seek_lock:
                    pass  # wait for a concurrent seek to finish
                with self._mutex:
                    if reply is None or handle != self._handle:
                        self._in_doubt = False
                        return False  # the records may predate a seek, so fetch again
                    self._is_polling = True
                    self._learn_skipped(reply["skipped"])
                    positions = {partition: (offset, lineage) for partition, offset, lineage in reply["places"]}
                    records = deque(filter(self._is_unpopped_locked, wire.unpack_records(reply["records"])))
                    seeks = reply["seeks"]
                    live_epoch = reply.get("live")
                    # Without records, the caller has caught up with the new positions. Otherwise the returned positions
                    # stay, unless a seek has invalidated them.
                    returned_positions = (
                        dict(positions)
                        if not records
                        else self._returned_positions
                        if seeks == self._seek_count
                        else {}
                    )
                    # No call separates these steps, so an interrupt cannot come between them.
                    self._buffered_records = records
                    self._fetched_positions = positions
                    self._returned_positions = returned_positions
                    self._seek_count = seeks
                    self._in_doubt = False
                    self._is_ahead = False
                    self._live_epoch = live_epoch
            return bool(self._buffered_records)

    def _fetch_live(self, handle: int, max_records: int, wait: float, max_bytes: int) -> bool:
        """Waits for live records and buffers them. Returns False if live delivery has ended, so that the caller polls.

        The broker keeps no position for live delivery, so a failed request loses no records.
        """
        positions = [position for _, position in sorted(self._fetched_positions.items())]
        reply = self._session.connection.grant_credit(
            [handle, self._live_epoch, max_records, max_bytes, wait, positions], wait
        )
        with self._seek_lock, self._mutex:
            if handle != self._handle:
                return True  # the records may predate a seek, so fetch again
            if reply is None or self._popped_end_offsets:
                return False
            records = deque(wire.unpack_live(reply))
            new_positions = dict(self._fetched_positions)
            for record in records:
                new_positions[record.partition] = record.offset + 1, positions[record.partition][1]
            self._buffered_records = records
            self._fetched_positions = new_positions
            self._is_ahead = True
            return True

    def _take_locked(self) -> Record:
        """Removes and returns the first buffered record, and advances the returned (offset, lineage) past it."""
        record = self._buffered_records.popleft()
        if self._buffered_records:
            self._returned_positions[record.partition] = (
                record.offset + 1,
                self._fetched_positions[record.partition][1],
            )
        else:
            self._returned_positions = dict(self._fetched_positions)
        return record

    def _next_record(self) -> Record:
        if not self._buffered_records:
            self._fetch(_PREFETCH_RECORDS, None)
        with self._mutex:
            return self._take_locked()

    async def _apoll(self, max_records: int, seconds: float | None, max_bytes: int, *, iterating: bool) -> list[Record]:
        def take() -> list[Record]:
            self._check_open()
            return self._poll(max_records, 0.0, max_bytes) if self._buffered_records else []

        fetch = functools.partial(
            self._fetch_once, _PREFETCH_RECORDS if iterating else max_records, max_bytes=max_bytes
        )
        is_current = True
        for wait in self._session.connection.waits(seconds, in_thread=True):
            is_current = bool(self._buffered_records) or await self._wait_once(fetch, wait)
            if records := await with_lock(self._mutex, take):
                return records
        # If the last wait reused a cancelled coroutine's request, there may still be records, so fetch once more.
        if not is_current:
            await in_thread(functools.partial(fetch, 0.0))
        return await with_lock(self._mutex, take)

    def _commit(self) -> bool:
        if self._returned_positions:
            self._act(
                "commit_polled",
                taken=[[partition, *position] for partition, position in self._returned_positions.items()],
            )
        return self._is_polling or bool(self._popped_end_offsets)

    def seek(self, start: Any) -> None:
        with self._seek_lock:
            is_fetching = self._fetch_lock.locked()
            packed = wire.pack_start(start)
            try:
                reply = self._act("seek", start=packed)
            except BaseException as error:
                may_have_moved = not isinstance(error, JjqError) or error.outcome is not None
                self._fenced |= may_have_moved
                raise
            with self._mutex:
                self._live_epoch = None
                self._is_ahead = False
                if self._seek_count is not None:
                    # If another handle has also moved the cursor, this count is too low, and the broker notices that.
                    self._seek_count += 1
                new_positions = {partition: (offset, lineage) for partition, offset, lineage in reply}
                if is_fetching:
                    # A concurrent poll leaves the broker's handle at an unknown position, so switch to a new one.
                    self._replace_handle_locked()
                self._buffered_records = deque(
                    record for record in self._buffered_records if record.partition not in new_positions
                )
                if self._fetched_positions:
                    self._fetched_positions.update(new_positions)
                    self._returned_positions.update(new_positions)
            self._close_retired()

    def positions(self) -> dict[int, int]:
        return dict(self._act("positions"))

    def lag(self) -> list[PartitionLag]:
        return [PartitionLag(**fields) for fields in self._act("lag")]

    def sleep(self) -> None:
        self._act("sleep")

    def wakeup(self) -> None:
        self._act("wakeup")

    def close(self) -> None:
        self._store.shared_calls.finish_writes(self)
        if (retired_handle := self._retired_handle) is not None:
            self._session.connection.tell("close_handle", handle=retired_handle)
        super().close()
