"""Copies the intact batches of a damaged segment into new sealed files.

The returned segments cover all offsets of the damaged one, with placeholders for the ranges that are lost.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from jjq.base import filesystem
from jjq.catalog.rows import MAX_OFFSET, PartitionRow
from jjq.directory import layout
from jjq.directory.log.salvage import DamagedFile, IntactMessage, consecutive_runs, read_index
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
    if not filesystem.exists(path):
        return _copy_messages(files, segment, None, [], prefix_max_ts)
    file = DamagedFile(path)
    schema = files.metadata.physical_schema(segment.schema_version)
    if segment.kind == "arrow":
        messages = file.sealed_messages(schema, segment.base, segment.rows, segment.appended_at)
    else:
        messages = file.stream_messages(
            schema, bytes.fromhex(files.topic.id), files.partition, segment.base, segment.end, segment.length or None
        )
    return _copy_messages(files, segment, file, messages, prefix_max_ts)


def salvage_active(files: PartitionFiles, row: PartitionRow, uuid: str) -> tuple[Segment, list[Segment]]:
    """Returns the known extent of a damaged active file, and its replacements."""
    path, index_path = stream_paths(files.directory, uuid)
    index = read_index(index_path)
    file = DamagedFile(path) if filesystem.exists(path) else None
    messages: list[IntactMessage] = []
    if file is not None:
        high, stop = (
            (MAX_OFFSET, None)
            if index.close_entry is None
            else (index.close_entry.base_offset, index.close_entry.position)
        )
        schema = files.metadata.physical_schema(row.active_schema)
        messages = file.stream_messages(schema, bytes.fromhex(row.topic_id), row.partition, row.end_offset, high, stop)
    end = max([row.end_offset, index.end, *(message.end for message in messages)])
    appended_at = max(
        [0, *(entry.appended_at for entry in index.entries), *(message.appended_at for message in messages)]
    )
    segment = Segment(
        uuid, "arrows", row.end_offset, end, 0, 0, 0, row.active_schema, NO_TS, NO_TS, row.prefix_max_ts, appended_at
    )
    return segment, _copy_messages(files, segment, file, messages, row.prefix_max_ts)


def _copy_messages(
    files: PartitionFiles,
    segment: Segment,
    file: DamagedFile | None,
    messages: Sequence[IntactMessage],
    prefix_max_ts: int,
) -> list[Segment]:
    """Copies a damaged segment's intact `messages` into new sealed files, and returns the replacement segments.

    Placeholders cover the lost offsets. `file` is None if the segment's file is missing. `prefix_max_ts` is the highest
    timestamp before the segment.
    """
    replacements: list[Segment] = []
    outputs: list[SegmentWriter] = []
    next_offset = segment.base

    def lose_until(end: int) -> None:
        nonlocal prefix_max_ts
        if end > next_offset:
            # A lost record may have had the maximum timestamp.
            prefix_max_ts = max(prefix_max_ts, segment.prefix_max_ts)
            replacements.append(
                lost_segment(next_offset, end, segment.schema_version, prefix_max_ts, segment.appended_at)
            )

    def scan(run: Sequence[IntactMessage], run_segment: Segment) -> Batches:
        assert file is not None
        return (
            (message.base_offset, file.read(message, files.metadata.physical_schema(run_segment.schema_version)))
            for message in run
        )

    try:
        for run in consecutive_runs(messages):
            lose_until(run[0].base_offset)
            run_segment = replace(segment, base=max(next_offset, run[0].base_offset), end=run[-1].end)
            outputs.append(files.writer(run_segment, prefix_max_ts, segment.level))
            outputs[-1].write([run_segment], partial(scan, run))
            replacements += outputs[-1].segments
            next_offset, prefix_max_ts = run_segment.end, replacements[-1].prefix_max_ts
        lose_until(segment.end)
    except BaseException:
        with contextlib.suppress(OSError):
            for output in outputs:
                output.discard()
        raise
    return replacements
