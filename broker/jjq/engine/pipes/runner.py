"""Runs pipes. One read waits for the sources of all of them, so an idle pipe costs nothing."""

import contextlib
import itertools
import logging
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence

import pyarrow as pa

from jjq.base.backoff import Backoff
from jjq.base.extras import MissingExtra
from jjq.catalog.pipes import BLOCKED, MAY_SKIP, PipeCatalog, PipeConflict, PipeRow
from jjq.decoding.registry import SchemaPending
from jjq.decoding.values import reason_of
from jjq.engine.pipes import rebuild
from jjq.engine.pipes.order import SourceBatch, count_by_partition, merge_by_time
from jjq.engine.pipes.worker import METADATA, PipeWorker
from jjq.engine.read import PartitionRead, PartitionRequest, ReadLoss, WaitingRead, batches_of, read
from jjq.engine.topic_log import open_topic
from jjq.errors import InvalidArgument, JjqError, TopicDeleted, TopicInUse
from jjq.model import LogPosition
from jjq.storage.context import Context
from jjq.storage.space import writing_for_pipe
from jjq.storage.tailing.tail_cache import Wait

log = logging.getLogger("jjq.pipes")

_REFRESH_S = 1.0
_PIPE_BYTES = 8 << 20  # one pipe's batch, shared among its partitions
_MIN_PARTITION_BYTES = 256 << 10
_READ_BYTES = 32 << 20  # one read for all pipes
_REGISTRY_WAIT_S = 0.1  # after this, the other pipes have their turn
# A pipe that has caught up rests for a multiple of its last batch's time, so that a trickle gives few commits.
_REST_FACTOR = 4
_MIN_REST_S = 0.1
_MAX_REST_S = 2.0
# A batch of this many records is worth its commit, so a long rest after it would mostly add delay.
_LARGE_BATCH_RECORDS = 5000
_MAX_BUSY_REST_S = 0.5


class _ActivePipe:
    """A running pipe. One process decodes all its partitions, so that it can merge their records by timestamp."""

    def __init__(self, context: Context, worker: PipeWorker) -> None:
        if worker.pipe.partitions is None:  # this process may still have the source's row in its cache
            raise TopicDeleted(worker.pipe.deleted_source_problem)
        self.worker = worker
        self.source = open_topic(context, context.topic_row(worker.pipe.source_id))
        self.partitions: list[int] = []
        self.shares = Counter[int]()  # records by partition in the last batch of a pipe with a backlog
        self.last_records = 0  # in the last batch
        self.due_at = 0.0
        self.has_failed = False
        self.backoff = Backoff(0.2, 10.0)

    def read_requests(self) -> list[PartitionRequest]:
        """Returns what to read from each partition. During a backlog, busier partitions get more bytes."""
        shares = self.shares or Counter(self.partitions)
        bytes_per_share = _PIPE_BYTES / shares.total()
        requests = []
        for partition in self.partitions:
            progress = self.worker.progress_in(partition)
            size = max(int(bytes_per_share * shares[partition]), _MIN_PARTITION_BYTES)
            requests.append(
                PartitionRequest(
                    self.source, partition, progress.offset, progress.lineage, max_bytes=size, with_base=True
                )
            )
        return requests


