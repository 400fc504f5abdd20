"""Removes a partition value from the log once it has had no rows for the log's retention. It may be an erased value.

The commits up to the one that removed its last file name it. So do later checkpoints, which list recent removals. Those
commits and checkpoints are deleted, and new checkpoints take their place. Every later commit stays, for streams and time travel.
"""

from __future__ import annotations

import bisect
import json
import re

import pyarrow as pa
from deltalake import DeltaTable
from pyarrow import parquet

from jjq.columns import compute as pc
from jjq.loading.delta_folder import LOG, commit_versions, read_actions
from jjq.store.delta.location import Location
from jjq.store.delta.position import SavedState
from jjq.store.delta.table import Table

_VERSIONED = re.compile(r"\.?(?P<version>\d{20})\.(?P<checkpoint>checkpoint\.)?.*")


def erase_ended_values(table: Table, before: float) -> bool:
    """Erase the values that ended before a time, and return whether there were any. It is safe to interrupt and repeat."""
    due = [at for at in table.saved.ended_at if at <= before]
    if not due:
        return False
    location = table.location
    table.touch()  # the log needs a commit after the last one that goes
    latest = table.delta.version()
    versions = [version for version in commit_versions(location.log_entries()) if version < latest]
    ending = _first_commit_after(location, versions, max(due))
    actions = read_actions(location, ending)
    removed_ms = [action.get("deletionTimestamp") or 0 for action in actions.get("remove", ())]
    first_kept = ending + 1 if removed_ms else ending
    up_to_ms = max([int(before * 1000), *removed_ms])
    kept = {_write_checkpoint(location, version, up_to_ms) for version in sorted({first_kept, latest})}
    obsolete = []
    for name in sorted(location.log_entries() - kept):
        if found := _VERSIONED.fullmatch(name):
            limit = latest if found["checkpoint"] else first_kept
            if int(found["version"]) < limit:
                obsolete.append(f"{LOG}/{name}")
    location.delete(obsolete)
    table.reload()
    table.forget_endings(max(due))
    return True


def _first_commit_after(location: Location, versions: list[int], ended_at: float) -> int:
    """Return the first of these versions that records an ending."""

    def records_it(version: int) -> bool:
        for earlier in reversed(versions[: versions.index(version) + 1]):  # past the commits of other engines
            for description in read_actions(location, earlier).get("commitInfo", ()):
                if saved := SavedState.from_description(description):
                    return ended_at in saved.ended_at
        return False

    return versions[bisect.bisect_left(versions, True, hi=len(versions) - 1, key=records_it)]


def _write_checkpoint(location: Location, version: int, up_to_ms: int) -> str:
    """Write a checkpoint without the removals up to a time, and return its name."""
    DeltaTable(location.uri, version, storage_options=location.options).create_checkpoint()
    name = f"{version:020}.checkpoint.parquet"
    with location.open(f"{LOG}/{name}") as file:
        actions = parquet.ParquetFile(pa.BufferReader(file.read())).read(use_threads=False)
    removed_ms = pc.struct_field(actions["remove"], "deletionTimestamp").fill_null(0)
    kept = actions.filter(pc.or_(actions["remove"].is_null(), pc.greater(removed_ms, up_to_ms)))
    if len(kept) < len(actions):  # the table's retention was longer in that version, or is below Delta's minimum
        content = pa.BufferOutputStream()
        parquet.write_table(kept, content)
        location.replace(f"{LOG}/{name}", content.getvalue())
        location.delete([f"{LOG}/.{name}.crc", f"{LOG}/._last_checkpoint.crc"])  # Hadoop's checksums
        location.replace(f"{LOG}/_last_checkpoint", json.dumps({"version": version, "size": len(kept)}).encode())
    return name
