"""The cold tier's part of a maintenance run: upload, eviction and the deletion of dead objects.

The caller holds the maintenance lock. No partition lock or transaction is held during a request, so pushes never wait
for the bucket. Each step is taken for a batch of files at once, and the process may die anywhere:

- Upload: check the file, add a pending row, put the object and its sidecar, make the row live, save the key locally.
- Alias, if another topic has the file's object: put the manifest, add a live row, save the key locally.
- Eviction: read the object back and check it, save the key locally, remove the file, mark the row.
"""

import contextlib
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import MAX_OFFSET
from jjq.catalog.uploads import Alias, LocalObject
from jjq.config import TopicConfig
from jjq.directory import layout, sidecars
from jjq.directory import root as directory
from jjq.directory.archive import alias_manifests, policy
from jjq.directory.archive.duplicates import Duplicates, TopicSegment
from jjq.directory.archive.topic_files import TopicFiles
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import newer_definition
from jjq.directory.plain_lengths import PlainLengths
from jjq.errors import DamagedSegment, JjqError, ObjectStoreUnavailable, StoreClosed, TopicDeleted
from jjq.format.sealed import file_crc
from jjq.format.stream import segment_damage_error
from jjq.model import DRAFT_PREFIX, Segment, TableSnapshot, TopicRow, is_replaced, visible_name
from jjq.reports import ProgressMeter
from jjq.storage.bucket import cold, packs
from jjq.storage.bucket.large_objects import check_archived
from jjq.storage.bucket.reader import check_object
from jjq.storage.upkeep import MaintenanceRun
from jjq.system import files

_SETTLE_US = 300_000_000  # how long background runs let small segments wait for compaction
_RECENT_US = 3_600_000_000  # thorough runs have seen the references to large objects that are older than this
_PHASE_S = 30.0  # limits each phase of a background run, so that a large backlog cannot starve other maintenance
_DROPPED_AT_ONCE = 10_000  # rows in one transaction


class _Upload(NamedTuple):
    key: str
    subject: str
    path: Path
    sidecar: dict[str, Any]
    record_key: Callable[[], None]  # records the key locally


class _ArchiveJob(NamedTuple):
    label: str
    size: int
    prepare: Callable[[], _Upload | None]


class _EvictionJob(NamedTuple):
    label: str
    size: int
    subject: str
    object_key: str
    path: Path
    check: Callable[[], None]  # reads the object back in another thread, so it must not use the catalog
    record_key: Callable[[], None]
    on_evicted: Callable[[], object]


