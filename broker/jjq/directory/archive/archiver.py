"""The cold tier's part of a maintenance run: upload, eviction and the deletion of dead objects.

The caller holds the maintenance lock. No partition lock or transaction is held during a request, so pushes never wait
for the bucket. Each step is taken for a batch of files at once, and the process may die anywhere:

- Upload: check the file, add a pending row, put the object and its sidecar, make the row live, note the key locally.
- Eviction: read the object back and check it, note the key locally, remove the file, mark the row.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import MAX_OFFSET
from jjq.catalog.uploads import LocalObject
from jjq.config import TopicConfig
from jjq.directory import layout, sidecars
from jjq.directory import root as directory
from jjq.directory.archive import policy
from jjq.directory.archive.duplicates import archived_duplicates
from jjq.directory.archive.topic_files import TopicFiles
from jjq.directory.objects import ObjectFiles
from jjq.directory.outdated import newer_definition
from jjq.directory.plain_lengths import PlainLengths
from jjq.errors import DamagedSegment, JjqError, ObjectStoreUnavailable, StoreClosed, TopicDeleted
from jjq.format.sealed import file_crc
from jjq.format.stream import damaged
from jjq.model import DRAFT, Segment, TableSnapshot, TopicRow, segment_to_json
from jjq.reports import ProgressMeter
from jjq.storage.bucket import cold
from jjq.storage.bucket.large_objects import check_archived
from jjq.storage.bucket.reader import check_object
from jjq.storage.kept_files import copy_objects
from jjq.storage.upkeep import MaintenanceRun
from jjq.system import files

_SETTLE_US = 300_000_000  # how long background runs let small segments wait for compaction
_RECENT_US = 3_600_000_000  # thorough runs have seen the references to large objects that are older than this
_PHASE_S = 30.0  # limits each phase of a background run, so that a large backlog cannot starve other maintenance


class _Upload(NamedTuple):
    key: str
    subject: str
    path: Path
    sidecar: dict[str, Any]
    note: Callable[[], None]  # records the key locally
    check: Callable[[], None] = lambda: None  # verifies the file, if that is still to do
    duplicate: str | None = None  # the key of an object that the bucket can copy instead


class _Archiving(NamedTuple):
    label: str
    size: int
    prepare: Callable[[], _Upload | None]


class _Eviction(NamedTuple):
    label: str
    size: int
    subject: str
    path: Path
    check: Callable[[], None]  # reads the object back in another thread, so it must not use the catalog
    note: Callable[[], None]
    after: Callable[[], object]


Job = TypeVar("Job", _Archiving, _Eviction)


class Archiver:
    """Counts its work in `report`. `stop` is given in background runs; other runs finish everything that is due."""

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

    def run(self, now: int, grace_us: int | None, thorough: bool) -> None:
        """Does nothing without a cold store. The first failure is also saved for health reports."""
        settings = self._cold.settings()
        if settings is None:
            return
        self._objects = settings.objects()
        with directory.settings_lock(self._root):  # completes an interrupted `set_cold_store`
            directory.record_cold_store(self._root, self._catalog)
        errors = self._report.errors
        earlier = len(self._report.errors)
        try:
            if problem := self._cold.ownership_problem():
                errors.append(problem)
            else:
                self._run_as_owner(settings, now, self._cold.grace_us() if grace_us is None else grace_us, thorough)
        except ObjectStoreUnavailable as error:
            errors.append(str(error))
        self._cold.set_warning(next(iter(errors[earlier:]), None))

    def _run_as_owner(self, settings: cold.Settings, now: int, grace_us: int, thorough: bool) -> None:
        self._abort_interrupted()
        # Both are fixed before the topic files are saved, which must cover every schema and every deletion.
        uploads = self._uploads_due(now, thorough)
        dead_before = max(now, now_us()) - grace_us
        # A topic file says where the log starts, so a restore needs the base that ends there.
        self._run_phase("archive", [self._bases_due()], self._archive)
        topics = [topic for topic, _ in self._topics().values()]
        topic_files = TopicFiles(self._root, self._catalog, settings, topics)
        self._archived_topics = set(topic_files.saved)
        is_complete = self._archive_swapped([topic for topic in topics if topic.id in topic_files.incoming])
        topic_files.save(thorough=thorough, with_swaps=is_complete)
        if not is_complete or self._bases_due():
            dead_before = 0
        self._run_phase("archive", uploads, self._archive)
        self._run_phase("evict", [list(self._evictions_due(now))], self._evict)
        # Until a merged segment is uploaded, a restore needs its inputs, which died after its last append.
        for topic_id in self._topics() if self._uploads.dead(dead_before, 1) else ():
            if (appended_at := self._uploads.oldest_unarchived_merge(topic_id)) is not None:
                dead_before = min(dead_before, appended_at - 1)
        started = time.monotonic()
        while self._may_continue(started) and (deleted := self._cold.collect(dead_before, sidecars=True)):
            self._report.cold_deleted += deleted

    def _abort_interrupted(self) -> None:
        """Uploads hold the maintenance lock, so pending ones were interrupted. A draft's copies are dated ahead.

        An outdated catalog may list copies as pending that have since become the only files of a corrected topic.
        """
        drafts = (topic for topic in self._catalog.topics() if topic.name.startswith(DRAFT))
        if not any(newer_definition(self._root, self._catalog, draft.id) for draft in drafts):
            self._uploads.expire(now_us())

    def _archive_swapped(self, topics: Sequence[TopicRow]) -> bool:
        """Uploads the topics that have a new name, without waiting for merges. Returns whether they are complete."""
        ids = {topic.id for topic in topics}
        if not ids:
            return True
        objects = self._uploads.objects_of(ids)
        segments = [
            (topic, partition, segment)
            for topic in topics
            for partition in range(topic.partitions)
            for segment in self._uploads.local_segments(topic.id, partition)
            if segment.key is None and (segment.kind == "arrow" or segment.appended_at <= topic.named_at)
        ]
        by_digest = {stored.digest: stored for stored in objects}
        jobs = [self._object_job(stored) for stored in by_digest.values()]
        self._run_phase("archive", [jobs], self._archive)
        for topic in topics:  # one at a time, so that a file which they share is uploaded once
            sealed = [
                (partition, segment)
                for owner, partition, segment in segments
                if owner is topic and segment.kind == "arrow"
            ]
            self._run_phase("archive", [self._segment_jobs(topic, sealed, may_copy=True)], self._archive)
        if not all(self._uploads.live(segment.uuid) for _, _, segment in segments):
            return False
        for stored in objects:
            if not self._uploads.live(stored.digest) or stored.topic_id not in self._noted_topics(stored):
                return False
        if any(base.key is None and base.topic_id in ids for base in self._catalog.snapshots.bases()):
            return False
        return ids <= self._topics().keys()  # a topic that was deleted meanwhile only seems complete

    def _may_continue(self, started: float) -> bool:
        return self._stop is None or not (self._stop.is_set() or time.monotonic() - started > _PHASE_S)

    def _run_phase(self, phase: str, groups: Sequence[Sequence[Job]], run: Callable[[list[Job]], None]) -> None:
        """Passes the jobs to `run` in batches, within which requests overlap. No batch spans two groups."""
        meter = ProgressMeter(self._progress, phase, sum(job.size for group in groups for job in group))
        started = time.monotonic()
        for batch in (batch for group in groups for batch in policy.batches(group, lambda job: job.size)):
            if not self._may_continue(started):
                return
            run(batch)
            meter.advance(sum(job.size for job in batch))

    @contextlib.contextmanager
    def _reporting(self, label: str) -> Iterator[None]:
        """A failure of the bucket ends the run. A failure of one file does not."""
        try:
            with contextlib.suppress(TopicDeleted):
                yield
        except (ObjectStoreUnavailable, StoreClosed):
            raise
        except (JjqError, OSError) as error:
            self._report.errors.append(f"{label}: {error}")

    # Planning

    def _topics(self) -> dict[str, tuple[TopicRow, TopicConfig]]:
        """Nothing can bring back a retired topic, so it is not archived."""
        retired = {row[0] for row in self._catalog.driver.rows("retired_topics", count=MAX_OFFSET)}
        configured = (
            (row, TopicConfig.from_dict(row.config)) for row in self._catalog.topics() if row.id not in retired
        )
        return {topic.id: (topic, config) for topic, config in configured if not config.ephemeral}

    def _uploads_due(self, now: int, thorough: bool) -> list[list[_Archiving]]:
        topics = self._topics()
        settled = None if self._stop is None else now - _SETTLE_US
        local = {each.digest: each for each in self._uploads.local_objects() if each.topic_id in topics}
        objects = [
            self._object_job(each)
            for each in local.values()
            if each.key is None or thorough or each.appended_at > now - _RECENT_US
        ]
        segments = []
        for topic, config in topics.values():
            due = [
                (partition, segment)
                for partition in range(topic.partitions)
                for segment in policy.to_upload(self._uploads.local_segments(topic.id, partition), config, settled)
            ]
            segments += self._segment_jobs(topic, due, may_copy=topic.name.startswith(DRAFT))
        return [objects, segments]  # in this order, so that a restore finds the large objects of its records

    def _object_job(self, file: LocalObject) -> _Archiving:
        if file.key is None:
            return _Archiving("objects", file.length, partial(self._prepare_object, file))
        return _Archiving("objects", 0, partial(self._note_object, file))

    def _segment_jobs(self, topic: TopicRow, due: Sequence[tuple[int, Segment]], *, may_copy: bool) -> list[_Archiving]:
        """Only a first upload may be a copy. A later one replaces a damaged object, whose duplicates may be damaged too."""
        found = archived_duplicates(self._catalog, self._objects, topic.id, [segment for _, segment in due if may_copy])
        prepare = partial(self._prepare_segment, topic.id)
        return [
            _Archiving(topic.name, segment.length, partial(prepare, p, segment, found.get(segment.uuid, ())))
            for p, segment in due
        ]

    def _bases_due(self) -> list[_Archiving]:
        bases = (each for each in self._catalog.snapshots.bases() if each.key is None)
        return [
            _Archiving(
                self._catalog.name_of(each.topic_id) or each.topic_id, each.length, partial(self._prepare_base, each)
            )
            for each in bases
        ]

    def _evictions_due(self, now: int) -> Iterator[_Eviction]:
        by_topic: dict[str, list[LocalObject]] = {}
        for each in (local := self._uploads.local_objects()):
            by_topic.setdefault(each.topic_id, []).append(each)
        released: set[LocalObject] = set()
        lengths = PlainLengths(self._root, self._catalog.driver)
        for topic, config in self._topics().values():
            if not policy.evicts(config):
                continue
            released.update(policy.to_evict(by_topic.get(topic.id, []), config, now))
            for partition in range(topic.partitions):
                for segment in policy.to_evict(self._uploads.local_segments(topic.id, partition), config, now):
                    lengths.save_before_eviction(topic.id, partition, segment)
                    yield self._segment_eviction(topic, partition, segment)
        retained = {each.digest for each in local if each not in released}  # by any topic
        for each in {each.digest: each for each in local if each.digest not in retained}.values():
            yield self._object_eviction(each)

    # Metadata for restore and repair

    def _note_segment(self, topic_id: str, partition: int, segment: Segment) -> None:
        """Adds the key to the local sidecar, from which repair rebuilds a lost catalog."""
        path = self._path(topic_id, partition, segment).with_suffix(layout.NOTE)
        known = sidecars.read_sidecar(layout.read_json(path))
        if known is None or known.segment != segment:
            outputs, replaces = ([segment], []) if known is None else (known.outputs, known.replaces)
            sidecars.write_sidecar(path, topic_id, partition, segment, outputs, replaces)

    def _noted_topics(self, file: LocalObject) -> set[str]:
        return set((layout.read_json(self._large_objects.sidecar(file.digest)) or {}).get("topics", ()))

    def _object_sidecar(self, file: LocalObject) -> dict[str, Any]:
        """A topic stays listed for as long as a restore could bring it back."""
        topics = sorted(
            {*self._catalog.objects.topic_ids(file.digest), *self._noted_topics(file) & self._archived_topics}
        )
        return {"object": file.digest, "key": file.key, "bytes": file.length, "topics": topics}

    def _note_object(self, file: LocalObject) -> None:
        """Updates both sidecars of a large object, since more topics may have come to refer to it."""
        path = self._large_objects.sidecar(file.digest)
        body = self._object_sidecar(file)
        if layout.read_json(path) != body:
            self._objects.put(f"{file.key}{cold.SIDECAR}", stamped(body))
            layout.write_json(path, body)

    # Upload

    def _path(self, topic_id: str, partition: int, segment: Segment) -> Path:
        return self._root / layout.partition_key(topic_id, partition) / layout.data_name(segment)

    def _prepare_segment(
        self, topic_id: str, partition: int, segment: Segment, duplicates: Sequence[str]
    ) -> _Upload | None:
        if self._uploads.live(segment.uuid):  # it went first, as part of a swap
            return None
        path = self._path(topic_id, partition, segment)
        key = cold.segment_key(topic_id, partition, uuid.uuid4().hex)
        segment = replace(segment, key=key)
        sidecar = bucket_sidecar(self._catalog, topic_id, partition, segment)
        upload = _Upload(key, segment.uuid, path, sidecar, partial(self._note_segment, topic_id, partition, segment))
        if duplicates:
            return upload._replace(check=partial(_check_file, path, segment), duplicate=duplicates[0])
        _check_file(path, segment)
        return upload

    def _prepare_base(self, base: TableSnapshot) -> _Upload:
        base = replace(base, key=cold.segment_key(base.topic_id, base.partition, uuid.uuid4().hex))
        path = self._path(base.topic_id, base.partition, base.file)
        if file_crc(path) != (base.length, base.crc):
            raise damaged(path, 0, (base.start, base.end), "the base does not match the checksum in the catalog")
        return _Upload(
            str(base.key), base.uuid, path, {"base": asdict(base)}, partial(sidecars.write_base, path.parent, base)
        )

    def _prepare_object(self, file: LocalObject) -> _Upload | None:
        if self._uploads.live(file.digest):
            return None
        objects = self._large_objects
        key = cold.object_key(file.digest, uuid.uuid4().hex)
        objects.open(file.digest).close()  # verifies it
        sidecar = self._object_sidecar(file._replace(key=key))
        note = partial(layout.write_json, objects.sidecar(file.digest), sidecar)
        return _Upload(key, file.digest, objects.location(file.digest), sidecar, note)

    def _archive(self, jobs: list[_Archiving]) -> None:
        begun: list[tuple[_Archiving, _Upload]] = []
        for job in jobs:
            with self._reporting(job.label):
                if (upload := job.prepare()) is not None:
                    self._uploads.begin(upload.key, upload.subject, job.size)
                    begun.append((job, upload))
        with self._reporting("archive"):
            begun = self._transfer(begun)
            self._objects.put_many({each.key + cold.SIDECAR: stamped(each.sidecar) for _, each in begun})
            for job, upload in begun:
                with self._reporting(job.label):
                    if self._uploads.finish(upload.key):  # otherwise it was dropped, and the next run aborts the upload
                        self._report.archived += 1
                        self._report.archived_bytes += job.size
                        upload.note()

    def _transfer(self, begun: list[tuple[_Archiving, _Upload]]) -> list[tuple[_Archiving, _Upload]]:
        """Copies objects on the server where possible, and uploads the other files. Returns those that arrived."""
        sources = {upload.key: upload.duplicate for _, upload in begun if upload.duplicate}
        copied = self._objects.sizes(sources.keys() - copy_objects(self._objects, sources)) if sources else {}
        done = []
        paths = {}
        for job, upload in begun:
            with self._reporting(job.label):
                if copied.get(upload.key) != job.size:
                    upload.check()
                    paths[upload.key] = upload.path
                done.append((job, upload))
        self._objects.put_many(paths)
        return done

    # Eviction

    def _segment_eviction(self, topic: TopicRow, partition: int, segment: Segment) -> _Eviction:
        return _Eviction(
            topic.name,
            segment.length,
            segment.uuid,
            self._path(topic.id, partition, segment),
            check=partial(check_object, self._objects, segment),
            note=partial(self._note_segment, topic.id, partition, segment),
            after=partial(self._release_files, segment.uuid),  # a mapping would keep the disk space in use
        )

    def _object_eviction(self, file: LocalObject) -> _Eviction:
        path = self._large_objects.location(file.digest)

        def after() -> None:
            if path.exists():  # it has just been pushed again
                self._uploads.set_evicted(file.digest, False)

        check = partial(check_archived, self._objects, str(file.key), file.digest)
        return _Eviction("objects", file.length, file.digest, path, check, partial(self._note_object, file), after)

    def _evict(self, jobs: list[_Eviction]) -> None:
        """Removes the local files whose objects are intact."""
        for job, fault in zip(jobs, list(self._objects.map(_fault, jobs, lambda job: job.size)), strict=True):
            with self._reporting(job.label):
                if fault is None:
                    job.note()
                    files.unlink(job.path)
                    files.sync_dir(job.path.parent)
                    self._uploads.set_evicted(job.subject, True)
                    self._report.evicted += 1
                    self._report.evicted_bytes += job.size
                    job.after()
                elif job.path.exists():
                    self._uploads.retire(job.subject)
                    self._report.errors.append(
                        f"the archived copy of {job.path} is damaged or missing; the next run replaces it"
                    )
                else:
                    raise fault


def _check_file(path: Path, segment: Segment) -> None:
    if file_crc(path) != (segment.length, segment.crc):
        raise damaged(path, 0, (segment.base, segment.end), "the file does not match the checksum in the catalog")


def _fault(job: _Eviction) -> Exception | None:
    try:
        job.check()
    except (DamagedSegment, FileNotFoundError) as error:
        return error
    return None


def bucket_sidecar(catalog: Catalog, topic_id: str, partition: int, segment: Segment) -> dict[str, Any]:
    """Describes an archived segment for a restore. Upload it as `stamped`."""
    lineage = catalog.partition(topic_id, partition).lineage
    return {"topic": topic_id, "partition": partition, "lineage": lineage, "segment": segment_to_json(segment)}


def stamped(sidecar: dict[str, Any]) -> bytes:
    return layout.to_json(sidecar | {"at": now_us()})
