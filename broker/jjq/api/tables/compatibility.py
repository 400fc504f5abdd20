"""Methods of `Topic` that release 0.4.0 offered to connectors, expressed as scans."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.api.data_loss import skips_loss
from jjq.api.tables.planning import plan
from jjq.api.tables.reading import open_scan
from jjq.api.tables.scan import Scan
from jjq.api.tables.source import LogAccess, TableSource
from jjq.base.clock import iso
from jjq.model import TablePart


class ReleasedTableReads(TableSource):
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
        scan = Scan(self, start, end, columns, metadata, partitions, current=True, skip=skips_loss(on_data_loss))
        return open_scan(self._ending_at(scan, end, times) if times else scan)[1]

    def table_parts(
        self, start: Any, end: Any, last: Any, chosen: Sequence[int], skip: bool, times: Mapping[int, int]
    ) -> dict[int, TablePart]:
        scan = self._ending_at(Scan(self, start, end, partitions=chosen, current=True, skip=skip), last, times)
        return {each.rows.partition: each.rows for each in plan(scan, LogAccess(self, skip))}

    def _ending_at(self, scan: Scan, last: Any, times: Mapping[int, int]) -> Scan:
        """Ends a scan at the offsets `last`, and at any producer times."""
        offsets, lasts = self.offsets(), self.resolve(last, end=True)
        ends = {each.partition: (lasts[each.partition], each.lineage) for each in offsets}
        return replace(scan, end={p: iso(us) for p, us in times.items()} or scan.end, ends=ends)