class Archiver:
    """Archives and evicts files, and counts its work in the run's report.

    Only background runs have a `stop` event; other runs finish everything that is due.
    """

    def __init__(
        self, root: Path, catalog: Catalog, cold_store: cold.ColdStore, large_objects: ObjectFiles, run: MaintenanceRun
    ) -> None:
        self._root = root
        self._catalog = catalog
        self._uploads = catalog.uploads
        self._cold = cold_store
        self._large_objects = large_objects
        self._release_files = run.release_files
        self._report = run.report
        self._progress = run.progress
        self._stop = run.stop
        self._may_remove = run.may_remove
        self._intact_keys = set[str]()  # of the objects that this run has read back
        self._saved_topics: dict[str, tuple[TopicRow, TopicConfig]] = {}  # those whose files in the bucket are current

    def run(self, now: int, grace_us: int | None, thorough: bool) -> None:
        """Runs all phases if there is a cold store. The first failure is also saved for health reports."""
        settings = self._cold.settings()
        if settings is None:
            return
        self._objects = settings.objects()
        with directory.settings_lock(self._root):  # completes an interrupted `set_cold_store`
            directory.record_cold_store(self._root, self._catalog)
        errors = self._report.errors
        earlier_error_count = len(self._report.errors)
        try:
            if problem := self._cold.ownership_problem():
                errors.append(problem)
            else:
                self._run_as_owner(settings, now, self._cold.grace_us() if grace_us is None else grace_us, thorough)
        except ObjectStoreUnavailable as error:
            errors.append(str(error))
        self._cold.set_warning(next(iter(errors[earlier_error_count:]), None))

    def _run_as_owner(self, settings: cold.ColdSettings, now: int, grace_us: int, thorough: bool) -> None:
        """Uploads due files, saves the topic files, evicts local copies, and deletes dead objects from the bucket."""
        self._abort_interrupted_uploads()
        # Choose the uploads and the deletion cutoff first, so that the topic files saved below cover every uploaded
        # schema and every deletion.
        object_jobs, due_segments = self._plan_uploads(now, thorough)
        dead_before = max(now, now_us()) - grace_us
        # Upload base snapshots first. A topic file says where the log starts, and a restore needs the base that ends
        # there.
        self._run_phase("archive", self._plan_base_uploads(), self._archive)
        topics_by_id = self._load_topics()
        topics = [topic for topic, _ in topics_by_id.values()]
        topic_files = TopicFiles(self._root, self._catalog, settings, topics)
        self._archived_topic_ids = set(topic_files.saved_crcs)
        is_complete = self._archive_swapped_topics([topic for topic in topics if topic.id in topic_files.incoming_ids])
        saved_ids = topic_files.save(thorough=thorough, with_swaps=is_complete)
        self._saved_topics = {topic_id: topics_by_id[topic_id] for topic_id in saved_ids}
        if not is_complete or self._plan_base_uploads():
            # A restore may still need dead objects, so delete none in this run.
            dead_before = 0
        self._run_phase("archive", object_jobs, self._archive)  # first, so that a restore finds those of its records
        # A draft gains aliases as it is filled. Unless they are listed, a restore finds gaps between its uploads.
        for draft_id in {entry.topic.id for entry in due_segments if entry.topic.name.startswith(DRAFT_PREFIX)}:
            alias_manifests.save(self._catalog, self._objects, draft_id)
        self._archive_segments(due_segments)
        self._run_phase("evict", list(self._plan_evictions(now)), self._evict)
        self._delete_dead_objects(dead_before)

    def next_work_at(self, topic: TopicRow, now: int) -> int | None:
        """Returns when a topic that gains no records next needs an upload or an eviction, if ever. Call it after `run`."""
        if self._cold.settings() is None:
            return None
        if topic.id not in self._saved_topics:
            return now
        _, config = self._saved_topics[topic.id]
        objects = [file for file in self._local_objects if file.topic_id == topic.id]
        if any(topic.id not in self._read_sidecar_topics(file) for file in objects):
            return now
        partitions = (self._uploads.local_segments(topic.id, partition) for partition in range(topic.partitions))
        times = [policy.next_work_at(segments, config, now) for segments in partitions]
        times.append(policy.next_work_at(objects, config, now))
        return min((time_us for time_us in times if time_us is not None), default=None)

    @cached_property
    def _local_objects(self) -> list[LocalObject]:
        """The large objects that `run` has left on disk."""
        return self._uploads.local_objects()

    def _delete_dead_objects(self, dead_before: int) -> None:
        started_at = time.monotonic()
        while self._may_continue(started_at) and self._uploads.drop_outlived(dead_before, _DROPPED_AT_ONCE):
            pass
        if not self._uploads.dead_keys(dead_before, 1):
            return
        for topic_id in self._load_topics():
            # An outdated catalog lacks the aliases of later corrections.
            if newer_definition(self._root, self._catalog, topic_id):
                return
            # Until a merged segment is uploaded, a restore needs its inputs, which died after its last append.
            if (appended_at := self._uploads.oldest_unarchived_merge(topic_id)) is not None:
                dead_before = min(dead_before, appended_at - 1)
        started_at = time.monotonic()
        collect = partial(self._cold.collect, dead_before, sidecars=True, only=self._may_remove)
        while self._may_continue(started_at) and (deleted_count := collect()):
            self._report.cold_deleted += deleted_count

    def _abort_interrupted_uploads(self) -> None:
        """Aborts the pending uploads, unless the catalog is outdated.

        Uploads hold the maintenance lock, so pending ones were interrupted. A draft's aliases are dated ahead, and are
        aborted early only if the draft is gone.

        An outdated catalog may list aliases as pending that a corrected topic has since come to depend on.
        """
        pending_keys = self._uploads.pending_keys()  # before the drafts, each of which is older than its aliases
        draft_ids = {topic.id for topic in self._catalog.awake_topics() if topic.name.startswith(DRAFT_PREFIX)}
        if pending_keys and not any(newer_definition(self._root, self._catalog, draft_id) for draft_id in draft_ids):
            self._uploads.expire(now_us())
            self._uploads.abort([key for key in pending_keys if packs.topic_of(key) not in draft_ids])

    def _archive_swapped_topics(self, topics: Sequence[TopicRow]) -> bool:
        """Uploads the files of topics that a swap has renamed, without waiting for compaction.

        Returns whether the bucket now has all of their segments, large objects and base snapshots.
        """
        topic_ids = {topic.id for topic in topics}
        if not topic_ids:
            return True
        objects = self._uploads.objects_of(topic_ids)
        segments = [
            TopicSegment(topic, partition, segment)
            for topic in topics
            for partition in range(topic.partitions)
            for segment in self._uploads.local_segments(topic.id, partition)
            if segment.key is None and (segment.kind == "arrow" or segment.appended_at <= topic.named_at)
        ]
        objects_by_digest = {file.digest: file for file in objects}
        jobs = [self._object_job(file) for file in objects_by_digest.values()]
        self._run_phase("archive", jobs, self._archive)
        self._archive_segments([entry for entry in segments if entry.segment.kind == "arrow"])
        if not all(self._uploads.live_key(segment.uuid) for _, _, segment in segments):
            return False
        for file in objects:
            if not self._uploads.live_key(file.digest) or file.topic_id not in self._read_sidecar_topics(file):
                return False
        has_unarchived_base = any(
            snapshot.key is None and snapshot.topic_id in topic_ids
            for snapshot in self._catalog.snapshots.base_snapshots()
        )
        if has_unarchived_base:
            return False
        return topic_ids <= self._load_topics().keys()  # a topic that was deleted meanwhile only seems complete

    def _may_continue(self, started_at: float) -> bool:
        return self._stop is None or not (self._stop.is_set() or time.monotonic() - started_at > _PHASE_S)

    def _run_phase[Job: (_ArchiveJob, _EvictionJob)](
        self, phase: str, jobs: Sequence[Job], run: Callable[[list[Job]], None]
    ) -> bool:
        """Passes the jobs to `run` in batches, within which requests overlap. Returns False if it stopped early."""
        meter = ProgressMeter(self._progress, phase, sum(job.size for job in jobs))
        started_at = time.monotonic()
        for batch in policy.batches(jobs, lambda job: job.size):
            if not self._may_continue(started_at):
                return False
            run(batch)
            meter.advance(sum(job.size for job in batch))
        return True

    @contextlib.contextmanager
    def _report_errors(self, label: str) -> Iterator[None]:
        """Adds the failure of one file to the report. A failure of the bucket is raised, and ends the run."""
        try:
            with contextlib.suppress(TopicDeleted):
                yield
        except ObjectStoreUnavailable, StoreClosed:
            raise
        except (JjqError, OSError) as error:
            self._report.errors.append(f"{label}: {error}")

    # Planning

    def _load_topics(self) -> dict[str, tuple[TopicRow, TopicConfig]]:
        """Returns the awake topics to archive, by ID. Retired topics are left out, because they are about to be deleted.

        Replaced topics have the local retention of the current topic, whose files they share.
        """
        retired_ids = {row[0] for row in self._catalog.driver.rows("retired_topics", count=MAX_OFFSET)}
        rows = [row for row in self._catalog.awake_topics() if row.id not in retired_ids]
        configs = {row.name: row.settings for row in rows}
        for name in filter(is_replaced, list(configs)):
            current_config = configs.get(visible_name(name))
            if current_config is not None:
                configs[name] = replace(
                    configs[name],
                    local_retention_us=current_config.local_retention_us,
                    local_retention_bytes=current_config.local_retention_bytes,
                )
        return {row.id: (row, configs[row.name]) for row in rows if not configs[row.name].ephemeral}

    def _plan_uploads(self, now: int, thorough: bool) -> tuple[list[_ArchiveJob], list[TopicSegment]]:
        """Returns the jobs of large objects, and the segments that are due to be archived."""
        topics = self._load_topics()
        settled_before = None if self._stop is None else now - _SETTLE_US
        local_objects = {file.digest: file for file in self._uploads.local_objects() if file.topic_id in topics}
        object_jobs = [
            self._object_job(file)
            for file in local_objects.values()
            if file.key is None or thorough or file.appended_at > now - _RECENT_US
        ]
        due_segments = [
            TopicSegment(topic, partition, segment)
            for topic, config in topics.values()
            for partition in range(topic.partitions)
            for segment in policy.select_uploads(
                self._uploads.local_segments(topic.id, partition), config, settled_before
            )
        ]
        return object_jobs, due_segments

    def _object_job(self, file: LocalObject) -> _ArchiveJob:
        if file.key is None:
            return _ArchiveJob("objects", file.length, partial(self._prepare_object, file))
        return _ArchiveJob("objects", 0, partial(self._update_object_sidecars, file))

    def _segment_job(self, entry: TopicSegment) -> _ArchiveJob:
        prepare = partial(self._prepare_segment, entry.topic.id, entry.partition, entry.segment)
        return _ArchiveJob(entry.topic.name, entry.segment.length, prepare)

    def _plan_base_uploads(self) -> list[_ArchiveJob]:
        base_snapshots = (snapshot for snapshot in self._catalog.snapshots.base_snapshots() if snapshot.key is None)
        return [
            _ArchiveJob(
                self._catalog.name_of(snapshot.topic_id) or snapshot.topic_id,
                snapshot.length,
                partial(self._prepare_base_snapshot, snapshot),
            )
            for snapshot in base_snapshots
        ]

    def _plan_evictions(self, now: int) -> Iterator[_EvictionJob]:
        """Yields a job for each archived segment or large object whose local copy is beyond the local retention."""
        objects_by_topic: dict[str, list[LocalObject]] = {}
        for file in (local_objects := self._uploads.local_objects()):
            objects_by_topic.setdefault(file.topic_id, []).append(file)
        evictable_objects: set[LocalObject] = set()
        lengths = PlainLengths(self._root, self._catalog.driver)
        for topic, config in self._load_topics().values():
            if not policy.evicts(config):
                continue
            evictable_objects.update(policy.select_evictions(objects_by_topic.get(topic.id, []), config, now))
            for partition in range(topic.partitions):
                for segment in policy.select_evictions(self._uploads.local_segments(topic.id, partition), config, now):
                    lengths.save_before_eviction(topic.id, partition, segment)
                    yield self._segment_eviction(topic, partition, segment)
        # A large object stays on disk as long as any of its topics retains it.
        retained_digests = {file.digest for file in local_objects if file not in evictable_objects}
        for file in {file.digest: file for file in local_objects if file.digest not in retained_digests}.values():
            yield self._object_eviction(file)

    # Metadata for restore and repair

    def _update_segment_sidecar(self, topic_id: str, partition: int, segment: Segment) -> None:
        """Adds the key to the local sidecar, from which repair rebuilds a lost catalog."""
        path = self._segment_path(topic_id, partition, segment).with_suffix(layout.JSON)
        sidecar = sidecars.read_sidecar(layout.read_json(path))
        if sidecar is None or sidecar.segment != segment:
            outputs, replaces = ([segment], []) if sidecar is None else (sidecar.outputs, sidecar.replaces)
            sidecars.write_sidecar(path, topic_id, partition, segment, outputs, replaces)

    def _read_sidecar_topics(self, file: LocalObject) -> set[str]:
        return set((layout.read_json(self._large_objects.sidecar(file.digest)) or {}).get("topics", ()))

    def _object_sidecar(self, file: LocalObject) -> dict[str, Any]:
        """Builds a large object's sidecar. A topic stays listed for as long as a restore could bring it back."""
        topics = sorted(
            {*self._catalog.objects.topic_ids(file.digest), *self._read_sidecar_topics(file) & self._archived_topic_ids}
        )
        return {"object": file.digest, "key": file.key, "bytes": file.length, "topics": topics}

    def _update_object_sidecars(self, file: LocalObject) -> None:
        """Updates both sidecars of a large object, since more topics may have come to refer to it."""
        path = self._large_objects.sidecar(file.digest)
        body = self._object_sidecar(file)
        if layout.read_json(path) != body:
            self._objects.put(f"{file.key}{cold.SIDECAR}", _encode_with_time(body))
            layout.write_json(path, body)

    # Upload

    def _segment_path(self, topic_id: str, partition: int, segment: Segment) -> Path:
        return self._root / layout.partition_key(topic_id, partition) / layout.data_name(segment)

    def _archive_segments(self, segments: Sequence[TopicSegment]) -> None:
        """Archives segments. A file that several topics share is uploaded once, and the others get aliases."""
        # This run may already have archived some with a swapped topic.
        segments = [entry for entry in segments if not self._uploads.live_key(entry.segment.uuid)]
        if not segments:
            return
        duplicates = Duplicates(self._catalog, self._catalog.awake_topics())
        seen_identities = set()
        jobs = []
        repeated_files = []
        for entry in self._add_aliases(duplicates, segments):
            if duplicates.may_share(entry.topic) and entry.file_identity() in seen_identities:
                repeated_files.append(entry)
            else:
                seen_identities.add(entry.file_identity())
                jobs.append(self._segment_job(entry))
        is_finished = self._run_phase("archive", jobs, self._archive)
        # A segment gets no alias if the first of its file's segments was damaged or dropped.
        remaining_segments = self._add_aliases(duplicates, repeated_files)
        if is_finished and remaining_segments:
            self._archive_segments(remaining_segments)

    def _add_aliases(self, duplicates: Duplicates, segments: Sequence[TopicSegment]) -> list[TopicSegment]:
        """Archives the segments whose files already have an object, and returns the others."""
        source_keys = duplicates.find_keys(segments)
        aliased_segments: dict[str, list[tuple[int, Segment]]] = {}
        for topic, partition, segment in segments:
            if source_key := source_keys.get(segment.uuid):
                key = packs.alias_key(source_key, topic.id, segment.uuid)
                aliased_segments.setdefault(topic.id, []).append((partition, replace(segment, key=key)))
        archived_ids = set()
        for topic_id, topic_segments in aliased_segments.items():
            alias_manifests.save(self._catalog, self._objects, topic_id, topic_segments)
            aliases = [
                Alias(str(segment.key), segment.uuid, source_keys[segment.uuid], evicted=False)
                for _, segment in topic_segments
            ]
            live_keys = self._uploads.add_aliases(aliases)
            self._report.archived += len(live_keys)
            for partition, segment in topic_segments:
                if segment.key in live_keys:
                    archived_ids.add(segment.uuid)
                    with self._report_errors(self._catalog.name_of(topic_id) or topic_id):
                        self._update_segment_sidecar(topic_id, partition, segment)
        return [entry for entry in segments if entry.segment.uuid not in archived_ids]

    def _prepare_segment(self, topic_id: str, partition: int, segment: Segment) -> _Upload:
        path = self._segment_path(topic_id, partition, segment)
        key = cold.segment_key(topic_id, partition, uuid.uuid4().hex)
        segment = replace(segment, key=key)
        lineage = self._catalog.partition(topic_id, partition).lineage
        _check_file(path, segment)
        sidecar = alias_manifests.bucket_sidecar(topic_id, partition, lineage, segment)
        return _Upload(
            key, segment.uuid, path, sidecar, partial(self._update_segment_sidecar, topic_id, partition, segment)
        )

    def _prepare_base_snapshot(self, snapshot: TableSnapshot) -> _Upload:
        snapshot = replace(snapshot, key=cold.segment_key(snapshot.topic_id, snapshot.partition, uuid.uuid4().hex))
        path = self._segment_path(snapshot.topic_id, snapshot.partition, snapshot.file)
        if file_crc(path) != (snapshot.length, snapshot.crc):
            raise segment_damage_error(
                path, 0, (snapshot.start, snapshot.end), "the base does not match the checksum in the catalog"
            )
        return _Upload(
            str(snapshot.key),
            snapshot.uuid,
            path,
            {"base": asdict(snapshot)},
            partial(sidecars.write_base_sidecar, path.parent, snapshot),
        )

    def _prepare_object(self, file: LocalObject) -> _Upload | None:
        if self._uploads.live_key(file.digest):
            return None
        objects = self._large_objects
        key = cold.object_key(file.digest, uuid.uuid4().hex)
        objects.open(file.digest).close()  # verifies it
        sidecar = self._object_sidecar(file._replace(key=key))
        write_sidecar = partial(layout.write_json, objects.sidecar(file.digest), sidecar)
        return _Upload(key, file.digest, objects.location(file.digest), sidecar, write_sidecar)

    def _archive(self, jobs: list[_ArchiveJob]) -> None:
        """Uploads a batch of files and then their sidecars, and marks the uploads as live in the catalog."""
        uploads: list[tuple[_ArchiveJob, _Upload]] = []
        for job in jobs:
            with self._report_errors(job.label):
                self._objects.check_size(job.size)  # here, so that the rest of the batch is uploaded
                if (upload := job.prepare()) is not None:
                    self._uploads.begin(upload.key, upload.subject, job.size)
                    uploads.append((job, upload))
        with self._report_errors("archive"):
            self._objects.put_many({upload.key: upload.path for _, upload in uploads})
            self._objects.put_many(
                {upload.key + cold.SIDECAR: _encode_with_time(upload.sidecar) for _, upload in uploads}
            )
            for job, upload in uploads:
                with self._report_errors(job.label):
                    # `finish` returns False if the file was dropped meanwhile. The next run then aborts the upload.
                    if self._uploads.finish(upload.key):
                        self._report.archived += 1
                        self._report.archived_bytes += job.size
                        upload.record_key()

    # Eviction

    def _segment_eviction(self, topic: TopicRow, partition: int, segment: Segment) -> _EvictionJob:
        return _EvictionJob(
            topic.name,
            segment.length,
            segment.uuid,
            packs.file_of(str(segment.key)),
            self._segment_path(topic.id, partition, segment),
            check=partial(check_object, self._objects, segment),
            record_key=partial(self._update_segment_sidecar, topic.id, partition, segment),
            on_evicted=partial(self._release_files, segment.uuid),  # a mapping would keep the disk space in use
        )

    def _object_eviction(self, file: LocalObject) -> _EvictionJob:
        path = self._large_objects.location(file.digest)

        def unmark_if_pushed_again() -> None:
            if filesystem.exists(path):  # it has just been pushed again
                self._uploads.set_evicted(file.digest, False)

        check = partial(check_archived, self._objects, str(file.key), file.digest)
        return _EvictionJob(
            "objects",
            file.length,
            file.digest,
            str(file.key),
            path,
            check,
            partial(self._update_object_sidecars, file),
            unmark_if_pushed_again,
        )

    def _evict(self, jobs: list[_EvictionJob]) -> None:
        """Removes the local files whose objects are intact."""
        unchecked_jobs = {job.object_key: job for job in jobs if job.object_key not in self._intact_keys}
        results = self._objects.map(_find_object_fault, list(unchecked_jobs.values()), lambda job: job.size)
        faults = dict(zip(unchecked_jobs, results, strict=True))
        self._intact_keys.update(key for key, fault in faults.items() if fault is None)
        for job in jobs:
            fault = faults.get(job.object_key)
            with self._report_errors(job.label):
                if fault is None:
                    job.record_key()
                    files.unlink(job.path)
                    files.sync_dir(job.path.parent)
                    self._uploads.set_evicted(job.subject, True)
                    self._report.evicted += 1
                    self._report.evicted_bytes += job.size
                    job.on_evicted()
                elif filesystem.exists(job.path):
                    self._uploads.retire(job.subject)
                    self._report.errors.append(
                        f"the archived copy of {job.path} is damaged or missing; the next run replaces it"
                    )
                else:
                    raise fault


def _check_file(path: Path, segment: Segment) -> None:
    if file_crc(path) != (segment.length, segment.crc):
        raise segment_damage_error(
            path, 0, (segment.base, segment.end), "the file does not match the checksum in the catalog"
        )


def _find_object_fault(job: _EvictionJob) -> Exception | None:
    try:
        job.check()
    except (DamagedSegment, FileNotFoundError) as error:
        return error
    return None


def _encode_with_time(sidecar: dict[str, Any]) -> bytes:
    return layout.to_json(sidecar | {"at": now_us()})
