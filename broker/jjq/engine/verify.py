"""Checks the catalog, every segment against its row, and that no offset is missing or duplicated.

Verification changes nothing. It works on read-only stores and beside writers: if a segment is compacted or expires
during the check, its offsets are looked up again.
"""

import functools
import random
from typing import Any, NamedTuple

from jjq.base.checks import check_number
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.consistency import partition_problems
from jjq.catalog.rows import MAX_OFFSET, PartitionRow
from jjq.engine.write import objects
from jjq.errors import DamagedSegment, ObjectStoreUnavailable, StoreError, StoreFormat, TopicDeleted
from jjq.model import LogPosition, Segment, TableSnapshot, TopicRow
from jjq.reports import RESTORE_OR_REPAIR, RUN_REPAIR, Problem, Progress, ProgressMeter, VerifyReport
from jjq.storage.bucket.large_objects import check_archived
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.bucket.packs import stored_contents
from jjq.storage.context import Context
from jjq.storage.reader import LOST
from jjq.storage.upkeep import PartitionSegments

_MAX_PASSES = 20  # over a partition that keeps changing


class _ConsumerPositions(NamedTuple):
    label: str
    topic_id: str
    positions: dict[int, LogPosition]  # by partition


def _check_object(request: tuple[PartitionSegments, Segment, bool]) -> tuple[Segment, DamagedSegment | OSError | None]:
    files, segment, in_full = request
    try:
        if in_full:
            files.check(segment, lambda _: None)
        else:
            files.check_exists(segment)
    except (DamagedSegment, OSError) as error:
        raise_unless_damage(error)
        return segment, error
    return segment, None


def _check_large_object(bucket: ObjectStore, request: tuple[str, str, int]) -> tuple[str, str, DamagedSegment | None]:
    digest, key, _ = request
    try:
        check_archived(bucket, key, digest)
    except DamagedSegment as error:
        return digest, key, error
    return digest, key, None


def verify(context: Context, progress: Progress | None = None, *, sample: float | None = None) -> VerifyReport:
    """Returns the problems of a store in a report. `sample` (0 to 1) is the share of closed segments to read."""
    try:
        return Verifier(context, progress, sample).run()
    except OSError as error:
        details = {"operation": "verify", "path": str(error.filename or context.location), "errno": error.errno}
        raise StoreError(f"cannot verify {context.location}: {error}", **details) from error


