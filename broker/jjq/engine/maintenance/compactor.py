"""Carries out compaction for a set of partitions.

One thread rewrites and swaps. Around it, inputs in object storage are fetched ahead, and outputs are uploaded or synced
together, both across partitions. In a shared store, it claims a few partitions at a time, and leaves the rest to other processes.
"""

import contextlib
import itertools
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

import pyarrow as pa

from jjq.catalog.garbage import segment_keys
from jjq.catalog.rows import PartitionRow
from jjq.engine.maintenance import claims, compaction
from jjq.engine.maintenance.shared_segments import SharedSegments
from jjq.errors import JjqError, ObjectStoreUnavailable, StoreClosed, TopicDeleted
from jjq.format.local_files import predates_compression
from jjq.format.sealed import SealedReader
from jjq.format.stream import refuse_shifted
from jjq.model import Segment, TopicRow, is_replaced
from jjq.reports import ProgressMeter
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.pack_downloads import PackDownloads
from jjq.storage.bucket.reader import ColdReader
from jjq.storage.context import Context
from jjq.storage.rewriter import SegmentWriter
from jjq.storage.upkeep import SYNC_BYTES, Batches, CompactableSegments, Housekeeping, MaintenanceRun, PartitionSegments

STEP_ERRORS = (JjqError, OSError, pa.ArrowException)
_UPLOAD_BYTES = 128 << 20  # of outputs that wait in the temporary directory
_UPLOAD_FILES = 256
_WORTH_COMPRESSING_BYTES = 64 << 10
_SWAP_INPUTS = 2 * compaction.MAX_INPUTS  # in a directory, outputs share a transaction
_CLAIM_BYTES = 64 << 20  # one claim covers jobs with about this much input


class _CompactionJob(NamedTuple):
    row: PartitionRow
    files: PartitionSegments
    run: compaction.SegmentRun

    @property
    def name(self) -> str:
        return claims.partition_name(self.row.topic_id, self.row.partition)


