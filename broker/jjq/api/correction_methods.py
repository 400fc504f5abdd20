"""The methods of `Store` that correct the rows of a topic."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import Any, cast

from jjq.api.backend import Backend
from jjq.api.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.api.writes.corrections import EVERY_ROW, Correction
from jjq.api.writes.new_rows import is_in_memory, tables_of
from jjq.api.writes.provenance import read_point_of
from jjq.api.writes.repeating import losing_as_conflict
from jjq.api.writes.restoring import Restore
from jjq.api.writes.target import WriteStore
from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument
from jjq.model import check_name


class CorrectionMethods(ABC):
    @abstractmethod
    def _open(self, write: bool = False) -> Backend: ...

    def _correction(self, name: str, read_at: ReadPoint | None = None, rows: Any = None) -> Correction:
        if not isinstance(read_at, ReadPoint | None):
            raise InvalidArgument(f"read_at must be a point from ReadPoint.of, not {short_repr(read_at)}")
        topic = self._open(write=True).topic(check_name(name, "topic"))
        point = read_at or read_point_of(rows, topic)
        return Correction(cast(WriteStore, self), topic, point, is_strict=read_at is not None)

    def delete_rows(self, name: str, where: str) -> int:
        """Deletes the rows for which a SQL condition is true, in one transaction, and returns their number.

        `where` is as in `Topic.read`. A keyed topic gets a delete for each row. Any other topic is continued
        by a copy of its remaining records, unless nothing matches. Its writers and consumers carry on. Raises
        CommitConflict, or TopicInUse if a consumer has not passed the last deleted row.
        """
        correction = self._correction(name)
        return correction.delete(correction.parse(where))

    def overwrite_topic(
        self,
        name: str,
        rows: Any,
        where: str | None = None,
        *,
        key: str | None = None,
        read_at: ReadPoint | None = None,
    ) -> Topic:
        """Replaces all rows, or those that match `where`, in the manner of `delete_rows`. Returns a new handle.

        `rows` is a list of rows or anything that `push_table` takes, and `key` names a column of record keys. The rows
        need every column, and must match `where`. They may have the metadata columns of `Topic.read`.
        If they come from the topic itself, pass a `read_at` from before reading, so that no later write is undone. A
        relation from `sql` brings its own. If `where` matches nothing, the rows are only appended.
        """
        correction = self._correction(name, read_at, rows)
        chosen = EVERY_ROW if where is None else correction.parse(where, for_new_rows=True)
        correction.overwrite(tables_of(correction.topic, rows), chosen, key, is_lazy=not is_in_memory(rows))
        return self._open().topic(name)

    def restore_topic(self, name: str, time: Any = None, *, version: int | None = None) -> Topic:
        """Undoes every write after a time or one of `Topic.versions`, in the manner of `delete_rows`.

        `time` is an aware datetime, text such as `-10 minutes`, an earlier `ReadPoint`, or end offsets by partition. A
        version, time or point may be before a replacement, while the replaced topic is kept. Such a restore always
        replaces the topic, as does one with `sequence_by`. Raises DataLoss if the history does not reach back that far.
        Returns a new handle.
        """
        with losing_as_conflict(name):
            Restore(self._correction(name), time, version).run()
        return self._open().topic(name)
