"""Finds the source offsets that a writer had at a version of its target, and keeps the commits that this needs."""

import bisect
import contextlib
import itertools
from collections.abc import Mapping, Sequence

from jjq.api.jobs import kafka_topics_in
from jjq.catalog.writers import REMEMBERED_BATCHES, BatchRecord, forget_batches, remembered_batches
from jjq.engine.resuming.reread_records import RereadRecords
from jjq.engine.resuming.shared_targets import other_writers_advice
from jjq.engine.resuming.target_history import TargetHistory
from jjq.engine.resuming.version_contents import OpenTopic, VersionContents
from jjq.errors import DataLoss, InvalidArgument
from jjq.history.queries import QueryRecord, topics_in
from jjq.history.undone_commits import TableState, find_undo
from jjq.storage.context import Context


class Rewind:
    """The rewinds that a writer's restored target allows. The command and the advice to run it both ask this class."""

    def __init__(self, context: Context, open_topic: OpenTopic, writer_id: str) -> None:
        """Raises InvalidArgument if the writer cannot be rewound to any version."""
        self._context = context
        self._writer_id = writer_id
        batches = remembered_batches(context.catalog.driver, writer_id)
        if not batches:
            raise self._error("it has no commit; `jjq writer list` shows each job's writer")
        self.last_commit = batches[-1]
        query = self.last_commit.query
        if query.target_version is None or not query.info.targets:
            raise self._start_over_error("its commits do not record a target's version")
        self._check_query(query)
        if query.changed_target:
            raise self._start_over_error("the catalog was rebuilt after its target had changed")
        self._batches = _batches_of_last_target(batches)
        self._states = TargetHistory(context, query.info.targets[0]).states(self.last_commit)
        topic_row = context.catalog.topic_by_id(self._states[-1].topic_id) if self._states else None
        if topic_row is None:
            raise self._start_over_error("its target's versions are gone")
        self.current_state = self._states[-1]
        self._topic = open_topic(context, topic_row)
        self._contents = VersionContents(self._topic)
        undo = find_undo(self._states, query.target_version)
        if undo is None:
            raise self._error(
                "no restore has removed its rows since its last commit or rewind; run `jjq topic restore` first"
            )
        self._undo = undo
        self._reread_records = RereadRecords(context, open_topic, query.info.source_offsets)
        earlier_versions = [state.version for state in self._states if state.version < undo.state.version]
        self._possible_versions = undo.matching_versions or earlier_versions

    def checked_offsets(self, version: int) -> tuple[str, ...]:
        """Return the source offsets at `version`. Raises InvalidArgument unless the target has returned to it."""
        has_returned = version in self._possible_versions
        if has_returned and self.certain_version() is None:
            try:
                has_returned = self._contents.have_same_rows(version, self._undo.state.version)
            except DataLoss as error:
                reason = f"version {version} can no longer be compared with the restored rows"
                raise self._start_over_error(reason) from error
        if not has_returned:
            raise self._error(
                f"its target has not returned to version {version}; `jjq topic versions` lists the versions"
            )
        return self._source_offsets_at(version)

    def find_incomplete_source(self, version: int) -> str | None:
        """Return the name of a source topic that lacks records which a rewind to `version` needs, or None."""
        return self._reread_records.find_incomplete_topic(self._source_offsets_at(version))

    def certain_version(self) -> int | None:
        """Return a version to rewind to, if the list of versions proves it without a comparison of rows."""
        if self._topic.key:
            return None
        versions = self._undo.matching_versions
        try:
            possible_offsets = {self._source_offsets_at(version) for version in versions}
        except InvalidArgument:
            return None
        return versions[0] if len(possible_offsets) == 1 else None

    def oldest_reachable_version(self) -> int | None:
        """Return the oldest version to which a rewind succeeds if the target has its rows, or None.

        If only deleted source records prevent every rewind, return a version that needs such records.
        """
        listed_versions = self._topic.versions(up_to=self.current_state.version)
        readable_versions = {version.version for version in listed_versions if version.readable}
        if self._undo.state.version not in readable_versions:
            return None
        incomplete_version = None
        last_offsets = self.last_commit.query.info.source_offsets
        for version in self._possible_versions:
            if version in readable_versions:
                with contextlib.suppress(InvalidArgument):
                    source_offsets = self._source_offsets_at(version)
                    if self._reread_records.find_incomplete_topic(source_offsets):
                        incomplete_version = version
                    elif incomplete_version is None or source_offsets != last_offsets:
                        return version
        return incomplete_version

    def _source_offsets_at(self, version: int) -> tuple[str, ...]:
        """Return the source offsets up to which a version has the writer's rows. Raises InvalidArgument."""
        possible_offsets = set()
        pending_versions = {version}
        while pending_versions:
            candidate_version = max(pending_versions)
            pending_versions.remove(candidate_version)
            batch, source_offsets = self._position_at(candidate_version)
            self._check_query(batch.query)
            states = [state for state in self._states if state.version <= candidate_version]
            undo = find_undo(states, _version_before(batch), self._contents.equals_any)
            if undo is None:
                possible_offsets.add(source_offsets)
            else:  # this version is itself the result of a rollback
                pending_versions.update(undo.matching_versions)
            if len(possible_offsets) > 1 or (undo is not None and not undo.matching_versions):
                raise self._start_over_error(
                    f"version {version} follows an earlier rollback. Restore the target to a version that this writer "
                    "has committed, and rewind to that"
                )
        return possible_offsets.pop()

    def _position_at(self, version: int) -> tuple[BatchRecord, tuple[str, ...]]:
        """Return the last batch up to a version with its end offsets, or else the first batch with its start offsets."""
        index = _last_begun_index(self._batches, version)
        if index >= 0:
            batch = self._batches[index]
            if self._includes(version, batch):
                return batch, batch.query.info.source_offsets
            if index > 0:
                previous_batch = self._batches[index - 1]
                return previous_batch, previous_batch.query.info.source_offsets
            if batch.query.start_offsets:
                return batch, batch.query.start_offsets
        raise self._start_over_error(f"version {version} is before the first commit that it remembers")

    def _includes(self, version: int, batch: BatchRecord) -> bool:
        """Return whether a batch that began at or before `version` was committed by then.

        Other writers may have added versions in between, and the batch's own version may have left the list.
        """
        name = batch.query.info.targets[0].name
        if name not in batch.topic_ids:  # it has no rows
            return True
        later_states = [state for state in self._states if _version_before(batch) < state.version <= version]
        topic_states = [state for state in later_states if state.topic_id == batch.topic_ids[name]]
        if topic_states:
            positions = self._context.catalog.find_batch(batch.writer, batch.batch, batch.query_id) or {}
            return name in positions and _has_ranges(topic_states[-1], positions[name])
        if len(later_states) < version - _version_before(batch):
            raise self._start_over_error(f"the versions just before {version} are no longer listed")
        return False

    def _check_query(self, query: QueryRecord) -> None:
        """Raise InvalidArgument unless a new checkpoint can start at this query's offsets."""
        if not query.is_sink:
            raise self._start_over_error("it writes in foreachBatch")
        if query.has_state or query.is_complete:
            raise self._start_over_error("its query has state, which only its checkpoint holds")
        if not query.info.source_offsets:
            raise self._start_over_error("its commits have no source offsets")
        for offsets in query.info.source_offsets:
            if topics_in(offsets) is None and not kafka_topics_in(offsets):
                raise self._start_over_error("its query reads a source that cannot start at an offset, such as files")

    def _start_over_error(self, reason: str) -> InvalidArgument:
        further_advice = other_writers_advice(self._context, self._writer_id, self.last_commit.query.info.targets)
        return self._error(
            f"{reason}. To write all rows again, empty its target, run `jjq writer reset {self._writer_id}`, and use a "
            f"new checkpoint that reads its sources from the beginning{further_advice}"
        )

    def _error(self, reason: str) -> InvalidArgument:
        return InvalidArgument(f"cannot rewind writer {self._writer_id!r}, because {reason}", writer=self._writer_id)


