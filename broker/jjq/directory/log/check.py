"""Full verification of a segment's files against its catalog row.

Checks raise DamagedSegment at the first fault, or FileNotFoundError. Files are mapped and read in pieces to bound
memory use.
"""

import contextlib
import struct
from pathlib import Path

import pyarrow as pa

from jjq.catalog.rows import PartitionRow
from jjq.directory import layout
from jjq.directory.log.recovery import lacks_entries, message_at, survey, truncated_index_error
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format import flatbuffers
from jjq.format.check import ProgressCallback, check_catalog_row, check_sealed, ignore_bytes, prefix_crc, time_range
from jjq.format.codec import BATCH, CLOSE, NO_TS, OPEN, IndexEntry
from jjq.format.contracts import TopicMetadataSource
from jjq.format.mapping import map_file
from jjq.format.shifted_arrays import find_damage
from jjq.format.stream import StreamReader, segment_damage_error, stream_paths
from jjq.format.template import RowsTemplate
from jjq.model import Segment
from jjq.storage.upkeep import ActiveEnd
from jjq.system import files

_ENTRIES_PER_READ = 4096


def check_rolled(
    directory: Path,
    segment: Segment,
    schema: pa.Schema,
    topic: bytes,
    partition: int,
    template: RowsTemplate | None = None,
    tick: ProgressCallback = ignore_bytes,
) -> None:
    """Check a closed stream file and its index. Bytes past its end are ignored."""
    with StreamReader(directory, segment.uuid, schema, template) as reader:

        def damage_error(reason: str) -> DamagedSegment:
            return segment_damage_error(reader.path, 0, (segment.base, segment.end), reason)

        last_entry = reader.last_entry()
        if last_entry.kind != CLOSE:
            raise damage_error("the catalog lists the file as closed, but its index has no CLOSE entry")
        if (last_entry.end, last_entry.position, last_entry.file_crc) != (segment.end, segment.length, segment.crc):
            raise damage_error("the end of the index does not match the catalog")
        totals = check_stream(reader, reader.count_entries(), segment.base, schema, topic, partition, tick)
        if prefix_crc(reader.path, segment.length, ignore_bytes) != segment.crc:
            raise damage_error("the file does not match the checksum in the catalog")
        check_catalog_row(segment, totals.end, totals.min_ts, totals.max_ts, damage_error)


def check_segment(
    directory: Path,
    topic_id: str,
    partition: int,
    segment: Segment,
    metadata: TopicMetadataSource,
    tick: ProgressCallback = ignore_bytes,
) -> None:
    """Check a sealed or rolled segment."""
    schema = metadata.physical_schema(segment.schema_version)
    if segment.kind == "arrow":
        check_sealed(directory, segment, schema, tick)
    else:
        template = metadata.template(segment.schema_version)
        check_rolled(directory, segment, schema, bytes.fromhex(topic_id), partition, template, tick)


def check_active(
    directory: Path,
    topic_id: str,
    row: PartitionRow,
    metadata: TopicMetadataSource,
    boot_id: str,
    tick: ProgressCallback = ignore_bytes,
) -> ActiveEnd:
    """Verify a partition's active file against its index and catalog row, and return where the file ends."""
    assert row.active is not None
    schema = metadata.physical_schema(row.active_schema)
    topic = bytes.fromhex(topic_id)
    entries = None
    if row.boot_id != boot_id:
        # After a reboot, the index may lag behind the data until the first writer recovers it.
        file_survey = survey(directory, row, schema, topic, row.partition)
        entries = None if file_survey.is_clean else file_survey.entries
    with StreamReader(directory, row.active, schema, metadata.template(row.active_schema), entries) as reader:
        count = reader.count_entries()
        if not count:
            raise segment_damage_error(reader.index_path, 0, (row.end_offset, row.end_offset), "the index is empty")
        totals = check_stream(reader, count, row.end_offset, schema, topic, row.partition, tick)
        if entries is None and totals.head.max_ts < row.prefix_max_ts:
            raise segment_damage_error(
                reader.index_path,
                0,
                (row.end_offset, row.end_offset),
                "its initial timestamp is below the catalog's maximum",
            )
        last_entry = reader.entries(count - 1, count)[0]
        is_truncated = last_entry.kind != CLOSE and entries is None and lacks_entries(reader.path, totals.position)
        # Unindexed messages mean a truncated index, unless the index has grown during this check.
        if is_truncated and reader.count_entries() == count:
            raise truncated_index_error(reader.index_path, totals.end)
    return ActiveEnd(totals.end, totals.position, last_entry.kind == CLOSE, entries is not None)


class StreamTotals:
    """Running totals over the checked entries of a stream file."""

    def __init__(self, head: IndexEntry) -> None:
        self.head = head
        self.end = head.base_offset
        self.position = head.length
        self.min_ts = 1 << 62
        self.max_ts = NO_TS
        self.appended_at = NO_TS


