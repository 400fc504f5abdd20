"""The stages of a task that writes files.

If a task has too many keys for its message, the commit reads them from its files. A MERGE needs only the keys of its
inserts and deletes, but the files do not say which rows those are. Beyond that limit, its updates and its other rows
therefore go to separate stages. The first stage keeps the kind of rows that it already has.
"""

import math

import pyarrow as pa

from jjq import Stage, StagedFile, Store, Topic
from jjq.columns import compute as pc
from jjq.plans.summaries import RowSummary, SummaryCollector
from pyspark_jjq.write.destination import Destination, Staging


class TaskStages:
    def __init__(
        self, target: Destination, store: Store, first_stage: Stage, second_stage: Stage, max_key_bytes: int
    ) -> None:
        self.topics: dict[str, Topic] = {}
        self._target = target
        self._first = Staging(store, first_stage, SummaryCollector.for_store(store, max_key_bytes), self.topics)
        self._free_key_bytes = self._first.summaries.max_key_bytes
        self._second = Staging(store, second_stage, SummaryCollector(self._free_key_bytes), self.topics)
        self._first_has_updates = False

    def divide(self, batch: pa.RecordBatch) -> list[tuple[Staging, pa.RecordBatch]]:
        """Return the stages for the rows of a non-empty batch, with the rows that each must get."""
        is_update = self._target.find_updates(batch)
        if is_update is None:
            return [(self._first, batch)]
        self._free_key_bytes -= self._target.key_bytes(batch) * is_update.false_count / len(batch)
        if self._free_key_bytes >= 0 and not self._first.summaries.has_dropped_keys:
            if is_update.true_count:
                self._first_has_updates = True
                self._first.summaries.max_key_bytes = math.inf  # the estimate above limits its keys instead
            return [(self._first, batch)]
        is_first = pc.equal(is_update, self._first_has_updates)
        divided_rows = [(self._first, batch.filter(is_first)), (self._second, batch.filter(pc.invert(is_first)))]
        return [(staging, rows) for staging, rows in divided_rows if len(rows)]

    def finish(self) -> tuple[list[StagedFile], RowSummary]:
        files = []
        summaries = []
        for staging in (self._first, self._second):
            stage_files = staging.stage.finish()
            files += stage_files
            table_files = [file for file in stage_files if file.topic != self._target.options.dead_letter]
            summaries.append(staging.summaries.finish(table_files))
        return files, RowSummary.combine(summaries)
