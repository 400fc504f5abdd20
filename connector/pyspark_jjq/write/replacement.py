"""Replaces the table of a keyed topic, for complete mode, overwrite and truncate: the keys not written are deleted."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq import CommitConflict, PartitionOffsets, ReadPoint, StagedFile, Store, Topic
from jjq.integration import DELETED
from jjq.integration import compute as pc
from pyspark_jjq.write.task_output import DATABASE_BYTES, Owner

# By topic ID, the point that this process read before its last complete result. That commit rewrote or deleted every
# key, so no earlier record is current, and the next commit need not read the whole history.
_superseded: dict[str, ReadPoint] = {}


class RowFilter(NamedTuple):
    """Chooses the rows that an overwrite replaces. `mask` gets a batch with at least `columns`; null means false."""

    columns: Sequence[str]
    mask: Callable[[pa.RecordBatch], pa.Array]


class Replacement:
    """The replacement of the table at `point`, by default the current one, or of its rows that match `where`."""

    def __init__(
        self, store: Store, topic: Topic, point: ReadPoint | None = None, where: RowFilter | None = None
    ) -> None:
        self._store, self._topic, self._where = store, topic, where
        self.point = point or ReadPoint.of(topic)

    def stage_deletes(self, kept: Sequence[pa.Array], owner: Owner) -> list[StagedFile]:
        """Stage a delete for each replaced row whose key is not among the record keys `kept`."""
        table = self._replaced_keys()
        wanted = pa.chunked_array(kept, pa.binary()).cast(pa.large_binary()).combine_chunks()
        gone = table.filter(pc.invert(pc.is_in(table["_key"].cast(pa.large_binary()), wanted))).drop_columns("_key")
        if not len(gone):
            return []
        with self._store.stage(owner=owner, inline_bytes=DATABASE_BYTES) as stage:
            stage.write(self._topic, gone.append_column(DELETED, pa.repeat(True, len(gone))))
            return stage.finish()

    def committed(self) -> None:
        """Note that the whole table has been replaced."""
        _superseded[self._topic.id] = self.point

    def _replaced_keys(self) -> pa.Table:
        """A delete carries its row's sequence value, and wins the tie."""
        topic, where = self._topic, self._where
        names = list(filter(None, (*(topic.key or ()), topic.config.sequence_by)))
        columns = list(dict.fromkeys((*names, *(where.columns if where else ()))))
        offsets = topic.offsets()
        if any(each.start > self.point.places[each.partition][0] for each in offsets):
            raise CommitConflict(
                f"topic {topic.name!r} was emptied during this write, or its history is shorter than the write took; "
                "nothing was written, so run it again",
                topic=topic.name,
            )
        snapshots = topic.table_snapshots() if any(each.start for each in offsets) else []
        bases = {each.partition for each in snapshots if each.is_base}
        starts = {each.partition: self._first_current(each, each.partition in bases) for each in offsets}
        with topic.read(starts, self.point.ends, columns, ["_key"], latest_by_key=True) as rows:
            chosen = (each if where is None else each.filter(where.mask(each)) for each in rows)
            schema = pa.schema(map(rows.schema.field, (*names, "_key")))
            return pa.Table.from_batches([each.select(schema.names) for each in chosen], schema)

    def _first_current(self, now: PartitionOffsets, has_base: bool) -> int | str:
        if (earlier := _superseded.get(self._topic.id)) is not None:
            end, lineage = earlier.places[now.partition]
            if lineage == now.lineage and now.start <= end <= self.point.places[now.partition][0]:
                return end
        return "earliest" if has_base else now.start  # expired rows need no deletes, so they are no data loss here
