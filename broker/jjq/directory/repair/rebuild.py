"""Rebuilds the catalog from topic files, commit manifests, compaction sidecars and stream files.

Each file yields a candidate for a range of offsets, and a partition is the chain of candidates from its start.
Candidates overlap after a compaction, or when a process died between a commit's manifest and its transaction.
"""

from __future__ import annotations

import bisect
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import pyarrow as pa

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.continuations import is_marked, mark_key
from jjq.catalog.rows import PartitionRow
from jjq.catalog.versions import REPAIR_LINEAGES
from jjq.columns.evolution import extends, merge_schemas
from jjq.columns.provisional import updated
from jjq.columns.schema import RAW, physical
from jjq.config import MAX_PARTITIONS, TopicConfig
from jjq.directory import layout, sidecars, topic_file
from jjq.directory.log.salvage import DamagedFile
from jjq.directory.repair.bases import find_base, restore_base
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
    Restored,
    restore_garbage,
    restore_topic,
    restore_writer,
    writer_batches,
)
from jjq.directory.repair.consumers import restore_consumers
from jjq.directory.repair.names import assign_names
from jjq.errors import SchemaMismatch
from jjq.format.codec import NO_TS, stream_head
from jjq.format.sealed import file_crc
from jjq.history.epochs import epoch_s
from jjq.model import Segment, TableSnapshot, TopicRow, WriterInfo
from jjq.reports import LostRange, RepairReport
from jjq.scans.history import emptied_at
from jjq.storage.reader import LOST
from jjq.system import files

# The lost catalog may have started one lineage per reboot since the topic file was written. This gap keeps new
# lineage numbers clear of those.
LINEAGE_STEP = REPAIR_LINEAGES
PartitionId = tuple[str, int]  # topic id, partition


