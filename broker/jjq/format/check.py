"""Full verification of a sealed file. Checks raise DamagedSegment at the first fault, or FileNotFoundError."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa

from jjq.base.checks import counted
from jjq.columns import compute as pc
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format.codec import NO_TS
from jjq.format.fields import leaves, path_of, values_at
from jjq.format.mapping import mapped
from jjq.format.sealed import SealedReader
from jjq.format.shifted_arrays import find_damage
from jjq.format.statistics import hold
from jjq.format.stream import damaged
from jjq.model import Segment

_PIECE = 8 << 20

Tick = Callable[[int], None]  # receives the number of newly checked bytes


def ignore_bytes(_: int) -> None:
    pass


def check_sealed(directory: Path, segment: Segment, schema: pa.Schema, tick: Tick = ignore_bytes) -> None:
    """Check a sealed file's length, checksums, encoding, row counts, timestamps and statistics."""
    reader = SealedReader(directory, segment, schema)

    def wrong(why: str) -> DamagedSegment:
        return damaged(reader.path, 0, (segment.base, segment.end), why)

    if prefix_crc(reader.path, segment.length, tick) != segment.crc:
        # Check each batch to locate the damage.
        found = [error for number in range(len(reader)) if (error := _wrong_batch(reader, number)) is not None]
        if found:
            more = f"; {len(found)} of its {len(reader)} batches are damaged" if len(found) > 1 else ""
            raise DamagedSegment(
                f"{found[0].message}{more}",
                path=str(reader.path),
                position=found[0].position,
                lost=(found[0].details["lost"][0], found[-1].details["lost"][1]),
            )
        raise wrong("the file does not match the checksum in the catalog")
    at = segment.base
    low = 1 << 62
    high = NO_TS
    declared = {name: reader.bounds(name) for name in leaves(list(schema)[SYSTEM_COLUMNS:])}
    for number, (base, batch) in enumerate(reader.scan(segment.base, segment.end)):
        if why := find_damage(batch):
            raise reader.damaged(why, number)
        bounds = time_range(batch.column(0).cast(pa.int64()))
        field = reader.field(number)
        if base != at or (field.min_ts, field.max_ts) != bounds or not reader.matches_footer(number):
            raise wrong(f"batch {number} has metadata that does not match its rows")
        for name, known in declared.items():
            one = known[number]
            if one is not None and not hold(one, values_at(batch, path_of(name))):
                column = ".".join(path_of(name))
                raise wrong(f"the min/max bounds of column {column!r} in batch {number} do not match its rows")
        at += batch.num_rows
        low = min(low, bounds[0])
        high = max(high, bounds[1])
    check_row(segment, at, low, high, wrong)


def _wrong_batch(reader: SealedReader, number: int) -> DamagedSegment | None:
    try:
        reader.batch(number, None)
    except DamagedSegment as error:
        return error
    return None


def check_row(segment: Segment, end: int, low: int, high: int, wrong: Callable[[str], DamagedSegment]) -> None:
    if end != segment.end:
        raise wrong(f"{counted(end - segment.base, 'row')}, but the catalog says {segment.rows:,}")
    # Discarded records may have lowered the catalog's minimum, which is harmless.
    if high != segment.max_ts or low < segment.min_ts:
        raise wrong("the timestamps do not match the catalog")


def time_range(stamps: pa.Array) -> tuple[int, int]:
    found = pc.min_max(stamps)
    return found["min"].as_py(), found["max"].as_py()


def prefix_crc(path: Path, length: int, tick: Tick) -> int:
    """CRC32C of the first `length` bytes."""
    data = mapped(path)
    crc = int(fmt.crc32c(b""))
    for position in range(0, min(length, len(data)), _PIECE):
        piece = data.slice(position, min(_PIECE, length - position))
        crc = fmt.crc32c(piece, crc)
        tick(len(piece))
    return crc
