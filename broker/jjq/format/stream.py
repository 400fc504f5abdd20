"""Reading active and rolled segments: an Arrow IPC stream with an index of fixed-width entries.

The index alone defines the visible end. Each run of messages is verified against it before any row is returned.
"""

import bisect
import contextlib
import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import cached_property
from pathlib import Path

import pyarrow as pa

from jjq.base.checks import counted
from jjq.columns.buffers import binary_array, integer_array
from jjq.columns.headers import null_headers
from jjq.errors import DamagedSegment
from jjq.format import checksum_cache
from jjq.format import codec as fmt
from jjq.format.codec import BATCH, CLOSE, ENTRY_SIZE, NO_TS, IndexEntry
from jjq.format.mapping import map_file
from jjq.format.shifted_arrays import find_damage
from jjq.format.template import RowsTemplate
from jjq.system import files

RUN_BYTES = 1 << 20  # messages are verified in runs of about this size
_ENTRIES_AT_ONCE = 4096
_FIRST_ENTRIES = 128  # index entries in a scan's first read; later reads are larger
_JOINED_BYTES = 64 << 10  # copying a smaller message is cheaper than passing it on alone
_MAX_SINGLE_ROWS = 64  # for more records, decoding with Arrow is as fast
_REREADS = 3
_MMAP_FROM = 256 << 10  # below this a read is cheaper than a mapping
PREALLOCATED_ZEROS = bytes(8)  # no message starts with these bytes

type Batches = Iterator[tuple[int, pa.RecordBatch]]  # (offset of the first row, physical columns)


def stream_paths(directory: Path, uuid: str) -> tuple[Path, Path]:
    return directory / f"{uuid}.arrows", directory / f"{uuid}.index"


def segment_damage_error(path: Path | str, position: int, lost_range: tuple[int, int], reason: str) -> DamagedSegment:
    """The error for damage at a byte position that affects the offsets in `lost_range`."""
    return DamagedSegment(
        f"{path}: damaged at byte {position} (offsets {lost_range[0]} to {max(lost_range[0], lost_range[1] - 1)}): {reason}. "
        "Run `jjq repair` to recover the intact records",
        path=str(path),
        position=position,
        lost=lost_range,
    )


def refuse_shifted(batches: Batches, path: Path | str) -> Batches:
    """Passes batches on, but raises DamagedSegment for wrong value offsets, which a rewrite would hide for good."""
    for base_offset, batch in batches:
        if reason := find_damage(batch):
            raise segment_damage_error(path, 0, (base_offset, base_offset + len(batch)), reason)
        yield base_offset, batch


def missing_active_error(path: Path, base_offset: int) -> DamagedSegment:
    """The error for a missing active file that starts at `base_offset`."""
    return DamagedSegment(
        f"{path}: the active file is missing; run `jjq repair`",
        path=str(path),
        position=0,
        lost=(base_offset, base_offset),
    )


def missing_directory_error(path: Path) -> DamagedSegment:
    """The error for a partition without its directory."""
    return DamagedSegment(f"{path}: the directory is missing; run `jjq repair`", path=str(path), position=0, lost=None)


def empty_index_error(path: Path) -> DamagedSegment:
    """The error for an empty index. The first entry is always written before the catalog lists the file."""
    return DamagedSegment(f"{path}: the index is empty; run `jjq repair`", path=str(path), position=0, lost=None)


def is_torn(path: Path, end: int) -> bool:
    """Whether anything other than preallocated zeros starts at byte `end`."""
    with files.translate_read_errors(path):
        fd = files.open_ro(path)
        try:
            return files.pread(fd, len(PREALLOCATED_ZEROS), end) not in (b"", PREALLOCATED_ZEROS)
        finally:
            files.close(fd)


def last_entry(index: str | Path) -> IndexEntry | None:
    """Read an index's last entry and close the file. Returns None if it is missing or invalid."""
    try:
        with files.translate_read_errors(index):
            fd = files.open_ro(index)
            try:
                count = files.size(fd) // ENTRY_SIZE
                data = files.pread(fd, ENTRY_SIZE, (count - 1) * ENTRY_SIZE) if count else b""
            finally:
                files.close(fd)
    except FileNotFoundError:
        return None
    return fmt.unpack_entries(data)[0] if len(data) == ENTRY_SIZE and fmt.entries_valid(data) else None


