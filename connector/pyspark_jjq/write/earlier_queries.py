"""Warns a new writer that a stopped query has already copied its records into its target.

The store cannot tell a job with a new checkpoint from a second job that selects other rows, so nothing is refused.
"""

import contextlib
import shlex
from collections.abc import Collection
from dataclasses import dataclass

from jjq import JjqError, Store, Topic
from jjq.api.writer_positions import TableQuery
from jjq.history.queries import QueryRecord, ReadTopic, topics_in
from pyspark_jjq.resume_tokens import start_position_in
from pyspark_jjq.write.checkpoints import LoggedBatch


@dataclass(frozen=True)
class FirstStart:
    """The first micro-batch of a checkpoint, before its commit."""

    writer: str
    query_id: str
    record: QueryRecord
    logged_batch: LoggedBatch
    running_query_ids: Collection[str]  # in this application; only the adapter knows them

    def find_warning(self, store: Store, *, is_keyed: bool) -> str | None:
        """Return the warning to log once the micro-batch is committed, if any."""
        record = self.record
        replaces_its_rows = record.is_complete or (is_keyed and not record.has_resume_writer)
        if record.resumed_at or replaces_its_rows or not record.info.sources:
            return None
        with contextlib.suppress(JjqError):  # a warning must not stop the query
            for target in record.info.targets:
                queries = store.backend.writer_positions().table_queries(target.id)
                queries = [query for query in queries if not query.was_reset]
                if any(query.writer == self.writer or query.query_id == self.query_id for query in queries):
                    return None
                for query in queries:
                    if self._may_repeat(query):
                        return self._describe(store.topic(target.name), query)
        return None

    def _may_repeat(self, query: TableQuery) -> bool:
        if query.was_emptied or self._is_running(query) or self._is_sibling(query):
            return False
        if query.sources is None:
            return self.record.has_resume_writer
        return any(self._reads_again(source) for source in query.sources)

    def _is_running(self, query: TableQuery) -> bool:
        has_committed_meanwhile = 0 < self.logged_batch.planned_at < query.committed_at
        return has_committed_meanwhile or query.query_id in self.running_query_ids

    def _is_sibling(self, query: TableQuery) -> bool:
        """Return whether this application has run the query too, and has given each of the two its own subscriber."""
        own_subscribers = set(self.record.subscribers)
        if not own_subscribers or not query.subscribers:
            return False
        return query.application_id == self.record.info.application_id and own_subscribers.isdisjoint(query.subscribers)

    def _reads_again(self, earlier_source: ReadTopic) -> bool:
        """Return whether this query starts before the offsets that the earlier one has reached."""
        for log_line in self.logged_batch.offsets:
            start_position = start_position_in(log_line)
            for source in topics_in(start_position or log_line) or ():
                if source.id == earlier_source.id:
                    start_offsets = source.offsets if start_position else dict.fromkeys(source.offsets, 0)
                    if any(offset < earlier_source.offsets.get(p, 0) for p, offset in start_offsets.items()):
                        return True
                # A correction changes the ID. Without resumeWriter, the name may belong to another store's topic.
                elif source.name == earlier_source.name and self.record.has_resume_writer:
                    return True
        return False

    def _describe(self, topic: Topic, query: TableQuery) -> str:
        restore_step = "restore the topic's version from before this start"
        with contextlib.suppress(JjqError):  # a token may allow writes but not reads
            for version in topic.versions(1):
                restore_step = f"run `jjq topic restore {shlex.quote(topic.name)} --version {version.version}`"
        restart_step = "continue from the earlier checkpoint"
        if query.can_resume and self.record.is_sink:
            restart_step = f"set resumeWriter and writerId to {query.writer!r}, with another new checkpoint"
        return (
            f"writer {self.writer!r} is new and starts at its starting options, but writer {query.writer!r} has already "
            f"filled topic {topic.name!r} from the same source. If they are different jobs, nothing is wrong. If they are "
            f"one job, it is writing its rows again: stop it, {restore_step}, which also undoes later writes by others, "
            f"run `jjq writer reset {shlex.quote(self.writer)}`, and {restart_step}"
        )
