"""Runs an export once or continuously: checks its arguments and its table, updates it, and repeats after conflicts."""

import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from typing import NamedTuple

import pyarrow as pa

from jjq.access.data_loss import skips_loss
from jjq.api.jobs import ExportRun, Jobs, report_export
from jjq.api.topic import Topic
from jjq.base.backoff import Backoff
from jjq.base.checks import check_bool, check_int, check_list, short_repr
from jjq.columns.schema import METADATA_TYPES
from jjq.errors import CommitConflict, DataLoss, Forbidden, Hint, InvalidArgument, JjqError, TopicDeleted
from jjq.reports import DeltaExport, Progress, no_progress
from jjq.scans.history import has_had_records
from jjq.store.delta import maintenance, pacing
from jjq.store.delta.appended import replaced_with_new_records
from jjq.store.delta.location import DeltaLocation
from jjq.store.delta.position import ExportPosition
from jjq.store.delta.retention import ExportRetention, choose_retention
from jjq.store.delta.source import ExportSource, position_of
from jjq.store.delta.table import ExportTable
from jjq.store.delta.update import ExportOutcome, TableUpdate

_log = logging.getLogger("jjq.topic")
_OVERWRITE_HINT = Hint("pass overwrite=True to replace its rows", "add --overwrite to replace its rows")
_DEFAULT_INTERVAL_S = 5.0
_ATTEMPTS = 10  # against competing runs and corrections
_ROUNDS = 3  # against records that are removed during the export
_VACUUM_EVERY_S = 300.0  # it lists every file
_REST_FACTOR = 3  # after a rewrite, a continuous export waits this many times as long as that took


class _ExportedState(NamedTuple):
    """The state of the topic that the last run copied, and the last time at which that was current."""

    position: ExportPosition
    schema: pa.Schema | None
    current_at: float