class PipeRunner:
    """Runs the pipes that `owns` selects. Others may run them too, since only one commit can succeed.

    With `waits_for_registry`, it waits for a schema registry instead of turning to other pipes.
    """

    def __init__(self, context: Context, owns: Callable[[PipeRow], bool], *, waits_for_registry: bool = False) -> None:
        self._context = context
        self._owns = owns
        self._catalog = PipeCatalog(context.catalog.driver)
        self._registry_wait_s = None if waits_for_registry else _REGISTRY_WAIT_S
        # A context manager around each batch. The caller can replace it to measure the work of each pipe.
        self.measure_batch: Callable[[PipeRow], contextlib.AbstractContextManager[object]] = contextlib.nullcontext
        self._active_pipes: dict[str, _ActivePipe] = {}
        self._refresh_at = 0.0
        self._is_stale = False  # whether the next refresh must reload the workers' progress
        self._stopping = threading.Event()
        self._read: WaitingRead | None = None
        # Keeps the sources in the tail cache between reads, and while a pipe rests.
        self._source_listener = context.listen(
            lambda: [active_pipe.source for active_pipe in self._active_pipes.values()]
        )

    def catch_up(self) -> None:
        """Runs until each pipe has reached its source's present end, or has stopped or failed once."""
        offsets_by_source = None
        while offsets_by_source is None:
            self._refresh()
            # A correction changes a source's ID but not its offsets or `numbered_by`, so that is used as the key.
            with contextlib.suppress(TopicDeleted):
                offsets_by_source = {
                    active_pipe.source.row.numbered_by: active_pipe.source.offsets()
                    for active_pipe in self._active_pipes.values()
                }

        def is_behind(active_pipe: _ActivePipe) -> bool:
            is_live = not active_pipe.has_failed and active_pipe.worker.pipe.state == "running"
            source_offsets = offsets_by_source.get(active_pipe.source.row.numbered_by, ())
            is_before_end = any(
                active_pipe.worker.progress_in(offsets.partition).offset < offsets.end for offsets in source_offsets
            )
            return is_live and (is_before_end or active_pipe.worker.pipe.rebuild is not None)

        # Every pipe reads at least once. One whose position is beyond the end is not behind, but must report a loss.
        lagging_pipes = list(self._active_pipes.values())
        while lagging_pipes:
            self._run_round(lagging_pipes, 0)  # does not wait for new records
            if time.monotonic() >= self._refresh_at:
                self._refresh()
            lagging_pipes = list(filter(is_behind, self._active_pipes.values()))

    def run_until_stopped(self) -> None:
        """Runs until `stop` is called or the store closes."""
        backoff = Backoff(0.2, 5.0)
        while not (self._stopping.is_set() or self._context.closed):
            try:
                if time.monotonic() >= self._refresh_at:
                    self._refresh()
                    self._source_listener.arm()
                now = time.monotonic()
                running_pipes = [
                    active_pipe
                    for active_pipe in self._active_pipes.values()
                    if active_pipe.worker.pipe.state == "running"
                ]
                wake_at = min(
                    [
                        self._refresh_at,
                        *(active_pipe.due_at for active_pipe in running_pipes if active_pipe.due_at > now),
                    ]
                )
                due_pipes = [active_pipe for active_pipe in running_pipes if active_pipe.due_at <= now]
                if due_pipes:
                    self._run_round(due_pipes, wake_at - now)
                else:
                    self._stopping.wait(wake_at - now)
                backoff.reset()
            except Exception as error:
                if not self._context.closed:
                    log.warning("cannot run pipes: %s", error, exc_info=not isinstance(error, JjqError))
                    self._mark_stale()
                    self._stopping.wait(backoff.next())

    def stop(self) -> None:
        self._stopping.set()
        self._source_listener.close()
        waiting_read = self._read
        if waiting_read is not None:
            waiting_read.stop()

    def _mark_stale(self) -> None:
        """Has the pipes and their progress reloaded from the catalog before the next round."""
        self._refresh_at = 0.0
        self._is_stale = True

    def _refresh(self) -> None:
        """Starts, replaces and drops workers, so that they match the running pipes that this runner owns.

        It costs one catalog statement unless something has changed.
        """
        active_pipes = {}
        pipes = self._catalog.all()
        for pipe in pipes:
            # An older release can delete a pipe and leave its rebuild behind.
            if pipe.rebuild and all(other.id != pipe.rebuild.pipe_id for other in pipes):
                rebuild.cancel(self._context, pipe)
                continue
            if pipe.state != "running" or not self._owns(pipe):
                continue
            active_pipe = self._active_pipes.get(pipe.id)
            if active_pipe is None or active_pipe.worker.pipe.revision != pipe.revision or pipe.partitions is None:
                worker = PipeWorker(self._context, pipe, self._registry_wait_s)
                try:
                    active_pipe = _ActivePipe(self._context, worker)
                except TopicDeleted:
                    try:
                        worker.stop_pipe(pipe.deleted_source_problem)
                    except PipeConflict:  # a correction has moved the pipe to another topic
                        self._refresh()
                        return
                    continue
            partitions = list(range(pipe.partitions or 1))
            if active_pipe.partitions != partitions:  # always true for a new worker
                self._is_stale = True
            active_pipe.worker.pipe = pipe
            active_pipe.partitions = partitions
            active_pipes[pipe.id] = active_pipe
        if self._is_stale and active_pipes:
            progress = self._catalog.progress()
            for pipe_id, active_pipe in active_pipes.items():
                active_pipe.worker.progress = progress.get(pipe_id, {})
        self._active_pipes = active_pipes
        self._is_stale = False
        self._refresh_at = time.monotonic() + _REFRESH_S

    def _run_round(self, due_pipes: Sequence[_ActivePipe], seconds: float) -> None:
        """Waits up to `seconds` for records in any source, and then runs one batch of each pipe that has work."""
        with WaitingRead(self._context, seconds) as self._read:
            requests = [*active_pipe.read_requests() for active_pipe in due_pipes]
            reads = iter(self._read.read_partitions(requests, _READ_BYTES))
        for active_pipe in due_pipes:
            pipe_reads = list(itertools.islice(reads, len(active_pipe.partitions)))
            has_work = active_pipe.worker.pipe.rebuild or any(pipe_read.has_news() for pipe_read in pipe_reads)
            if has_work and not self._stopping.is_set():
                try:
                    with self.measure_batch(active_pipe.worker.pipe), writing_for_pipe():
                        self._advance(active_pipe, pipe_reads)
                except PipeConflict:
                    self._mark_stale()

    def _advance(self, active_pipe: _ActivePipe, reads: list[PartitionRead]) -> None:
        """Runs one batch of a pipe, finishes a rebuild that has caught up, and schedules the next batch."""
        worker = active_pipe.worker
        began_at = time.monotonic()
        try:
            is_caught_up = _run_batch(self._context, active_pipe, reads)
            if is_caught_up and worker.pipe.rebuild and worker.pipe.state == "running":
                rebuild.finish(self._context, worker.pipe)
                self._mark_stale()
        except PipeConflict:
            raise
        except SchemaPending:
            active_pipe.due_at = time.monotonic() + _REGISTRY_WAIT_S
        except Exception as error:  # noqa: BLE001 - one pipe's failure must not end the others
            self._context.check_open(write=True)
            failed_reads = [pipe_read for pipe_read in reads if pipe_read.has_news()] or reads
            self._handle_failure(active_pipe, failed_reads, error)
        else:
            elapsed_s = time.monotonic() - began_at
            rest_s = _rest_s(elapsed_s, active_pipe.last_records)
            active_pipe.due_at = time.monotonic() + rest_s if is_caught_up else 0.0
            active_pipe.backoff.reset()
        if worker.pipe.problem is not None:
            log.warning("%s has stopped: %s", _label(worker.pipe), worker.pipe.problem)

    def _handle_failure(self, active_pipe: _ActivePipe, reads: list[PartitionRead], error: Exception) -> None:
        """Stops the pipe if trying again cannot help, and otherwise delays it."""
        worker = active_pipe.worker
        reason = reason_of(error)
        active_pipe.has_failed = True
        active_pipe.due_at = time.monotonic() + active_pipe.backoff.next()
        old_progress = {
            pipe_read.request.partition: worker.progress_in(pipe_read.request.partition) for pipe_read in reads
        }
        if isinstance(error, TopicDeleted) and self._context.catalog.topic_by_id(worker.pipe.source_id) is None:
            self._refresh_at = 0.0  # the next refresh finds the source deleted, and stops the pipe
        elif isinstance(error, (InvalidArgument, TopicDeleted, TopicInUse)) and not isinstance(error, MissingExtra):
            worker.move(old_progress, problem=reason)
        elif any(progress.delay != reason for progress in old_progress.values()):
            log.warning("%s is delayed: %s", _label(worker.pipe), reason, exc_info=not isinstance(error, JjqError))
            worker.move({partition: progress._replace(delay=reason) for partition, progress in old_progress.items()})


