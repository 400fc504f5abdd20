"""Rebuilds the catalog from topic files, commit manifests, compaction sidecars and stream files.

Each file yields a candidate for a range of offsets, and a partition is the chain of candidates from its start.
Candidates overlap after a compaction, or when a process died between a commit's manifest and its transaction.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.catalog.versions import REPAIR_LINEAGES
from jjq.columns.evolution import extends_schema, merge_schemas
from jjq.columns.provisional import adopt_replacements
from jjq.columns.schema import RAW_SCHEMA, physical_schema_of
from jjq.config import MAX_PARTITIONS, TopicConfig
from jjq.directory import layout, sidecars, topic_file
from jjq.directory.log.salvage import DamagedFile
from jjq.directory.repair.bases import find_base_snapshot, restore_base_snapshot
from jjq.directory.repair.candidates import (
    Candidate,
    RecoveredTopic,
    build_chain,
    index_candidate,
    lost_candidate,
    schema_of,
    schema_version,
    stream_candidate,
)
from jjq.directory.repair.catalog_rows import (
    KnownBatch,
    RebuiltPartition,
    restore_garbage,
    restore_topic,
    restore_writer,
    writer_batches,
)
from jjq.directory.repair.consumers import restore_consumers
from jjq.directory.repair.names import assign_names
from jjq.directory.repair.offset_claims import OffsetClaims, PartitionId
from jjq.directory.repair.writer_targets import RebuiltTable, flag_changed_target
from jjq.errors import SchemaMismatch
from jjq.format.codec import NO_TS, stream_head
from jjq.format.sealed import file_crc
from jjq.history.epochs import epoch_s
from jjq.history.stored_config import StoredConfig
from jjq.model import DRAFT_PREFIX, Segment, TableSnapshot, TopicRow, WriterInfo, is_hidden
from jjq.reports import LostRange, RepairReport
from jjq.scans.history import emptied_at
from jjq.storage.reader import LOST
from jjq.system import files

# Skips the lineages that the lost catalog may have started, one per reboot, since the topic file was written.
LINEAGE_STEP = REPAIR_LINEAGES


class CatalogRebuild:
    """Fills a new catalog. It modifies no data or metadata file."""

    def __init__(
        self,
        root: Path,
        older_catalogs: Sequence[Catalog],
        trusted_catalogs: Sequence[Catalog],
        report: RepairReport,
        boot_id: str,
        *,
        is_restore: bool,
    ) -> None:
        self._root = root
        self._older_catalogs = older_catalogs  # readable older catalogs, newest first
        self._trusted_catalogs = trusted_catalogs  # those recent enough to prove that a missing file was lost
        self._report = report
        self._boot_id = boot_id
        self._is_restore = is_restore
        self._topics: dict[str, RecoveredTopic] = {}
        self._candidates: dict[PartitionId, list[Candidate]] = {}
        self._garbage: list[str] = []
        self._deleted_topics: list[TopicRow] = []
        self._base_snapshots: list[TableSnapshot] = []
        self._appended_at: dict[str, int] = {}  # by topic ID

    def fill_catalog(self, catalog: Catalog) -> None:
        """Fills a new, empty catalog."""
        self._find_topics()
        for topic in self._topics.values():
            for partition in range(topic.row.partitions):
                self._find_candidates(topic, partition)
        manifests = self._accept_manifests()
        for topic in self._topics.values():
            partitions = [self._rebuild_partition(topic, partition) for partition in range(topic.row.partitions)]
            restore_topic(catalog, topic.row, topic.schemas, partitions)
        for snapshot in self._base_snapshots:
            restore_base_snapshot(catalog, snapshot)
        self._restore_writers(catalog, manifests)
        self._restore_consumers(catalog)
        restore_garbage(catalog, self._garbage, self._deleted_topics, now_us())

    # Topics

    def _find_topics(self) -> None:
        """Recovers the topics that have a directory, and those that a trusted catalog lists without one."""
        for directory in layout.topic_directories(self._root):
            file = topic_file.read(self._root, directory.name)
            if file is not None and file.deleted:
                self._garbage.append(layout.topic_key(directory.name))
                self._deleted_topics.append(file.row)
            elif topic := self._recover_topic(directory, file):
                self._topics[topic.row.id] = topic
        for catalog in self._trusted_catalogs:
            for row in catalog.topics():
                directory = self._root / layout.topic_key(row.id)
                is_missing = row.id not in self._topics and not filesystem.is_dir(directory)
                if is_missing and (topic := self._recover_topic(directory, None)):
                    self._report.notes.append(f"the directory of topic {row.name!r} was missing: {directory}")
                    self._topics[topic.row.id] = topic
        self._report.notes += assign_names(self._topics.values(), self._has_records)

    def _has_records(self, topic: RecoveredTopic) -> bool:
        return any(layout.data_files(self._root / layout.topic_key(topic.row.id)))

    def _recover_topic(self, directory: Path, file: topic_file.TopicFile | None) -> RecoveredTopic | None:
        """Recovers a topic's metadata from its topic file, older catalogs or, failing those, its data files."""
        topic = (
            None if file is None else RecoveredTopic(file.row, dict(file.schemas), file.offset_ranges, file.lineages)
        )
        partitions = layout.partition_directories(directory)
        # A recently added partition may appear only in the newest source, or only as a directory with segments.
        partition_count = max((int(path.name) + 1 for path in partitions if _has_segments(path)), default=1)
        for catalog in self._older_catalogs:
            row = catalog.topic_by_id(directory.name)
            if row is None:
                continue
            partition_count = max(partition_count, row.partitions)
            if topic is None:
                topic = RecoveredTopic(row, catalog.schemas(row.id))
                for old_row in catalog.partitions(row.id):
                    topic.offset_ranges[old_row.partition] = (old_row.start_offset, old_row.end_offset)
            elif (row.schema_version, row.named_at) > (topic.row.schema_version, topic.row.named_at):
                topic.row = row
            topic.schemas = catalog.schemas(row.id) | topic.schemas
            for partition in range(row.partitions):
                lineages = topic.lineages.setdefault(partition, [])
                lineages += [lineage for lineage in catalog.lineages(row.id, partition, -1) if lineage not in lineages]
        if topic is None and partitions:
            count = max(int(path.name) for path in partitions) + 1
            config = StoredConfig.of(TopicConfig())
            name = f"recovered-{directory.name[:8]}"
            topic = RecoveredTopic(
                TopicRow(directory.name, name, count, config, 0, now_us(), None), {}, has_inferred_schemas=True
            )
            self._report.notes.append(f"the name of topic {directory.name} is unknown; it is now {name}")
        if topic is not None:
            topic.row = replace(topic.row, partitions=max(partition_count, topic.row.partitions))
            self._learn_schemas(topic, partitions)
        return topic

    def _learn_schemas(self, topic: RecoveredTopic, partitions: Sequence[Path]) -> None:
        """Adds schemas found only in data files, as when a process died before it updated the topic file."""
        if topic.schemas and topic.row.schema is None:
            return  # a topic without a schema cannot gain columns, so any other header is damaged
        heads = {stream_head(physical_schema_of(schema)) for schema in topic.schemas.values()}
        schema_counts: Counter[pa.Schema] = Counter()
        staged_counts: Counter[pa.Schema] = Counter()
        for directory in partitions:
            for path in layout.segment_files(directory):
                if path.suffix not in (layout.STREAM, layout.SEALED):
                    continue
                schema = schema_of(path)
                if schema is not None and stream_head(physical_schema_of(schema)) not in heads:
                    (staged_counts if _has_staging_marker(path) else schema_counts)[schema] += 1
        if not topic.schemas and not schema_counts:
            schema_counts = staged_counts
        # Schemas only grow, so ignore a header that is neither an earlier nor a later form of the known schema: it may
        # be damaged.
        known_schema = (
            topic.row.schema
            if topic.schemas
            else max(schema_counts, key=lambda schema: schema_counts[schema], default=None)
        )
        for schema in sorted(schema_counts, key=len):
            is_newer = _is_later_schema(schema, known_schema) and schema != known_schema
            if is_newer or (topic.has_inferred_schemas and _is_later_schema(known_schema, schema)):
                _add_schema(topic, schema)
        if not topic.schemas:
            topic.schemas[1] = None
            topic.row = replace(topic.row, schema_version=1, schema=None)

    # Candidates

    def _find_candidates(self, topic: RecoveredTopic, partition: int) -> None:
        """Collects the segments that may belong to a partition, from its files and then from older catalogs."""
        partition_id = (topic.row.id, partition)
        candidates = self._candidates[partition_id] = []
        directory = self._directory(partition_id)
        for path in layout.segment_files(directory):
            candidate = None
            if path.suffix == layout.JSON and (sidecar := sidecars.read_sidecar(layout.read_json(path))):
                segment = self._with_known_schema(topic, directory, sidecar.segment)
                candidate = Candidate(
                    segment,
                    "sidecar",
                    segment.key is not None or is_intact(directory, segment),
                    replaces=tuple(sidecar.replaces),
                )
            elif path.suffix == layout.STREAM:
                candidate = stream_candidate(directory, path.stem, topic, partition)
            elif path.suffix == layout.INDEX and not filesystem.exists(path.with_suffix(layout.STREAM)):
                candidate = index_candidate(path, topic)
            if candidate is not None:
                candidates.append(candidate)
        known_ids = {candidate.segment.uuid for candidate in candidates}
        for catalog in self._older_catalogs:
            for segment in catalog.segments(*partition_id)[1] if _has_partition(catalog, partition_id) else ():
                if segment.uuid not in known_ids and segment.kind != LOST:
                    known_ids.add(segment.uuid)
                    segment = self._with_known_schema(topic, directory, segment)
                    candidates.append(Candidate(segment, "catalog", self._exists(directory, segment)))

    def _with_known_schema(self, topic: RecoveredTopic, directory: Path, segment: Segment) -> Segment:
        """Gives a sealed segment a schema version that exists, inferring it from the file if necessary."""
        path = directory / (segment.uuid + layout.SEALED)
        # A commit that changed the schema may have died before its version numbers reached the topic file.
        schema = None if topic.row.schema is None else schema_of(path)
        if (
            schema is not None
            and not _same_header(schema, topic.schemas.get(segment.schema_version))
            and is_intact(directory, segment)
        ):
            if not any(_same_header(schema, known_schema) for known_schema in topic.schemas.values()):
                _add_schema(topic, schema)
        elif not topic.has_inferred_schemas and segment.schema_version in topic.schemas:
            return segment
        version = schema_version(DamagedFile(path), topic.schemas, sealed=True) if filesystem.exists(path) else None
        return replace(segment, schema_version=topic.row.schema_version if version is None else version)

    def _exists(self, directory: Path, segment: Segment) -> bool:
        try:
            return segment.key is not None or (directory / layout.data_name(segment)).stat().st_size >= segment.length
        except FileNotFoundError:
            return False

    def _directory(self, partition_id: PartitionId) -> Path:
        return self._root / layout.partition_key(*partition_id)

    # Commits

    def _accept_manifests(self) -> list[sidecars.Manifest]:
        """Returns the commits that succeeded or may have, oldest first, and adds their files as candidates."""
        claims = OffsetClaims()
        for partition_id, candidates in self._candidates.items():
            for candidate in candidates:
                if candidate.source == "stream":
                    claims.add_stream(partition_id, candidate.segment.base)
        possible_commits = []
        # Of two overlapping commits the earlier one failed, or else the later one would have started at its end.
        manifests = [manifest for path, manifest in sidecars.manifests(self._root) if path.suffix == layout.JSON]
        for manifest in sorted(manifests, key=lambda manifest: manifest.committed_at, reverse=True):
            linked_files = self._linked_files(manifest)
            if not claims.conflicts(linked_files):
                claims.add_commit(linked_files)
                possible_commits.append(manifest)
        accepted_commits: list[sidecars.Manifest] = []
        later_batches: set[tuple[str, int]] = set()
        for manifest in possible_commits:
            batch = None if manifest.writer is None else manifest.writer[:2]
            # If a writer committed the same batch again later, this attempt is assumed to have failed. If it provably
            # succeeded, the writer must have been reset in between.
            if self._has_succeeded(manifest, claims) or (batch not in later_batches and self._is_complete(manifest)):
                accepted_commits.append(manifest)
                if batch is not None:
                    later_batches.add(batch)
        accepted_commits.reverse()
        archived_ids = {
            candidate.segment.uuid
            for candidates in self._candidates.values()
            for candidate in candidates
            if candidate.segment.key
        }
        for manifest in accepted_commits:
            for file in self._linked_files(manifest):
                # Keep an archived segment's existing candidate, because the manifest lacks its key in the bucket.
                if file.segment.uuid in archived_ids:
                    continue
                partition_id = (file.topic_id, file.partition)
                is_clean = self._exists(self._directory(partition_id), file.segment)
                self._candidates[partition_id] = [
                    candidate
                    for candidate in self._candidates[partition_id]
                    if candidate.segment.uuid != file.segment.uuid
                ]
                segment = self._with_known_schema(
                    self._topics[partition_id[0]], self._directory(partition_id), file.segment
                )
                self._candidates[partition_id].append(Candidate(segment, "manifest", is_clean))
        return accepted_commits

    def _linked_files(self, manifest: sidecars.Manifest) -> list[sidecars.CommittedSegment]:
        """Returns a commit's staged files in existing topics, without the active files that it closed."""
        return [
            file
            for file in manifest.segments
            if file.segment.kind == "arrow" and (file.topic_id, file.partition) in self._candidates
        ]

    def _has_succeeded(self, manifest: sidecars.Manifest, claims: OffsetClaims) -> bool:
        """Whether later records, a compaction of its files or an older catalog prove that a commit succeeded."""
        for file in self._linked_files(manifest):
            partition_id = (file.topic_id, file.partition)
            segment = file.segment
            if segment.end <= self._start_offset(partition_id) or claims.has_commit_from(partition_id, segment.end):
                return True
            for candidate in self._candidates[partition_id]:
                is_later = candidate.segment.base >= segment.end or segment.uuid in candidate.replaces
                if is_later or candidate.segment.uuid == segment.uuid:
                    return True
        return False

    def _is_complete(self, manifest: sidecars.Manifest) -> bool:
        return all(
            self._exists(self._directory((file.topic_id, file.partition)), file.segment)
            for file in self._linked_files(manifest)
        )

    def _start_offset(self, partition_id: PartitionId) -> int:
        offset_range = self._topics[partition_id[0]].offset_ranges.get(partition_id[1])
        return 0 if offset_range is None else offset_range[0]

    # Partitions

    def _rebuild_partition(self, topic: RecoveredTopic, partition: int) -> RebuiltPartition:
        """Builds a partition's catalog row, segments and lineages from its candidate files, and reports its losses.

        A new lineage starts at the recovered end, because any offsets that were lost beyond it will be reused.
        """
        partition_id = (topic.row.id, partition)
        directory = self._directory(partition_id)
        files.make_dirs(directory)
        candidates = self._candidates[partition_id]
        offset_range = topic.offset_ranges.get(partition)
        if offset_range is None:
            # The start offset is unknown, so missing leading segments may simply have expired.
            start = min(
                (candidate.segment.base for candidate in candidates if self._exists(directory, candidate.segment)),
                default=0,
            )
            if start:
                self._report.notes.append(
                    f"the start of partition {partition} of topic {topic.row.name!r} is unknown; it is now {start}"
                )
        else:
            start = offset_range[0]
        has_start = any(
            candidate.segment.base == start and self._exists(directory, candidate.segment) for candidate in candidates
        )
        snapshot = find_base_snapshot(directory, topic, partition, self._older_catalogs, start, exact=has_start)
        if snapshot is not None:
            self._base_snapshots.append(snapshot)
            start = snapshot.end
        elif topic.row.has_bases and start > emptied_at(topic.row, partition) and not _is_copy(topic.row):
            self._report.gone.append(
                f"partition {partition} of topic {topic.row.name!r} has no base; the rows set before offset {start} are lost"
            )
        chain = build_chain(candidates, start, lambda candidate: self._exists(directory, candidate.segment))
        self._record_last_append(topic, chain, snapshot)
        end = chain[-1].segment.end if chain else start
        if offset_range is not None and offset_range[1] > end:
            chain.append(lost_candidate(end, offset_range[1]))
            end = offset_range[1]
        active = None
        if chain and chain[-1].is_open:
            active = chain.pop()
            end = active.segment.base
        self._report.lost += [
            LostRange(topic.row.name, partition, candidate.segment.base, candidate.segment.end, "")
            for candidate in chain
            if candidate.segment.kind == LOST
        ]
        segments = self._build_segment_rows(chain, topic.row.schema_version)
        self._mark_garbage(partition_id, candidates, chain, start)
        self._report_missing_active(topic, partition, end if active is None else active.segment.end)
        prefix_max_ts = max(
            segments[-1].prefix_max_ts if segments else NO_TS, NO_TS if active is None else active.floor_ts
        )
        lineages = sorted(topic.lineages.get(partition, []))
        last_lineage = max((number for number, _ in lineages), default=0)
        new_lineage = last_lineage + LINEAGE_STEP
        if self._is_restore:  # use the clock, so that separate restores from one bucket get different lineages
            new_lineage = max(epoch_s(topic.row.created_at, last_lineage), now_us() // 1_000_000)
        lineages.append((new_lineage, end if active is None else active.segment.end))
        row = PartitionRow(
            topic.row.id,
            partition,
            start,
            end,
            None if active is None else active.segment.uuid,
            topic.row.schema_version if active is None else active.segment.schema_version,
            new_lineage,
            # An empty boot ID makes the first user of the active file run a full recovery.
            self._boot_id if active is None else "",
            prefix_max_ts,
        )
        return RebuiltPartition(row, segments, lineages)

    def _report_missing_active(self, topic: RecoveredTopic, partition: int, end: int) -> None:
        """Reports an active file that is missing along with its index, so that the size of the loss is unknown.

        If the partition's `end` is past that file's base, the file was replaced or its loss is already reported.
        """
        partition_id = (topic.row.id, partition)
        seen_ids = set()
        for catalog in self._older_catalogs:
            row = catalog.partition(*partition_id) if _has_partition(catalog, partition_id) else None
            if row is None or (file_id := row.active) is None or file_id in seen_ids:
                continue
            seen_ids.add(file_id)
            file_exists = any(
                filesystem.exists(self._directory(partition_id) / name) for name in layout.file_names(file_id, "arrows")
            )
            if not file_exists and not self._was_salvaged(partition_id, file_id):
                is_lost = catalog in self._trusted_catalogs and end <= row.end_offset
                (self._report.gone if is_lost else self._report.notes).append(
                    f"{file_id}{layout.STREAM} of partition {partition} of topic {topic.row.name!r} is missing; "
                    f"any of its records that were not compacted are lost"
                )

    def _was_salvaged(self, partition_id: PartitionId, file_id: str) -> bool:
        """Whether an earlier repair salvaged this file and reported its losses."""
        return any(
            filesystem.entries(
                self._root, f"{layout.QUARANTINE}/*/{layout.partition_key(*partition_id)}/{file_id}{layout.STREAM}"
            )
        )

    def _record_last_append(
        self, topic: RecoveredTopic, chain: Sequence[Candidate], base_snapshot: TableSnapshot | None
    ) -> None:
        times = [candidate.segment.appended_at for candidate in chain]
        if not chain and base_snapshot is not None:
            times.append(base_snapshot.created_at)
        self._appended_at[topic.row.id] = max([self._appended_at.get(topic.row.id, 0), *times])

    def _build_segment_rows(self, chain: Sequence[Candidate], version: int) -> list[Segment]:
        """Returns the chain's segments with running maximum timestamps. Lost ranges get the schema `version`."""
        rows: list[Segment] = []
        for candidate in chain:
            last_row = rows[-1] if rows else None
            segment = candidate.segment
            if segment.kind == LOST:
                segment = replace(segment, appended_at=last_row.appended_at if last_row else 0, schema_version=version)
            prefix_max_ts = max(segment.prefix_max_ts, segment.max_ts, last_row.prefix_max_ts if last_row else NO_TS)
            rows.append(replace(segment, prefix_max_ts=prefix_max_ts))
        return rows

    def _mark_garbage(
        self, partition_id: PartitionId, candidates: Sequence[Candidate], chain: Sequence[Candidate], start: int
    ) -> None:
        """Marks replaced and expired files as garbage. Other unused files remain unknown."""
        used_ids = {candidate.segment.uuid for candidate in chain}
        replaced_ids = {*candidate.replaces for candidate in chain}
        # A replaced file may itself have replaced files that still exist.
        while more_ids := {*file.replaces for file in candidates if file.segment.uuid in replaced_ids} - replaced_ids:
            replaced_ids |= more_ids
        expired_ids = {candidate.segment.uuid for candidate in candidates if candidate.segment.end <= start}
        obsolete_ids = replaced_ids | expired_ids
        keys = [
            f"{layout.partition_key(*partition_id)}/{uuid}{suffix}"
            for uuid in sorted(obsolete_ids - used_ids)
            for suffix in layout.SUFFIXES
        ]
        self._garbage += [key for key in keys if filesystem.exists(self._root / key)]

    # Writers and subscribers

    def _restore_writers(self, catalog: Catalog, manifests: Sequence[sidecars.Manifest]) -> None:
        """Restores the exactly-once writers and their batches from older catalogs, and then from later manifests."""
        writers: dict[str, WriterInfo] = {}
        batches: dict[str, dict[int, KnownBatch]] = {}
        for older_catalog in reversed(self._older_catalogs):
            for writer in older_catalog.writers():
                writers[writer.id] = writer
                batches[writer.id] = writer_batches(older_catalog, writer.id)
        for manifest in manifests:
            if manifest.writer is None:
                continue
            writer_id, batch, query = manifest.writer
            known_writer = writers.get(writer_id)
            if known_writer is not None and manifest.committed_at <= known_writer.updated_at:
                continue
            if known_writer is None or batch < known_writer.last_batch:  # a new writer, or one that was reset
                batches[writer_id] = {}
            writers[writer_id] = WriterInfo(writer_id, query, batch, manifest.committed_at)
            batches[writer_id][batch] = KnownBatch(manifest.positions, manifest.topic_ids, manifest.run_id)
        tables = {
            topic.row.table_id: RebuiltTable(topic.row, self._appended_at[topic.row.id])
            for topic in self._topics.values()
            if not is_hidden(topic.row.name)
        }
        for writer in writers.values():
            last_batch = batches[writer.id].get(writer.last_batch)
            if last_batch is not None:
                batches[writer.id][writer.last_batch] = flag_changed_target(last_batch, writer.updated_at, tables)
            restore_writer(catalog, writer, batches[writer.id])

    def _restore_consumers(self, catalog: Catalog) -> None:
        """Copies views and consumers from the newest of the older catalogs."""
        for older_catalog in self._older_catalogs[:1]:
            for key, definition in older_catalog.driver.rows("view_entries"):
                if catalog.topic(key.partition(" ")[2]) is None:  # a topic may have taken the name since
                    catalog.set_meta(key, definition)
            self._report.notes += restore_consumers(older_catalog, catalog)


def _has_staging_marker(path: Path) -> bool:
    """Whether a file may never have been committed. Its schema counts only if a manifest names it."""
    return "staged" in (layout.read_json(path.with_suffix(layout.JSON)) or ())


def _is_later_schema(new_schema: pa.Schema, old_schema: pa.Schema) -> bool:
    return extends_schema(new_schema, adopt_replacements(old_schema, new_schema))


def _same_header(schema: pa.Schema, other_schema: pa.Schema | None) -> bool:
    return stream_head(physical_schema_of(schema)) == stream_head(physical_schema_of(other_schema))


def _add_schema(topic: RecoveredTopic, schema: pa.Schema) -> None:
    """Adds a data file's schema to a topic as a new schema version.

    If that schema does not cover the topic's current one, their merged schema is added as a further version.
    """
    try:
        merged_schema = (
            schema if topic.row.schema is None else merge_schemas(adopt_replacements(topic.row.schema, schema), schema)
        )
    except SchemaMismatch:  # a damaged header
        return
    for new_schema in [schema] if merged_schema == schema else [schema, merged_schema]:
        version = max(topic.schemas, default=0) + 1
        topic.schemas[version] = None if new_schema == RAW_SCHEMA and topic.has_inferred_schemas else new_schema
        topic.row = replace(topic.row, schema_version=version, schema=topic.schemas[version])


def is_intact(directory: Path, segment: Segment) -> bool:
    """Whether a sealed file exists and matches its row's length and checksum."""
    path = directory / layout.data_name(segment)
    return filesystem.exists(path) and file_crc(path) == (segment.length, segment.crc)


def _has_partition(catalog: Catalog, partition_id: PartitionId) -> bool:
    """Whether a catalog has a partition. An old catalog may predate it."""
    topic = catalog.topic_by_id(partition_id[0])
    return topic is not None and partition_id[1] < topic.partitions


def _has_segments(directory: Path) -> bool:
    return int(directory.name) < MAX_PARTITIONS and bool(layout.segment_files(directory))


def _is_copy(topic: TopicRow) -> bool:
    """Whether a draft's bases can only be copies of another topic's, which a killed revert may not have written yet."""
    return topic.name.startswith(DRAFT_PREFIX) and bool(topic.continuation) and not topic.draft.pipes
