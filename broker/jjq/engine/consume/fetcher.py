"""Merges a topic's partitions fairly into one stream of records.

Where each read costs round trips, one refresh checks all partitions that have nothing buffered, and fetches their next
records.
A call with a `Wait` first asks the tail cache, and reads only the partitions that it cannot answer for.
"""

import contextlib
import itertools
import operator
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence

from jjq.api.topic import Topic
from jjq.base.checks import MAX_INT
from jjq.columns.records import bytes_of
from jjq.engine.consume.live import LiveRecords, live_records
from jjq.engine.consume.windows import DECODE_ROWS, ReadWindow, WindowReader
from jjq.engine.redaction_state import RedactionWatch
from jjq.engine.topic_log import context_of, log_reader
from jjq.errors import DamagedSegment, DataLoss, JjqError, StoreError
from jjq.model import TAKE_BYTES, LogPosition, Record
from jjq.storage.cache import SegmentPins
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.tailing.tail_cache import Wait
from jjq.storage.tailing.waiting import wait_for_records
from jjq.system.notification import dispatch_all

_LARGE_BYTES = 32 << 20  # the most to keep of decoded records that did not fit in a take
_FOLLOW_ROWS = 1000


class _ByteBudget:
    """The byte limit of one take.

    It uses the windows' upper bounds while they fit and measures records only after that, so small records cost
    nothing.
    """

    __slots__ = ("_counted_bytes", "_counted_records", "_is_full", "_max_bytes", "_others_bytes")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._counted_records = self._counted_bytes = 0  # the number and size of the records measured so far
        self._others_bytes = 0  # an upper bound for the other taken records
        self._is_full = False

    def is_full(self) -> bool:
        """Whether a record failed to fit."""
        return self._is_full

    @property
    def remaining_bytes(self) -> int:
        """A lower bound of the remaining bytes."""
        return self._max_bytes - self._counted_bytes - self._others_bytes

    def reserve(self, taken_records: list[Record], window: ReadWindow, count: int) -> int:
        """Reserves space for up to `count` records of `window`, and returns how many fit.

        If nothing has been taken yet, the first record fits whatever its size.
        """
        if window.max_bytes <= self.remaining_bytes:
            self._others_bytes += window.max_bytes
            return count
        self._counted_bytes += sum(map(bytes_of, itertools.islice(taken_records, self._counted_records, None)))
        self._others_bytes = fit_count = 0
        for record in itertools.islice(window.records, count):
            size = bytes_of(record)
            if size > self.remaining_bytes and (taken_records or fit_count):
                self._is_full = True
                break
            self._counted_bytes += size
            fit_count += 1
        self._counted_records = len(taken_records) + fit_count
        return fit_count