def _rest_s(elapsed_s: float, records: int) -> float:
    """Returns how long a pipe rests after the batch with which it has caught up."""
    max_rest_s = _MAX_BUSY_REST_S if records >= _LARGE_BATCH_RECORDS else _MAX_REST_S
    return min(max(_REST_FACTOR * elapsed_s, _MIN_REST_S), max_rest_s)


def _label(pipe: PipeRow) -> str:
    kind = "the rebuild of pipe" if pipe.rebuild else "pipe"
    return f"{kind} {pipe.visible_name!r}"


def _run_batch(context: Context, active_pipe: _ActivePipe, reads: list[PartitionRead]) -> bool:
    """Commits the records of the reads, or handles their losses. Returns whether it has reached their end offsets."""
    worker = active_pipe.worker
    earlier_end_offsets = None
    is_one_moment = reads[0].reader.is_remote and not any(pipe_read.is_live for pipe_read in reads)
    has_backlog = bool(active_pipe.shares)
    if len(reads) > 1 and (has_backlog or (worker.pipe.is_keyed and not is_one_moment)):
        # A second read is needed for two reasons. Unless the partitions were read at one moment, the first read can
        # include a newer record and miss an older one that arrived in a partition it had already read. The first read
        # also gives every partition the same byte limit, which is too small for a busy partition with a backlog.
        earlier_end_offsets = {pipe_read.request.partition: pipe_read.offsets.end for pipe_read in reads}
        reads = read(active_pipe.read_requests(), wait=Wait(time.monotonic(), is_last=True))
    reads = [pipe_read for pipe_read in reads if pipe_read.has_news()]
    if worker.pipe.is_keyed:
        source = context.catalog.topic_by_id(worker.pipe.source_id)
        if source is None or source.partitions != len(active_pipe.partitions):
            raise PipeConflict  # a new partition may have earlier records
    batches, end_positions, losses = _read_records(reads)
    active_pipe.last_records = sum(map(len, batches))
    if losses:
        _handle_losses(worker, losses)
        return False
    reached_offsets = {partition: offset for partition, (offset, _) in end_positions.items()}
    unfinished_partitions = [
        pipe_read.request.partition
        for pipe_read in reads
        if reached_offsets[pipe_read.request.partition] < pipe_read.offsets.end
    ]
    if not batches:
        new_progress = {
            partition: worker.progress_in(partition)._replace(offset=offset, lineage=lineage, delay=None)
            for partition, (offset, lineage) in end_positions.items()
        }
        worker.move(new_progress)
        return not unfinished_partitions
    batch = SourceBatch(pa.concat_batches(batches), end_positions)
    if len(active_pipe.partitions) > 1:
        batch = merge_by_time(batch, unfinished_partitions, earlier_end_offsets)
        active_pipe.shares = count_by_partition(batch.records) if unfinished_partitions else Counter()
    worker.write(batch)
    return not unfinished_partitions


