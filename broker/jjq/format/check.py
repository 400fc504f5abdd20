"""Full verification of a sealed file. Checks raise DamagedSegment at the first fault, or FileNotFoundError."""

from collections.abc import Callable
from pathlib import Path

import pyarrow as pa

from jjq.base.checks import MAX_INT, counted
from jjq.columns import compute as pc
from jjq.columns.schema import SYSTEM_COLUMNS
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format.codec import NO_TS
from jjq.format.fields import leaves_by_name, path_of, values_at
from jjq.format.mapping import map_file
from jjq.format.sealed import SealedReader
from jjq.format.shifted_arrays import find_damage
from jjq.format.statistics import bounds_match
from jjq.format.stream import segment_damage_error
from jjq.model import Segment

_CHUNK_BYTES = 8 << 20

type ProgressCallback = Callable[[int], None]  # receives the number of newly checked bytes


def ignore_bytes(_: int) -> None:
    pass


def check_sealed(
    directory: Path, segment: Segment, schema: pa.Schema, on_progress: ProgressCallback = ignore_bytes
) -> None:
    """Check a sealed file's length, checksums, encoding, row counts, timestamps and statistics."""
    reader = SealedReader(directory, segment, schema)

    def damage_error(reason: str) -> DamagedSegment:
        return segment_damage_error(reader.path, 0, (segment.base, segment.end), reason)

    if prefix_crc(reader.path, segment.length, on_progress) != segment.crc:
        # Check each batch to locate the damage.
        errors = [error for number in range(len(reader)) if (error := _find_batch_damage(reader, number)) is not None]
        if errors:
            summary = f"; {len(errors)} of its {len(reader)} batches are damaged" if len(errors) > 1 else ""
            raise DamagedSegment(
                f"{errors[0].message}{summary}",
                path=str(reader.path),
                position=errors[0].position,
                lost=(errors[0].details["lost"][0], errors[-1].details["lost"][1]),
            )
        raise damage_error("the file does not match the checksum in the catalog")
    next_offset = segment.base
    min_ts = 1 << 62
    max_ts = NO_TS
    declared_bounds = {name: reader.batch_bounds(name) for name in leaves_by_name(list(schema)[SYSTEM_COLUMNS:])}
    for number, (base_offset, batch) in enumerate(reader.scan(segment.base, segment.end, table_end=MAX_INT)):
        if reason := find_damage(batch):
            raise reader.damage_error(reason, number)
        bounds = time_range(batch.column(0).cast(pa.int64()))
        field = reader.field(number)
        if base_offset != next_offset or (field.min_ts, field.max_ts) != bounds or not reader.matches_footer(number):
            raise damage_error(f"batch {number} has metadata that does not match its rows")
        for name, column_bounds in declared_bounds.items():
            batch_bounds = column_bounds[number]
            if batch_bounds is not None and not bounds_match(batch_bounds, values_at(batch, path_of(name))):
                column = ".".join(path_of(name))
                raise damage_error(f"the min/max bounds of column {column!r} in batch {number} do not match its rows")
        next_offset += batch.num_rows
        min_ts = min(min_ts, bounds[0])
        max_ts = max(max_ts, bounds[1])
    check_catalog_row(segment, next_offset, min_ts, max_ts, damage_error)


def _find_batch_damage(reader: SealedReader, number: int) -> DamagedSegment | None:
    try:
        reader.batch(number, None)
    except DamagedSegment as error:
        return error
    return None


def check_catalog_row(
    segment: Segment, end: int, min_ts: int, max_ts: int, damage_error: Callable[[str], DamagedSegment]
) -> None:
    """Check that a segment's catalog row has the end offset and timestamps that were found in its file."""
    if end != segment.end:
        raise damage_error(f"{counted(end - segment.base, 'row')}, but the catalog says {segment.rows:,}")
    # Discarded records may have lowered the catalog's minimum, which is harmless.
    if max_ts != segment.max_ts or min_ts < segment.min_ts:
        raise damage_error("the timestamps do not match the catalog")


def time_range(stamps: pa.Array) -> tuple[int, int]:
    extremes = pc.min_max(stamps)
    return extremes["min"].as_py(), extremes["max"].as_py()


def prefix_crc(path: Path, length: int, on_progress: ProgressCallback) -> int:
    """CRC32C of the first `length` bytes."""
    data = map_file(path)
    crc = int(fmt.crc32c(b""))
    for position in range(0, min(length, len(data)), _CHUNK_BYTES):
        chunk = data.slice(position, min(_CHUNK_BYTES, length - position))
        crc = fmt.crc32c(chunk, crc)
        on_progress(len(chunk))
    return crc
