"""Gives a topic the rows that it had at an earlier time or version."""

import functools
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.read_point import ReadPoint
from jjq.api.topic import Topic
from jjq.base.checks import check_version, counted, short_repr
from jjq.base.clock import format_iso
from jjq.columns.declared_key import DELETED, without_deleted
from jjq.config import TopicConfig, format_setting
from jjq.errors import DataLoss, Hint, InvalidArgument
from jjq.format.key_sets import KEY, KeySet
from jjq.format.spill import SortedNumbers
from jjq.history.swap_record import BackdatedRange
from jjq.history.versions import Change
from jjq.model import LogPosition, StagedFile, TableRead
from jjq.plans.copies import COPIED_METADATA, RecordScan, stage_records
from jjq.plans.corrections import Correction
from jjq.plans.gaps import advising_a_copy
from jjq.plans.plan import ChangeRows, Swap
from jjq.plans.preconditions import check_may_change, warn_of_unknown_trim
from jjq.plans.segment_reuse import copy_records
from jjq.plans.written_keys import divide_into_rounds
from jjq.reports import Progress, no_progress
from jjq.scans.feed_commits import versions_after
from jjq.scans.history import emptied_at, has_had_records, table_start_offsets
from jjq.scans.latest import rows_at_each
from jjq.scans.past import PastTable, locate
from jjq.scans.planning import lookup_parts
from jjq.start import At, parse

_LOOKUP_KEYS = 1000  # more keys are found by a scan
_STRUCTURAL_SETTINGS = ("key", "sequence_by", "cleanup_policy", "timestamps")
RETENTION_LIMITS = ("retention_us", "retention_bytes", "retention_segments", "history_us")
_log = logging.getLogger("jjq.topic")