def _read_records(
    reads: list[PartitionRead],
) -> tuple[list[pa.RecordBatch], dict[int, LogPosition], dict[PartitionRead, ReadLoss]]:
    """Returns the records of the readable partitions, the positions after them, and the loss of each other read.

    Taking a batch from a read advances its `next_offset` past that batch.
    """
    batches: list[pa.RecordBatch] = []
    end_positions: dict[int, LogPosition] = {}
    losses: dict[PartitionRead, ReadLoss] = {}
    for pipe_read, outcome in zip(reads, batches_of(reads, METADATA), strict=True):
        if isinstance(outcome, JjqError):
            raise outcome
        if isinstance(outcome, ReadLoss):
            losses[pipe_read] = outcome
            continue
        size = 0
        for batch in outcome:
            batches.append(batch)
            size += batch.nbytes
            if size >= pipe_read.max_bytes:
                break
        end_positions[pipe_read.request.partition] = LogPosition(pipe_read.next_offset, pipe_read.offsets.lineage)
    return batches, end_positions, losses


def _handle_losses(worker: PipeWorker, losses: dict[PartitionRead, ReadLoss]) -> None:
    """Skips lost records where the user has allowed that, and otherwise stops the pipe."""
    new_progress = {}
    problems = []
    for pipe_read, loss in losses.items():
        partition = pipe_read.request.partition
        old_progress = worker.progress_in(partition)._replace(delay=None)
        if old_progress.blocked == MAY_SKIP or (worker.pipe.rebuild and worker.pipe.rebuild.accepts_loss):
            new_progress[partition] = old_progress._replace(
                offset=loss.error.earliest, lineage=pipe_read.offsets.lineage, blocked=0
            )
        else:
            new_progress[partition] = old_progress._replace(blocked=BLOCKED)
            problems.append(loss.error.message)
    problem = None
    if problems:
        problem = f"the source has lost records: {problems[0]}"
        if len(problems) > 1:
            problem += f" (and {len(problems) - 1} more)"
    skipped_partitions = [partition for partition, progress in new_progress.items() if not progress.blocked]
    worker.move(new_progress, problem, skipped_partitions)