class Exporter:
    """See `Store.export_delta`. `open_topic` returns a handle for the topic that has the name now."""

    _last_export: _ExportedState

    def __init__(
        self,
        open_topic: Callable[[], Topic],
        jobs: Jobs,
        location: object,
        partition_by: str | None,
        metadata: Sequence[str] | None,
        overwrite: bool,
        grace_hours: int | None,
        on_data_loss: str,
        progress: Progress | None,
        vacuum_hours: int | None = None,
    ) -> None:
        if not (progress is None or callable(progress)):
            raise InvalidArgument(f"progress must be a function, not {short_repr(progress)}")
        if not (partition_by is None or isinstance(partition_by, str)):
            raise InvalidArgument(f"partition_by must be the name of one column, not {short_repr(partition_by)}")
        self._grace_hours = None if grace_hours is None else check_int(grace_hours, "grace_hours", 0, 100_000)
        self._vacuum_hours = None if vacuum_hours is None else check_int(vacuum_hours, "vacuum_hours")
        self._metadata = None if metadata is None else _check_metadata(metadata)
        self._overwrite = check_bool(overwrite, "overwrite")
        self._skips_loss = skips_loss(on_data_loss)
        self._open_topic = open_topic
        self._jobs = jobs
        self._partition_by = partition_by
        self._progress = progress or no_progress
        self._location = DeltaLocation(location)
        self._vacuum_at = -math.inf
        self._pacer = pacing.Pacer()
        self._logged_warnings: set[str] = set()

    def run(self) -> DeltaExport:
        """Export once and record the run in the job list. Conflicts and concurrent removals cause a few retries."""
        start_time = time.monotonic()
        backoff = Backoff(0.05, 2.0, jitter=True)
        outcome = ExportOutcome()
        attempt = 0
        report = None
        while report is None:
            attempt += 1
            try:
                with self._location.translate_errors():
                    report = self._try_export(outcome, start_time, may_repeat=attempt < _ROUNDS)
            except (CommitConflict, TopicDeleted, DataLoss) as error:
                limit = _ROUNDS if isinstance(error, DataLoss) else _ATTEMPTS
                if attempt >= limit:
                    raise
                time.sleep(backoff.next())
        position = self._last_export.position
        run = ExportRun(
            report.location, position.topic_id, position.ends, position.redacted_at, report.version, position.starts
        )
        report_export(self._jobs, run)
        return report

    def follow(self, interval_s: float, is_paced: bool | None) -> Iterator[DeltaExport]:
        """Export continuously, and yield a result for each check.

        An outage is retried, except in the first run, where the cause is more likely a wrong address.
        """
        if is_paced is None:
            is_paced = interval_s == _DEFAULT_INTERVAL_S
        backoff = Backoff(1.0, 30.0, jitter=True)
        report = self.run()
        next_run_at = time.monotonic() + interval_s - report.seconds
        yield report
        while True:
            time.sleep(max(0.0, next_run_at - time.monotonic()))
            try:
                report = self._run_if_due(report, is_paced=is_paced)
            except JjqError as error:
                if not (error.retryable or isinstance(error, (CommitConflict, TopicDeleted))):
                    raise
                _log.warning("the export to %s will try again: %s", self._location.name, error.message)
                next_run_at = time.monotonic() + backoff.next()
                continue
            backoff.reset()
            rest_s = _REST_FACTOR * report.seconds if report.action == "rewrite" else 0.0
            next_run_at = time.monotonic() + max(interval_s - report.seconds, rest_s)
            yield report

    def _run_if_due(self, last_report: DeltaExport, *, is_paced: bool) -> DeltaExport:
        """Run the export if the topic has changed or a vacuum is due. Otherwise return a report of no action.

        With `is_paced`, changes wait until the pacer allows an update. The check itself makes no request to the table's
        bucket.
        """
        checked_at = time.monotonic()
        topic = self._open_topic()
        position = position_of(topic.pinned())
        has_changed = position != self._last_export.position or topic.schema != self._last_export.schema
        # A redaction or replacement does not extend the exported position, and is never delayed.
        must_wait = is_paced and checked_at < self._pacer.resume_at and position.extends(self._last_export.position)
        if has_changed and must_wait:
            self._wait_for_space()
        elif has_changed or checked_at >= self._vacuum_at:
            return self.run()
        else:
            self._last_export = self._last_export._replace(current_at=checked_at)
        return self._with_lag(replace(last_report, action="none", records=0, seconds=0.0), position)

    def _wait_for_space(self) -> None:
        """Warn that updates are being delayed to save space, and vacuum the table if that is due."""
        self._warn_once(
            "updates rewrite much of this table, so the export now waits between them to keep the replaced files "
            f"under {pacing.BUDGET_IN_TABLE_SIZES} times the table or 1 GiB. For less lag, lower --grace-hours, or set --interval "
            "and allow more space"
        )
        if time.monotonic() >= self._vacuum_at:
            with self._location.translate_errors():
                table = ExportTable.open(self._location)
                if table is not None and not table.foreign_change:
                    retention = choose_retention(table.properties, self._grace_hours)
                    table.configure(retention.properties)
                    self._vacuum(table, retention)

    def _try_export(self, outcome: ExportOutcome, start_time: float, *, may_repeat: bool) -> DeltaExport | None:
        """Update the table and return the report.

        With `may_repeat`, return None if records were removed in place meanwhile, because the export may have seen only
        some of those removals.
        """
        # Open the table before the topic, so that no competing run has saved a position beyond the one read below.
        table = ExportTable.open(self._location)
        self._check_location(is_new=table is None)
        read_at = time.monotonic()
        source = self._open_source(table)
        properties = table.properties if table else {}
        retention = choose_retention(properties, self._grace_hours)
        if table is None:
            table = ExportTable.create(self._location, source.position.origin, source.layout, retention.properties)
        update = self._update_table(table, source, retention, outcome)
        copy_position = source.position
        topic_position = position_of(self._open_topic().pinned())
        if (
            may_repeat
            and topic_position.topic_id == copy_position.topic_id
            and (not topic_position.extends(copy_position) or topic_position.expired_since(copy_position))
        ):
            return None
        if time.monotonic() >= self._vacuum_at or not retention.file_hours:
            self._vacuum(table, retention)
        if outcome.action != "none":
            maintenance.compact(table, update.writer)
        if source.key and retention.file_hours and outcome.action == "rewrite":
            retained_s = 3600 * retention.file_hours + _VACUUM_EVERY_S
            self._pacer.record(time.monotonic(), table.replaced_bytes, table.size(), retained_s)
        self._last_export = _ExportedState(copy_position, source.topic.schema, read_at)
        report = DeltaExport(
            topic=copy_position.name,
            location=self._location.name,
            version=table.delta.version(),
            action=outcome.action,
            records=outcome.records,
            seconds=round(time.monotonic() - start_time, 3),
            lag_records=0,
            lag_seconds=0.0,
        )
        return self._with_lag(report, topic_position)

    def _with_lag(self, report: DeltaExport, topic_position: ExportPosition) -> DeltaExport:
        """Return the report with the copy's lag. If the topic was changed other than by appends, all its records
        count.
        """
        copy_position = self._last_export.position
        if topic_position == copy_position:
            return replace(report, lag_records=0, lag_seconds=0.0)
        records = (
            sum(topic_position.ends) - sum(copy_position.ends)
            if topic_position.extends(copy_position)
            else topic_position.records
        )
        return replace(
            report, lag_records=records, lag_seconds=round(time.monotonic() - self._last_export.current_at, 3)
        )

    def _check_location(self, *, is_new: bool) -> None:
        """Refuse a new table inside a store, and warn of one that is there already."""
        if store := self._location.enclosing_store():
            problem = f"is inside the store {store}, where `jjq repair` would quarantine it"
            if is_new:
                raise InvalidArgument(f"{self._location.name} {problem}; choose a folder outside the store")
            self._warn_once(f"this table {problem}; move its folder out of the store")

    def _open_source(self, table: ExportTable | None) -> ExportSource:
        """Open the topic as an export source.

        Settings that the caller omitted come from the existing Delta table, unless that table is being overwritten.
        Without `metadata`, the table's first rows bring their record keys along, if they have any.
        """
        partition_by = self._partition_by
        metadata = self._metadata
        if table is not None and not self._overwrite:
            if partition_by is None and table.partition:
                partition_by = table.partition.spelling
            if metadata is None:
                metadata = [name for name in table.schema.names if name in METADATA_TYPES]
        topic = self._open_topic()
        source = ExportSource(topic.pinned(), topic.name, partition_by, metadata or (), skip=self._skips_loss)
        has_first_rows = table is None or self._overwrite or _has_had_no_rows(table, source)
        if self._metadata is None and has_first_rows and source.finds_omitted_keys():
            metadata = [*(metadata or ()), "_key"]
            return ExportSource(topic.pinned(), topic.name, partition_by, metadata, skip=self._skips_loss)
        return source

    def _update_table(
        self, table: ExportTable, source: ExportSource, retention: ExportRetention, outcome: ExportOutcome
    ) -> TableUpdate:
        if self._overwrite:
            update = TableUpdate(table, source, outcome, self._progress)
            update.overwrite()
            self._overwrite = False
        else:
            _check_updatable(table, source)
            table.configure(retention.properties)
            self._finish_replaced_topics(table, source, outcome)
            update = TableUpdate(table, source, outcome, self._progress)
            update.apply_changes()
        # `configure` also chooses the columns that get statistics, and the update may have changed the columns.
        table.configure(retention.properties)
        for warning in retention.warnings:
            self._warn_once(warning)
        if source.has_omitted_keys and self._metadata is None:
            self._warn_once(
                "the records have keys, which this copy leaves out; --metadata key adds them as the column _key, and "
                "--metadata none confirms that they are not needed"
            )
        return update

    def _finish_replaced_topics(self, table: ExportTable, source: ExportSource, outcome: ExportOutcome) -> None:
        """Copy the records that were appended before a replacement, so that streams get them."""
        for topic_id in replaced_with_new_records(table.position, source):
            try:
                TableUpdate(table, source.of_replaced(topic_id), outcome, self._progress).apply_changes()
            except (TopicDeleted, DataLoss, Forbidden, InvalidArgument) as error:
                self._warn_once(f"a stream misses the last rows before the topic was replaced: {error.message}")

    def _vacuum(self, table: ExportTable, retention: ExportRetention) -> None:
        if self._vacuum_hours is not None:
            retention = retention.shortened_to(self._vacuum_hours)
        maintenance.vacuum(table, retention)
        self._vacuum_at = time.monotonic() + _VACUUM_EVERY_S

    def _warn_once(self, message: str) -> None:
        """Log a warning, unless this exporter has done so before."""
        if message not in self._logged_warnings:
            self._logged_warnings.add(message)
            _log.warning("%s: %s", self._location.name, message)