def check_stream(
    reader: StreamReader,
    count: int,
    base_offset: int,
    schema: pa.Schema,
    topic: bytes,
    partition: int,
    tick: ProgressCallback = ignore_bytes,
) -> StreamTotals:
    """Verify a stream file's header and its first `count` index entries against their messages.

    Returns the totals over those entries, and reports the verified bytes to `tick`. Raises DamagedSegment.
    """
    head = reader.entries(0, 1)[0]
    stream = map_file(reader.path)
    if head.kind != OPEN or head.base_offset != base_offset:
        raise segment_damage_error(
            reader.index_path,
            0,
            (base_offset, base_offset),
            f"the index begins at offset {head.base_offset}, not {base_offset}",
        )
    if bytes(stream[: head.length]) != fmt.stream_head(schema) or fmt.crc32c(stream[: head.length]) != head.file_crc:
        raise segment_damage_error(
            reader.path, 0, (base_offset, base_offset), "the file header does not match the topic's schema"
        )
    totals = StreamTotals(head)
    last_entry = reader.entries(count - 1, count)[0]
    # A failed sync discards the records of the last entries, and their data may not be on disk.
    visible_end = last_entry.base_offset if last_entry.kind == CLOSE else last_entry.end
    for first_index in range(1, count, _ENTRIES_PER_READ):
        start_position = totals.position
        for entry in reader.entries(first_index, min(first_index + _ENTRIES_PER_READ, count)):
            if entry.kind == BATCH and entry.end <= visible_end:
                _check_entry(reader, entry, stream, totals, topic, partition)
            elif entry.kind == OPEN or (entry.kind == CLOSE and entry != last_entry):
                raise segment_damage_error(
                    reader.index_path, 0, (base_offset, totals.end), "an entry follows the CLOSE entry"
                )
        tick(totals.position - start_position)
    if totals.end != visible_end:
        raise segment_damage_error(
            reader.index_path, 0, (totals.end, visible_end), "the last index entry has the wrong end offset"
        )
    next_offset = base_offset
    for first_offset, batch in reader.scan(base_offset, visible_end):
        if first_offset != next_offset:
            raise segment_damage_error(reader.path, 0, (next_offset, first_offset), "the index skips offsets")
        next_offset += batch.num_rows
    if next_offset != visible_end:
        raise segment_damage_error(reader.path, 0, (next_offset, visible_end), "rows are missing")
    return totals


def _check_entry(
    reader: StreamReader, entry: IndexEntry, stream: pa.Buffer, totals: StreamTotals, topic: bytes, partition: int
) -> None:
    """Verify that an index entry agrees with its message and continues `totals`, then add the entry to `totals`."""
    try:
        message, field = message_at(stream, entry.position)
    except flatbuffers.NotAMessage as error:
        raise segment_damage_error(reader.path, entry.position, (entry.base_offset, entry.end), str(error)) from error
    head_length = flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(bytes(message[: flatbuffers.PREFIX_BYTES]))
    # The body starts with the timestamps, eight bytes per row.
    if entry.rows == 1:
        min_ts = max_ts = struct.unpack_from("<q", message, head_length)[0]
    else:
        timestamps = message.slice(head_length, min(8 * entry.rows, len(message) - head_length))
        min_ts, max_ts = time_range(pa.Array.from_buffers(pa.int64(), len(timestamps) // 8, [None, timestamps]))
    totals.max_ts = max(totals.max_ts, max_ts)
    totals.min_ts = min(totals.min_ts, min_ts)
    declared_fields = (field.topic, field.partition, field.base_offset, field.rows, field.appended_at)
    if declared_fields != (topic, partition, entry.base_offset, entry.rows, entry.appended_at):
        raise segment_damage_error(
            reader.path,
            entry.position,
            (entry.base_offset, entry.end),
            "the message belongs to another topic, partition or offset",
        )
    actual_fields = (totals.end, totals.position, len(message), min_ts, max_ts, totals.max_ts)
    if actual_fields != (entry.base_offset, entry.position, entry.length, entry.min_ts, entry.max_ts, entry.run_max_ts):
        raise segment_damage_error(
            reader.index_path, entry.position, (entry.base_offset, entry.end), "the index and the messages do not agree"
        )
    if entry.appended_at < totals.appended_at:
        raise segment_damage_error(
            reader.index_path, entry.position, (entry.base_offset, entry.end), "append times are out of order"
        )
    # Only messages that pyarrow wrote need this check. A message from one of jjq's templates has a `layout`.
    if not entry.layout:
        # The caller's scan of the file reports decoding errors.
        with contextlib.suppress(pa.ArrowInvalid, OSError):
            if reason := find_damage(pa.ipc.read_record_batch(message, reader.schema)):
                raise segment_damage_error(reader.path, entry.position, (entry.base_offset, entry.end), reason)
    totals.end, totals.position, totals.appended_at = entry.end, entry.end_position, entry.appended_at


def has_no_records(directory: Path, uuid: str) -> bool:
    """Whether a stream file that is missing from the catalog has no records."""
    path, index_path = stream_paths(directory, uuid)
    try:
        size = path.stat().st_size
    except FileNotFoundError:
        return True
    try:
        # An empty file's index has at most an OPEN and a CLOSE entry. None stands for a longer index.
        entries = fmt.valid_prefix(files.read(index_path)) if index_path.stat().st_size <= 2 * fmt.ENTRY_SIZE else None
    except FileNotFoundError:
        entries = []
    if entries is None or any(entry.kind == BATCH for entry in entries):
        return False
    # The file's creator died before writing the index. The file is empty if it holds at most the schema message.
    if not entries:
        prefix = bytes(map_file(path)[: flatbuffers.PREFIX_BYTES])
        if not any(prefix) and layout.is_blank(path):
            return True
        return (
            len(prefix) < flatbuffers.PREFIX_BYTES
            or size <= flatbuffers.PREFIX_BYTES + struct.unpack_from("<i", prefix, 4)[0]
        )
    return entries[-1].kind == CLOSE or size == entries[0].length
