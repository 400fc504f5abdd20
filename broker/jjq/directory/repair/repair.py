"""Replaces damaged segments with their salvaged records, and corrects the catalog to match.

No data is deleted: damaged and unknown files are quarantined. A repair can be killed at any point and run again.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile

from jjq.base.checks import counted
from jjq.base.clock import now_us
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.garbage import partition_key, segment_keys
from jjq.directory import provenance
from jjq.directory.archive.duplicates import Duplicates, TopicSegment
from jjq.directory.repair.bases import intact_batches
from jjq.directory.repair.catalog_rows import fill_positions, raise_prefix_max_ts, replace_active, replace_segment
from jjq.directory.repair.directory import DirectoryRepair
from jjq.directory.repair.salvage import salvage_active, salvage_closed
from jjq.directory.segments import PartitionFiles
from jjq.directory.storage import DirectoryStorage
from jjq.errors import DamagedSegment, ObjectStoreUnavailable
from jjq.format.codec import NO_TS
from jjq.model import LogPosition, Segment, TableSnapshot
from jjq.reports import LostRange, Progress, ProgressMeter
from jjq.storage.reader import LOST
from jjq.storage.snapshot_writer import replace_base

_LAST_TS = 2**63 - 1


class SegmentRepair:
    """One pass over an exclusively locked store whose catalog is intact or has been rebuilt."""

    def __init__(self, store: DirectoryStorage, directory_repair: DirectoryRepair, progress: Progress | None) -> None:
        self._store = store
        self._catalog = store.catalog
        self._directory = directory_repair
        self._report = directory_repair.report
        self._meter = ProgressMeter(progress, total=self._catalog.stored_bytes())
        self._bucket_is_down = False
        # The end offset and lineage, by topic ID and partition.
        self._end_positions: dict[tuple[str, int], LogPosition] = {}

    def run(self) -> None:
        self._catalog.dormant.wake_all()  # a repaired file must be archived again
        topics = self._catalog.topics()
        for topic in topics:
            self._meter.label = topic.name
            base_snapshots = {
                snapshot.partition: snapshot for snapshot in self._catalog.snapshots.base_snapshots(topic.id)
            }
            for partition in range(topic.partitions):
                self._directory.restore_partition(topic, partition)
                self._repair_partition(self._store.segments(topic, partition), base_snapshots.get(partition))
            self._directory.save_topic(self._catalog, topic)
        self._repair_positions()
        self._directory.finish(self._catalog)
        self._report.topics, self._report.writers = len(topics), len(self._catalog.writers())
        self._report.subscribers = len(self._catalog.subscribers())

    def _repair_partition(self, files: PartitionFiles, base_snapshot: TableSnapshot | None) -> None:
        """Repairs a partition's closed segments, active file and base snapshot, and records what was lost."""
        key = (files.topic.id, files.partition)
        prefix_max_ts = NO_TS
        for segment in self._catalog.segments(*key)[1]:
            if segment.kind == LOST:
                self._record_lost_times(files, segment, NO_TS, _LAST_TS)
            prefix_max_ts = self._repair_segment(files, segment, prefix_max_ts)
        raise_prefix_max_ts(self._catalog, *key, prefix_max_ts)
        end = self._repair_active(files)
        row, segments = self._catalog.segments(*key)
        self._end_positions[key] = LogPosition(end, row.lineage)
        for gap in (segment for segment in segments if segment.kind == LOST):
            self._record_loss(files, gap.base, gap.end, gap.appended_at)
        if base_snapshot is not None:
            self._repair_base_snapshot(files, base_snapshot)
        # Leading losses are treated as expired, so that the earliest offset is readable. That is not done if
        # the partition has a base, which must end where the log starts.
        elif leading_gaps := list(takewhile(lambda segment: segment.kind == LOST, segments)):
            self._catalog.advance_start(*key, leading_gaps[-1].end, [], now_us())

    def _record_loss(self, files: PartitionFiles, start: int, end: int, written_at: int) -> None:
        key = partition_key(files.topic.id, files.partition)
        provenance.record(self._catalog, [provenance.ProvenanceEvent(provenance.LOST, written_at, key, start, end)])

    def _record_lost_times(self, files: PartitionFiles, gap: Segment, min_ts: int, max_ts: int) -> None:
        """Records the timestamps of a corrected topic's lost records.

        A backup may still have those records, at other offsets, in the topic that the correction replaced. The
        timestamps let the next backup find them there.
        """
        topic = files.topic
        key = partition_key(files.topic.id, files.partition)
        loss = provenance.ProvenanceEvent(provenance.LOST, gap.appended_at, key, gap.base, gap.end)
        if topic.table_id != topic.id and loss not in provenance.events(self._catalog):
            subject = f"{topic.id} {topic.table_id} {files.partition}"
            provenance.record(
                self._catalog,
                [provenance.ProvenanceEvent(provenance.LOST_TIMES, loss.time_us, subject, min_ts, max_ts)],
            )

    def _repair_base_snapshot(self, files: PartitionFiles, snapshot: TableSnapshot) -> None:
        """Checks a base snapshot. If no copy is intact, replaces it with its intact batches and quarantines it."""
        self._report.bytes += snapshot.length
        try:
            if snapshot.key is None:
                files.check(snapshot.file, lambda _: None)
            elif not self._bucket_is_down:
                self._keep_intact_copies(files, snapshot.file)
        except ObjectStoreUnavailable as error:
            self._bucket_is_down = True
            self._report.notes.append(f"archived segments were not checked: {error}")
        except (DamagedSegment, OSError) as error:
            raise_unless_damage(error)
            if sum(batch.num_rows for batch in intact_batches(files, snapshot)) < snapshot.rows:
                self._record_loss(files, snapshot.start, snapshot.end, snapshot.created_at)
            replace_base(self._store, files, snapshot, intact_batches(files, snapshot), self._report)
            for key in segment_keys(snapshot.topic_id, snapshot.partition, [snapshot.file]):
                self._directory.quarantine(key, str(error))

    def _repair_segment(self, files: PartitionFiles, segment: Segment, prefix_max_ts: int) -> int:
        """Salvages a closed segment if it is damaged. Takes and returns the running maximum timestamp."""
        if segment.kind != LOST:
            self._report.segments += 1
            self._report.bytes += segment.length
            try:
                if segment.key is None:
                    self._check_unarchived(files, segment)
                elif not self._bucket_is_down:
                    self._keep_intact_copies(files, segment)
            except ObjectStoreUnavailable as error:
                self._bucket_is_down = True
                self._report.notes.append(f"archived segments were not checked: {error}")
            except (DamagedSegment, OSError) as error:
                raise_unless_damage(error)
                replacements = salvage_closed(files, segment, prefix_max_ts)
                for gap in (replacement for replacement in replacements if replacement.kind == LOST):
                    self._record_lost_times(files, gap, segment.min_ts, segment.max_ts)
                replace_segment(self._catalog, files.topic.id, files.partition, segment, replacements)
                self._finish_salvage(files, segment, replacements, error)
                return replacements[-1].prefix_max_ts
        # Records salvaged from earlier segments may have raised the maximum.
        updated_segment = replace(segment, prefix_max_ts=max(prefix_max_ts, segment.max_ts, segment.prefix_max_ts))
        if updated_segment != segment:
            replace_segment(self._catalog, files.topic.id, files.partition, segment, [updated_segment])
        return updated_segment.prefix_max_ts

    def _check_unarchived(self, files: PartitionFiles, segment: Segment) -> None:
        """Checks a segment that has not been archived, and raises if it is damaged and cannot be replaced.

        A file that a correction has reused may have been archived under another topic. A damaged file is then
        quarantined, and that archived copy is downloaded.
        """
        try:
            files.check(segment, self._meter.advance)
        except (DamagedSegment, OSError) as error:
            raise_unless_damage(error)
            duplicates = Duplicates(self._catalog, self._catalog.topics())
            if key := duplicates.find_keys([TopicSegment(files.topic, files.partition, segment)]).get(segment.uuid):
                with contextlib.suppress(DamagedSegment, FileNotFoundError):
                    files.check_archived(replace(segment, key=key), lambda _: None)
                    self._directory.quarantine(files.path(segment), f"the cold store has an intact copy: {error}")
                    files.download(replace(segment, key=key))
                    return files.check(segment, lambda _: None)
            raise

    def _keep_intact_copies(self, files: PartitionFiles, segment: Segment) -> None:
        """Checks the archived and local copies of a segment, and drops a damaged copy if the other is intact.

        If neither is intact, the error is raised. Any surviving bytes are then on local disk, ready to be salvaged.
        """
        try:
            files.check_archived(segment, self._meter.advance)
        except DamagedSegment, FileNotFoundError:
            if files.is_evicted(segment):
                files.download(segment)
            files.check_local(segment, lambda _: None)
            self._catalog.uploads.retire(segment.uuid)
            self._report.notes.append(f"the object of segment {segment.uuid} is unusable; maintenance uploads it again")
            return
        try:
            if not files.is_evicted(segment):
                files.check_local(segment, lambda _: None)
        except (DamagedSegment, OSError) as error:
            raise_unless_damage(error)
            self._directory.quarantine(files.path(segment), f"the cold store has an intact copy: {error}")
            self._catalog.uploads.set_evicted(segment.uuid, True)

    def _repair_active(self, files: PartitionFiles) -> int:
        """Salvages the active file if it is damaged. Returns the partition's end offset."""
        row = self._catalog.partition(files.topic.id, files.partition)
        if row.active is None:
            return row.end_offset
        self._report.segments += 1
        try:
            end = files.check_active(row, self._meter.advance)
        except (DamagedSegment, OSError) as error:
            raise_unless_damage(error)
            damaged_segment, replacements = salvage_active(files, row, row.active)
            replace_active(self._catalog, row, replacements, self._store.boot_id)
            self._finish_salvage(files, damaged_segment, replacements, error)
            return damaged_segment.end
        self._report.bytes += end.position
        return end.offset

    def _finish_salvage(
        self, files: PartitionFiles, damaged_segment: Segment, replacements: Sequence[Segment], error: Exception
    ) -> None:
        """Reports the outcome of a salvage and quarantines the damaged files."""
        for segment in replacements:
            if segment.kind == LOST:
                self._report.lost.append(
                    LostRange(
                        files.topic.name, files.partition, segment.base, segment.end, files.location(damaged_segment)
                    )
                )
            else:
                self._report.saved += segment.rows
        for key in segment_keys(files.topic.id, files.partition, [damaged_segment]):
            self._directory.quarantine(key, str(error))

    def _repair_positions(self) -> None:
        """Adds missing consumer positions and rewinds those beyond the end. Either fault would skip new records."""
        if count := fill_positions(self._catalog):
            self._report.notes.append(f"added {counted(count, 'missing subscriber or channel position')} at offset 0")
        for subscriber in self._catalog.subscribers():
            for partition, position in self._catalog.cursors(subscriber.id).items():
                if end := self._rewind_target(subscriber.topic_id, partition, *position):
                    self._catalog.set_cursors(subscriber.id, {partition: end}, only_forward=False)
                    self._report.notes.append(
                        f"subscriber {subscriber.name!r} was beyond the end; moved to offset {end.offset}"
                    )
        for channel in self._catalog.channels():
            for partition, position in self._catalog.channel_positions(channel.id).items():
                if end := self._rewind_target(channel.topic_id, partition, *position):
                    self._catalog.channel_state(channel).rewind_position(partition, position, end)
                    self._report.notes.append(
                        f"channel {channel.name!r} was beyond the end; moved to offset {end.offset}"
                    )

    def _rewind_target(self, topic_id: str, partition: int, offset: int, lineage: int) -> LogPosition | None:
        """Returns the partition's end if a position must be rewound to it.

        Positions in an older lineage stay as they are, so that their consumers are told about the loss.
        """
        end = self._end_positions.get((topic_id, partition))
        return end if end is not None and offset > end.offset and lineage >= end.lineage else None