def forget_unreachable_batches(context: Context, last_commit: BatchRecord) -> None:
    """Forget a writer's old batches, except those that a rewind to a listed version of its target would need."""
    all_batches = remembered_batches(context.catalog.driver, last_commit.writer)
    batches = _batches_of_last_target(all_batches)
    needed_numbers: set[int] = set()
    for state in TargetHistory(context, last_commit.query.info.targets[0]).states(last_commit):
        index = _last_begun_index(batches, state.version)
        needed_numbers.update(batch.batch for batch in batches[max(index - 1, 0) : index + 1])
    old_numbers = [batch.batch for batch in all_batches[:-REMEMBERED_BATCHES]]
    for is_needed, group in itertools.groupby(old_numbers, key=lambda number: number in needed_numbers):
        if not is_needed:
            numbers = list(group)
            forget_batches(context.catalog.driver, last_commit.writer, numbers[0], numbers[-1])


def _batches_of_last_target(batches: Sequence[BatchRecord]) -> Sequence[BatchRecord]:
    """Return the latest batches that all record a version of one table."""
    for index in reversed(range(len(batches))):
        if batches[index].target_version is None or batches[index].run.topic_id != batches[-1].run.topic_id:
            return batches[index + 1 :]
    return batches


def _last_begun_index(batches: Sequence[BatchRecord], version: int) -> int:
    """Return the index of the last batch whose commit began at or before a version, or -1."""
    return bisect.bisect_right(batches, version, key=_version_before) - 1


def _version_before(batch: BatchRecord) -> int:
    assert batch.target_version is not None
    return batch.target_version


def _has_ranges(state: TableState, offset_ranges: Mapping[int, tuple[int, int]]) -> bool:
    end_offsets = dict(enumerate(state.end_offsets))
    return all(end <= end_offsets.get(partition, 0) for partition, (_, end) in offset_ranges.items())
