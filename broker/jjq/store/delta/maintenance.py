"""Compacts an export's small files, and removes its obsolete files and log entries."""

import contextlib
import math
import re
import time
from typing import NamedTuple

from deltalake.exceptions import CommitFailedError

from jjq.loading.delta_files import DataFile
from jjq.store.delta.file_writer import FILE_BYTES, DataFileWriter
from jjq.store.delta.log_erasure import erase_ended_values
from jjq.store.delta.partition_values import partition_of
from jjq.store.delta.retention import ExportRetention
from jjq.store.delta.table import ExportTable


class _Tier(NamedTuple):
    """A Delta partition's files below half of `target_bytes` are merged once there are `files` of them."""

    target_bytes: int
    files: int


_TIERS = (_Tier(FILE_BYTES, 30), _Tier(16 << 20, 20), _Tier(1 << 20, 10))  # so that a row is merged only a few times
_ORPHAN_HOURS = 1  # a younger file that the log does not name may belong to a write in progress
_DATA_FILE = re.compile(r"(_change_data/)?([^/]+=[^/]*/)?part-\d+-[-0-9a-f]{36}[^/]*\.parquet(#\d+|\.new)?")
_UNFINISHED_COMMIT = re.compile(r"_delta_log/\d{20}\.json#\d+")


def compact(table: ExportTable, writer: DataFileWriter) -> None:
    """Merge the small files of each Delta partition that has many."""
    files_by_value: dict[object, list[DataFile]] = {}
    for file in table.files():
        files_by_value.setdefault(tuple(file.partition.values()), []).append(file)
    added_files = []
    removed_files = []
    with contextlib.suppress(CommitFailedError, FileNotFoundError):  # another run was faster
        for files in files_by_value.values():
            if inputs := _files_to_merge(files, writer.file_bytes):
                added_files += writer.write_partition(partition_of(inputs[0]), table.rows(table.schema, inputs))
                removed_files += inputs
        if removed_files:
            table.compact(added_files, removed_files)


def _files_to_merge(files: list[DataFile], file_bytes: int) -> list[DataFile]:
    for tier in _TIERS:
        small_files = [file for file in files if file.size < min(tier.target_bytes, file_bytes) // 2]
        if len(small_files) >= tier.files:
            return small_files
    return []


def vacuum(table: ExportTable, retention: ExportRetention) -> None:
    """Delete the replaced files, orphaned files and log entries that have outlived their retention.

    `deltalake` is used only to list the files. Its own vacuum would add two versions, and delete files that are not the
    table's.
    """
    hours = retention.file_hours
    # Take this time before listing the files, so that the log forgets only files that have been deleted.
    log_cutoff = _hours_ago(max(hours, retention.log_hours))

    def list_expired(hours: int, *, full: bool) -> set[str]:
        return set(table.delta.vacuum(hours, dry_run=True, enforce_retention_duration=False, full=full))

    unused_paths = list_expired(hours, full=True)
    # This list comes from the log, so it includes files that another engine has already deleted.
    replaced_paths = list_expired(hours, full=False)
    orphans = unused_paths - replaced_paths
    if orphans and hours < _ORPHAN_HOURS:
        orphans &= list_expired(_ORPHAN_HOURS, full=True)
    orphans.update(table.location.unfinished_files(_hours_ago(max(hours, _ORPHAN_HOURS))))
    orphans = {path for path in orphans if _DATA_FILE.fullmatch(path) or _UNFINISHED_COMMIT.fullmatch(path)}
    if orphans:
        # A new version makes the commit of a slow run fail, so that it cannot add the files deleted below.
        table.touch()
    table.location.delete(sorted((replaced_paths & unused_paths) | orphans))
    has_erased = erase_ended_values(table, log_cutoff)
    changed_before = math.inf if has_erased else _hours_ago(_ORPHAN_HOURS)
    table.location.remove_empty_partitions(changed_before)
    # After another engine's commit, a cleanup could remove the commit that has the export's position.
    if table.saved_state.version == table.delta.version():
        table.delta.cleanup_metadata()


def _hours_ago(hours: int) -> float:
    return time.time() - 3600 * hours
