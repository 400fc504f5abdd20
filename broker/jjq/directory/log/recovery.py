"""Recovery of an active file after a reboot, when its index may lag behind and its data may have holes."""

import contextlib
import uuid
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.base.checks import counted
from jjq.base.clock import format_iso, now_us
from jjq.catalog.rows import PartitionRow
from jjq.directory.log import last_write
from jjq.directory.log.active import ActiveFile
from jjq.errors import DamagedSegment
from jjq.format import codec as fmt
from jjq.format import flatbuffers
from jjq.format.codec import BATCH, NO_TS, OPEN, ActiveField, IndexEntry
from jjq.format.mapping import map_file
from jjq.format.stream import StreamReader, missing_active_error, stream_paths
from jjq.system import files


@dataclass(frozen=True, slots=True)
class FileSurvey:
    """The intact part of an active file. `is_clean` means that index and data agree and nothing follows them."""

    entries: list[fmt.IndexEntry]
    end: int
    index_end: int
    is_clean: bool
    is_closed: bool


def survey(directory: Path, row: PartitionRow, schema: pa.Schema, topic: bytes, partition: int) -> FileSurvey:
    """Scan an active file after a reboot, and return its intact messages and whether the index agrees with them.

    Unsynced records may be missing. Raises DamagedSegment if records that had been synced are damaged.
    """
    assert row.active is not None
    path, index_path = stream_paths(directory, row.active)
    with files.translate_errors("recover", path):
        index_bytes = files.read(index_path) if filesystem.exists(index_path) else b""
        if not filesystem.exists(path):
            raise missing_active_error(path, row.end_offset)
        entries, stop_reason = scan_messages(path, schema, topic, partition)
    index = fmt.valid_prefix(index_bytes)
    head = fmt.stream_head(schema)
    if not entries:
        crc = fmt.crc32c(head)
        floor = row.prefix_max_ts
        entries = [
            fmt.IndexEntry(fmt.OPEN, 0, 0, 0, row.end_offset, 0, 0, len(head), fmt.NO_TS, floor, fmt.NO_TS, 0, crc)
        ]
    end = entries[-1].end
    position = entries[-1].end_position
    close_entry = next((entry for entry in index if entry.kind == fmt.CLOSE), None)
    synced_end = max((entry.end for entry in index if entry.flags & fmt.SYNCED), default=row.end_offset)
    if close_entry is not None:
        synced_end = close_entry.base_offset
        if end > close_entry.base_offset:
            entries = [entry for entry in entries if entry.end <= close_entry.base_offset]
            end = entries[-1].end
            position = entries[-1].end_position
    sync_proof = proof_of_sync(path, position) if stop_reason else None
    has_lost_synced_records = (
        entries[0].base_offset != row.end_offset or end < synced_end or (sync_proof is not None and close_entry is None)
    )
    if has_lost_synced_records:
        lost = (end, max(synced_end, sync_proof.base_offset if sync_proof else end))
        raise DamagedSegment(
            f"{path}: damaged at byte {position} ({stop_reason or 'records are missing'}): offsets {lost[0]} to {lost[1] - 1} were "
            f"synced but cannot be read. Run `jjq repair` to recover the intact records",
            path=str(path),
            position=position,
            lost=lost,
        )
    index_end = max((entry.end for entry in index if entry.kind == fmt.BATCH), default=row.end_offset)
    if close_entry is not None:
        index_end = min(index_end, close_entry.base_offset)
    is_clean = (
        len(index) * fmt.ENTRY_SIZE == len(index_bytes)
        and bool(index)
        and index[-1].end == end
        and (not stop_reason or close_entry is not None)
        and [(entry.base_offset, entry.position, entry.file_crc) for entry in index if entry.kind == fmt.BATCH]
        == [(entry.base_offset, entry.position, entry.file_crc) for entry in entries if entry.kind == fmt.BATCH]
    )
    return FileSurvey(entries, end, index_end, is_clean, close_entry is not None)


def copy_intact(
    directory: Path, row: PartitionRow, schema: pa.Schema, topic: bytes, partition: int, file_survey: FileSurvey
) -> ActiveFile:
    """Copy the intact messages to a new, synced file. The caller holds the partition lock.

    Each message keeps its bounds, append time, producer ID and sequence.
    """
    assert row.active is not None
    entries = [entry for entry in file_survey.entries if entry.kind == BATCH]
    opened_at = entries[0].appended_at if entries else now_us()  # no message can be older than its file
    # Every attempt uses the same file name, so that it replaces the copy left by an interrupted attempt.
    name = uuid.uuid5(uuid.UUID(row.active), "recovered").hex
    path, index_path = stream_paths(directory, name)
    if filesystem.exists(path) and any(
        entry.end > file_survey.end for entry in scan_messages(path, schema, topic, partition)[0]
    ):
        # The earlier copy has been appended to, so the catalog is outdated. Keep that file for repair.
        name = uuid.uuid4().hex
    else:
        files.unlink(path)
        files.unlink(index_path)
    copy = ActiveFile.create(directory, name, schema, row.end_offset, row.prefix_max_ts, opened_at)
    try:
        stream = map_file(stream_paths(directory, row.active)[0])
        for entry in entries:
            message = fmt.reuse_message(*message_at(stream, entry.position), entry)
            copy.append_locked(topic, partition, [message], entry.appended_at, sync=False)
        copy.sync_locked()
        if file_survey.is_closed:
            copy.close_locked("recovered")
    except BaseException:
        copy.close_descriptors()
        raise
    return copy