class Compactor:
    """The compaction of one maintenance run. `due_at` gives the time until which replaced files stay."""

    def __init__(
        self,
        context: Context,
        housekeeping: Housekeeping,
        run: MaintenanceRun,
        due_at: Callable[[], int],
        after_swap: Callable[[], None],
    ) -> None:
        self._after_swap = after_swap
        self._context = context
        self._housekeeping = housekeeping
        self._due_at = due_at
        self._report = run.report
        self._stop = run.stop
        self._meter = ProgressMeter(run.progress, label="compact")
        self.optimized_id: str | None = None  # the topic whose small segments are all to be merged
        self._skipped_ids: set[str] = set()  # the inputs of failed jobs wait for the next run
        self._failed_partitions: set[PartitionRow] = set()
        self._bucket_is_down = False
        self._pending_outputs: list[tuple[_CompactionJob, SegmentWriter]] = []

    def compact(
        self, topics: Mapping[str, TopicRow], rows: Sequence[PartitionRow], *, merge: bool = True
    ) -> list[PartitionRow]:
        """Seals rolled segments and, with `merge`, merges small ones. Returns the partitions that need nothing more.

        Segments beyond the rows' ends are left for the next run, so that a busy writer cannot prolong this one.
        """
        shared_segments = SharedSegments(self._context, topics)
        jobs = self._plan_jobs(topics, rows, merge, shared_segments)
        self._meter.total += sum(job.run.bytes for job in jobs)
        while jobs and not self._is_stopped():
            if self._context.coordinator.shares_maintenance:
                self._share(jobs)
            else:
                self._run(jobs)
            jobs = self._plan_jobs(topics, list(dict.fromkeys(job.row for job in jobs)), merge, shared_segments)
        return (
            []
            if self._is_stopped() or self._bucket_is_down
            else [row for row in rows if row not in self._failed_partitions]
        )

    def _is_stopped(self) -> bool:
        return self._stop is not None and self._stop.is_set()

    def _plan_jobs(
        self, topics: Mapping[str, TopicRow], rows: Sequence[PartitionRow], merge: bool, shared_segments: SharedSegments
    ) -> list[_CompactionJob]:
        """Plans the next rewrites of the partitions in `rows`. Without `merge`, it only seals rolled segments.

        The same holds for a replaced topic. It shares its sealed files, so rewriting them would only take more space.
        For the same reason, the current topic spares the files that it shares, unless it is being optimized.
        """
        configs = {topic_id: topics[topic_id].settings for topic_id in {row.topic_id for row in rows}}
        fewest_files = self._housekeeping.writes_to_bucket
        partitions = [(row, configs[row.topic_id]) for row in rows if row.topic_id != self.optimized_id]
        candidates = [self._housekeeping.find_compactable(partitions, bucket_is_down=self._bucket_is_down)]
        if not self._bucket_is_down:
            candidates.append(self._list_segments(row) for row in rows if row.topic_id == self.optimized_id)
        jobs = []
        for row, segments, skipped_ids in itertools.chain(*candidates):
            may_merge = merge and not is_replaced(topics[row.topic_id].name)
            if not may_merge:
                skipped_ids.update(segment.uuid for segment in segments if segment.kind == "arrow")
            config = configs[row.topic_id]
            all_skipped_ids = frozenset(self._skipped_ids | skipped_ids)
            sizes = self._context.storage.counted_bytes(row.topic_id, row.partition, segments)
            topic = topics[row.topic_id]
            is_optimized = row.topic_id == self.optimized_id
            plan_runs = partial(
                compaction.plan_with_sizes,
                segments,
                sizes,
                config,
                all_skipped_ids,
                fewest_files=fewest_files,
                merges_all=is_optimized,
            )
            runs = plan_runs()
            if not is_optimized and (shared_ids := shared_segments.find_ids(topic, segments, runs)):
                runs = plan_runs(shared_ids=shared_ids)
            # Only an explicit run compresses old segments, because rewriting a topic would hold up a background run.
            is_requested = may_merge and self._stop is None
            if not runs and config.compression and is_requested:
                plain_segments = [
                    segment for segment, size in zip(segments, sizes, strict=True) if size == segment.length
                ]
                to_compress = [
                    segment for segment in plain_segments if self._awaits_compression(topic, row.partition, segment)
                ]
                runs = compaction.plan_alone(segments, to_compress)
            if runs:
                files = self._context.storage.segments(topic, row.partition)
                jobs += [_CompactionJob(row, files, run) for run in runs]
        return jobs

    def _list_segments(self, row: PartitionRow) -> CompactableSegments:
        _, segments = self._context.catalog.segments(row.topic_id, row.partition, 0, row.end_offset)
        return CompactableSegments(row, segments, set())

    def _awaits_compression(self, topic: TopicRow, partition: int, segment: Segment) -> bool:
        """Whether a segment that is only on local disk was sealed before its topic was given a compression."""
        is_local_file = segment.kind == "arrow" and segment.key is None
        if not is_local_file or segment.length < _WORTH_COMPRESSING_BYTES or segment.uuid in self._skipped_ids:
            return False
        source = self._context.reader(topic.id, topic.name).source
        try:
            return predates_compression(source.open_sealed(partition, segment))
        except STEP_ERRORS:  # readers and `verify` report damage
            return False

    def _share(self, jobs: Sequence[_CompactionJob]) -> None:
        """Runs the jobs that no other process has claimed or finished."""
        coordinator = self._context.coordinator
        catalog = self._context.catalog
        for number, group in enumerate(_group_for_claims(jobs)):
            if self._is_stopped() or self._bucket_is_down:
                return
            with coordinator.claim(
                "merge" if group[0].run.is_merge else "seal", [job.name for job in group]
            ) as claimed_names:
                if jobs_of_others := [job for job in group if job.name not in claimed_names]:
                    self._report.busy = True
                    self._postpone(jobs_of_others)
                claimed_jobs = [job for job in group if job.name in claimed_names]
                # After the first group, the plan may be stale, so check that each job's input still exists.
                self._run([job for job in claimed_jobs if number == 0 or catalog.segment(job.run.inputs[0].uuid)])

    def _postpone(self, jobs: Sequence[_CompactionJob]) -> None:
        self._skipped_ids.update(segment.uuid for job in jobs for segment in job.run.inputs)
        self._failed_partitions.update(job.row for job in jobs)

    def _run(self, jobs: Sequence[_CompactionJob]) -> None:
        was_down = self._bucket_is_down
        try:
            with contextlib.closing(_InputReadAhead(self._context, jobs)) as read_ahead:
                for job in jobs:
                    # After an outage begins, plan again, rather than wait for the bucket in every job.
                    if self._is_stopped() or self._bucket_is_down != was_down:
                        break
                    with self._reporting_failure([job]):
                        self._rewrite(job, read_ahead)
            self._swap_pending_outputs()
        finally:
            self._discard_pending_outputs()

    @contextlib.contextmanager
    def _reporting_failure(self, jobs: Sequence[_CompactionJob]) -> Iterator[None]:
        """Reports a failure of these jobs instead of raising it."""
        try:
            yield
        except StoreClosed:
            raise
        except STEP_ERRORS as error:
            self._postpone(jobs)
            self._bucket_is_down |= isinstance(error, ObjectStoreUnavailable)
            if not isinstance(error, TopicDeleted) and not self._were_dropped(jobs, error):
                self._report.errors.append(f"{jobs[0].files.topic.name} partition {jobs[0].row.partition}: {error}")

    def _were_dropped(self, jobs: Sequence[_CompactionJob], error: Exception) -> bool:
        """Whether inputs are missing only because they were replaced or deleted after the plan."""
        if not isinstance(error.__cause__ or error, FileNotFoundError):
            return False
        with contextlib.suppress(JjqError):
            return all(
                any(self._context.catalog.segment(segment.uuid) is None for segment in job.run.inputs) for job in jobs
            )
        return False

    def _rewrite(self, job: _CompactionJob, read_ahead: _InputReadAhead) -> None:
        """Writes a job's inputs to new segments, and swaps the pending outputs in whenever too many have gathered."""
        context = self._context
        files = job.files
        remaining_inputs = job.run.inputs
        prefix_max_ts = job.run.prefix_max_ts
        while remaining_inputs:
            output = SegmentWriter(
                context.sink, context.metadata(files.topic.id), files, remaining_inputs[0], prefix_max_ts, job.run.level
            )
            try:
                inputs = output.write(remaining_inputs, partial(self._scan, files, read_ahead), persist=False)
            except BaseException:
                with contextlib.suppress(OSError, JjqError):
                    output.discard()
                raise
            self._pending_outputs.append((job, output))
            if not self._has_room() and not self._swap_pending_outputs():
                return  # the next plan shows what is left
            remaining_inputs = remaining_inputs[len(inputs) :]
            prefix_max_ts = inputs[-1].prefix_max_ts

    def _scan(self, files: PartitionSegments, read_ahead: _InputReadAhead, segment: Segment) -> Batches:
        if (file := read_ahead.take(segment)) is None:
            batches = files.scan(segment)
        else:
            batches = refuse_shifted(file.scan(segment.base, segment.end), file.location)
        for base_offset, batch in batches:
            yield base_offset, batch
            self._meter.advance(segment.length * batch.num_rows // segment.rows)

    def _has_room(self) -> bool:
        """Returns whether the pending outputs are few and small enough for another to be written before the swap."""
        sizes = [segment.length for _, output in self._pending_outputs for segment in output.segments]
        if self._housekeeping.writes_to_bucket:
            return len(sizes) < _UPLOAD_FILES and sum(sizes) < _UPLOAD_BYTES
        space = self._context.storage.space
        if space is not None and space.is_short():
            return False  # the next output may need the space of these inputs
        input_count = sum(len(output.rewrite.inputs) for _, output in self._pending_outputs)
        return (
            input_count < _SWAP_INPUTS and sum(output.counted_bytes for _, output in self._pending_outputs) < SYNC_BYTES
        )

    def _swap_pending_outputs(self) -> bool:
        """Makes the pending outputs durable, and replaces their inputs with them. Returns whether all succeeded."""
        pending_count = len(self._pending_outputs)
        swapped_count = 0
        if pending_count:
            with self._reporting_failure([job for job, _ in self._pending_outputs]):
                SegmentWriter.persist([output for _, output in self._pending_outputs])
                while self._pending_outputs:
                    group_size = 1 if self._housekeeping.writes_to_bucket else pending_count
                    group, self._pending_outputs = (
                        self._pending_outputs[:group_size],
                        self._pending_outputs[group_size:],
                    )
                    with self._reporting_failure([job for job, _ in group]):
                        swapped_count += self._swap([output for _, output in group])
            self._discard_pending_outputs()
            self._after_swap()
        return swapped_count == pending_count

    def _discard_pending_outputs(self) -> None:
        while self._pending_outputs:
            with contextlib.suppress(OSError, JjqError):  # a later run cleans up
                self._pending_outputs.pop()[1].discard()

    def _swap(self, outputs: Sequence[SegmentWriter]) -> int:
        """Replaces the outputs' input segments in one transaction. Returns how many outputs were swapped in."""
        catalog = self._context.catalog
        rewrites = [output.rewrite for output in outputs]
        try:
            if len(rewrites) > 1:
                outcomes = catalog.history.swap_all(rewrites, self._due_at())
            else:
                outcomes = [catalog.history.swap(*rewrites[0], segment_keys(*rewrites[0][:3]), self._due_at())]
        except BaseException:
            # A failed transaction may still have committed. If this check also fails, a later run cleans up.
            with contextlib.suppress(OSError, JjqError):
                for output in outputs:
                    if not any(catalog.segment(segment.uuid) for segment in output.segments):
                        output.discard()
            raise
        for output, rewrite, is_swapped in zip(outputs, rewrites, outcomes, strict=True):
            if not is_swapped:  # the inputs were dropped in the meantime
                output.discard()
                continue
            self._report.compacted += len(rewrite.inputs)
            self._report.compacted_into += len(rewrite.outputs)
            self._report.bytes_read += sum(segment.length for segment in rewrite.inputs)
            self._report.bytes_written += sum(segment.length for segment in rewrite.outputs)
        return sum(outcomes)


def _group_for_claims(jobs: Sequence[_CompactionJob]) -> Iterator[list[_CompactionJob]]:
    """Divides jobs into those that are claimed together. Sealing comes first, and never shares a claim with a merge."""
    for is_merge in (False, True):
        group = list[_CompactionJob]()
        size = 0
        for job in (job for job in jobs if job.run.is_merge == is_merge):
            group.append(job)
            size += job.run.bytes
            if size >= _CLAIM_BYTES or len(group) == _UPLOAD_FILES:
                yield group
                group = []
                size = 0
        if group:
            yield group


type _OpenRequest = tuple[Segment, Callable[[], SealedReader]]


class _InputReadAhead:
    """Opens the jobs' inputs in object storage before they are needed, in order and within the pool's limits."""

    def __init__(self, context: Context, jobs: Sequence[_CompactionJob]) -> None:
        self._context = context
        self._packs = PackDownloads(context.cold.objects, (*job.run.inputs for job in jobs))
        openers: list[_OpenRequest] = []
        for job in jobs:
            with contextlib.suppress(JjqError):  # the job meets the same error, and reports it
                openers += [(segment, opener) for segment in job.run.inputs if (opener := self._opener(job, segment))]
        self._pending_ids = {segment.uuid for segment, _ in openers}
        self._opened_files = ObjectStore.map(self._open, openers, lambda request: request[0].length)

    def _opener(self, job: _CompactionJob, segment: Segment) -> Callable[[], SealedReader] | None:
        if not self._packs.has_segment(segment):
            return job.files.opener(segment)
        packs = self._packs
        schema = self._context.metadata(job.row.topic_id).physical_schema(segment.schema_version)
        return lambda: ColdReader(packs.objects, segment, schema, packs.open(str(segment.key)))

    def close(self) -> None:
        with contextlib.closing(self._packs):
            self._opened_files.close()

    @staticmethod
    def _open(request: _OpenRequest) -> tuple[str, SealedReader | Exception]:
        segment, opener = request
        try:
            file = opener()
            if isinstance(file, ColdReader):
                file.prefetch(segment.base, segment.end)
        except STEP_ERRORS as error:
            return segment.uuid, error
        return segment.uuid, file

    def take(self, segment: Segment) -> SealedReader | None:
        """Returns a segment's prefetched file, or None. Prefetched files that precede it in the queue are dropped."""
        while segment.uuid in self._pending_ids:
            uuid, file_or_error = next(self._opened_files)
            self._pending_ids.remove(uuid)
            if uuid == segment.uuid:
                if isinstance(file_or_error, Exception):
                    raise file_or_error
                return file_or_error
        return None
