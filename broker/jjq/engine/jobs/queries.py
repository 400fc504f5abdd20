"""Finds how far each Spark query has read. A foreachBatch function need not write in every micro-batch."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from jjq.catalog.job_list import JobListCatalog, QueryFailure, QueryProgress
from jjq.catalog.rows import Driver
from jjq.catalog.writers import BatchRecord, last_batches
from jjq.engine.jobs.source_offsets import check_source_offsets
from jjq.errors import InvalidArgument
from jjq.history.queries import QueryRecord
from jjq.history.run_ids import RunId
from jjq.history.writer_names import WriterName
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format

MAX_TEXT_LENGTH = 1000  # of a name or ID in a report


@dataclass(frozen=True)
class QueryWriter:
    """One writer of a query. `written_at` is the time of the query's last write, which `progress` may have passed."""

    writer: str
    query_id: str | None
    record: QueryRecord
    written_at: int
    progress: QueryProgress
    failure: QueryFailure | None = None

    def with_failure(self, failure: QueryFailure | None) -> QueryWriter:
        """Adds a failure that no progress has followed. The records of a partly written micro-batch count as unread."""
        if failure is None or failure.failed_at < self.progress.finished_at:
            return self
        source_offsets = failure.source_offsets or self.progress.source_offsets
        return replace(self, failure=failure, progress=self.progress._replace(source_offsets=source_offsets))

    @property
    def name(self) -> str:
        """The first name that the user has chosen: that of the query, its writer or its application."""
        info = self.record.info
        if info.name:
            return info.name
        is_generated = WriterName(self.writer).is_generated_for(self.query_id)
        if is_generated and info.application:
            return info.application
        return self.writer

    @property
    def is_in_foreach_batch(self) -> bool:
        return not self.record.is_sink or WriterName(self.writer).is_numbered_write


def load_queries(driver: Driver, reported_progress: Mapping[str, QueryProgress]) -> list[QueryWriter]:
    """Returns the writers of queries. `reported_progress` has what their sources have recorded, by writer."""
    queries = []
    for writer, query_id, _, updated_at, run_id in driver.rows("writers_with_runs"):
        record = RunId.parse(run_id).query
        if record is None:
            continue
        committed_progress = QueryProgress(updated_at, record.info.source_offsets)
        progress = max(committed_progress, reported_progress.get(writer, committed_progress))
        queries.append(QueryWriter(writer, query_id, record, updated_at, progress))
    return _with_shared_progress(queries)


def _with_shared_progress(queries: list[QueryWriter]) -> list[QueryWriter]:
    """Gives every writer of one foreachBatch function the latest progress among that function's writers.

    Otherwise a writer that rarely writes would seem stalled.
    """
    updated_queries = []
    writers_by_query: dict[str | None, list[QueryWriter]] = {}
    for query in queries:
        if query.is_in_foreach_batch:
            writers_by_query.setdefault(query.query_id, []).append(query)
        else:
            updated_queries.append(query)
    for writers in writers_by_query.values():
        written_at = max(writer.written_at for writer in writers)
        progress = max(writer.progress for writer in writers)
        updated_queries += [replace(writer, written_at=written_at, progress=progress) for writer in writers]
    return updated_queries


@keeping_format()  # a query that only reads the store reports too
def record_progress(
    context: Context,
    query_id: object,
    checkpoint: str,
    source_offsets: Sequence[str],
    check_target: Callable[[str | None], None] = lambda _: None,
) -> None:
    """Saves the source offsets that a foreachBatch query has reached since its last write; see `Jobs`.

    `check_target` is called with each target topic of the query, or with None if there is none. It refuses by raising.
    """
    context.check_open(write=True)
    offsets = check_source_offsets(source_offsets)
    batches = _foreach_batch_commits(context.catalog.driver, check_query_id(query_id), checkpoint)
    if not batches:
        return
    last_write = max(batches, key=lambda batch: batch.updated_at)
    record = last_write.run.query
    assert record is not None
    check_targets(record, check_target)
    if offsets == record.info.source_offsets:
        return
    catalog = JobListCatalog(context.catalog.driver)
    last_progress = catalog.progress(last_write.writer)
    is_repeat = (
        last_progress is not None
        and last_progress.source_offsets == offsets
        and last_progress.finished_at > last_write.updated_at
    )
    # Each restart reports the same offsets again, which must not make a failing query look active.
    if not is_repeat:
        catalog.save_progress(last_write.writer, QueryProgress(context.now_us(), offsets))


def check_query_id(query_id: object) -> str:
    if not isinstance(query_id, str) or len(query_id) > MAX_TEXT_LENGTH or not query_id.isprintable():
        raise InvalidArgument(f"query_id must be printable text of at most {MAX_TEXT_LENGTH:,} characters")
    return query_id


def check_targets(record: QueryRecord, check_target: Callable[[str | None], None]) -> None:
    if not record.info.targets:
        check_target(None)
    for target in record.info.targets:
        check_target(target.name)


def _foreach_batch_commits(driver: Driver, query_id: str, checkpoint: str) -> list[BatchRecord]:
    """Returns a query's last writes in foreachBatch: those from this checkpoint or, if it has moved, all of them."""
    batches = [batch for batch in last_batches(driver, query_id) if batch.run.query and not batch.query.is_sink]
    return [batch for batch in batches if batch.query.checkpoint in ("", checkpoint)] or batches