class Restore:
    """Restores the state that `source`, the topic itself or one that it replaced, had at `end_offsets`."""

    def __init__(self, correction: Correction, time: Any, version: Any = None) -> None:
        self._store = correction.store
        self._topic = correction.topic
        self._point = correction.point
        self._target = _parse_target(self._topic, time, version)
        self._removed_count: int | None = None  # the rows that `run` removes, unless it replaces all
        past_state = self._locate_target()
        self.source = past_state.topic
        self.end_offsets = past_state.end_offsets
        self._end_positions = past_state.end_positions
        self._config = self._earlier_config()
        if isinstance(self._target, At):
            _check_time(self._topic, past_state, self._target.us)
        elif isinstance(self._target, ReadPoint):
            warn_of_unknown_trim(self.source, self._target)

    def _locate_target(self) -> PastTable[Topic]:
        state = f"version {self._target}" if isinstance(self._target, int) else "that state"
        return locate(self._topic, self._target).require(f"restored to {state}")

    @property
    def changes_nothing(self) -> bool:
        return self.source is self._topic and all(self.end_offsets[p] >= end for p, end in self._point.ends.items())

    @property
    def replaces_topic(self) -> bool:
        """Whether the restore needs a swap. With `sequence_by`, appended older values would lose to current ones."""
        return self.source is not self._topic or not self._topic.key or bool(self._topic.config.sequence_by)

    @functools.cached_property
    def forgotten_deletes(self) -> int:
        """The number of deletes in the source's base snapshots, which a copy of the source loses.

        With `sequence_by`, a base keeps deletes so that they hide late changes. Their keys are erased, so they cannot
        be copied. A scan omits them, so they are counted as the stored rows less the scanned rows.
        """
        if not self.source.config.sequence_by or not (snapshots := self.source._base_snapshots()):
            return 0
        end_positions = {
            partition: LogPosition(snapshots[partition].end if partition in snapshots else 0, lineage)
            for partition, (_, lineage) in self._end_positions.items()
        }
        records = RecordScan(self.source, end_positions)
        return sum(snapshot.rows for snapshot in snapshots.values()) - sum(map(len, records.read(())))

    @functools.cached_property
    def forgotten_state_warning(self) -> str:
        """A warning about lost records or deletes that the restored copy would not remember, or an empty string."""
        source = self.source
        subject = f"a restore of topic {self._topic.name!r} forgets"
        if self.forgotten_deletes:
            return (
                f"{subject} {counted(self.forgotten_deletes, 'delete')} from before its history, so a late change with "
                "a lower sequence can bring such a key back"
            )
        if self.replaces_topic and (source.key or source.config.cleanup_policy == "compact"):
            start_offsets = table_start_offsets(source.offsets(), source._base_snapshots().values())
            if any(start > emptied_at(source.row, partition) for partition, start in start_offsets.items()):
                return (
                    f"{subject} that its oldest records were removed, so reads no longer report that keys are missing"
                )
        if self._topic.key and not source.key:
            return (
                f"{subject} its key, which that version did not have, so an insert is no longer an upsert; add it again"
            )
        return ""

    def run(self, progress: Progress = no_progress) -> None:
        """Restore the earlier rows, by swapping in a copy or by appending changes that undo the later writes."""
        if self.changes_nothing:
            return
        check_may_change(self._topic)
        if self.forgotten_state_warning:
            _log.warning("%s", self.forgotten_state_warning)
        store = self._store
        files = list[StagedFile]()
        plan = self._begin_swap() if self.replaces_topic else ChangeRows(self._point)
        with plan.aborting(store, files), advising_a_copy():
            if isinstance(plan, Swap):
                self._copy_to(plan.draft, files, progress)
            else:
                stage_records(store.stage, self._topic, self._reversed_changes(progress), files)
            if isinstance(self._target, int):
                self._locate_target()  # records may have expired before they were copied
            replace(plan, change=Change("restore", self._removed_count)).commit(store, files)
        if limits := self.shortened_retention:
            _log.warning("the restore of topic %r lowered %s; `jjq topic alter` changes that", self._topic.name, limits)

    def _copy_to(self, draft: str, files: list[StagedFile], progress: Progress) -> None:
        """Copy the earlier state's records to a draft. Files that still need a commit are added to `files`."""
        if self.source is self._topic:
            self._removed_count = sum(self._point.ends.values()) - sum(self.end_offsets.values())
        records = RecordScan(self.source, self._end_positions, False, progress)
        copy_records(self._store, draft, records, files, keeps_age=False)
        self._record_backdated(draft)

    def _record_backdated(self, draft: str) -> None:
        """Tells the draft which of the copied rows are backdated."""
        backdated_ranges = []
        for partition, start, end in self.source.row.succession.backdated:
            copied_end = self.end_offsets[partition]
            if start < copied_end:
                backdated_ranges.append(BackdatedRange(partition, start - copied_end, min(end - copied_end, 0)))
        if backdated_ranges:
            self._store.topic(draft).note_backdated(backdated_ranges)

    def _earlier_config(self) -> TopicConfig:
        """Return the settings of the restored topic.

        They are usually the current settings, but a setting that a later swap changed gets the source's value again.
        """
        topic = self._topic
        source = self.source
        if source is topic:
            return topic.config
        has_other_structure = (source.schema is None) != (topic.schema is None) or any(
            getattr(source.config, name) != getattr(topic.config, name) for name in _STRUCTURAL_SETTINGS
        )
        if has_other_structure:
            return source.config
        swapped_at = source.row.tenure.swapped_at
        changed_settings = {name for name in source.config.to_dict() if topic.row.tenure.has_changed(name, swapped_at)}
        if not changed_settings.isdisjoint(RETENTION_LIMITS):  # restore all limits, as some exclude each other
            changed_settings.update(RETENTION_LIMITS)
        return replace(topic.config, **{name: getattr(source.config, name) for name in changed_settings})

    @property
    def shortened_retention(self) -> str:
        """Describes the limits that the restore lowers, if there are any."""
        return describe_lowered_limits(self._topic.config, self._config)

    def _definition(self) -> tuple[str, pa.Schema | None, dict[str, Any]]:
        """Returns the mode, columns and settings of a draft for the earlier state."""
        topic = self._topic
        source = self.source
        schema = without_deleted(source.schema) if source.key else source.schema
        mode = "overwrite"
        settings = {}
        if self._config != topic.config or (schema is None) != (topic.schema is None):
            mode = "replace"
            settings = self._config.to_settings()
        return mode, schema, settings

    def _begin_swap(self) -> Swap:
        mode, schema, settings = self._definition()
        partitions = self.source.partitions
        return Swap.begin(
            self._store, self._topic.name, mode, self._point, schema=schema, partitions=partitions, **settings
        )

    def _read_earlier_rows(
        self, keys: KeySet, partitions: Sequence[int] | None, progress: Progress
    ) -> Iterator[pa.RecordBatch]:
        """Reads the earlier rows of these record keys, which belong to `partitions`."""
        topic = self._topic
        if keys.added_count <= _LOOKUP_KEYS and topic.uses_snapshots():
            lookups = [
                lookup._replace(
                    end=self.end_offsets[lookup.partition], lineage=self._end_positions[lookup.partition].lineage
                )
                for lookup in lookup_parts(topic, [*chunk.to_pylist() for chunk in keys])
            ]
            yield from keys.select(topic.read_table(TableRead(lookups, topic.select(None), COPIED_METADATA)))
            return
        records = RecordScan(topic, self._end_positions, True, progress)
        tasks = [task for task in records.plan() if partitions is None or task.part.rows.partition in partitions]
        if not keys.is_on_disk:
            yield from keys.select(records._replace(tasks=tasks).read_for_copy())
            return
        for task in tasks:  # find the offsets first, so that whole rows are neither spilled nor reordered
            partition_records = records._replace(tasks=[task])
            offsets = SortedNumbers(0, task.part.rows.end, pa.int64())
            for rows in keys.select(partition_records._replace(progress=no_progress).read([KEY, "_offset"])):
                offsets.add(rows["_offset"])
            yield from rows_at_each(offsets, partition_records.read_for_copy(["_offset"]))

    def _reversed_changes(self, progress: Progress) -> Iterator[pa.RecordBatch]:
        """Yields the earlier row of each key that has changed, or a delete if it had none."""
        topic = self._topic
        change_counts = {p: end - self.end_offsets[p] for p, end in self._point.ends.items()}
        self._removed_count = 0
        for partitions in divide_into_rounds(topic, change_counts):
            numbers = range(topic.partitions) if partitions is None else partitions
            start_offsets = {partition: self.end_offsets[partition] for partition in numbers}
            end_offsets = {partition: self._point._end_position(partition).offset for partition in numbers}
            read_changes = functools.partial(topic.read, start_offsets, end_offsets, partitions=partitions)
            changed_keys = KeySet(rows[KEY] for rows in read_changes([], [KEY]))
            restored_keys = KeySet()
            for rows in self._read_earlier_rows(changed_keys, partitions, progress):
                restored_keys.add_keys(rows[KEY])
                yield rows
            for rows in restored_keys.select(read_changes(topic.key, [KEY], latest_by_key=True), is_member=False):
                self._removed_count += len(rows)
                yield rows.append_column(DELETED, pa.repeat(True, len(rows)))


