"""Records that a Spark query has failed, was refused, or has written dead letters. Only the job's status uses this.

The store notices its own refusals. The adapter's source reports any other error, and the start of the next run. A failure
counts until that start, or until the query finishes a micro-batch.
"""

import contextlib
import hashlib
import json
from collections.abc import Callable, Iterable, Iterator, Sequence

from jjq.access.stage import CommitRequest
from jjq.api.jobs import QuerySource
from jjq.base.checks import check_list
from jjq.catalog.job_list import FailedStart, JobListCatalog, QueryFailure
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import BatchRecord, last_batches, writer_lookup
from jjq.engine.jobs.queries import MAX_TEXT_LENGTH, check_query_id, check_targets
from jjq.engine.jobs.source_offsets import check_source_offsets
from jjq.engine.jobs.topic_listing import TopicListing
from jjq.errors import InvalidArgument, JjqError, WriterConflict
from jjq.history.run_ids import RunId
from jjq.model import check_name
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format

_NO_OFFSETS = "-"  # of a source that has finished no micro-batch


@contextlib.contextmanager
def recording_refusal(context: Context, request: CommitRequest) -> Iterator[None]:
    """Records a WriterConflict as a failure of the job, if the request is the micro-batch of a sink."""
    try:
        yield
    except WriterConflict:
        with contextlib.suppress(JjqError):  # the caller needs the refusal's advice
            _record_refusal(context, request)
        raise


def _record_refusal(context: Context, request: CommitRequest) -> None:
    query = RunId.parse(request.run_id).query
    if request.writer is None or query is None or not query.is_sink:
        return
    writer, micro_batch, query_id = request.writer
    last_commit = writer_lookup(context.catalog.driver, writer).last_batch
    if last_commit is None:
        return
    was_replaced = last_commit.query_id != query_id and micro_batch > 0
    targets = {target.name for target in query.info.targets}
    has_other_targets = bool(targets) and targets.isdisjoint(target.name for target in last_commit.query.info.targets)
    if not was_replaced and not has_other_targets:
        JobListCatalog(context.catalog.driver).set_failure([writer], QueryFailure(context.now_us(), is_refusal=True))


def record_dead_letters(context: Context, request: CommitRequest, resolved_request: CommitRequest) -> None:
    """Records the time of a committed micro-batch that has dead letters. `resolved_request` has its stored writer."""
    if resolved_request.writer is None or not resolved_request.is_new_batch:
        return
    query = RunId.parse(request.run_id).query
    if query is not None and query.info.dead_letters:
        writer, _, _ = resolved_request.writer
        with contextlib.suppress(JjqError):  # the commit has succeeded
            context.catalog.set_meta(Meta.LAST_DEAD_OF_WRITER.key(writer), str(context.now_us()), durable=False)


def _check_source(source: QuerySource) -> None:
    """Accepts a target that is no valid topic name, because that may be why the query has failed."""
    target = "" if source.target is None else source.target
    check_list([source.name, source.topics, target], str, "a query's name, topics and target must be text")
    if len(target) > MAX_TEXT_LENGTH or not target.isprintable():
        raise InvalidArgument(f"a query's target must be printable text of at most {MAX_TEXT_LENGTH:,} characters")


class QueryFailures:
    """Takes the reports of sources; see `Jobs`. `check_target` is as for `record_progress`.

    A query that only reads the store reports too, so no report raises the store's format.
    """

    def __init__(self, context: Context, check_target: Callable[[str | None], None] = lambda _: None) -> None:
        self._context = context
        self._driver = context.catalog.driver
        self._catalog = JobListCatalog(self._driver)
        self._check_target = check_target

    @keeping_format()
    def record(self, query_id: str, checkpoint: str, source_offsets: Sequence[str], resumed_writer: str | None) -> None:
        self._context.check_open(write=True)
        offsets = check_source_offsets(source_offsets)
        all_commits = last_batches(self._driver, check_query_id(query_id))
        # A trial from a copy of the checkpoint has the query's ID, but its failure is not the job's.
        commits = [commit for commit in all_commits if commit.query.checkpoint in ("", checkpoint)]
        is_certain = bool(commits)
        is_new_checkpoint = not all_commits and set(offsets) <= {_NO_OFFSETS}
        if is_new_checkpoint and resumed_writer is not None:
            commits = self._last_commits([check_name(resumed_writer, "writer")])
        if not commits:
            return
        last_commit = max(commits, key=lambda commit: commit.updated_at)
        if last_commit.query.is_sink or _NO_OFFSETS in offsets:
            offsets = ()
        self._save(commits, QueryFailure(self._context.now_us(), self._was_refused(last_commit), is_certain, offsets))

    @keeping_format()
    def clear(self, query_id: str, resumed_writer: str | None) -> None:
        self._context.check_open(write=True)
        writer = "" if resumed_writer is None else check_name(resumed_writer, "writer")
        rows = self._driver.rows("failed_writers", query_id=check_query_id(query_id), writer=writer)
        if rows:
            self._save(self._last_commits(name for (name,) in rows), None)

    @keeping_format()
    def set_start(self, source: QuerySource, query_id: str, start_offsets: str | None) -> None:
        """See `Jobs.set_failed_start`. A later failure of the same job replaces the entry."""
        self._context.check_open(write=True)
        _check_source(source)
        job_id = "start-" + hashlib.sha256(json.dumps(source).encode()).hexdigest()[:12]
        if start_offsets is None:
            for start in self._catalog.entries().failed_starts:
                if start.id == job_id or start.query_id == query_id:
                    self._check_target(start.target)
                    self._catalog.set_failed_start(start.id, None)
        elif not last_batches(self._driver, check_query_id(query_id)):
            self._check_target(source.target)
            check_source_offsets([start_offsets])
            start = FailedStart(
                id=job_id,
                name=source.name[:MAX_TEXT_LENGTH].encode(errors="backslashreplace").decode(),
                target=source.target,
                query_id=query_id,
                start_offsets=start_offsets,
                failed_at=self._context.now_us(),
                target_table_id=self._find_table_id(source.target),
            )
            self._catalog.set_failed_start(job_id, start)

    def _find_table_id(self, name: str | None) -> str:
        row = TopicListing(self._context).find_by_name(name or "")
        return "" if row is None else row.table_id

    def _was_refused(self, last_commit: BatchRecord) -> bool:
        failure = self._catalog.failure(last_commit.writer)
        return failure is not None and failure.is_refusal and failure.failed_at > last_commit.updated_at

    def _last_commits(self, writers: Iterable[str]) -> list[BatchRecord]:
        commits = [writer_lookup(self._driver, writer).last_batch for writer in writers]
        return [commit for commit in commits if commit is not None]

    def _save(self, commits: Sequence[BatchRecord], failure: QueryFailure | None) -> None:
        for commit in commits:
            check_targets(commit.query, self._check_target)
        self._catalog.set_failure([commit.writer for commit in commits], failure)
