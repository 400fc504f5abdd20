"""The part of `Topic` that reads its table, by lookups, from snapshots or with a scan."""

from __future__ import annotations

import functools
import itertools
import logging
from abc import abstractmethod
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.api import row_keys
from jjq.api.data_loss import (
    check_on_data_loss,
    read_skipping_loss,
    resolve_skipping_loss,
)
from jjq.api.tables import history, latest, planning
from jjq.api.topic_log import TopicLog, TopicReader
from jjq.api.topic_state import TopicState
from jjq.columns import compute as pc
from jjq.config import has_bases, has_snapshots
from jjq.errors import DamagedSegment, DataLoss, SchemaMismatch
from jjq.format.projection import output_schema
from jjq.format.sealed import SEALED_BATCH_BYTES
from jjq.format.statistics import Outline
from jjq.model import (
    PartitionOffsets,
    Slice,
    TablePart,
    TableRead,
    TableSnapshot,
)
from jjq.start import check_order

_logger = logging.getLogger("jjq.topic")
_RAW_METADATA = ("_partition", "_offset", "_timestamp", "_key")


class TableReads(TopicState):
    """`Topic` implements the first members, which these reads are built on."""

    _log: TopicLog

    @property
    @abstractmethod
    def reader(self) -> TopicReader: ...

    @abstractmethod
    def offsets(self) -> list[PartitionOffsets]: ...

    @abstractmethod
    def resolve(
        self, position: Any, *, end: bool = False, partitions: Sequence[int] | None = None, closed: bool = False
    ) -> dict[int, int]: ...

    @abstractmethod
    def plan(self, partition: int, start: int, end: int, *, skip_lost: bool = False) -> list[Slice]: ...

    @abstractmethod
    def plan_read(
        self,
        start: Any,
        end: Any,
        columns: Sequence[str] | None,
        metadata: Sequence[str] | None,
        partitions: Sequence[int] | None,
        on_data_loss: str,
    ) -> tuple[pa.Schema, tuple[str, ...], list[Slice]]: ...

    def _lookup(
        self, keys: Iterable[Any], columns: Sequence[str] | None, metadata: tuple[str, ...], on_data_loss: str
    ) -> tuple[list[bytes], pa.Schema, list[pa.RecordBatch]]:
        """The distinct record keys, the chosen columns and the rows."""
        skip = check_on_data_loss(on_data_loss) == "skip"
        self.refresh()
        wanted, user = row_keys.record_keys(self, keys), latest.table_columns(self, columns)
        while self.key and self._log.reads_tables(skip=False):
            row, request = self.row, TableRead(planning.lookup_parts(self, wanted), user, metadata, skip)
            try:
                return wanted, user, list(self.read_table(request))
            except (DataLoss, SchemaMismatch):
                self.refresh()
                if self.row == row:  # or the topic has just been emptied or widened
                    raise
                user = latest.table_columns(self, columns)
        stored, values = list(dict.fromkeys((*metadata, "_key"))), pa.array(wanted, pa.binary())
        with self.read_latest("earliest", "latest", user.names, stored, None, on_data_loss) as rows:
            user = latest.table_columns(self, user.names)
            return (
                wanted,
                user,
                [each.filter(pc.is_in(each["_key"], values)).select([*user.names, *metadata]) for each in rows],
            )

    def _metadata_of(self, metadata: Sequence[str] | None) -> tuple[str, ...]:
        return self.check_metadata(_RAW_METADATA if metadata is None and self.schema is None else metadata or ())

    def uses_snapshots(self, *, skip: bool = False) -> bool:
        """Whether the table is read through `read_table`. With `sequence_by` or a base, a scan would be wrong."""
        needed = self.config.sequence_by is not None or has_bases(self.row.config)
        return has_snapshots(self.row.config) and self._log.reads_tables(skip=skip and not needed)

    def table_snapshots(self) -> list[TableSnapshot]:
        return self._log.snapshots() if self.uses_snapshots() else []

    def read_table(self, request: TableRead) -> Iterator[pa.RecordBatch]:
        return self._log.read_table(self, request)

    def snapshot_outlines(self, snapshots: Sequence[str], columns: Sequence[str]) -> dict[str, Outline]:
        return self._log.outlines(self, snapshots, columns)

    def read_latest(
        self,
        start: Any,
        end: Any,
        columns: Sequence[str] | None,
        metadata: Sequence[str] | None,
        partitions: Sequence[int] | None,
        on_data_loss: str,
        times: Mapping[int, int] | None = None,
    ) -> pa.RecordBatchReader:
        """`times` are the `latest.end_times` of a caller that has resolved `end` to offsets."""
        skip = check_on_data_loss(on_data_loss) == "skip"
        self.refresh()
        latest.warn_of_ordinary_marker(self)
        last = end
        if times is None and (times := latest.end_times(self, end)):
            last = {p: each for p, each in end.items() if p not in times} if isinstance(end, Mapping) else "latest"
        chosen = range(self.partitions) if partitions is None else self.check_partitions(partitions)
        if self.uses_snapshots(skip=skip):
            return self._read_parts(start, end, last, columns, metadata, chosen, skip, times or {})
        # An undeclared key may also be in a partition that was not chosen.
        _, added, slices = self.plan_read(start, last, columns, metadata, chosen if self.key else None, on_data_loss)
        try:  # after planning, so that expiry in between is noticed
            offsets = (each for each in self.offsets() if each.partition in chosen)
            history.check_history(self, offsets, start, end, lambda: self.resolve(start, partitions=chosen))
        except (DataLoss, DamagedSegment) as error:
            if not skip:
                raise
            _logger.warning("%s", error.message)
        planned = {partition: list(own) for partition, own in itertools.groupby(slices, lambda each: each.partition)}

        def read_all(slices: Sequence[Slice], user: pa.Schema, metadata: Sequence[str]) -> Iterator[pa.RecordBatch]:
            plain = functools.partial(self.reader.read, user=user, metadata=metadata, target_bytes=SEALED_BATCH_BYTES)
            return read_skipping_loss(self, slices, plain) if skip else plain(slices)

        read = latest.read_before(times or {}, read_all)
        latest.check_placement(self, slices, read)
        user, wanted = latest.table_columns(self, columns), [each for p in chosen for each in planned.get(p, ())]
        batches = latest.read_latest(self, wanted, read, user, added, skip_keyless=skip)
        return pa.RecordBatchReader.from_batches(output_schema(user, added), batches)

    def _read_parts(
        self,
        start: Any,
        end: Any,
        last: Any,
        columns: Sequence[str] | None,
        metadata: Sequence[str] | None,
        chosen: Sequence[int],
        skip: bool,
        times: Mapping[int, int],
    ) -> pa.RecordBatchReader:
        """A latest-by-key read of a topic that may have snapshots. `last` is `end` without `times`."""
        latest.table_columns(self, columns)  # reports unknown columns before any planning error
        added = self._metadata_of(metadata)
        check_order(start, last, self.partitions, chosen)
        while True:
            parts = self.table_parts(start, end, last, chosen if self.key else range(self.partitions), skip, times)
            try:
                planning.check_placement(self, list(parts.values()), self.read_table, skip)
                user = latest.table_columns(self, columns)
                rows = self.read_table(TableRead([parts[each] for each in chosen], user, added, skip))
                return pa.RecordBatchReader.from_batches(output_schema(user, added), rows)
            except DataLoss:
                passed = (
                    each.partition in parts and parts[each.partition].end < each.end
                    for each in self.table_snapshots()
                    if each.is_base
                )
                if not (last == "latest" and any(passed)):  # or a new base has just passed the resolved end
                    raise

    def table_parts(
        self, start: Any, end: Any, last: Any, chosen: Sequence[int], skip: bool, times: Mapping[int, int]
    ) -> dict[int, TablePart]:
        """The part of each chosen partition, after checking that the history reaches the positions."""
        resolve = functools.partial(resolve_skipping_loss, self) if skip else self.resolve
        firsts, lasts = resolve(start, partitions=chosen), resolve(last, end=True, partitions=chosen)
        try:
            offsets = [each for each in self.offsets() if each.partition in firsts]
            lineages = {each.partition: each.lineage for each in offsets}
        except DamagedSegment:
            if not skip:
                raise
            offsets, lineages = (
                [PartitionOffsets(p, at, lasts[p], 0) for p, at in resolve("earliest", partitions=chosen).items()],
                {},
            )
        snapshots = self.table_snapshots() if any(each.start for each in offsets) else []
        self.refresh()  # its columns now hold every record before the ends
        history.check_bases(self, [each for each in snapshots if each.partition in firsts], start, end)
        starts, is_earliest = history.table_starts(offsets, snapshots), history.is_earliest(self, start)
        try:
            history.check_history(
                self, (replace(each, start=starts[each.partition]) for each in offsets), start, end, lambda: firsts
            )
        except DataLoss as error:
            if not skip:
                raise
            _logger.warning("%s", error.message)
        firsts = {p: starts[p] if is_earliest(p) else at for p, at in firsts.items()}
        return {
            p: planning.table_part(self, p, starts[p], firsts[p], lasts[p], lineages.get(p), times.get(p))
            for p in chosen
        }
