"""Reads inline segments: active and rolled ones, whose batches are rows in PostgreSQL."""

from __future__ import annotations

import errno
import struct
from collections.abc import Sequence

import pyarrow as pa

from jjq.errors import DamagedSegment
from jjq.format import flatbuffers
from jjq.format.codec import crc32c, stream_head
from jjq.format.shifted_arrays import find_damage
from jjq.format.stream import first_at_least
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
        """Like `scan`, for rows that have been fetched."""
        if not rows:
            raise self._missing()
        first = at = min(rows[0][0], start)
        parts: list[bytes | memoryview] = [stream_head(self._schema)]
        lost = None
        for base, stop, stamp, crc, body in rows:
            if base != at or crc32c(body) != crc:
                lost = at, (base if base > at else stop)
                break
            if stamp is None:
                parts.append(body)
            else:  # the timestamps follow the message's metadata
                head = flatbuffers.PREFIX + flatbuffers.metadata_length(body[: flatbuffers.PREFIX])
                stamps = struct.pack("<q", stamp) * (stop - base)
                parts += (body[:head], stamps, memoryview(body)[head + len(stamps) :])
            at = stop
        table = pa.ipc.open_stream(b"".join(parts)).read_all()
        try:
            table.validate()
        except pa.ArrowInvalid:
            thorough = True
        batches = table.to_batches() if thorough else []
        for number, batch in enumerate(batches):
            if find_damage(batch):
                table = pa.Table.from_batches(batches[:number], table.schema)
                at = first + len(table)
                lost = at, at + len(batch)
                break
        if at > start:
            for batch in table.combine_chunks().to_batches():
                yield first, batch
                first += batch.num_rows
        if lost is not None:
            raise damaged(location(self._driver, self._uuid), *lost)

    def seek_time(self, ts: int) -> int:
        """The first offset with a timestamp of at least `ts`. The catalog has shown that there is one."""
        rows = self._driver.rows("batches_reaching", segments=[self._uuid], ts=ts)
        return self.seek_in([row[1:] for row in rows], ts)

    def seek_in(self, rows: Sequence[Row], ts: int) -> int:
        """Like `seek_time`, for rows that have been fetched."""
        for base, batch in self.decode(rows, rows[0][0]) if rows else ():
            if (row := first_at_least(batch, ts)) is not None:
                return base + row
        raise self._missing()

    def _missing(self) -> FileNotFoundError:
        return FileNotFoundError(errno.ENOENT, "the rows are missing", location(self._driver, self._uuid))


def damaged(path: str, start: int, end: int) -> DamagedSegment:
    return DamagedSegment(
        f"{path}: offsets {start} to {end - 1} are missing or damaged; "
        "restore them from a backup, or run `jjq repair` to give them up",
        path=path,
        position=0,
        lost=(start, end),
    )
