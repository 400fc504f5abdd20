"""Infers segments from a partition's files and orders them into a chain.

A candidate claims offsets `[base, end)`. A compaction output overlaps its inputs, and is preferred if it is intact.
"""

import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import pyarrow as pa

from jjq.base.error_causes import raise_unless_damage
from jjq.columns.schema import SYSTEM_COLUMNS, SYSTEM_FIELDS, physical_schema_of
from jjq.directory import layout
from jjq.directory.log.salvage import DamagedFile, consecutive_runs, read_index
from jjq.format.codec import BATCH, NO_TS, OPEN, stream_head
from jjq.format.sealed import MAGIC
from jjq.format.stream import stream_paths
from jjq.model import Segment, TopicRow
from jjq.storage.reader import LOST


@dataclass(frozen=True, slots=True)
class Candidate:
    """A segment that may belong to a partition.

    `source` is `stream`, `manifest`, `sidecar`, `catalog` (an older one) or `lost`. `is_clean` means that the checks
    made so far found no damage. `is_open` marks an intact stream file that was never closed.
    """

    segment: Segment
    source: str
    is_clean: bool
    is_open: bool = False
    floor_ts: int = NO_TS
    replaces: tuple[str, ...] = ()


@dataclass(slots=True)
class RecoveredTopic:
    """The recovered metadata of a topic."""

    row: TopicRow
    schemas: dict[int, pa.Schema | None]
    offset_ranges: dict[int, tuple[int, int]] = field(default_factory=dict)
    lineages: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    has_inferred_schemas: bool = False  # they come from data files, so their version numbers are new


def build_chain(candidates: Sequence[Candidate], start: int, exists: Callable[[Candidate], bool]) -> list[Candidate]:
    """Returns consecutive segments from offset `start` on, choosing the best candidate that begins at each offset.

    Gaps between candidates become lost ranges. `exists` tells whether a candidate's file is present.
    """
    candidates_by_offset: dict[int, list[Candidate]] = {}
    replaced_ids = {*candidate.replaces for candidate in candidates}
    # The first of equal candidates wins. A redacted copy has the same offsets as its original, and must precede it.
    for candidate in sorted(candidates, key=lambda candidate: candidate.segment.uuid in replaced_ids):
        if candidate.segment.base >= start and candidate.segment.rows:
            candidates_by_offset.setdefault(candidate.segment.base, []).append(candidate)
    base_offsets = sorted(candidates_by_offset)
    chain: list[Candidate] = []
    offset = start
    while True:
        options = candidates_by_offset.get(offset)
        if options is None:
            next_index = bisect.bisect_left(base_offsets, offset)
            if next_index == len(base_offsets):
                return chain
            chain.append(lost_candidate(offset, base_offsets[next_index]))
            offset = base_offsets[next_index]
            continue
        chain.append(max(options, key=lambda candidate: _rank(candidate, exists(candidate))))
        offset = chain[-1].segment.end


def _rank(candidate: Candidate, file_exists: bool) -> tuple[int, int]:
    """Ranks an intact compaction output first, then its inputs, then a damaged output, then a missing file."""
    if candidate.source == "sidecar":
        quality = 3 if candidate.is_clean else 1 if file_exists else 0
    else:
        quality = 2 if file_exists else 0
    return (2 * quality + candidate.is_clean, candidate.segment.end)


def lost_candidate(start: int, end: int) -> Candidate:
    return Candidate(lost_segment(start, end, 0, NO_TS, 0), "lost", True)


def lost_segment(start: int, end: int, version: int, prefix_max_ts: int, appended_at: int) -> Segment:
    """Returns a placeholder for unrecoverable records, so that their offsets are not reused or silently skipped."""
    return Segment(uuid4().hex, LOST, start, end, 0, 0, 0, version, NO_TS, NO_TS, prefix_max_ts, appended_at)