def describe_lowered_limits(old_config: TopicConfig, new_config: TopicConfig) -> str:
    limits = ((name, getattr(old_config, name), getattr(new_config, name)) for name in RETENTION_LIMITS)
    descriptions = [
        f"{name.removesuffix('_us')} from {format_setting(name, old_limit)} to {format_setting(name, new_limit)}"
        for name, old_limit, new_limit in limits
        if (new_limit or math.inf) < (old_limit or math.inf)
    ]
    return ", ".join(descriptions)


def _parse_target(topic: Topic, time: Any, version: Any) -> At | ReadPoint | Mapping[Any, int] | int:
    """Return the state to restore: a time, a read point, end offsets by partition, or a version number."""
    if (time is None) == (version is None):
        raise InvalidArgument("a restore needs either a time or a version")
    if version is not None:
        return check_version(version)
    if isinstance(time, ReadPoint) or (isinstance(time, Mapping) and all(type(end) is int for end in time.values())):
        return time
    if not isinstance(moment := parse(time, "time", now := topic._source.now_us()), At):
        raise InvalidArgument(
            f"restore to a time or to end offsets by partition, not to {short_repr(time)}",
            hint=Hint("pass a version as version=N", cli="give a version with --version"),
        )
    if moment.us > now:
        raise InvalidArgument(f"{format_iso(moment.us)} is in the future; the store's clock shows {format_iso(now)}")
    return moment