class StreamReader:
    """Reads a stream file with the given physical schema. Thread-safe, except for `close`.

    `entries` replaces an index that cannot be trusted, as in a read-only store after a reboot. A `thorough` reader
    never joins shifted text with other batches, so `refuse_shifted` sees it. That costs too much for every read.
    """

    def __init__(
        self,
        directory: Path,
        uuid: str,
        schema: pa.Schema,
        template: RowsTemplate | None = None,
        entries: Sequence[IndexEntry] | None = None,
        *,
        thorough: bool = False,
    ) -> None:
        self.path, self.index_path = stream_paths(directory, uuid)
        self.schema = schema
        self._template = template
        self._thorough = thorough
        self._supplied_entries = list(entries) if entries is not None else None
        with files.translate_read_errors(self.path):
            self._fd = files.open_ro(self.path)
        try:
            with files.translate_read_errors(self.index_path):
                self._index_fd = files.open_ro(self.index_path) if entries is None else -1
        except BaseException:
            files.close(self._fd)
            raise
        self._map: pa.Buffer | None = None
        self._resume_point = (-1, 0)  # an offset, and the number of the first entry at or after it

    @property
    def has_supplied_entries(self) -> bool:
        """Whether supplied entries replace the index."""
        return self._supplied_entries is not None

    def close(self) -> None:
        descriptors = self._fd, self._index_fd
        self._fd = self._index_fd = -1  # first, so that a retry after an interrupt cannot close a reused number
        self._map = None
        for fd in descriptors:
            if fd >= 0:
                files.close(fd)

    def __del__(self) -> None:
        """A shared reader closes with its last reference."""
        with contextlib.suppress(AttributeError, OSError):
            self.close()

    @property
    def mapped_bytes(self) -> int:
        """Bytes that are mapped."""
        return 0 if self._map is None else int(self._map.size)

    def __enter__(self) -> StreamReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def count_entries(self) -> int:
        """The current number of complete index entries."""
        if self._supplied_entries is not None:
            return len(self._supplied_entries)
        try:
            return files.size(self._index_fd) // ENTRY_SIZE
        except OSError as error:
            raise files.to_store_error(error, "read", self.index_path) from error

    def entries(self, start: int, end: int) -> list[IndexEntry]:
        """Read and verify the index entries `[start, end)`."""
        entries, damage = self._entries_before_damage(start, end)
        if damage is not None:
            raise damage
        return entries

    def _entries_before_damage(self, start: int, end: int) -> tuple[list[IndexEntry], DamagedSegment | None]:
        """Return the entries `[start, end)` up to the first damaged one, and the error for that one."""
        if self._supplied_entries is not None:
            return self._supplied_entries[start:end], None
        data = b""
        for _ in range(_REREADS):
            # Retry, because a writer may be overwriting a partial entry.
            data = self._index_bytes(start, end)
            if len(data) == (end - start) * ENTRY_SIZE and fmt.entries_valid(data):
                return fmt.unpack_entries(data), None
        intact_entries = fmt.valid_prefix(data)
        position = (start + len(intact_entries)) * ENTRY_SIZE
        return intact_entries, DamagedSegment(
            f"{self.index_path}: the index is damaged at byte {position}; run `jjq repair`, which rebuilds it from the data",
            path=str(self.index_path),
            position=position,
            lost=None,
        )

    def _index_bytes(self, start: int, end: int) -> bytes:
        try:
            return files.pread(self._index_fd, (end - start) * ENTRY_SIZE, start * ENTRY_SIZE)
        except OSError as error:
            raise files.to_store_error(error, "read", self.index_path) from error

    @cached_property
    def base_offset(self) -> int:
        """The offset of the file's first record."""
        return self.entries(0, 1)[0].base_offset

    def last_entry(self) -> IndexEntry:
        count = self.count_entries()
        if not count:
            raise empty_index_error(self.index_path)
        return self.entries(count - 1, count)[0]

    def has_data_at(self, position: int) -> bool:
        """Whether anything other than preallocated zeros starts at a byte of the stream file."""
        try:
            return files.pread(self._fd, len(PREALLOCATED_ZEROS), position) not in (b"", PREALLOCATED_ZEROS)
        except OSError as error:
            raise files.to_store_error(error, "read", self.path) from error

    def last_entry_until(self, time_us: int) -> IndexEntry:
        """The last entry that was appended up to a time, or else the first entry."""
        next_number = self._find_entry(time_us + 1, self.count_entries(), lambda entry: entry.appended_at)
        return self.entries(next_number - 1, next_number)[0]

    def lowest_ts(self) -> int:
        """Scan the index for the lowest timestamp. Returns NO_TS if there is none or the index is damaged."""
        minimums = []
        count = self.count_entries()
        for start in range(0, count, _ENTRIES_AT_ONCE):
            entries, damage = self._entries_before_damage(start, min(start + _ENTRIES_AT_ONCE, count))
            if damage is not None:
                return NO_TS
            if stamps := [entry.min_ts for entry in entries if entry.kind == BATCH]:
                minimums.append(min(stamps))
        return min(minimums, default=NO_TS)

    def end(self) -> tuple[int, bool]:
        """Return the visible end offset, and whether the file is closed."""
        final_entry = self.last_entry()
        return final_entry.end, final_entry.kind == CLOSE

    def _find_entry(self, offset: int, count: int, key: Callable[[IndexEntry], int]) -> int:
        """Return the number of the first index entry whose `key` is at least `offset`, or else `count`.

        This is a binary search, so keys must never decrease. It skips entry 0, which opens the file, and damaged
        entries. A read that starts at the result still needs the preceding entry to be valid.
        """

        def key_of(number: int) -> int:
            return key(self.entries(number, number + 1)[0])

        try:
            return bisect.bisect_left(range(count), offset, lo=1, key=key_of)
        except DamagedSegment:
            data = self._index_bytes(0, count)
            raw_entries = [data[position : position + ENTRY_SIZE] for position in range(0, len(data), ENTRY_SIZE)]
            intact_numbers = [number for number, entry in enumerate(raw_entries) if number and fmt.entries_valid(entry)]
            index = bisect.bisect_left(intact_numbers, offset, key=key_of)
            return intact_numbers[index] if index < len(intact_numbers) else count

    def scan(self, start: int, end: int) -> Batches:
        """Yield verified batches that cover the offsets `[start, end)`. The caller trims the first and last."""
        count = self.count_entries()
        # A sequential read needs no search.
        resume_offset, entry_number = self._resume_point
        if resume_offset != start:
            entry_number = self._find_entry(start + 1, count, lambda entry: entry.end)
        next_offset: int | None = None
        step = min(_FIRST_ENTRIES, _ENTRIES_AT_ONCE)
        # If the first read will not reach the last entry, check that entry now, unless it is damaged.
        needs_several_reads = entry_number + step < count
        for final_entry in self._entries_before_damage(count - 1, count)[0] if needs_several_reads else ():
            end = (
                min(end, final_entry.base_offset) if final_entry.kind == CLOSE else end
            )  # closing may have discarded records
        while entry_number < count:
            # Include the preceding entry, whose checksum seeds this run's.
            entries, damage = self._entries_before_damage(entry_number - 1, min(entry_number + step, count))
            step = min(4 * step, _ENTRIES_AT_ONCE)
            if damage is not None and len(entries) < 2:
                raise damage
            previous_entry = entries[0]
            new_entries = entries[1:]
            limit = new_entries[-1].base_offset if new_entries[-1].kind == CLOSE else end
            run = [e for e in new_entries if e.kind == BATCH and e.base_offset < min(end, limit)]
            if not run:
                if damage is not None and new_entries[-1].base_offset < end:
                    raise damage
                return
            if next_offset is not None and run[0].base_offset != next_offset:
                raise self._damage_error(run[0], "the index skips offsets")
            yield from self._read_runs(previous_entry, run, start)
            next_offset = run[-1].end
            unread_count = next(i for i, entry in enumerate(reversed(new_entries)) if entry is run[-1])
            self._resume_point = (next_offset, entry_number + len(new_entries) - unread_count)
            if next_offset >= min(end, limit):
                return
            if damage is not None:
                raise damage
            entry_number += len(new_entries)

    def read_single_rows(self, start: int) -> tuple[list[tuple[int, bytes | None, bytes | None]], bool]:
        """Continue the previous read at `start` without Arrow, which is ten times slower for single records.

        Returns (timestamp, key, value) for one-row messages without headers, and whether the end was reached. If there
        are no such records, use `scan`.
        """
        resume_offset, entry_number = self._resume_point
        count = self.count_entries()
        if self._template is None or resume_offset != start or entry_number >= count:
            return [], False
        entries, _ = self._entries_before_damage(entry_number - 1, min(entry_number + _MAX_SINGLE_ROWS, count))
        seed_entries = entries[:1]
        new_entries = entries[1:]
        if not new_entries or new_entries[-1].kind == CLOSE:  # closing may have discarded records
            return [], False
        run: list[IndexEntry] = []
        read_count = 0
        for number, entry in enumerate(new_entries, 1):
            if entry.kind == BATCH:
                if entry.rows != 1 or entry.layout != self._template.layout or entry.base_offset != start + len(run):
                    break
                run.append(entry)
                read_count = number
        if not run or run[-1].end_position - run[0].position > RUN_BYTES:
            return [], False
        run_start = run[0].position
        with files.translate_read_errors(self.path):
            data = files.pread(self._fd, run[-1].end_position - run_start, run_start)
        if (
            len(data) != run[-1].end_position - run_start
            or fmt.crc32c(data, seed_entries[0].file_crc) != run[-1].file_crc
        ):
            return [], False
        self._resume_point = (run[-1].end, entry_number + read_count)
        keys, values = self._template.rows_at(data, [entry.position - run_start for entry in run])
        return list(zip([entry.min_ts for entry in run], keys, values, strict=True)), entry_number + read_count == count

    def _read_runs(self, previous_entry: IndexEntry, entries: list[IndexEntry], start: int) -> Batches:
        """Verify and decode the messages of `entries`, in runs of about RUN_BYTES.

        `previous_entry` has the checksum of the file before them, and `start` is the first offset that the reader
        wants. If a message is damaged, the messages before it are yielded first.
        """
        start_index = 0
        while start_index < len(entries):
            start_at = entries[start_index].position
            end_index = start_index + 1
            while end_index < len(entries) and entries[end_index].end_position - start_at <= RUN_BYTES:
                end_index += 1
            run = entries[start_index:end_index]
            data = self._read_region(start_at, run[-1].end_position - start_at)
            if len(data) != run[-1].end_position - start_at or not self._verify(previous_entry, run[-1], data, start):
                intact_count = _count_intact(previous_entry.file_crc, run, data)
                yield from self._decode(run[:intact_count], data)
                raise self._damage_error(
                    run[intact_count], "the bytes do not match their checksum", _damage_end(run, intact_count, data)
                )
            yield from self._decode(run, data)
            previous_entry = run[-1]
            start_index = end_index

    def _verify(self, previous_entry: IndexEntry, final_entry: IndexEntry, data: pa.Buffer, start: int) -> bool:
        """Return whether `data`, the messages after `previous_entry` through `final_entry`, matches its checksum.

        If the read's `start` offset is inside a large message that was verified recently, the check is skipped.
        """
        is_large = final_entry.length > RUN_BYTES  # such a message is a run of its own
        if is_large and start > final_entry.base_offset and checksum_cache.is_recent(self.path, final_entry):
            return True
        if fmt.crc32c(data, previous_entry.file_crc) != final_entry.file_crc:
            checksum_cache.forget(self.path, final_entry)
            return False
        if is_large:
            checksum_cache.remember(self.path, final_entry)
        return True

    def _decode_joined(self, run: list[IndexEntry], data: pa.Buffer) -> pa.RecordBatch | None:
        """Decode consecutive small messages, with several rows each, into a single batch.

        Returns None if joining them is not worthwhile or one is damaged. The caller then decodes them one by one.
        """
        size = run[-1].end_position - run[0].position
        rows = run[-1].end - run[0].base_offset
        is_unsuitable = len(run) < 4 or rows <= 2 * len(run) or size > len(run) * _JOINED_BYTES
        if is_unsuitable:
            return None
        try:
            messages = pa.ipc.MessageReader.open_stream(data.slice(0, size))
            batches = [pa.ipc.read_record_batch(message, self.schema) for message in messages]
            pa.Table.from_batches(batches).validate()
            if self._thorough and any(map(find_damage, batches)):
                return None
            batch = pa.concat_batches(batches)
        except pa.ArrowInvalid, OSError:
            return None
        return batch if batch.num_rows == rows else None

    def _decode(self, run: list[IndexEntry], data: pa.Buffer) -> Batches:
        """Yield the batches of consecutive verified messages, each with its first offset.

        Adjacent one-row messages in the template's layout are unpacked directly, and become one batch.
        """
        if not run:
            return
        if (joined_batch := self._decode_joined(run, data)) is not None:
            yield run[0].base_offset, joined_batch
            return
        template = self._template
        index = 0
        run_bytes: bytes | None = None
        run_start = run[0].position
        while index < len(run):
            entry = run[index]
            if template is not None and entry.layout == template.layout and entry.rows == 1:
                stop = index + 1
                while stop < len(run) and run[stop].layout == template.layout and run[stop].rows == 1:
                    stop += 1
                run_bytes = data.to_pybytes() if run_bytes is None else run_bytes
                one_row_entries = run[index:stop]
                keys, values = template.rows_at(run_bytes, [e.position - run_start for e in one_row_entries])
                columns = [
                    integer_array([e.min_ts for e in one_row_entries], self.schema.field(0).type),
                    binary_array(keys),
                    null_headers(len(one_row_entries)),
                    binary_array(values),
                ]
                yield entry.base_offset, pa.RecordBatch.from_arrays(columns, schema=self.schema)
                index = stop
                continue
            message = data.slice(entry.position - run_start, entry.length)
            try:
                batch = pa.ipc.read_record_batch(message, self.schema)
                # pyarrow before 21 could write invalid offsets, which checksums cannot reveal. See `shifted_arrays`.
                batch.validate()
            except (pa.ArrowInvalid, OSError) as error:
                raise self._damage_error(entry, str(error)) from error
            if batch.num_rows != entry.rows:
                raise self._damage_error(entry, f"{counted(batch.num_rows, 'row')}, but the index says {entry.rows:,}")
            yield entry.base_offset, batch
            index += 1

    def bytes_of(self, entry: IndexEntry) -> pa.Buffer:
        """The bytes of one message, not verified."""
        return self._read_region(entry.position, entry.length)

    def appended_at(self, offset: int) -> int | None:
        """The time at which an offset was appended, or None if the file ends before it."""
        count = self.count_entries()
        number = self._find_entry(offset + 1, count, lambda entry: entry.end)
        if number >= count:
            return None
        [entry] = self.entries(number, number + 1)
        return entry.appended_at

    def batches_from(self, start: int) -> list[IndexEntry]:
        """The entries of messages that hold offsets from `start` on, up to the end of the file as it is now."""
        count = self.count_entries()
        entry_number = self._find_entry(start + 1, count, lambda entry: entry.end)
        entries = self.entries(entry_number, count) if entry_number < count else []
        if entries and entries[-1].kind == CLOSE:
            closed_at = entries[-1].base_offset
            return [entry for entry in entries if entry.kind == BATCH and entry.base_offset < closed_at]
        return [entry for entry in entries if entry.kind == BATCH]

    def _read_region(self, position: int, length: int) -> pa.Buffer:
        """Return bytes of the stream file. Small regions are copied, and large ones come from a memory map."""
        if length < _MMAP_FROM:
            with files.translate_read_errors(self.path):
                return pa.py_buffer(files.pread(self._fd, length, position))
        data = self._map
        # Touching mapped pages past the end of a truncated file would kill the process.
        if data is None or data.size < position + length or files.size(self._fd) < data.size:
            with files.translate_read_errors(self.path):
                data = self._map = map_file(self.path)
        start = min(position, data.size)  # a truncated file gives a short result, as a read would
        return data.slice(start, min(length, data.size - start))

    def _damage_error(self, entry: IndexEntry, reason: str, end: int | None = None) -> DamagedSegment:
        return segment_damage_error(
            self.path, entry.position, (entry.base_offset, entry.end if end is None else end), reason
        )

    def seek_time(self, ts: int) -> int | None:
        """The first offset of the file whose timestamp is at least `ts` microseconds, None if there is none."""
        count = self.count_entries()
        # Search by the running maximum timestamp. The CLOSE entry gets a huge key, so that it sorts last.
        entry_number = self._find_entry(ts, count, lambda e: 1 << 62 if e.kind == CLOSE else e.run_max_ts)
        if entry_number >= count:
            return None
        entry = self.entries(entry_number, entry_number + 1)[0]
        final_entry = self.last_entry()
        # A failed sync may have discarded the batch.
        if entry.kind != BATCH or (final_entry.kind == CLOSE and entry.base_offset >= final_entry.base_offset):
            return None
        for base_offset, batch in self.scan(entry.base_offset, entry.end):
            if (row := first_row_since(batch, ts)) is not None:
                return base_offset + row
        return None

    def ranges_within(self, start: int, end: int, since: int, until: int) -> list[tuple[int, int]]:
        """The ranges of `[start, end)` whose messages may have a timestamp in `[since, until)` microseconds."""
        count = self.count_entries()
        first_entry_by_offset = self._find_entry(start + 1, count, lambda entry: entry.end)
        first_entry_by_time = self._find_entry(since, count, lambda e: 1 << 62 if e.kind == CLOSE else e.run_max_ts)
        entry_number = max(first_entry_by_offset, first_entry_by_time)
        ranges: list[tuple[int, int]] = []
        while entry_number < count:
            entries, damage = self._entries_before_damage(entry_number, min(entry_number + _ENTRIES_AT_ONCE, count))
            entry_number += len(entries)
            # Rule nothing out, and let the later read report the damage.
            if damage is not None:
                return [(start, end)]
            for entry in entries:
                if entry.base_offset >= end:
                    return ranges
                if entry.kind == BATCH and entry.max_ts >= since and entry.min_ts < until:
                    add_offset_range(ranges, max(start, entry.base_offset), min(end, entry.end))
        return ranges


