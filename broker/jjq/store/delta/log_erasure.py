"""Removes a partition value from the log once it has had no rows for the log's retention. It may be an erased value.

The commits up to the one that removed its last file name it. So do later checkpoints, which list recent removals. Those
commits and checkpoints are deleted, and new checkpoints take their place. Every later commit stays, for streams and time travel.
"""

import bisect
import json
import re

import pyarrow as pa
from deltalake import DeltaTable
from pyarrow import parquet

from jjq.columns import compute as pc
from jjq.loading.delta_folder import LOG, commit_versions, read_actions
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.position import SavedState
from jjq.store.delta.table import ExportTable

_VERSIONED_FILE = re.compile(r"\.?(?P<version>\d{20})\.(?P<checkpoint>checkpoint\.)?.*")


def erase_ended_values(table: ExportTable, before: float) -> bool:
    """Erase from the Delta log the partition values that lost their last rows by the Unix time `before`.

    The commits and checkpoints that may name those values are replaced with new checkpoints. Returns whether there were
    any such values. It is safe to interrupt and repeat.
    """
    due_times = [end_time for end_time in table.saved_state.ended_at if end_time <= before]
    if not due_times:
        return False
    location = table.location
    # Add an empty commit, so that at least one commit remains after the deleted ones.
    table.touch()
    latest_version = table.delta.version()
    versions = [version for version in commit_versions(location.log_entries()) if version < latest_version]
    ending_version = _first_commit_after(location, versions, max(due_times))
    actions = read_actions(location, ending_version)
    removed_ms = [action.get("deletionTimestamp") or 0 for action in actions.get("remove", ())]
    # The commit that removed a value's last file names the value, so that commit is deleted too.
    first_version = ending_version + 1 if removed_ms else ending_version
    up_to_ms = max([int(before * 1000), *removed_ms])
    checkpoints = {
        _write_checkpoint(location, version, up_to_ms) for version in sorted({first_version, latest_version})
    }
    obsolete_paths = []
    for name in sorted(location.log_entries() - checkpoints):
        if match := _VERSIONED_FILE.fullmatch(name):
            limit = latest_version if match["checkpoint"] else first_version
            if int(match["version"]) < limit:
                obsolete_paths.append(f"{LOG}/{name}")
    location.delete(obsolete_paths)
    table.reload()
    table.forget_endings(max(due_times))
    return True


def _first_commit_after(location: DeltaLocation, versions: list[int], ended_at: float) -> int:
    """Return the first of `versions` whose saved state has the time `ended_at`, or else the last version."""

    def records_ending(version: int) -> bool:
        # Commits of other engines have no saved state, so search back to the export's nearest commit.
        for number in reversed(versions[: versions.index(version) + 1]):
            for description in read_actions(location, number).get("commitInfo", ()):
                if state := SavedState.from_description(description):
                    return ended_at in state.ended_at
        return False

    return versions[bisect.bisect_left(versions, True, hi=len(versions) - 1, key=records_ending)]


def _write_checkpoint(location: DeltaLocation, version: int, up_to_ms: int) -> str:
    """Write a checkpoint of `version` that omits the files removed up to `up_to_ms`, and return its file name."""
    DeltaTable(location.uri, version, storage_options=location.options).create_checkpoint()
    name = f"{version:020}.checkpoint.parquet"
    with location.open(f"{LOG}/{name}") as file:
        actions = parquet.ParquetFile(pa.BufferReader(file.read())).read(use_threads=False)
    removed_ms = pc.struct_field(actions["remove"], "deletionTimestamp").fill_null(0)
    retained_actions = actions.filter(pc.or_(actions["remove"].is_null(), pc.greater(removed_ms, up_to_ms)))
    # Old removals remain if the table's retention was longer in that version, or is below Delta's minimum.
    if len(retained_actions) < len(actions):
        content = pa.BufferOutputStream()
        parquet.write_table(retained_actions, content)
        location.replace(f"{LOG}/{name}", content.getvalue())
        location.delete([f"{LOG}/.{name}.crc", f"{LOG}/._last_checkpoint.crc"])  # Hadoop's checksums
        location.replace(
            f"{LOG}/_last_checkpoint", json.dumps({"version": version, "size": len(retained_actions)}).encode()
        )
    return name
