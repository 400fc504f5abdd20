"""Finds how far each Spark query has read. A foreachBatch function need not write in every micro-batch."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace

from jjq.base.checks import check_list
from jjq.catalog.job_list import JobListCatalog, QueryProgress
from jjq.catalog.rows import Driver
from jjq.catalog.writers import BatchRecord, last_batches
from jjq.errors import InvalidArgument
from jjq.history.queries import QueryRecord
from jjq.history.run_ids import RunId
from jjq.storage.context import Context

_ONE_OF_SEVERAL = re.compile(r"spark:[^:]+:\d+:")  # writes in foreachBatch are named spark:QUERY:NUMBER:TOPIC


@dataclass(frozen=True)
class QueryWriter:
    """One writer of a query. `written_at` is the time of the query's last write, which `progress` may have passed."""

    writer: str
    query_id: str | None
    record: QueryRecord
    written_at: int
    progress: QueryProgress

    @property
    def name(self) -> str:
        """The first name that the user has chosen: that of the query, its writer or its application."""
        info = self.record.info
        if info.name:
            return info.name
        is_generated = self.writer.startswith(f"spark:{self.query_id}")
        if is_generated and info.application:
            return info.application
        return self.writer

    @property
    def is_in_foreach_batch(self) -> bool:
        return not self.record.is_sink or _ONE_OF_SEVERAL.match(self.writer) is not None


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
        for query in writers:
            siblings = [writer for writer in writers if not _may_be_trial(writer.record, query.record)]
            written_at = max(sibling.written_at for sibling in siblings)
            progress = max(sibling.progress for sibling in siblings)
            updated_queries.append(replace(query, written_at=written_at, progress=progress))
    return updated_queries


def finished_offsets(driver: Driver, last_commit: BatchRecord) -> tuple[str, ...]:
    """Returns how far one writer's query has come, including the micro-batches in which foreachBatch skipped it."""
    if last_commit.query.is_sink or last_commit.query_id is None:
        return last_commit.query.info.source_offsets
    batches = last_batches(driver, last_commit.query_id)
    siblings = [batch for batch in batches if not _may_be_trial(batch.query, last_commit.query)]
    last_write = max(siblings, key=lambda batch: batch.updated_at, default=last_commit)
    committed_progress = QueryProgress(last_write.updated_at, last_write.query.info.source_offsets)
    reported_progress = JobListCatalog(driver).progress(last_write.writer)
    return max(committed_progress, reported_progress or committed_progress).source_offsets


def _may_be_trial(record: QueryRecord, original_record: QueryRecord) -> bool:
    """Returns whether a writer may belong to a trial run from a copy of the original's checkpoint.

    A copied checkpoint has the query's ID and newer writers. One that moves to another machine keeps its writers.
    """
    return record.checkpoint != original_record.checkpoint and record.started_at > original_record.started_at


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
    offsets = tuple(check_list(source_offsets, str, "source_offsets must be a list of strings"))
    if not isinstance(query_id, str) or not query_id.isprintable():
        raise InvalidArgument("query_id must be printable text")
    batches = [batch for batch in last_batches(context.catalog.driver, query_id) if _is_reportable(batch, checkpoint)]
    if not batches:
        return
    last_write = max(batches, key=lambda batch: batch.updated_at)
    record = last_write.run.query
    assert record is not None
    if not record.info.targets:
        check_target(None)
    for target in record.info.targets:
        check_target(target.name)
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


def _is_reportable(batch: BatchRecord, checkpoint: str) -> bool:
    """Returns whether foreachBatch wrote `batch` in a query with this checkpoint.

    A trial run from a copied checkpoint must not report progress, which would hide the original query's lag.
    """
    record = batch.run.query
    return record is not None and not record.is_sink and record.checkpoint in ("", checkpoint)