def _has_later_records(topic: Topic, time_us: int) -> bool:
    """Whether a record was written after a time, or has a timestamp that a read at that time leaves out."""
    return any(snapshot.max_ts >= time_us for snapshot in topic._base_snapshots().values()) or any(
        segment.appended_at > time_us or (segment.max_timestamp or 0) >= time_us for segment in topic.segments()
    )


def _check_time(current_topic: Topic, past_state: PastTable[Topic], time_us: int) -> None:
    """Refuse a restore to a time at which a read of the table would show other rows than the restore gives.

    Such a read and the restore both include the writes at exactly that time.
    """
    topic = past_state.topic
    reads_other_topic = current_topic.config.timestamps == "producer" and topic is not current_topic
    if reads_other_topic or (topic.config.timestamps == "producer" and _has_later_records(topic, time_us)):
        raise InvalidArgument(
            f"topic {topic.name!r} has producer timestamps, which do not say when its records were written; restore it "
            f"to a version from `jjq topic versions {topic.name}` or to a read point, or delete the wrong rows by a "
            "condition"
        )
    _check_write_at(past_state, time_us)
    is_before_creation = (
        not has_had_records(topic.row, past_state.end_offsets.values())
        and time_us < topic.created_at
        and not topic.row.tenure.was_current(time_us)
    )
    if is_before_creation:
        message = (
            f"topic {topic.name!r} cannot be restored to a state before its creation at {format_iso(topic.created_at)}"
        )
        raise DataLoss(message, topic=topic.name, partition=0, asked=0, earliest=0, lost=0)


def _check_write_at(past_state: PastTable[Topic], time_us: int) -> None:
    """Refuse a restore to the exact time of a push. For other writes at that time, a keyed or compacted topic warns.

    The time of a version or commit means the state after that write. The time of a push is ambiguous, because the user
    may mean the last good record or the first bad record.
    """
    topic = past_state.topic
    if topic.row.tenure.swapped_at != time_us and not any(
        start == time_us for start, _ in topic.row.tenure.current_during
    ):
        earlier_end_offsets = dict(enumerate(topic.past_state(time_us).ends))
        if all(end <= earlier_end_offsets[partition] for partition, end in past_state.end_offsets.items()):
            return
        version = next(
            (
                version
                for version in versions_after(topic, earlier_end_offsets)
                if version.includes(past_state.end_offsets)
            ),
            None,
        )
        if version is None or (version.is_push and version.time != time_us):
            raise InvalidArgument(
                f"records were pushed to topic {topic.name!r} at exactly {format_iso(time_us)}; restore to {format_iso(time_us - 1)} "
                f"to undo that push, or to {format_iso(time_us + 1)} to keep it",
                topic=topic.name,
                before=format_iso(time_us - 1),
                after=format_iso(time_us + 1),
            )
    if topic.key or topic.config.cleanup_policy == "compact":
        _log.warning(
            "topic %r was written at exactly %s. The restore keeps that write, as TIMESTAMP AS OF does, although a "
            "read that ends at that time lacks it; to undo it, restore to %s",
            topic.name,
            format_iso(time_us),
            format_iso(time_us - 1),
        )