def stream_candidate(directory: Path, uuid: str, topic: RecoveredTopic, partition: int) -> Candidate | None:
    """Infers a segment from a stream file. Returns None if the file has no records or matches no schema.

    An intact, closed index is enough to describe the file. Otherwise its messages are scanned.
    """
    path, index_path = stream_paths(directory, uuid)
    file = DamagedFile(path)
    version = schema_version(file, topic.schemas, sealed=False)
    if version is None:
        return None
    index = read_index(index_path)
    batches = [entry for entry in index.entries if entry.kind == BATCH and entry.end <= index.end]
    open_entry = next((entry for entry in index.entries if entry.kind == OPEN), None)
    floor_ts = open_entry.max_ts if open_entry is not None else NO_TS
    close_entry = index.close_entry
    if index.is_intact and open_entry is not None and close_entry is not None:
        if index.end <= open_entry.base_offset:
            return None
        min_ts = min(entry.min_ts for entry in batches)
        segment = Segment(
            uuid,
            "arrows",
            open_entry.base_offset,
            close_entry.base_offset,
            close_entry.position,
            close_entry.file_crc,
            0,
            version,
            min_ts,
            close_entry.run_max_ts,
            max(floor_ts, close_entry.run_max_ts),
            close_entry.appended_at,
        )
        return Candidate(segment, "stream", len(file) >= segment.length, floor_ts=floor_ts)
    messages = file.stream_messages(physical_schema_of(topic.schemas[version]), bytes.fromhex(topic.row.id), partition)
    base_offsets = [open_entry.base_offset] if open_entry is not None else []
    base_offsets += [entry.base_offset for entry in batches] + [message.base_offset for message in messages]
    end = max([index.end, *(message.end for message in messages)]) if close_entry is None else index.end
    if not base_offsets or end <= min(base_offsets):
        return None
    # This segment is provisional. Recovery or salvage writes the file's final catalog row later.
    appended_at = max(
        [entry.appended_at for entry in index.entries] + [message.appended_at for message in messages], default=0
    )
    max_ts = max((entry.run_max_ts for entry in batches), default=NO_TS)
    segment = Segment(
        uuid,
        "arrows",
        min(base_offsets),
        end,
        0,
        0,
        0,
        version,
        min((entry.min_ts for entry in batches), default=NO_TS),
        max_ts,
        max(floor_ts, max_ts),
        appended_at,
    )
    # A file that is intact to its end can become active again. Otherwise its intact parts are salvaged.
    first_run = next(consecutive_runs(messages), [])
    head_length = len(stream_head(physical_schema_of(topic.schemas[version])))
    full_extent = (segment.base, head_length, end)
    is_intact = bool(first_run) and (first_run[0].base_offset, first_run[0].position, first_run[-1].end) == full_extent
    return Candidate(segment, "stream", index.is_intact, close_entry is None and is_intact, floor_ts)


def index_candidate(path: Path, topic: RecoveredTopic) -> Candidate | None:
    """Describes a missing stream file from its index, so that readers learn that its offsets are lost."""
    index = read_index(path)
    base_offsets = [entry.base_offset for entry in index.entries if entry.kind in (OPEN, BATCH)]
    if not base_offsets or index.end <= min(base_offsets):
        return None
    max_ts = max(entry.run_max_ts for entry in index.entries)
    segment = Segment(
        path.stem,
        "arrows",
        min(base_offsets),
        index.end,
        0,
        0,
        0,
        topic.row.schema_version,
        NO_TS,
        NO_TS,
        max_ts,
        index.entries[-1].appended_at,
    )
    return Candidate(segment, "stream", False)


def schema_version(file: DamagedFile, schemas: dict[int, pa.Schema | None], *, sealed: bool) -> int | None:
    """Identifies a file's schema version from its header or, if that is damaged, from its batches."""
    if not len(file):
        return None
    magic, fits = (MAGIC, file.fits_sealed) if sealed else (b"", file.fits_stream)
    for version, schema in schemas.items():
        head = magic + stream_head(physical_schema_of(schema))
        if bytes(file.data[: len(head)]) == head:
            return version
    return next(
        (version for version in sorted(schemas, reverse=True) if fits(physical_schema_of(schemas[version]))), None
    )


def schema_of(path: Path) -> pa.Schema | None:
    """Reads the topic's columns from a file's header. Returns None if it is not a valid segment header."""
    try:
        with path.open("rb") as file:
            if path.suffix == layout.SEALED:
                file.seek(8)
            schema = pa.ipc.read_schema(file)
    except (OSError, pa.ArrowException) as error:
        raise_unless_damage(error)
        return None
    if len(schema) <= SYSTEM_COLUMNS or tuple(schema)[:SYSTEM_COLUMNS] != SYSTEM_FIELDS:
        return None
    return pa.schema(list(schema)[SYSTEM_COLUMNS:])
