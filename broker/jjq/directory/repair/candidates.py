"""Infers segments from a partition's files and orders them into a chain.

A candidate claims offsets `[base, end)`. A compaction output overlaps its inputs, and is preferred if it is intact.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import pyarrow as pa

from jjq.base.shortages import raise_if_shortage
from jjq.columns.schema import SYSTEM_COLUMNS, SYSTEM_FIELDS, physical
from jjq.directory import layout
from jjq.directory.log.salvage import DamagedFile, read_index, runs
from jjq.format.codec import BATCH, NO_TS, OPEN, stream_head
from jjq.format.sealed import MAGIC
from jjq.format.stream import stream_paths
from jjq.model import Segment, TopicRow
from jjq.storage.reader import LOST


@dataclass(frozen=True, slots=True)
class Candidate:
    """A segment that may belong to a partition.

    `source` is `stream`, `manifest`, `sidecar`, `catalog` (an older one) or `lost`. `clean` means that the checks
    made so far found no damage. `open` marks an intact stream file that was never closed.
    """

    segment: Segment
    source: str
    clean: bool
    open: bool = False
    floor: int = NO_TS
    replaces: tuple[str, ...] = ()


@dataclass(slots=True)
class RecoveredTopic:
    """The recovered metadata of a topic."""

    row: TopicRow
    schemas: dict[int, pa.Schema | None]
    spans: dict[int, tuple[int, int]] = field(default_factory=dict)
    lineages: dict[int, list[tuple[int, int]]] = field(default_factory=dict)
    learned: bool = False  # the schemas were inferred from data files, so their version numbers are new
    is_marked: bool = False  # see `continuations.mark_key`


def build_chain(found: Sequence[Candidate], start: int, exists: Callable[[Candidate], bool]) -> list[Candidate]:
    """Chains the best candidates from `start` onwards, and fills gaps with lost ranges."""
    by_base: dict[int, list[Candidate]] = {}
    replaced = {uuid for each in found for uuid in each.replaces}
    # The first of equal candidates wins. A redacted copy has the same offsets as its original, and must precede it.
    for each in sorted(found, key=lambda each: each.segment.uuid in replaced):
        if each.segment.base >= start and each.segment.rows:
            by_base.setdefault(each.segment.base, []).append(each)
    bases = sorted(by_base)
    chain: list[Candidate] = []
    at = start
    while True:
        options = by_base.get(at)
        if options is None:
            following = bisect.bisect_left(bases, at)
            if following == len(bases):
                return chain
            chain.append(lost_candidate(at, bases[following]))
            at = bases[following]
            continue
        chain.append(max(options, key=lambda each: _rank(each, exists(each))))
        at = chain[-1].segment.end


def _rank(each: Candidate, present: bool) -> tuple[int, int]:
    """Ranks an intact compaction output first, then its inputs, then a damaged output, then a missing file."""
    if each.source == "sidecar":
        quality = 3 if each.clean else 1 if present else 0
    else:
        quality = 2 if present else 0
    return (2 * quality + each.clean, each.segment.end)


def lost_candidate(start: int, end: int) -> Candidate:
    return Candidate(lost_segment(start, end, 0, NO_TS, 0), "lost", True)


def lost_segment(start: int, end: int, version: int, prefix_max_ts: int, appended_at: int) -> Segment:
    """Returns a placeholder for unrecoverable records, so that their offsets are not reused or silently skipped."""
    return Segment(uuid4().hex, LOST, start, end, 0, 0, 0, version, NO_TS, NO_TS, prefix_max_ts, appended_at)


def stream_candidate(directory: Path, uuid: str, topic: RecoveredTopic, partition: int) -> Candidate | None:
    """Describes a stream file from its index, if intact and closed, or else from its messages. None if it is empty."""
    path, index_path = stream_paths(directory, uuid)
    wreck = DamagedFile(path)
    version = schema_version(wreck, topic.schemas, sealed=False)
    if version is None:
        return None
    index = read_index(index_path)
    batches = [entry for entry in index.entries if entry.kind == BATCH and entry.end <= index.end]
    opening = next((entry for entry in index.entries if entry.kind == OPEN), None)
    floor = opening.max_ts if opening is not None else NO_TS
    closing = index.closing
    if index.whole and opening is not None and closing is not None:
        if index.end <= opening.base:
            return None
        low = min(entry.min_ts for entry in batches)
        segment = Segment(
            uuid,
            "arrows",
            opening.base,
            closing.base,
            closing.position,
            closing.file_crc,
            0,
            version,
            low,
            closing.run_max_ts,
            max(floor, closing.run_max_ts),
            closing.appended_at,
        )
        return Candidate(segment, "stream", len(wreck) >= segment.length, floor=floor)
    pieces = wreck.stream_pieces(physical(topic.schemas[version]), bytes.fromhex(topic.row.id), partition)
    bases = [opening.base] if opening is not None else []
    bases += [entry.base for entry in batches] + [piece.base for piece in pieces]
    end = max([index.end, *(piece.end for piece in pieces)]) if closing is None else index.end
    if not bases or end <= min(bases):
        return None
    # The final row of an unclosed file is written later, by recovery or salvage.
    appended_at = max(
        [entry.appended_at for entry in index.entries] + [piece.appended_at for piece in pieces], default=0
    )
    high = max((entry.run_max_ts for entry in batches), default=NO_TS)
    segment = Segment(
        uuid,
        "arrows",
        min(bases),
        end,
        0,
        0,
        0,
        version,
        min((e.min_ts for e in batches), default=NO_TS),
        high,
        max(floor, high),
        appended_at,
    )
    # A file that is intact to its end can become active again. Otherwise its intact parts are salvaged.
    first = next(runs(pieces), [])
    head = len(stream_head(physical(topic.schemas[version])))
    intact = bool(first) and (first[0].base, first[0].position, first[-1].end) == (segment.base, head, end)
    return Candidate(segment, "stream", index.whole, closing is None and intact, floor)


def index_candidate(path: Path, topic: RecoveredTopic) -> Candidate | None:
    """Describes a missing stream file from its index, so that readers learn that its offsets are lost."""
    index = read_index(path)
    bases = [entry.base for entry in index.entries if entry.kind in (OPEN, BATCH)]
    if not bases or index.end <= min(bases):
        return None
    high = max(entry.run_max_ts for entry in index.entries)
    segment = Segment(
        path.stem,
        "arrows",
        min(bases),
        index.end,
        0,
        0,
        0,
        topic.row.schema_version,
        NO_TS,
        NO_TS,
        high,
        index.entries[-1].appended_at,
    )
    return Candidate(segment, "stream", False)


def schema_version(wreck: DamagedFile, schemas: dict[int, pa.Schema | None], *, sealed: bool) -> int | None:
    """Identifies a file's schema version from its header or, if that is damaged, from its batches."""
    if not len(wreck):
        return None
    magic, fits = (MAGIC, wreck.fits_sealed) if sealed else (b"", wreck.fits)
    for version, schema in schemas.items():
        head = magic + stream_head(physical(schema))
        if bytes(wreck.data[: len(head)]) == head:
            return version
    return next((version for version in sorted(schemas, reverse=True) if fits(physical(schemas[version]))), None)


def schema_of(path: Path) -> pa.Schema | None:
    """Reads the topic's columns from a file's header. Returns None if it is not a valid segment header."""
    try:
        with path.open("rb") as file:
            if path.suffix == layout.SEALED:
                file.seek(8)
            found = pa.ipc.read_schema(file)
    except (OSError, pa.ArrowException) as error:
        raise_if_shortage(error)
        return None
    if len(found) <= SYSTEM_COLUMNS or tuple(found)[:SYSTEM_COLUMNS] != SYSTEM_FIELDS:
        return None
    return pa.schema(list(found)[SYSTEM_COLUMNS:])
