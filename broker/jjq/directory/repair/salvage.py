"""Copies the intact batches of a damaged segment into new sealed files.

The returned segments cover all offsets of the damaged one, with placeholders for the ranges that are lost.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from jjq.catalog.rows import MAX_OFFSET, PartitionRow
from jjq.directory import layout
from jjq.directory.log.salvage import DamagedFile, Piece, read_index, runs
from jjq.directory.repair.candidates import lost_segment
from jjq.directory.segments import PartitionFiles
from jjq.format.codec import NO_TS
from jjq.format.stream import stream_paths
from jjq.model import Segment
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import Batches


def salvage_closed(files: PartitionFiles, segment: Segment, prefix_max_ts: int) -> list[Segment]:
    """Returns the replacements for a closed segment. `prefix_max_ts` is the maximum timestamp before it."""
    path = files.directory / layout.data_name(segment)
    if not path.exists():
        return _copy(files, segment, None, [], prefix_max_ts)
    wreck = DamagedFile(path)
    schema = files.metadata.physical(segment.schema_version)
    if segment.kind == "arrow":
        pieces = wreck.sealed_pieces(schema, segment.base, segment.rows, segment.appended_at)
    else:
        pieces = wreck.stream_pieces(
            schema, bytes.fromhex(files.topic.id), files.partition, segment.base, segment.end, segment.length or None
        )
    return _copy(files, segment, wreck, pieces, prefix_max_ts)


def salvage_active(files: PartitionFiles, row: PartitionRow, uuid: str) -> tuple[Segment, list[Segment]]:
    """Returns the known extent of a damaged active file, and its replacements."""
    path, index_path = stream_paths(files.directory, uuid)
    index = read_index(index_path)
    wreck = DamagedFile(path) if path.exists() else None
    pieces: list[Piece] = []
    if wreck is not None:
        high, stop = (MAX_OFFSET, None) if index.closing is None else (index.closing.base, index.closing.position)
        schema = files.metadata.physical(row.active_schema)
        pieces = wreck.stream_pieces(schema, bytes.fromhex(row.topic_id), row.partition, row.end_offset, high, stop)
    end = max([row.end_offset, index.end, *(piece.end for piece in pieces)])
    appended_at = max([0, *(entry.appended_at for entry in index.entries), *(piece.appended_at for piece in pieces)])
    active = Segment(
        uuid, "arrows", row.end_offset, end, 0, 0, 0, row.active_schema, NO_TS, NO_TS, row.prefix_max_ts, appended_at
    )
    return active, _copy(files, active, wreck, pieces, row.prefix_max_ts)


def _copy(
    files: PartitionFiles, segment: Segment, wreck: DamagedFile | None, pieces: Sequence[Piece], prefix: int
) -> list[Segment]:
    rows: list[Segment] = []
    outputs: list[SegmentWriter] = []
    at = segment.base

    def lose_until(end: int) -> None:
        nonlocal prefix
        if end > at:
            prefix = max(prefix, segment.prefix_max_ts)  # a lost record may have had the maximum timestamp
            rows.append(lost_segment(at, end, segment.schema_version, prefix, segment.appended_at))

    def scan(run: Sequence[Piece], part: Segment) -> Batches:
        assert wreck is not None
        return ((piece.base, wreck.read(piece, files.metadata.physical(part.schema_version))) for piece in run)

    try:
        for run in runs(pieces):
            lose_until(run[0].base)
            part = replace(segment, base=max(at, run[0].base), end=run[-1].end)
            outputs.append(files.writer(part, prefix, segment.level))
            outputs[-1].write([part], partial(scan, run))
            rows += outputs[-1].segments
            at, prefix = part.end, rows[-1].prefix_max_ts
        lose_until(segment.end)
    except BaseException:
        with contextlib.suppress(OSError):
            for output in outputs:
                output.discard()
        raise
    return rows