def _has_had_no_rows(table: ExportTable, source: ExportSource) -> bool:
    """Return whether the table is a copy of the topic from before its first record, whose offset may be above 0."""
    position = table.position
    if position.topic_id == source.position.topic_id:
        return not has_had_records(source.topic.row, position.ends)
    return not any(position.ends)


def _check_metadata(metadata: object) -> list[str]:
    names = check_list(metadata, str, "metadata must be a list of names")
    for name in names:
        if name not in METADATA_TYPES:
            raise InvalidArgument(f"unknown metadata column {name!r} (available: {', '.join(METADATA_TYPES)})")
    return names


def _check_updatable(table: ExportTable, source: ExportSource) -> None:
    """Raise InvalidArgument unless the table can be updated from this source without an overwrite."""
    column = source.layout.partition
    if table.foreign_change:
        problem = f"was changed by another program ({table.foreign_change})"
    elif table.position.origin != source.position.origin:
        problem = f"is a copy of another topic, or of a deleted one that was also named {source.position.name!r}"
    elif column and (table.partition is None or table.partition.spelling != column.spelling):
        problem = f"is not partitioned by {column.spelling!r}"
    else:
        return
    raise InvalidArgument(f"the Delta table {table.location.name} {problem}", hint=_OVERWRITE_HINT)