class Fetcher:
    """A topic's records from given positions on. For one thread at a time.

    `pins` caches and prefetches segments. Partitions that are added later are read from their start or, if it is
    given, from `new_positions`. Without `new_partitions`, they are ignored. With `shared`, the caller must not modify
    what it takes, because other fetchers get the same objects. With `with_base`, a position in a base gets its remaining
    rows. Replaced records at the end of that base raise a DataLoss with the detail `replaced`, and none `lost`.

    DataLoss, TopicDeleted and StoreClosed are raised immediately. After DataLoss, the caller may use `move` or
    `postpone_error`. DamagedSegment and StoreError are always postponed, so that one partition cannot block the others.
    """

    def __init__(
        self,
        topic: Topic,
        positions: Mapping[int, LogPosition],
        columns: Sequence[str] | None = None,
        *,
        new_partitions: bool = True,
        pins: SegmentPins | None = None,
        new_positions: Callable[[], Mapping[int, LogPosition]] | None = None,
        shared: bool = False,
        with_base: bool = False,
    ) -> None:
        self._columns = columns
        self._shares_records = shared
        self._context = context_of(topic)
        self._live_partitions: set[int] = set()  # those for which the tail cache has answered in the running call
        self._newest_batch: LiveRecords | None = None
        self._topic = topic
        self._reader = WindowReader(topic, columns, pins, with_base)
        self._new_partitions = new_partitions
        self._new_positions = new_positions
        self.recheck_s = self._reader.read_ahead.recheck_s
        self._windows = {
            partition: ReadWindow(partition, *position) for partition, position in sorted(positions.items())
        }
        self._order = list(self._windows)
        self._index = {partition: index for index, partition in enumerate(self._order)}
        # The partition to try first, which rotates with each take. It is derived from the positions, so that consumers
        # which create a fetcher for every record are fair too.
        self._first_index = sum(window.offset for window in self._windows.values()) % max(1, len(self._order))
        self._reader.divide_read_ahead(len(self._windows))
        self._filled_partitions: deque[int] = deque()  # the partitions that had records at the last refresh
        self._recheck_at = 0.0
        self._redactions = RedactionWatch(topic)
        self._postponed_errors: dict[int, tuple[JjqError, dict[int, int]]] = {}  # see `postpone_error`
        self._raised_error: JjqError | None = None

    def __repr__(self) -> str:
        positions = {partition: tuple(position) for partition, position in self.positions().items()}
        return f"<Fetcher of {self._topic.name!r} at {positions}>"

    def _add_new_partitions(self) -> bool:
        """Adds the topic's new partitions. Returns whether there were any, or the handle has switched to a successor."""
        # If the tail cache has answered in this call, it has already confirmed the topic's name and partition count.
        if self._live_partitions:
            return False
        topic_id = self._topic.id
        self._topic.catch_up()  # before clearing the flag, so that a failure is retried
        self._reader.may_have_grown = False
        known_count = len(self._windows)
        if self._new_partitions and self._topic.partitions != known_count:
            start_positions = dict.fromkeys(range(self._topic.partitions), LogPosition(0, 0))
            for partition, position in (
                start_positions if self._new_positions is None else self._new_positions()
            ).items():
                if partition not in self._windows:
                    self._add_window(partition, position)
        return len(self._windows) > known_count or self._topic.id != topic_id

    def _add_window(self, partition: int, position: LogPosition) -> None:
        self._windows[partition] = ReadWindow(partition, *position)
        self._index[partition] = len(self._order)
        self._order.append(partition)
        self._reader.divide_read_ahead(len(self._windows))

    def partitions(self) -> list[int]:
        return list(self._windows)

    def positions(self) -> dict[int, LogPosition]:
        return {window.partition: LogPosition(window.offset, window.lineage) for window in self._windows.values()}

    def position(self, partition: int) -> LogPosition:
        window = self._windows[partition]
        return LogPosition(window.offset, window.lineage)

    def move(self, partition: int, position: LogPosition) -> bool:
        """Sets a partition's position, keeping any usable read-ahead. Returns whether the position changed."""
        window = self._windows.get(partition)
        if window is None:
            self._add_window(partition, position)
            return True
        if (window.offset, window.lineage) == position:
            return False
        self._postponed_errors.pop(partition, None)
        offset, lineage = position
        if lineage != window.lineage or offset < window.offset:
            window.clear()
        while window.records and window.records[0].offset < offset:
            window.records.popleft()
        if not window.records:
            window.clear()
        window.offset = offset
        window.lineage = lineage
        window.is_checked = False
        return True

    def skip_to(self, partition: int, position: LogPosition) -> None:
        """Like `move`, but only forwards and only in a known partition."""
        window = self._windows.get(partition)
        if window is not None and window.offset < position.offset:
            self.move(partition, position)

    def is_drained(self) -> bool:
        """Whether the fetcher holds no read-ahead and no postponed error."""
        return not self._postponed_errors and not any(window.has_records() for window in self._windows.values())

    def _fill_from_tail_caches(self, wait: Wait) -> bool:
        """Fills the empty windows from the tail cache. Returns True if every partition is known to be at its end."""
        self._context.check_open()
        self._drop_redacted()
        topic = self._topic
        row = self._topic.row
        windows = self._windows.values()
        if self._postponed_errors or (self._new_partitions and len(windows) != row.partitions):
            return False
        empty_windows = [window for window in windows if not window.has_records()]
        if not (is_quiet := 0 < len(empty_windows) == len(windows)):
            # Where windows are refreshed together, that refresh costs no more than asking the tail cache.
            if self.recheck_s:
                return False
            # Notifications are normally read while sleeping, but a busy consumer never sleeps.
            dispatch_all()
        positions = [(row, window.partition, window.offset, window.lineage) for window in empty_windows]
        for window, unread in zip(
            empty_windows, self._context.tail_caches.find_unread(positions, wait, whole_topic=True), strict=True
        ):
            if unread is None:
                is_quiet = False
                continue
            self._live_partitions.add(window.partition)
            if unread.batches:
                batches = [
                    live_records(topic, window.partition, batch, self._columns, shared=self._shares_records)
                    for batch in unread.batches
                ]
                self._reader.fill_with(window, batches)
                self._newest_batch = batches[-1]
                is_quiet = False
        return is_quiet

    def drop_buffers(self, partition: int | None = None) -> None:
        """Frees the read-ahead of one partition, or of all. Positions are kept."""
        for window in self._windows.values() if partition is None else (self._windows[partition],):
            window.clear()

    def _drop_redacted(self) -> None:
        if self._redactions.is_due() and self._redactions.must_drop_buffers(not self.is_drained()):
            self.drop_buffers()

    def wake(self) -> None:
        """Reads enough for the next take and starts prefetching."""
        self._refresh({})
        for partition in self._load_next_partitions(deque(self._rotation()), MAX_INT, DECODE_ROWS, TAKE_BYTES):
            if self._windows[partition].wants_prefetch:
                self._reader.prefetch(self._windows[partition])

    def sleep(self) -> None:
        """Frees the read-ahead and its cached segments."""
        self.drop_buffers()
        self._postponed_errors.clear()  # the errors may be out of date by the next read
        self._reader.release()

    def next_partition(self, wait: Wait | None = None) -> int | None:
        """The next partition in rotation that has a record, or None if all are at their ends."""
        try:
            return (
                None
                if wait and not self._has_next() and self._fill_from_tail_caches(wait)
                else self._find_next_partition()
            )
        finally:
            self._live_partitions.clear()

    def _has_next(self) -> bool:
        return bool(self._order and self._windows[self._order[self._first_index]].records)

    def _find_next_partition(self) -> int | None:
        if self._reader.may_have_grown:
            self._add_new_partitions()
        while True:
            self._raise_postponed_error()
            self._refresh({})
            next_partition = next((partition for partition in self._rotation() if self._load_window(partition)), None)
            if next_partition is None:
                self._raise_postponed_error(nothing_else=True)
            if next_partition is not None or not self._add_new_partitions():
                return next_partition

    def next_decoded_partition(self) -> int | None:
        """The next partition in rotation that has a decoded record, if any. After None, use `next_partition`."""
        if self._redactions.is_due():
            return None
        return next((partition for partition in self._rotation() if self._windows[partition].records), None)

    def next_buffered_partition(self) -> int | None:
        """Returns the next partition in which a recent refresh found a record, or None.

        After None, use `next_partition` or `take_many`. The cost does not depend on the number of partitions.
        """
        self._drop_redacted()
        filled_partitions = self._filled_partitions
        if filled_partitions and not self._postponed_errors and time.monotonic() < self._recheck_at:
            while filled_partitions:
                if self._windows[partition := filled_partitions[0]].records or self._load_window(partition):
                    filled_partitions.rotate(-1)
                    return partition
                filled_partitions.popleft()
        return None

    def _refresh(self, end_offsets: dict[int, int]) -> bool:
        """Fetches records for all empty windows together, and returns whether any window was refreshed.

        The end offsets that it finds are added to `end_offsets`. A window that has reached its offset there is skipped.
        """
        self._drop_redacted()
        if not self.recheck_s:  # each window is checked when it is read
            return False
        windows = [
            self._windows[partition] for partition in self._rotation() if partition not in self._postponed_errors
        ]
        empty_windows = [
            window
            for window in windows
            if not window.has_records() and window.offset < end_offsets.get(window.partition, MAX_INT)
        ]
        filled_count = sum(window.has_records() for window in windows)
        try:
            end_offsets |= self._reader.refresh(empty_windows, filled_count) if empty_windows else {}
        except StoreError:
            if not filled_count:
                raise
            empty_windows = []  # the buffered records come first
        self._filled_partitions = deque(window.partition for window in windows if window.has_records())
        self._recheck_at = time.monotonic() + self.recheck_s
        return bool(empty_windows)

    def _rotation(self) -> list[int]:
        order = self._order[self._first_index :] + self._order[: self._first_index]
        live_partitions = self._live_partitions
        return (
            [partition for partition in order if partition not in live_partitions or self._windows[partition].records]
            if live_partitions
            else order
        )

    def _rotate_past(self, partition: int) -> None:
        self._first_index = (self._index[partition] + 1) % len(self._order)

    def has_record(self, partition: int) -> bool:
        """Whether a partition has a record. Read errors are postponed."""
        self._drop_redacted()
        if not self._windows[partition].has_records():
            self._refresh({})
        return self._load_window(partition)

    def _load_window(self, partition: int, rows: int = DECODE_ROWS) -> bool:
        """Loads a partition's next records, of which the caller wants `rows`, and returns whether there are any.

        Read errors are postponed. Unlike `has_record`, this does not refresh the other windows.
        """
        if partition in self._postponed_errors:
            return False
        if partition in self._live_partitions:
            return bool(self._windows[partition].records)
        try:
            return self._reader.load(self._windows[partition], rows)
        except (DamagedSegment, StoreError) as error:
            self.postpone_error(partition, error)
            return False

    def postpone_error(self, partition: int, error: JjqError) -> bool:
        """Postpones a partition's error until the other partitions have been read to their current ends.

        Returns False if this error has just been raised after such a postponement.
        """
        if error is self._raised_error:
            self._raised_error = None
            return False
        end_offsets: dict[int, int] = {}
        other_partitions = [other for other in self._windows if other != partition]
        with contextlib.suppress(JjqError):  # reading those partitions will report it
            reader = log_reader(self._topic).pinned(OffsetRange(other, 0, 0) for other in other_partitions)
            for other in other_partitions:
                with contextlib.suppress(JjqError):
                    end_offsets[other] = reader.offsets(other).end
        # A traceback would keep the caller alive.
        self._postponed_errors[partition] = (error.with_traceback(None), end_offsets)
        return True

    def _raise_postponed_error(self, *, nothing_else: bool = False) -> None:
        """Raises the first postponed error that no longer waits for records of other partitions.

        `nothing_else` says that no partition has a record, which makes every error due.
        """
        for partition, (error, end_offsets) in self._postponed_errors.items():
            is_due = nothing_else or all(
                other in self._postponed_errors or self._windows[other].offset >= end
                for other, end in end_offsets.items()
            )
            if is_due:
                del self._postponed_errors[partition]
                self._rotate_past(partition)
                self._raised_error = error if isinstance(error, DataLoss) else None
                raise error

    def head(self, partition: int) -> Record:
        """The next record of a partition that has one."""
        return self._windows[partition].records[0]

    def take(self, partition: int) -> Record:
        window = self._windows[partition]
        record = window.records[0]
        # No call separates these two steps, so an interrupt cannot come between them.
        window.offset = record.offset + 1
        window.records.popleft()
        if not window.records:
            window.end_charge()
        if window.wants_prefetch:
            self._reader.prefetch(window)
        self._rotate_past(partition)
        return record

    def take_many(self, max_records: int, max_bytes: int = TAKE_BYTES, wait: Wait | None = None) -> list[Record]:
        """Takes up to `max_records` records and `max_bytes`, shared evenly among partitions and ordered within each.

        It stops at the first record that does not fit, but always takes at least one if there is any.
        """
        start_offsets: dict[int, int] = {}
        try:
            try:
                if wait and not (max_records == 1 and self._has_next()) and self._fill_from_tail_caches(wait):
                    return []
                records = self._take_many(max_records, max_bytes, start_offsets)
                newest_batch = self._newest_batch
                is_batch = (
                    newest_batch
                    and len(records) == len(newest_batch)
                    and all(map(operator.is_, records, newest_batch, strict=False))
                )
                # Return the shared batch itself if possible, because it caches a broker's encoded replies.
                return newest_batch if newest_batch and is_batch and self._shares_records else records
            finally:
                self._newest_batch = None
                self._live_partitions.clear()
        except JjqError:
            raise
        except BaseException:  # after an interrupt the caller gets nothing, so rewind
            for partition, position in start_offsets.items():
                self._windows[partition].offset = position
                self.drop_buffers(partition)
            raise

    def _take_many(self, max_records: int, max_bytes: int, start_offsets: dict[int, int]) -> list[Record]:
        """Takes the records for `take_many`. `start_offsets` collects the offsets before the take."""
        if has_checked := self._reader.may_have_grown:  # one query for each take is enough
            self._add_new_partitions()
        self._raise_postponed_error()
        even_share = -(-max_records // max(1, len(self._order)))
        records: list[Record] = []
        budget = _ByteBudget(max_bytes)
        end_offsets: dict[int, int] = {}
        try:
            self._refresh(end_offsets)
            while True:
                count_before, candidates = len(records), deque(self._rotation())
                while candidates and len(records) < max_records and not budget.is_full():
                    partitions = self._load_next_partitions(
                        candidates, max_records - len(records), even_share, budget.remaining_bytes
                    )
                    start_offsets |= {
                        partition: self._windows[partition].offset
                        for partition in partitions
                        if partition not in start_offsets
                    }
                    self._take_evenly(records, partitions, max_records, budget)
                if len(records) in (count_before, max_records) or budget.is_full() or not self._refresh(end_offsets):
                    break
        except JjqError:
            if not records:
                raise
            # These records have already left their windows, so return them. The error recurs on the next call.
            return records
        if not records:
            self._raise_postponed_error(nothing_else=True)
        return (
            records
            if records or has_checked or not self._add_new_partitions()
            else self._take_many(max_records, max_bytes, start_offsets)
        )

    def _take_evenly(self, records: list[Record], partitions: list[int], max_records: int, budget: _ByteBudget) -> None:
        while partitions and len(records) < max_records and not budget.is_full():
            share = -(-(max_records - len(records)) // len(partitions))
            for partition in list(partitions):
                if not self._take_into(records, partition, min(share, max_records - len(records)), budget):
                    partitions.remove(partition)
                if budget.is_full():
                    break

    def _load_next_partitions(
        self, candidates: deque[int], max_partitions: int, rows: int, max_bytes: int
    ) -> list[int]:
        """Loads the next partitions that have records, up to `max_partitions` or `max_bytes` in memory."""
        partitions: list[int] = []
        buffered_bytes = 0
        while candidates and (not partitions or (len(partitions) < max_partitions and buffered_bytes < max_bytes)):
            partition = candidates.popleft()
            if self._load_window(partition, rows):
                partitions.append(partition)
                buffered_bytes += self._windows[partition].bytes
        return partitions

    def _take_into(self, records: list[Record], partition: int, count: int, budget: _ByteBudget) -> bool:
        """Moves up to `count` records of a partition to `records`. Returns False at the end of the partition."""
        window = self._windows[partition]
        while count and self._load_window(partition, count):
            fit_count = budget.reserve(records, window, min(count, len(window.records)))
            if not fit_count:
                self._clear_if_over_budget(window)
                return True
            if fit_count == len(window.records):
                records += window.records
                window.records.clear()
            else:
                records += [window.records.popleft() for _ in range(fit_count)]
                window.at_end = False  # the log may grow before the rest is taken
            window.offset = records[-1].offset + 1
            window.end_charge()
            if window.wants_prefetch:
                self._reader.prefetch(window)
            self._rotate_past(partition)
            count -= fit_count
            # Skip a second read at the end of the log, which would double the latency of a wake-up.
            if window.at_end and not window.records:
                return False
        return not count

    def _clear_if_over_budget(self, window: ReadWindow) -> None:
        """Keeps a window's records for the next take, unless too much is already buffered."""
        if sum(other.bytes for other in self._windows.values() if other.records) > _LARGE_BYTES:
            window.clear()


def follow(
    context: Context,
    topic: Topic,
    positions: Mapping[int, LogPosition],
    columns: Sequence[str] | None = None,
    *,
    new_partitions: bool = True,
) -> Iterator[list[Record]]:
    """See `Store.follow`. With `new_partitions`, added partitions are read from their start."""
    fetcher = Fetcher(topic, positions, columns, new_partitions=new_partitions)
    listener = context.listen(lambda: [topic])
    try:
        while True:
            records = wait_for_records(lambda wait: fetcher.take_many(_FOLLOW_ROWS, wait=wait), None, listener)
            assert records is not None
            yield records
    finally:
        listener.close()
