"""Finds the order in which a Delta table's rows were written, and the repeated keys for which that order is lost.

A file's rows date from the commit that added it. A rewrite, such as OPTIMIZE or MERGE, mixes the rows of the files that
it removes, so its own files cover all their versions. Files that are older than the log have only their modification times.
"""

from __future__ import annotations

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


class Written(NamedTuple):
    """The versions in which a file's rows were written. `number` is the file's place in the log."""

    first: int
    last: int
    number: int
    is_mixed: bool


_BEFORE_THE_LOG = Written(first=-1, last=-1, number=0, is_mixed=True)


class WriteOrder:
    """`files` has the files of a version, oldest rows first."""

    def __init__(self, folder: TableFolder, version: int, files: Sequence[DataFile]) -> None:
        self._written: dict[str, Written] = {}
        versions = [kept for kept in commit_versions(folder.log_entries()) if kept <= version]
        commits = read_ahead(functools.partial(read_actions, folder), versions)
        for number, actions in zip(versions, commits, strict=True):
            self._apply(number, actions)
        self.files = sorted(files, key=self._rank)

    def is_certain(self, earlier: DataFile, later: DataFile) -> bool:
        """Return whether two rows of these files, which may be the same file, are loaded as they were written."""
        before = self._of(earlier.path)
        after = self._of(later.path)
        if before.last < after.first:
            return True
        return not before.is_mixed and not after.is_mixed and earlier.partition == later.partition

    def is_complete(self) -> bool:
        """Return whether the order of all rows is known."""
        if any(self._of(file.path).is_mixed for file in self.files):
            return False
        return all(map(self.is_certain, self.files, self.files[1:]))

    def _of(self, path: str) -> Written:
        return self._written.get(path, _BEFORE_THE_LOG)

    def _rank(self, file: DataFile) -> tuple[int, int, int, str]:
        written = self._of(file.path)
        return written.last, written.number, file.modified_ms, file.path

    def _apply(self, version: int, actions: dict[str, list[Any]]) -> None:
        description = actions.get("commitInfo", [{}])[0]
        operation = description.get("operation", "")
        if operation in ("RESTORE", "COMPUTE STATS", "CLONE", "CONVERT"):  # their files existed before
            return
        removed = {unquote(action["path"]) for action in actions.get("remove", ())}
        inputs = [] if _replaces_all_rows(description) else [self._of(path) for path in removed]
        first = min((written.first for written in inputs), default=version)
        last_input = max((written.last for written in inputs), default=version)
        for action in actions.get("add", ()):
            path = unquote(action["path"])
            if path in removed or path in self._written:  # it has a new deletion vector or new statistics
                continue
            has_new_rows = action.get("dataChange") and operation not in ("DELETE", "UPDATE")
            last = version if has_new_rows else last_input
            self._written[path] = Written(first, last, len(self._written), is_mixed=bool(inputs))


def _replaces_all_rows(description: dict[str, Any]) -> bool:
    parameters = description.get("operationParameters") or {}
    is_overwrite = parameters.get("mode") == "Overwrite" or "REPLACE TABLE" in description.get("operation", "")
    return is_overwrite and not parameters.get("predicate")


class RepeatedKeys:
    """Watches the keys of a load, to tell whether the last row of a key might not be its newest."""

    def __init__(self, order: WriteOrder) -> None:
        self._order = order
        self._is_needed = not order.is_complete()
        self._file_numbers = {file.path: number for number, file in enumerate(order.files)}
        self._seen: list[pa.RecordBatch] = []
        self._rows = 0

    def add(self, keys: pa.Table, file: DataFile) -> None:
        if not self._is_needed:
            return
        self._rows += len(keys)
        if self._rows > _MAX_COMPARED_ROWS:
            self._seen.clear()
            return
        number = pa.scalar(self._file_numbers[file.path], pa.int32())
        for batch in keys.to_batches():
            self._seen.append(pa.record_batch({"key": row_hashes(batch), "file": pa.repeat(number, len(batch))}))

    def warning(self) -> str | None:
        if self._rows > _MAX_COMPARED_ROWS:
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
        if self._rows < 2:
            return False
        rows = pa.Table.from_batches(self._seen).sort_by("key")  # a stable sort
        keys = rows["key"].combine_chunks()
        repeats = pc.equal(keys[:-1], keys[1:])
        repeats_again = pa.concat_arrays([repeats[1:], pa.array([False])])
        pairs = pa.table({"earlier": rows["file"][:-1], "later": rows["file"][1:]})
        last_pairs = pairs.filter(pc.and_not(repeats, repeats_again))
        distinct = last_pairs.group_by(["earlier", "later"], use_threads=False).aggregate([])
        files = self._order.files
        return any(
            not self._order.is_certain(files[pair["earlier"]], files[pair["later"]])
            for batch in distinct.to_batches(1 << 16)
            for pair in batch.to_pylist()
        )
