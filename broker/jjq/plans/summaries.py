"""What a commit needs to know about its staged rows, in a size that does not grow with their number."""

import math
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import pyarrow as pa

from jjq.model import StagedFile
from jjq.plans.local_periods import TimeExtents, merge_extents
from jjq.plans.partition_values import merge_values
from jjq.plans.target import WriteStore

LISTED_KEY_BYTES = 4 << 20  # of one writer; the commit reads further keys from the staged files
_MERGED_ROWS = 100_000  # partition values and periods are merged after this many new ones


class RowSummary(NamedTuple):
    """What a commit needs to know about some staged rows."""

    keys: Sequence[pa.Array] = ()  # their record keys
    changes: Sequence[pa.Array] = ()  # from `inserts_and_deletes`
    partition_values: Sequence[pa.Array] = ()  # from `distinct_values`
    edit_counts: Sequence[int] = ()  # from `EditRecords.stage_edits`
    time_extents: Sequence[TimeExtents] = ()
    delete_counts: Sequence[int] = ()  # how many of the edits are deletes
    unlisted_files: Sequence[StagedFile] = ()  # each of their rows belongs in `keys` or `changes`, but was left out

    @classmethod
    def combine(cls, summaries: Iterable[RowSummary]) -> RowSummary:
        return cls(*([*items for items in field] for field in zip(*summaries, strict=True)))

    @property
    def key_bytes(self) -> int:
        return sum(keys.nbytes for keys in (*self.keys, *self.changes))

    @property
    def value_count(self) -> int:
        return sum(map(len, self.partition_values)) + sum(len(extents.table) for extents in self.time_extents)

    def merged(self) -> RowSummary:
        """Return an equivalent summary in which each partition value and count occurs once."""
        return self._replace(
            partition_values=merge_values(self.partition_values),
            time_extents=merge_extents(self.time_extents),
            edit_counts=[sum(self.edit_counts)] if self.edit_counts else [],
            delete_counts=[sum(self.delete_counts)] if self.delete_counts else [],
        )


class SummaryCollector:
    """Collects the summaries of the rows that one writer stages. It drops their keys once these exceed a limit."""

    def __init__(self, max_key_bytes: float = math.inf) -> None:
        self.max_key_bytes = max_key_bytes
        self._summaries: list[RowSummary] = []
        self._key_bytes = 0
        self.has_dropped_keys = False
        self._free_values = _MERGED_ROWS

    @classmethod
    def for_store(cls, store: WriteStore, max_key_bytes: int | None = None) -> SummaryCollector:
        return cls(LISTED_KEY_BYTES if max_key_bytes is None else max_key_bytes)

    def append(self, summary: RowSummary) -> None:
        self._summaries.append(summary)
        self._key_bytes += summary.key_bytes
        if self._key_bytes > self.max_key_bytes:
            first_listed = -1 if self.has_dropped_keys else 0
            unlisted_summaries = [listed._replace(keys=(), changes=()) for listed in self._summaries[first_listed:]]
            self._summaries[first_listed:] = unlisted_summaries
            self.has_dropped_keys = True
        self._free_values -= summary.value_count
        if self._free_values < 0:
            self._summaries = [RowSummary.combine(self._summaries).merged()]
            self._free_values = max(_MERGED_ROWS, 2 * self._summaries[0].value_count)

    def finish(self, files: Sequence[StagedFile] = ()) -> RowSummary:
        """Return the summary of all rows. `files` are the staged files that have them."""
        summary = RowSummary.combine(self._summaries).merged()
        if self.has_dropped_keys:
            return summary._replace(unlisted_files=tuple(files))
        return summary