class Rebuild:
    """Fills a new catalog. It modifies no data or metadata file."""

    def __init__(
        self,
        store: Path,
        older: Sequence[Catalog],
        trusted: Sequence[Catalog],
        report: RepairReport,
        boot_id: str,
        *,
        is_restore: bool,
    ) -> None:
        self._root = store
        self._older = older  # readable older catalogs, newest first
        self._trusted = trusted  # those recent enough to prove that a missing file was lost
        self._report = report
        self._boot_id = boot_id
        self._is_restore = is_restore
        self._topics: dict[str, RecoveredTopic] = {}
        self._found: dict[PartitionId, list[Candidate]] = {}
        self._garbage: list[str] = []
        self._bases: list[TableSnapshot] = []

    def into(self, catalog: Catalog) -> None:
        """Fills a new, empty catalog."""
        self._find_topics()
        for topic in self._topics.values():
            for partition in range(topic.row.partitions):
                self._find_candidates(topic, partition)
        taken = self._take_manifests()
        for topic in self._topics.values():
            restored = [self._partition(topic, partition) for partition in range(topic.row.partitions)]
            restore_topic(catalog, topic.row, topic.schemas, restored)
        for base in self._bases:
            restore_base(catalog, base)
        self._restore_writers(catalog, taken)
        self._restore_consumers(catalog)
        restore_garbage(catalog, self._garbage, now_us())

    # Topics

    def _find_topics(self) -> None:
        for directory in layout.topic_directories(self._root):
            found = topic_file.read(self._root, directory.name)
            if found is not None and found.deleted:
                self._garbage.append(layout.topic_key(directory.name))
            elif topic := self._recover_topic(directory, found):
                self._topics[topic.row.id] = topic
        for catalog in self._trusted:
            for row in catalog.topics():
                directory = self._root / layout.topic_key(row.id)
                is_missing = row.id not in self._topics and not directory.is_dir()
                if is_missing and (topic := self._recover_topic(directory, None)):
                    self._report.notes.append(f"the directory of topic {row.name!r} was missing: {directory}")
                    self._topics[topic.row.id] = topic
        self._report.notes += assign_names(self._topics.values(), self._has_records)

    def _has_records(self, topic: RecoveredTopic) -> bool:
        return any(layout.data_files(self._root / layout.topic_key(topic.row.id)))

    def _recover_topic(self, directory: Path, found: topic_file.TopicFile | None) -> RecoveredTopic | None:
        """Recovers a topic's metadata from its topic file, older catalogs or, failing those, its data files."""
        topic = (
            None
            if found is None
            else RecoveredTopic(found.row, dict(found.schemas), found.spans, found.lineages, is_marked=found.is_marked)
        )
        partitions = layout.partition_directories(directory)
        # A recently added partition may appear only in the newest source, or only as a directory with segments.
        most = max((int(each.name) + 1 for each in partitions if _has_segments(each)), default=1)
        for catalog in self._older:
            row = catalog.topic_by_id(directory.name)
            if row is None:
                continue
            most = max(most, row.partitions)
            if topic is None:
                topic = RecoveredTopic(row, catalog.schemas(row.id))
                for each in catalog.partitions(row.id):
                    topic.spans[each.partition] = (each.start_offset, each.end_offset)
            elif (row.schema_version, row.named_at) > (topic.row.schema_version, topic.row.named_at):
                topic.row = row
            topic.schemas = catalog.schemas(row.id) | topic.schemas
            for partition in range(row.partitions):
                known = topic.lineages.setdefault(partition, [])
                known += [each for each in catalog.lineages(row.id, partition, -1) if each not in known]
        if topic is None and partitions:
            count = max(int(each.name) for each in partitions) + 1
            config = TopicConfig().to_dict()
            name = f"recovered-{directory.name[:8]}"
            topic = RecoveredTopic(TopicRow(directory.name, name, count, config, 0, now_us(), None), {}, learned=True)
            self._report.notes.append(f"the name of topic {directory.name} is unknown; it is now {name}")
        if topic is not None:
            topic.row = replace(topic.row, partitions=max(most, topic.row.partitions))
            self._learn_schemas(topic, partitions)
        return topic

    def _learn_schemas(self, topic: RecoveredTopic, partitions: Sequence[Path]) -> None:
        """Adds schemas found only in data files, as when a process died before it updated the topic file."""
        if topic.schemas and topic.row.schema is None:
            return  # a topic without a schema cannot gain columns, so any other header is damaged
        heads = {stream_head(physical(schema)) for schema in topic.schemas.values()}
        seen: Counter[pa.Schema] = Counter()
        staged: Counter[pa.Schema] = Counter()
        for directory in partitions:
            for path in layout.segment_files(directory):
                if path.suffix not in (layout.STREAM, layout.SEALED):
                    continue
                schema = schema_of(path)
                if schema is not None and stream_head(physical(schema)) not in heads:
                    (staged if _has_staged_note(path) else seen)[schema] += 1
        if not topic.schemas and not seen:
            seen = staged
        # Schemas only grow, so a header that is neither an earlier nor a later form may be damaged.
        known = topic.row.schema if topic.schemas else max(seen, key=lambda each: seen[each], default=None)
        for schema in sorted(seen, key=len):
            if (_is_later(schema, known) and schema != known) or (topic.learned and _is_later(known, schema)):
                _add_schema(topic, schema)
        if not topic.schemas:
            topic.schemas[1] = None
            topic.row = replace(topic.row, schema_version=1, schema=None)

    # Candidates

    def _find_candidates(self, topic: RecoveredTopic, partition: int) -> None:
        partition_id = (topic.row.id, partition)
        found = self._found[partition_id] = []
        directory = self._directory(partition_id)
        for path in layout.segment_files(directory):
            candidate = None
            if path.suffix == layout.NOTE and (sidecar := sidecars.read_sidecar(layout.read_json(path))):
                segment = self._with_known_schema(topic, directory, sidecar.segment)
                candidate = Candidate(
                    segment,
                    "sidecar",
                    segment.key is not None or is_intact(directory, segment),
                    replaces=tuple(sidecar.replaces),
                )
            elif path.suffix == layout.STREAM:
                candidate = stream_candidate(directory, path.stem, topic, partition)
            elif path.suffix == layout.INDEX and not path.with_suffix(layout.STREAM).exists():
                candidate = index_candidate(path, topic)
            if candidate is not None:
                found.append(candidate)
        known = {each.segment.uuid for each in found}
        for catalog in self._older:
            for segment in catalog.segments(*partition_id)[1] if _has_partition(catalog, partition_id) else ():
                if segment.uuid not in known and segment.kind != LOST:
                    known.add(segment.uuid)
                    segment = self._with_known_schema(topic, directory, segment)
                    found.append(Candidate(segment, "catalog", self._exists(directory, segment)))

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
            if not any(_same_header(schema, each) for each in topic.schemas.values()):
                _add_schema(topic, schema)
        elif not topic.learned and segment.schema_version in topic.schemas:
            return segment
        version = schema_version(DamagedFile(path), topic.schemas, sealed=True) if path.exists() else None
        return replace(segment, schema_version=topic.row.schema_version if version is None else version)

    def _exists(self, directory: Path, segment: Segment) -> bool:
        try:
            return segment.key is not None or (directory / layout.data_name(segment)).stat().st_size >= segment.length
        except FileNotFoundError:
            return False

    def _directory(self, partition_id: PartitionId) -> Path:
        return self._root / layout.partition_key(*partition_id)

    # Commits

    def _take_manifests(self) -> list[sidecars.Manifest]:
        """Returns the commits that succeeded or may have, oldest first, and adds their files as candidates."""
        claims = _Claims()
        for partition_id, found in self._found.items():
            for each in found:
                if each.source == "stream":
                    claims.starts(partition_id, each.segment.base)
        candidates = []
        # Of two overlapping commits the earlier one failed, or else the later one would have started at its end.
        manifests = [manifest for path, manifest in sidecars.manifests(self._root) if path.suffix == layout.NOTE]
        for manifest in sorted(manifests, key=lambda each: each.at, reverse=True):
            linked = self._linked(manifest)
            if not claims.conflicts(linked):
                claims.take(linked)
                candidates.append(manifest)
        taken: list[sidecars.Manifest] = []
        later: set[tuple[str, int]] = set()
        for manifest in candidates:
            batch = None if manifest.writer is None else manifest.writer[:2]
            # If a batch was committed again, its first attempt failed. Evidence to the contrary means that the
            # writer was reset in between.
            if self._succeeded(manifest, claims) or (batch not in later and self._is_complete(manifest)):
                taken.append(manifest)
                if batch is not None:
                    later.add(batch)
        taken.reverse()
        archived = {each.segment.uuid for found in self._found.values() for each in found if each.segment.key}
        for manifest in taken:
            for placed in self._linked(manifest):
                if placed.segment.uuid in archived:  # the manifest lacks its key
                    continue
                partition_id = (placed.topic_id, placed.partition)
                clean = self._exists(self._directory(partition_id), placed.segment)
                self._found[partition_id] = [
                    each for each in self._found[partition_id] if each.segment.uuid != placed.segment.uuid
                ]
                segment = self._with_known_schema(
                    self._topics[partition_id[0]], self._directory(partition_id), placed.segment
                )
                self._found[partition_id].append(Candidate(segment, "manifest", clean))
        return taken

    def _linked(self, manifest: sidecars.Manifest) -> list[sidecars.CommittedSegment]:
        """Returns a commit's staged files in existing topics, without the active files that it closed."""
        return [
            each
            for each in manifest.segments
            if each.segment.kind == "arrow" and (each.topic_id, each.partition) in self._found
        ]

    def _succeeded(self, manifest: sidecars.Manifest, claims: _Claims) -> bool:
        """Whether later records, a compaction of its files or an older catalog prove that a commit succeeded."""
        for placed in self._linked(manifest):
            partition_id = (placed.topic_id, placed.partition)
            segment = placed.segment
            if segment.end <= self._start(partition_id) or claims.beyond(partition_id, segment.end):
                return True
            for each in self._found[partition_id]:
                after = each.segment.base >= segment.end or segment.uuid in each.replaces
                if after or each.segment.uuid == segment.uuid:
                    return True
        return False

    def _is_complete(self, manifest: sidecars.Manifest) -> bool:
        return all(
            self._exists(self._directory((each.topic_id, each.partition)), each.segment)
            for each in self._linked(manifest)
        )

    def _start(self, partition_id: PartitionId) -> int:
        span = self._topics[partition_id[0]].spans.get(partition_id[1])
        return 0 if span is None else span[0]

    # Partitions

    def _partition(self, topic: RecoveredTopic, partition: int) -> Restored:
        partition_id = (topic.row.id, partition)
        directory = self._directory(partition_id)
        files.make_dirs(directory)
        found = self._found[partition_id]
        span = topic.spans.get(partition)
        if span is None:
            # The start offset is unknown, so missing leading segments may simply have expired.
            start = min((each.segment.base for each in found if self._exists(directory, each.segment)), default=0)
            if start:
                self._report.notes.append(
                    f"the start of partition {partition} of topic {topic.row.name!r} is unknown; it is now {start}"
                )
        else:
            start = span[0]
        has_start = any(each.segment.base == start and self._exists(directory, each.segment) for each in found)
        if (base := find_base(directory, topic, partition, self._older, start, exact=has_start)) is not None:
            self._bases.append(base)
            start = base.end
        elif topic.row.config.get("history_us") and start > emptied_at(topic.row, partition):
            self._report.gone.append(
                f"partition {partition} of topic {topic.row.name!r} has no base; the rows set before offset {start} are lost"
            )
        chain = build_chain(found, start, lambda each: self._exists(directory, each.segment))
        end = chain[-1].segment.end if chain else start
        if span is not None and span[1] > end:
            chain.append(lost_candidate(end, span[1]))
            end = span[1]
        active = None
        if chain and chain[-1].open:
            active = chain.pop()
            end = active.segment.base
        self._report.lost += [
            LostRange(topic.row.name, partition, each.segment.base, each.segment.end, "")
            for each in chain
            if each.segment.kind == LOST
        ]
        segments = self._rows(chain, topic.row.schema_version)
        self._mark_garbage(partition_id, found, chain, start)
        self._report_missing_active(topic, partition, end if active is None else active.segment.end)
        prefix = max(segments[-1].prefix_max_ts if segments else NO_TS, NO_TS if active is None else active.floor)
        lineages = sorted(topic.lineages.get(partition, []))
        last = max((each for each, _ in lineages), default=0)
        number = last + LINEAGE_STEP
        if self._is_restore:  # a counted number would be the same in every store that is restored from one bucket
            number = max(epoch_s(topic.row.created_at, last), now_us() // 1_000_000)
        lineages.append((number, end if active is None else active.segment.end))
        row = PartitionRow(
            topic.row.id,
            partition,
            start,
            end,
            None if active is None else active.segment.uuid,
            topic.row.schema_version if active is None else active.segment.schema_version,
            number,
            # An empty boot ID makes the first user of the active file run a full recovery.
            self._boot_id if active is None else "",
            prefix,
        )
        return Restored(row, segments, lineages)

    def _report_missing_active(self, topic: RecoveredTopic, partition: int, end: int) -> None:
        """Reports an active file that is missing along with its index, so that the size of the loss is unknown.

        If the partition's `end` is past that file's base, the file was replaced or its loss is already reported.
        """
        partition_id = (topic.row.id, partition)
        seen = set()
        for catalog in self._older:
            row = catalog.partition(*partition_id) if _has_partition(catalog, partition_id) else None
            if row is None or (active := row.active) is None or active in seen:
                continue
            seen.add(active)
            there = any((self._directory(partition_id) / name).exists() for name in layout.names_of(active, "arrows"))
            if not there and not self._was_salvaged(partition_id, active):
                lost = catalog in self._trusted and end <= row.end_offset
                (self._report.gone if lost else self._report.notes).append(
                    f"{active}{layout.STREAM} of partition {partition} of topic {topic.row.name!r} is missing; "
                    f"any of its records that were not compacted are lost"
                )

    def _was_salvaged(self, partition_id: PartitionId, active: str) -> bool:
        """Whether an earlier repair salvaged this file and reported its losses."""
        return any(
            self._root.glob(f"{layout.QUARANTINE}/*/{layout.partition_key(*partition_id)}/{active}{layout.STREAM}")
        )

    def _rows(self, chain: Sequence[Candidate], version: int) -> list[Segment]:
        rows: list[Segment] = []
        for each in chain:
            before = rows[-1] if rows else None
            segment = each.segment
            if segment.kind == LOST:
                segment = replace(segment, appended_at=before.appended_at if before else 0, schema_version=version)
            prefix = max(segment.prefix_max_ts, segment.max_ts, before.prefix_max_ts if before else NO_TS)
            rows.append(replace(segment, prefix_max_ts=prefix))
        return rows

    def _mark_garbage(
        self, partition_id: PartitionId, found: Sequence[Candidate], chain: Sequence[Candidate], start: int
    ) -> None:
        """Marks replaced and expired files as garbage. Other unused files remain unknown."""
        used = {each.segment.uuid for each in chain}
        replaced = {uuid for each in chain for uuid in each.replaces}
        # A replaced file may itself have replaced files that still exist.
        while more := {uuid for each in found if each.segment.uuid in replaced for uuid in each.replaces} - replaced:
            replaced |= more
        gone = replaced | {each.segment.uuid for each in found if each.segment.end <= start}
        keys = [
            f"{layout.partition_key(*partition_id)}/{uuid}{suffix}"
            for uuid in sorted(gone - used)
            for suffix in layout.SUFFIXES
        ]
        self._garbage += [key for key in keys if (self._root / key).exists()]

    # Writers and subscribers

    def _restore_writers(self, catalog: Catalog, taken: Sequence[sidecars.Manifest]) -> None:
        writers: dict[str, WriterInfo] = {}
        batches: dict[str, dict[int, KnownBatch]] = {}
        for older in reversed(self._older):
            for writer in older.writers():
                writers[writer.id] = writer
                batches[writer.id] = writer_batches(older, writer.id)
        for manifest in taken:
            if manifest.writer is None:
                continue
            writer_id, batch, query = manifest.writer
            known = writers.get(writer_id)
            if known is not None and manifest.at <= known.updated_at:
                continue
            if known is None or batch < known.last_batch:  # a new writer, or one that was reset
                batches[writer_id] = {}
            writers[writer_id] = WriterInfo(writer_id, query, batch, manifest.at)
            batches[writer_id][batch] = KnownBatch(manifest.positions, manifest.topic_ids, manifest.run_id)
        for writer in writers.values():
            restore_writer(catalog, writer, batches[writer.id])

    def _restore_consumers(self, catalog: Catalog) -> None:
        """Copies consumer state, which exists only in the catalog and its backup."""
        for older in self._older[:1]:
            for key, definition in older.driver.rows("view_entries"):
                if catalog.topic(key.partition(" ")[2]) is None:  # a topic may have taken the name since
                    catalog.set_meta(key, definition)
            self._report.notes += restore_consumers(older, catalog)
        for topic in self._topics.values():
            if topic.is_marked or any(is_marked(older.driver, topic.row) for older in self._older):
                catalog.set_meta(mark_key(topic.row), "1")


def _has_staged_note(path: Path) -> bool:
    """Whether a file may never have been committed. Its schema counts only if a manifest names it."""
    return "staged" in (layout.read_json(path.with_suffix(layout.NOTE)) or ())


def _is_later(new: pa.Schema, old: pa.Schema) -> bool:
    return extends(new, updated(old, new))


def _same_header(first: pa.Schema, second: pa.Schema | None) -> bool:
    return stream_head(physical(first)) == stream_head(physical(second))


def _add_schema(topic: RecoveredTopic, schema: pa.Schema) -> None:
    """Adds a version for a file's schema and, if necessary, a later one that also holds the earlier versions."""
    try:
        merged = schema if topic.row.schema is None else merge_schemas(updated(topic.row.schema, schema), schema)
    except SchemaMismatch:  # a damaged header
        return
    for each in [schema] if merged == schema else [schema, merged]:
        version = max(topic.schemas, default=0) + 1
        topic.schemas[version] = None if each == RAW and topic.learned else each
        topic.row = replace(topic.row, schema_version=version, schema=topic.schemas[version])


def is_intact(directory: Path, segment: Segment) -> bool:
    """Whether a sealed file exists and matches its row's length and checksum."""
    path = directory / layout.data_name(segment)
    return path.exists() and file_crc(path) == (segment.length, segment.crc)


def _has_partition(catalog: Catalog, partition_id: PartitionId) -> bool:
    """Whether a catalog has a partition. An old catalog may predate it."""
    topic = catalog.topic_by_id(partition_id[0])
    return topic is not None and partition_id[1] < topic.partitions


def _has_segments(directory: Path) -> bool:
    return int(directory.name) < MAX_PARTITIONS and bool(layout.segment_files(directory))


class _Claims:
    """The offsets and files already claimed by stream files and accepted commits."""

    def __init__(self) -> None:
        self._files: set[str] = set()
        self._starts: dict[PartitionId, list[int]] = {}
        self._ranges: dict[PartitionId, list[tuple[int, int]]] = {}

    def starts(self, partition_id: PartitionId, base: int) -> None:
        bisect.insort(self._starts.setdefault(partition_id, []), base)

    def conflicts(self, linked: Sequence[sidecars.CommittedSegment]) -> bool:
        for each in linked:
            partition_id = (each.topic_id, each.partition)
            segment = each.segment
            starts = self._starts.get(partition_id, [])
            ranges = self._ranges.get(partition_id, [])
            at = bisect.bisect_left(starts, segment.base)
            if segment.uuid in self._files or (at < len(starts) and starts[at] < segment.end):
                return True
            at = bisect.bisect_left(ranges, (segment.end, 0))
            if at and ranges[at - 1][1] > segment.base:
                return True
        return False

    def beyond(self, partition_id: PartitionId, end: int) -> bool:
        """Whether a commit begins at or after an offset."""
        ranges = self._ranges.get(partition_id, [])
        return bool(ranges) and ranges[-1][0] >= end

    def take(self, linked: Sequence[sidecars.CommittedSegment]) -> None:
        for each in linked:
            self._files.add(each.segment.uuid)
            bisect.insort(
                self._ranges.setdefault((each.topic_id, each.partition), []), (each.segment.base, each.segment.end)
            )
