"""Compacts an export's small files, and removes its obsolete files and log entries."""

from __future__ import annotations

import contextlib
import itertools
import math
import re
import time
from collections import Counter
from typing import Any

from deltalake.exceptions import CommitFailedError

from jjq.store.delta.partition_files import folder_of, is_long
from jjq.store.delta.table import KEEP_LOG, PARQUET, Table, settings

# A target size, and how many files below half of it a Delta partition may have. Files grow in steps, because a compaction
# rewrites every file below its target.
_TIERS = ((1 << 20, 10), (16 << 20, 20), (128 << 20, 30))
_ORPHAN_HOURS = 1  # a younger file that the log does not name may belong to a write in progress
_DATA_FILE = re.compile(r"(_change_data/)?([^/]+=[^/]*/)?part-\d+-[-0-9a-f]{36}[^/]*\.parquet(#\d+|\.new)?")


def compact(table: Table) -> None:
    column, files = table.partition_by, table.files()
    done: set[object] = set()
    if column:  # first, because a compaction by `deltalake` may move the table past its position
        for long in {value for _, _, value in files if is_long(column, value)}:
            _compact_long(table, column, long, files)
            done.add(long)
    for target, limit in reversed(_TIERS):
        small = Counter(value for _, size, value in files if size < target // 2)
        crowded = {value for value, count in small.items() if count >= limit} - done
        done |= crowded
        filters: list[Any] = [None] if crowded and not column else []
        if column and None in crowded:  # a list of values cannot select the null partition
            filters.append([(column, "=", "")])
        if column and crowded - {None}:
            filters.append([(column, "in", list(map(str, crowded - {None})))])
        for chosen in filters:
            with contextlib.suppress(CommitFailedError):  # another run has replaced these files
                table.delta.optimize.compact(
                    chosen, target, 2, writer_properties=PARQUET, post_commithook_properties=KEEP_LOG
                )


def _compact_long(table: Table, column: str, value: str, files: list[tuple[str, int, Any]]) -> None:
    """`deltalake` would escape every character, which makes the folder's name too long."""
    folder = folder_of(column, value)
    own = sorted((file for file in files if file[0].startswith(f"{folder}/")), key=lambda file: file[1])
    for target, limit in _TIERS:
        if len(small := [file for file in own if file[1] < target // 2]) >= limit:
            count = sum(total <= target for total in itertools.accumulate(size for _, size, _ in small))
            table.merge(column, small[:count])
            return


def vacuum(table: Table) -> None:
    """`deltalake` only lists the files. Its own vacuum would add two versions, and delete files that are not the table's."""
    delta, grace = table.delta, table.grace_hours

    def listed(hours: int, *, full: bool) -> set[str]:
        return set(delta.vacuum(hours, dry_run=True, enforce_retention_duration=False, full=full))

    unused = listed(grace, full=True)
    replaced = listed(grace, full=False)  # from the log, so also those that another engine has deleted
    orphans = unused - replaced
    if orphans and grace < _ORPHAN_HOURS:
        orphans &= listed(_ORPHAN_HOURS, full=True)
    orphans.update(table.location.unfinished(time.time() - 3600 * max(grace, _ORPHAN_HOURS)))
    orphans = set(filter(_DATA_FILE.fullmatch, orphans))
    obsolete = sorted(replaced & unused | orphans)
    pending = [at for at in table.ended_at if at > time.time() - 3600 * grace]
    erases = _ends_a_partition(table, replaced | orphans) or pending != table.ended_at
    if erases:
        _erase_log(table, pending)
    elif orphans:
        table.configure(settings(grace), always=True)  # a slow run can then no longer commit these files
    table.location.delete(obsolete)
    table.location.remove_empty_partitions(math.inf if erases else time.time() - 3600 * _ORPHAN_HOURS)
    if table.saved_at == delta.version():  # otherwise the commit with the position could go
        delta.cleanup_metadata()


def _ends_a_partition(table: Table, obsolete: set[str]) -> bool:
    folders = {path.partition("/")[0] for path in obsolete if "=" in path.partition("/")[0]}
    return bool(folders and folders - {path.partition("/")[0] for path, _, _ in table.files()})


def _erase_log(table: Table, pending: list[float]) -> None:
    """Replaces the log with a checkpoint, because its entries name a partition value that may have been erased."""
    usual = settings(table.grace_hours)
    shortest = {
        "delta.logRetentionDuration": "interval 0 hours",
        "delta.deletedFileRetentionDuration": f"interval {table.grace_hours} hours",
    }
    table.configure(usual | shortest, always=True)
    table.delta.create_checkpoint()
    table.delta.cleanup_metadata()
    table.ended_at = pending
    table.configure(usual, always=True)
