"""Lets loads of different days start together, before their table exists.

Each load fills a draft, so that a failure leaves no table. The first to commit creates the table, and the others copy
their drafts' rows into it.
"""

from collections.abc import Sequence
from dataclasses import dataclass

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.errors import CommitConflict, TopicExists, TopicNotFound
from jjq.filters.predicates import Predicate
from jjq.model import Commit, StagedFile, visible_name
from jjq.plans.copies import RecordScan, filter_of, stage_records
from jjq.plans.overwrites import Overwrite
from jjq.plans.partition_values import PartitionColumn, distinct_values, matching_values
from jjq.plans.plan import Swap, WriterBatch
from jjq.plans.provenance import Provenance
from jjq.plans.repeating import current_topic_and_point
from jjq.plans.summaries import RowSummary, SummaryCollector
from jjq.plans.target import WriteStore


@dataclass(frozen=True)
class FirstLoad(Swap):
    """Creates a topic with an overwrite by condition or, with `columns`, a dynamic one.

    If another writer creates the topic first, it must have the same definition and no row that this load would replace.
    """

    columns: tuple[PartitionColumn, ...] = ()

    def commit(
        self,
        store: WriteStore,
        files: Sequence[StagedFile],
        batch: WriterBatch | None = None,
        admitted: Sequence[RowSummary] = (),
    ) -> Commit:
        try:
            return super().commit(store, files, batch, admitted)
        except TopicExists, CommitConflict:
            commit = self._add_to_existing_topic(store, batch, sum(file.rows for file in files))
            if commit is None:
                raise
        self.abort(store)  # deletes the draft
        return commit

    def _add_to_existing_topic(self, store: WriteStore, batch: WriterBatch | None, row_count: int) -> Commit | None:
        """Copy the draft's rows to the topic that has taken its name. Return None if the two conflict."""
        try:
            draft = store.topic(self.draft)
            topic, point = current_topic_and_point(store.topic(visible_name(self.draft)))
        except TopicNotFound:
            return None
        has_all_rows = sum(offsets.end - offsets.start for offsets in draft.offsets()) == row_count
        if not has_all_rows or not _have_same_definition(draft, topic):
            return None
        records = RecordScan(draft, ReadPoint.of(draft)._end_positions())
        if RecordScan.at_point(topic, point).has_match(filter_of(self._replaced_rows(records))):
            return None
        plan = Overwrite.of(topic, Provenance(read_at=point), self.replaces, self.columns)
        copies = list[StagedFile]()
        summaries = SummaryCollector.for_store(store)
        with plan.aborting(store, copies):
            tables = map(pa.table, records.read_for_copy())
            stage_records(store.stage, topic, plan._admit_tables(topic, tables, summaries), copies)
            return plan.commit(store, copies, batch, [summaries.finish(copies)])

    def _replaced_rows(self, records: RecordScan) -> Predicate:
        if not self.columns:
            return self.replaces
        is_keyed = bool(records.topic.key)
        summaries = SummaryCollector()
        for batch in records.read(column.name for column in self.columns):
            summaries.append(RowSummary(partition_values=[distinct_values(pa.table(batch), self.columns, is_keyed)]))
        return matching_values(summaries.finish().partition_values, self.columns)


def _have_same_definition(draft: Topic, topic: Topic) -> bool:
    return (draft.schema, draft.partitions, draft.config) == (topic.schema, topic.partitions, topic.config)
