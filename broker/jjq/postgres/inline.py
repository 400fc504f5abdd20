"""Reads inline segments: active and rolled ones, whose batches are rows in PostgreSQL."""

import errno
import struct
from collections.abc import Sequence

import pyarrow as pa

from jjq.errors import DamagedSegment
from jjq.format import flatbuffers
from jjq.format.codec import crc32c, stream_head
from jjq.format.shifted_arrays import find_damage
from jjq.format.stream import first_row_since
from jjq.postgres.driver import PostgresDriver, Row
from jjq.storage.upkeep import Batches


def location(driver: PostgresDriver, uuid: str) -> str:
    return f"{driver.schema}.batches/{uuid}"


class InlineReader:
    """Raises FileNotFoundError if the segment was dropped, or DamagedSegment."""

    def __init__(self, driver: PostgresDriver, uuid: str, schema: pa.Schema) -> None:
        self._driver = driver
        self._uuid = uuid
        self._schema = schema

    def scan(self, start: int, end: int, *, thorough: bool = False) -> Batches:
        """Yields verified, untrimmed batches that cover `[start, end)`, each with its first offset.

        `thorough` also finds shifted text, which costs too much for every read.
        """
        rows = self._driver.rows("batches_in", segment=self._uuid, start_offset=start, end_offset=end)
        yield from self.decode(rows, start, thorough=thorough)

    def decode(self, rows: Sequence[Row], start: int, *, thorough: bool = False) -> Batches:
        """Decodes database rows that each hold one Arrow batch, and yields (first offset, batch) pairs.

        The batches are not trimmed to `start`. At a gap or a damaged batch, the intact batches before it are yielded,
        and then DamagedSegment is raised. `thorough` also checks the columns' contents, which is slower.
        """
        if not rows:
            raise self._missing_error()
        first_offset = next_offset = min(rows[0][0], start)
        buffers: list[bytes | memoryview] = [stream_head(self._schema)]
        lost_range = None
        for base_offset, end_offset, timestamp, crc, body in rows:
            if base_offset != next_offset or crc32c(body) != crc:
                lost_range = next_offset, (base_offset if base_offset > next_offset else end_offset)
                break
            if timestamp is None:
                buffers.append(body)
            else:
                # The database chose the timestamp. Write it into the first column, which follows the metadata.
                head_length = flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(body[: flatbuffers.PREFIX_BYTES])
                timestamps = struct.pack("<q", timestamp) * (end_offset - base_offset)
                buffers += (body[:head_length], timestamps, memoryview(body)[head_length + len(timestamps) :])
            next_offset = end_offset
        table = pa.ipc.open_stream(b"".join(buffers)).read_all()
        try:
            table.validate()
        except pa.ArrowInvalid:
            # Check the batches one by one, to find the first damaged one.
            thorough = True
        batches = table.to_batches() if thorough else []
        for number, batch in enumerate(batches):
            if find_damage(batch):
                table = pa.Table.from_batches(batches[:number], table.schema)
                next_offset = first_offset + len(table)
                lost_range = next_offset, next_offset + len(batch)
                break
        if next_offset > start:
            for batch in table.combine_chunks().to_batches():
                yield first_offset, batch
                first_offset += batch.num_rows
        if lost_range is not None:
            raise damaged_rows_error(location(self._driver, self._uuid), *lost_range)

    def seek_time(self, ts: int) -> int:
        """The first offset with a timestamp of at least `ts`. The catalog has shown that there is one."""
        rows = self._driver.rows("batches_reaching", segments=[self._uuid], ts=ts)
        return self.seek_in([row[1:] for row in rows], ts)

    def seek_in(self, rows: Sequence[Row], ts: int) -> int:
        """Returns the first offset in the fetched `rows` whose timestamp is at least `ts`."""
        for base_offset, batch in self.decode(rows, rows[0][0]) if rows else ():
            if (row := first_row_since(batch, ts)) is not None:
                return base_offset + row
        raise self._missing_error()

    def _missing_error(self) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, "the rows are missing", location(self._driver, self._uuid))


def damaged_rows_error(path: str, start: int, end: int) -> DamagedSegment:
    return DamagedSegment(
        f"{path}: offsets {start} to {end - 1} are missing or damaged; "
        "restore them from a backup, or run `jjq repair` to give them up",
        path=path,
        position=0,
        lost=(start, end),
    )