def add_offset_range(offset_ranges: list[tuple[int, int]], start: int, end: int) -> None:
    """Append `[start, end)` to ordered offset ranges, merging it with an adjacent one."""
    if offset_ranges and offset_ranges[-1][1] == start:
        offset_ranges[-1] = (offset_ranges[-1][0], end)
    elif start < end:
        offset_ranges.append((start, end))


def first_row_since(batch: pa.RecordBatch, ts: int) -> int | None:
    """The first row with a timestamp of at least `ts` microseconds."""
    for row, value in enumerate(batch.column(0).cast(pa.int64()).to_pylist()):
        if value >= ts:
            return row
    return None


def _damage_end(run: list[IndexEntry], damaged_index: int, data: pa.Buffer) -> int:
    """The offset of the first intact message after a damaged one, found from the running checksums."""
    run_start = run[0].position
    for previous_entry, entry in itertools.pairwise(run[damaged_index:]):
        start = min(entry.position - run_start, data.size)
        message = data.slice(start, min(entry.length, data.size - start))
        if fmt.crc32c(message, previous_entry.file_crc) == entry.file_crc:
            return entry.base_offset
    return run[-1].end


def _count_intact(crc: int, run: list[IndexEntry], data: pa.Buffer) -> int:
    """How many messages of a run come before the first damaged one; `crc` is that of the file up to the run."""
    run_start = position = run[0].position
    for number, entry in enumerate(run[:-1]):
        if entry.end_position - run_start > len(data):  # the file was cut short
            return number
        crc = fmt.crc32c(data.slice(position - run_start, entry.end_position - position), crc)
        if crc != entry.file_crc:
            return number
        position = entry.end_position
    return len(run) - 1