class Verifier:
    def __init__(self, context: Context, progress: Progress | None, sample: float | None) -> None:
        if sample is not None:
            check_number(sample, "sample", 0, 1)
        self._context = context
        self._catalog = context.catalog
        self._meter = ProgressMeter(progress)
        self._sample = sample
        self._bucket_is_down = False
        self._object_results: dict[Segment, DamagedSegment | OSError | None] = {}
        self._intact_files = set[tuple[str, int, int]]()  # so that a file that topics share is fetched once
        # The end offset and lineage, by topic ID and partition.
        self._end_positions: dict[tuple[str, int], tuple[int, int]] = {}
        self._report = VerifyReport(context.location)
        self._storage = context.storage.inspection(self._report)

    def run(self) -> VerifyReport:
        try:
            if not self._storage.check_catalog() or not self._check_catalog():
                return self._report
            # Read the topics, then the positions, and the end offsets last. Partition counts, positions and end offsets
            # only grow, so in this order concurrent writes cause no false alarms.
            topics = self._catalog.topics()
            consumers = self._list_consumers()
            self._meter.total = self._catalog.stored_bytes()
            for topic in topics:
                self._check_topic_or_replacement(topic)
            partition_counts = {topic.id: topic.partitions for topic in topics}
            for consumer in consumers:
                self._check_consumer(consumer, partition_counts.get(consumer.topic_id, 0))
            for path, message in objects.find_problems(self._context):
                self._add_problem("damaged", message, "Push the object again, or restore its file", path=path)
            self._storage.check_inventory()
            self._check_cold_store()
        except (StoreFormat, StoreError) as error:
            raise_unless_damage(error)
            if isinstance(error, StoreFormat) and "path" not in error.details:
                raise  # a later format, which this version cannot judge
            self._add_problem("catalog", error.message, path=self._storage.catalog_location)
        self._meter.advance(self._meter.total - self._meter.done)
        return self._report

    def _add_problem(self, code: str, message: str, advice: str | None = None, **where: Any) -> None:
        self._report.problems.append(Problem(code, message, advice or self._storage.catalog_advice, **where))

    def _is_sampled(self) -> bool:
        return self._sample is None or random.SystemRandom().random() < self._sample

    def _report_outage(self, error: ObjectStoreUnavailable) -> None:
        self._bucket_is_down = True
        self._add_problem("unavailable", error.message, "Then verify again", path=error.details["path"])

    def _check_cold_store(self) -> None:
        cold = self._context.cold
        uploads = self._catalog.uploads
        if self._bucket_is_down or cold.settings() is None:
            return
        try:
            self._report.notes += filter(None, [cold.ownership_problem()])
            self._report.unknown += cold.list_unknown_objects()
            requests = (
                (digest, key, size)
                for digest, size, *_ in self._catalog.objects.all()
                if (key := uploads.live_key(digest)) and self._is_sampled()
            )
            check = functools.partial(_check_large_object, cold.objects())
            for digest, key, damage in ObjectStore.map(check, requests, lambda request: request[2]):
                if damage is not None and uploads.live_key(digest) == key:
                    self._add_problem("damaged", damage.message, "Then run `jjq maintain`", path=damage.path)
        except ObjectStoreUnavailable as error:
            self._report_outage(error)

    def _check_catalog(self) -> bool:
        path = self._storage.catalog_location
        for message in self._catalog.problems():
            self._add_problem("catalog", f"{path}: {message}", path=path)
        for topic_id in self._catalog.ids_without_topic():
            self._add_problem("row", f"the catalog has rows for the unknown topic {topic_id}", path=path)
        return self._report.ok

    def _check_topic_or_replacement(self, topic: TopicRow) -> None:
        """Checks a topic, or the one that has taken its name since the listing."""
        try:
            self._check_topic(topic)
        except TopicDeleted:
            current_topic = self._catalog.topic(topic.name)
            if current_topic is not None and current_topic.id != topic.id:
                self._check_topic_or_replacement(current_topic)

    def _check_topic(self, topic: TopicRow) -> None:
        self._meter.label = topic.name
        self._report.topics += 1
        rows = self._catalog.partitions(topic.id)
        is_contiguous = [row.partition for row in rows] == list(range(len(rows)))
        # Partitions may have been added since `topic` was read.
        if not is_contiguous or not topic.partitions <= len(rows) <= self._catalog.partition_count(topic.id):
            self._add_problem("row", f"topic {topic.name!r} lacks partitions in the catalog", topic=topic.name)
        self._storage.check_topic(topic, rows)
        partitions = [self._context.storage.segments(topic, row.partition) for row in rows]
        self._check_objects(partitions)
        for files in partitions:
            self._check_partition(files)
        for base_snapshot in self._catalog.snapshots.base_snapshots(topic.id) if topic.has_bases else ():
            self._check_base(partitions[base_snapshot.partition], base_snapshot)

    def _check_base(self, files: PartitionSegments, snapshot: TableSnapshot) -> None:
        """Checks the file of a base snapshot. Other snapshots are caches, which maintenance checks and rebuilds."""
        if snapshot.key is not None and self._bucket_is_down:
            return
        try:
            _, error = _check_object((files, snapshot.file, self._is_sampled()))
        except ObjectStoreUnavailable as outage:
            self._report_outage(outage)
            return
        self._report.bytes += snapshot.length
        if error is not None and snapshot in self._catalog.snapshots.base_snapshots(snapshot.topic_id):
            path = error.path if isinstance(error, DamagedSegment) else files.location(snapshot.file)
            code, advice = (
                ("missing", RESTORE_OR_REPAIR) if isinstance(error, FileNotFoundError) else ("damaged", RUN_REPAIR)
            )
            message = f"{path} is {code}: it is the base, with the table's rows before offset {snapshot.end}"
            self._report.problems.append(
                Problem(code, message, advice, files.topic.name, snapshot.partition, path, snapshot.start, snapshot.end)
            )

    def _check_objects(self, partitions: list[PartitionSegments]) -> None:
        """Checks the segments in object storage with overlapping requests. `_check_segment` reports the outcomes."""
        self._object_results.clear()
        if self._bucket_is_down or self._context.cold.settings() is None:
            return
        requests = []
        for files in partitions:
            for segment in filter(files.opener, self._catalog.segments(files.topic.id, files.partition)[1]):
                if stored_contents(segment) in self._intact_files:
                    self._object_results[segment] = None
                    self._meter.advance(segment.length)
                else:
                    requests.append((files, segment, self._is_sampled()))
        try:
            for segment, error in ObjectStore.map(_check_object, requests, lambda task: task[1].length * task[2]):
                self._object_results[segment] = error
                if error is None and self._context.cluster is not None:  # a directory also has local copies
                    self._intact_files.add(stored_contents(segment))
                self._meter.advance(segment.length)
        except ObjectStoreUnavailable as error:
            self._report_outage(error)

    def _check_partition(self, files: PartitionSegments) -> None:
        """Checks a partition's segments, and repeats the check for offsets whose segments were replaced meanwhile."""
        self._report.partitions += 1
        unchecked_ranges = [(0, MAX_OFFSET)]
        for attempt in range(_MAX_PASSES):
            row, segments = self._catalog.segments(files.topic.id, files.partition)
            if attempt == 0:
                for problem in partition_problems(self._catalog, row, segments):
                    self._add_row_problem(files, *problem)
            due_segments = [
                segment
                for segment in segments
                if any(segment.base < end and start < segment.end for start, end in unchecked_ranges)
            ]
            replaced_ranges = [
                (segment.base, segment.end) for segment in due_segments if not self._check_segment(files, segment)
            ]
            if unchecked_ranges[-1][1] == MAX_OFFSET and not self._check_active(files, row):
                replaced_ranges.append((row.end_offset, MAX_OFFSET))
            if not replaced_ranges:
                return
            unchecked_ranges = replaced_ranges
        self._report.notes.append(
            f"partition {files.partition} of topic {files.topic.name!r} changed too fast to check fully; verify again"
        )

    def _add_row_problem(
        self, files: PartitionSegments, code: str, message: str, start: int | None, end: int | None
    ) -> None:
        message = f"partition {files.partition} of topic {files.topic.name!r}: {message}"
        self._add_problem(code, message, topic=files.topic.name, partition=files.partition, start=start, end=end)

    def _check_segment(self, files: PartitionSegments, segment: Segment) -> bool:
        """Checks a closed segment. Returns False if it was dropped or archived meanwhile, and needs another check."""
        bytes_before = self._meter.done
        try:
            if segment.kind == LOST:
                self._report.lost += segment.rows
            elif segment in self._object_results:
                if (failure := self._object_results.pop(segment)) is not None:
                    raise failure
            elif segment.key is not None and self._bucket_is_down:
                self._meter.advance(segment.length)
            elif self._is_sampled():
                files.check(segment, self._meter.advance)
            else:
                files.check_exists(segment)
                self._meter.advance(segment.length)
        except ObjectStoreUnavailable as error:
            self._report_outage(error)
        except (DamagedSegment, OSError) as error:
            if self._catalog.segment(segment.uuid) != (files.topic.id, files.partition, segment):
                self._meter.done = bytes_before
                return False
            self._add_file_problem(files, files.location(segment), segment.base, segment.end, error)
        self._report.segments += 1
        self._report.records += 0 if segment.kind == LOST else segment.rows
        self._report.bytes += segment.length
        return True

    def _add_file_problem(
        self, files: PartitionSegments, path: str | None, start: int, end: int, error: DamagedSegment | OSError
    ) -> None:
        raise_unless_damage(error)
        if isinstance(error, DamagedSegment):
            lost_range = error.details.get("lost")
            start, end = lost_range if lost_range is not None and lost_range[1] > lost_range[0] else (start, end)
            path = error.path
            finding = ("damaged", error.message, RUN_REPAIR)
        elif isinstance(error, FileNotFoundError):
            path = str(error.filename or path)
            end_text = f"to {end - 1}" if end > start else "and up"  # the end of a missing active file is unknown
            finding = "missing", f"{path} is missing: offsets {start} {end_text}", RESTORE_OR_REPAIR
        else:  # it is not a regular file
            finding = "damaged", f"{path} cannot be read: {error.strerror or error}", RUN_REPAIR
        self._report.problems.append(Problem(*finding, files.topic.name, files.partition, path, start, end))

    def _check_active(self, files: PartitionSegments, row: PartitionRow) -> bool:
        """Checks a partition's active file and lineages. Returns False if the file was replaced meanwhile."""
        end = row.end_offset
        if row.active is not None:
            try:
                active_end = files.check_active(row, self._meter.advance)
            except (DamagedSegment, OSError) as error:
                current_row = self._catalog.partition(row.topic_id, row.partition)
                if (current_row.active, current_row.boot_id) != (row.active, row.boot_id):
                    return False
                self._add_file_problem(files, files.active_location(row), end, end, error)
                end = MAX_OFFSET  # unknown, so no position counts as beyond it
            else:
                end = active_end.offset
                self._report.notes += files.active_warnings(row, active_end)
                self._report.bytes += active_end.position
                self._report.records += end - row.end_offset
            self._report.segments += 1
        self._end_positions[row.topic_id, row.partition] = end, row.lineage
        for number, start in self._catalog.lineages(row.topic_id, row.partition, -1):
            if start > end and number <= row.lineage:
                self._add_row_problem(files, "row", f"lineage {number} starts beyond the end", start, None)
        return True

    def _list_consumers(self) -> list[_ConsumerPositions]:
        """Lists the subscribers and channels with their positions.

        A consumer without positions is either damaged or just deleted, so it is listed only if it still exists.
        """
        catalog = self._catalog
        return [
            _ConsumerPositions(f"subscriber {subscriber.name!r}", subscriber.topic_id, positions)
            for subscriber in catalog.subscribers()
            if (positions := catalog.cursors(subscriber.id)) or subscriber in catalog.subscribers()
        ] + [
            _ConsumerPositions(f"channel {channel.name!r} of topic {channel.topic!r}", channel.topic_id, positions)
            for channel in catalog.channels()
            if (positions := catalog.channel_positions(channel.id)) or channel in catalog.channels()
        ]

    def _check_consumer(self, consumer: _ConsumerPositions, partitions: int) -> None:
        for partition in sorted(set(range(partitions)) - consumer.positions.keys()):
            self._add_problem(
                "cursor", f"{consumer.label} has no position in partition {partition}", partition=partition
            )
        for partition, (offset, lineage) in consumer.positions.items():
            end, current_lineage = self._end_positions.get((consumer.topic_id, partition), (MAX_OFFSET, 0))
            if offset > end and lineage >= current_lineage:  # an older lineage is reported when the consumer reads
                message = f"{consumer.label} is at offset {offset} of partition {partition}, which ends at {end}"
                self._add_problem("cursor", message, partition=partition, start=end, end=offset)
