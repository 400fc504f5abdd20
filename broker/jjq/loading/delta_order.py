"""Finds the order in which a Delta table's rows were written, and the repeated keys for which that order is lost.

A file's rows date from the commit that added it. A rewrite, such as OPTIMIZE or MERGE, mixes the rows of the files that
it removes, so its own files cover all their versions. Files that are older than the log have only their modification times.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple
from urllib.parse import unquote

import pyarrow as pa

from jjq.columns import compute as pc
from jjq.columns.row_bytes import row_hashes
from jjq.loading.delta_files import DataFile
from jjq.loading.delta_folder import TableFolder, commit_versions, read_actions, read_ahead

_MAX_COMPARED_ROWS = 5_000_000


class FileWrite(NamedTuple):
    """The versions in which a file's rows were written. `log_index` orders the files as the log added them."""

    first_version: int
    last_version: int
    log_index: int
    is_mixed: bool


_BEFORE_THE_LOG = FileWrite(first_version=-1, last_version=-1, log_index=0, is_mixed=True)


class WriteOrder:
    """The order in which the rows of a version were written. `files` has its files, oldest rows first."""

    def __init__(self, folder: TableFolder, version: int, files: Sequence[DataFile]) -> None:
        self._writes_by_path: dict[str, FileWrite] = {}
        versions = [number for number in commit_versions(folder.log_entries()) if number <= version]
        commits = read_ahead(functools.partial(read_actions, folder), versions)
        for commit_version, actions in zip(versions, commits, strict=True):
            self._apply_commit(commit_version, actions)
        self.files = sorted(files, key=self._sort_key)

    def is_certain(self, earlier_file: DataFile, later_file: DataFile) -> bool:
        """Return whether two rows of these files, which may be the same file, are loaded as they were written."""
        earlier_write = self._write_of(earlier_file.path)
        later_write = self._write_of(later_file.path)
        if earlier_write.last_version < later_write.first_version:
            return True
        return (
            not earlier_write.is_mixed and not later_write.is_mixed and earlier_file.partition == later_file.partition
        )

    def is_complete(self) -> bool:
        """Return whether the order of all rows is known."""
        if any(self._write_of(file.path).is_mixed for file in self.files):
            return False
        return all(map(self.is_certain, self.files, self.files[1:], strict=False))

    def _write_of(self, path: str) -> FileWrite:
        return self._writes_by_path.get(path, _BEFORE_THE_LOG)

    def _sort_key(self, file: DataFile) -> tuple[int, int, int, str]:
        write = self._write_of(file.path)
        return write.last_version, write.log_index, file.modified_ms, file.path

    def _apply_commit(self, version: int, actions: dict[str, list[Any]]) -> None:
        """Record, for each file that a commit adds, the range of table versions in which its rows were written.

        A file that rewrites other files inherits their versions, and the order of its rows is unknown.
        """
        commit_info = actions.get("commitInfo", [{}])[0]
        operation = commit_info.get("operation", "")
        # These operations only register files that were written earlier.
        if operation in ("RESTORE", "COMPUTE STATS", "CLONE", "CONVERT"):
            return
        removed_paths = {unquote(action["path"]) for action in actions.get("remove", ())}
        input_writes = [] if _replaces_all_rows(commit_info) else [self._write_of(path) for path in removed_paths]
        first_version = min((write.first_version for write in input_writes), default=version)
        last_input_version = max((write.last_version for write in input_writes), default=version)
        for action in actions.get("add", ()):
            path = unquote(action["path"])
            # An existing file is added again when it gets a new deletion vector or new statistics.
            if path in removed_paths or path in self._writes_by_path:
                continue
            has_new_rows = action.get("dataChange") and operation not in ("DELETE", "UPDATE")
            last_version = version if has_new_rows else last_input_version
            self._writes_by_path[path] = FileWrite(
                first_version, last_version, len(self._writes_by_path), is_mixed=bool(input_writes)
            )


def _replaces_all_rows(commit_info: dict[str, Any]) -> bool:
    parameters = commit_info.get("operationParameters") or {}
    is_overwrite = parameters.get("mode") == "Overwrite" or "REPLACE TABLE" in commit_info.get("operation", "")
    return is_overwrite and not parameters.get("predicate")


class RepeatedKeys:
    """Watches the keys of a load, to tell whether the last row of a key might not be its newest."""

    def __init__(self, order: WriteOrder) -> None:
        self._order = order
        self._is_needed = not order.is_complete()
        self._file_numbers = {file.path: number for number, file in enumerate(order.files)}
        self._key_batches: list[pa.RecordBatch] = []
        self._row_count = 0

    def add(self, keys: pa.Table, file: DataFile) -> None:
        """Record the hash and file of each key. Beyond `_MAX_COMPARED_ROWS`, only count the rows."""
        if not self._is_needed:
            return
        self._row_count += len(keys)
        if self._row_count > _MAX_COMPARED_ROWS:
            self._key_batches.clear()
            return
        file_number = pa.scalar(self._file_numbers[file.path], pa.int32())
        for batch in keys.to_batches():
            self._key_batches.append(
                pa.record_batch({"key": row_hashes(batch), "file": pa.repeat(file_number, len(batch))})
            )

    def warning(self) -> str | None:
        """Return a warning if a repeated key may have kept an older row, or else None."""
        if self._row_count > _MAX_COMPARED_ROWS:
            subject = "any key that repeats"
        elif self._has_uncertain_key():
            subject = "some keys repeat, and such a key"
        else:
            return None
        return (
            f"rewrites, partitions or log cleanup have lost the order of the rows; {subject} may have kept an older "
            "row. To choose the row by a column, load into a topic that was created with --sequence-by"
        )

    def _has_uncertain_key(self) -> bool:
        """Return whether the last two rows of some key come from files whose write order is unknown."""
        if self._row_count < 2:
            return False
        # The sort is stable, so the rows of each key stay in the order in which they were loaded.
        rows = pa.Table.from_batches(self._key_batches).sort_by("key")
        keys = rows["key"].combine_chunks()
        repeats = pc.equal(keys[:-1], keys[1:])
        repeats_again = pa.concat_arrays([repeats[1:], pa.array([False])])
        pairs = pa.table({"earlier": rows["file"][:-1], "later": rows["file"][1:]})
        last_pairs = pairs.filter(pc.and_not(repeats, repeats_again))
        distinct_pairs = last_pairs.group_by(["earlier", "later"], use_threads=False).aggregate([])
        files = self._order.files
        return any(
            not self._order.is_certain(files[pair["earlier"]], files[pair["later"]])
            for batch in distinct_pairs.to_batches(1 << 16)
            for pair in batch.to_pylist()
        )