def scan_messages(path: Path, schema: pa.Schema, topic: bytes, partition: int) -> tuple[list[IndexEntry], str]:
    """Rebuild index entries from a stream file, stopping at the first invalid message.

    Also returns the reason for stopping, which is empty if nothing or only preallocated zeros follow.
    """
    head = fmt.stream_head(schema)
    stream = map_file(path)
    if bytes(stream[: len(head)]) != head:
        return [], "the file header does not match the topic's schema"
    crc = fmt.crc32c(head)
    entries: list[IndexEntry] = []
    position = len(head)
    run_max = NO_TS
    while position < len(stream):
        try:
            message, field = message_at(stream, position)
        except flatbuffers.NotAMessage as error:
            trailing_bytes = stream.slice(position).to_pybytes()
            return entries, "" if trailing_bytes.count(0) == len(trailing_bytes) else str(error)
        if field.topic != topic or field.partition != partition or (entries and field.base_offset != entries[-1].end):
            return entries, "the message belongs to another topic, partition or offset"
        if not entries:
            entries.append(
                IndexEntry(
                    OPEN, 0, 0, 0, field.base_offset, 0, 0, len(head), NO_TS, NO_TS, NO_TS, field.appended_at, crc
                )
            )
        batch = pa.ipc.read_record_batch(message, schema)
        timestamps = batch.column(0).cast(pa.int64())
        min_ts, max_ts = pa.compute.min_max(timestamps).as_py().values()
        run_max = max(run_max, max_ts)
        crc = fmt.crc32c(message, crc)
        entries.append(
            IndexEntry(
                BATCH,
                0,
                0,
                0,
                field.base_offset,
                field.rows,
                position,
                len(message),
                min_ts,
                max_ts,
                run_max,
                field.appended_at,
                crc,
            )
        )
        position += len(message)
    return entries, ""


def message_at(stream: pa.Buffer, position: int) -> tuple[pa.Buffer, ActiveField]:
    """Verify the Arrow message at a byte position, and return it with jjq's metadata field. Raises NotAMessage."""
    if position + flatbuffers.PREFIX_BYTES > len(stream):
        raise flatbuffers.NotAMessage("the file ends inside a message")
    head_length = flatbuffers.PREFIX_BYTES + flatbuffers.metadata_length(
        bytes(stream[position : position + flatbuffers.PREFIX_BYTES])
    )
    if position + head_length > len(stream):
        raise flatbuffers.NotAMessage("the file ends inside a message")
    head = bytes(stream[position : position + head_length])
    length = head_length + flatbuffers.body_length(head)
    if position + length > len(stream):
        raise flatbuffers.NotAMessage("the file ends inside a message")
    return stream.slice(position, length), fmt.read_active_field(
        head, stream.slice(position + head_length, length - head_length)
    )


def fields_of(reader: StreamReader, entries: Sequence[IndexEntry]) -> Iterator[ActiveField]:
    """Verify the messages of these entries and yield their fields."""
    for entry in entries:
        if entry.kind == BATCH:
            yield message_at(reader.bytes_of(entry), 0)[1]


def lacks_entries(path: Path, position: int) -> bool:
    """Return whether the messages after byte `position`, where the index ends, prove that the index was truncated.

    A writer that dies leaves at most one unindexed write, whose messages share one append time. A second write, or a
    message that reports the first write as synced, is written only after the first was indexed. A single write counts
    only if `last_write` has recorded that it was indexed.
    """
    append_times: set[int] = set()
    for field, end_position in _messages_from(path, position):
        append_times.add(field.appended_at)
        if len(append_times) > 1 or field.synced_to > position:
            return True
        if last_write.was_indexed(path, end_position, field.appended_at):
            return True
    return False


def unindexed_write(path: Path, position: int) -> str | None:
    """Describe the intact messages after `position`, where the index ends. Returns None if there are none."""
    fields = [field for field, _ in _messages_from(path, position)]
    if not fields:
        return None
    records = counted(sum(field.rows for field in fields), "intact record")
    return (
        f"{path} has {records} from offset {fields[0].base_offset} without an index entry, written at "
        f"{format_iso(fields[0].appended_at)}. That is harmless if the push has not succeeded. If it has, the index was "
        "truncated, and the push must be repeated"
    )


def _messages_from(path: Path, position: int) -> Iterator[tuple[ActiveField, int]]:
    """Yield the field and end position of each message, up to the first that is not intact."""
    stream = map_file(path)
    while position < len(stream):
        try:
            message, field = message_at(stream, position)
        except flatbuffers.NotAMessage:
            return
        position += len(message)
        yield field, position


def truncated_index_error(path: Path, end: int) -> DamagedSegment:
    """The error for an index that was truncated at offset `end`."""
    position = path.stat().st_size
    return DamagedSegment(
        f"{path}: damaged at byte {position}: records from offset {end} on are missing from the index. "
        "Run `jjq repair` to recover the intact records",
        path=str(path),
        position=position,
        lost=(end, end),
    )


def proof_of_sync(path: Path, position: int) -> ActiveField | None:
    """Find a later intact message that proves the bytes at `position` had been synced.

    This distinguishes damage to durable records from unsynced bytes lost in a power cut.
    """
    stream = map_file(path)
    stream_bytes = stream.to_pybytes()
    message_position = stream_bytes.find(flatbuffers.CONTINUATION, position + 8)
    while message_position >= 0:
        with contextlib.suppress(flatbuffers.NotAMessage):
            _, field = message_at(stream, message_position)
            if field.synced_to > position:
                return field
        message_position = stream_bytes.find(flatbuffers.CONTINUATION, message_position + 1)
    return None
