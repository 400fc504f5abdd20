"""What has happened to a writer's target since its last commit."""

from collections.abc import Iterator, Sequence
from itertools import pairwise

from jjq.catalog import versions
from jjq.catalog.meta_keys import Meta
from jjq.catalog.writers import BatchRecord
from jjq.engine.resuming.version_contents import OpenTopic, VersionContents
from jjq.history.queries import WrittenTopic
from jjq.history.undone_commits import TableState, Undo, find_undo
from jjq.history.versions import UNKNOWN
from jjq.model import PartitionOffsets
from jjq.storage.context import Context

_REMOVALS = ("empty", "overwrite", "replace", "delete")
_LISTED_VERSIONS = 1000  # see thin_versions in catalog/queries/versions.sql
_SPARE_VERSIONS = 8  # that other writers may add between two reads


class TargetHistory:
    def __init__(self, context: Context, target: WrittenTopic) -> None:
        self._context = context
        self._target = target

    def states(self, last_commit: BatchRecord, count: int | None = None) -> list[TableState]:
        """Return the last `count` versions, oldest first."""
        return _as_states(versions.find(self._context.catalog.driver, self._target.origin, count), last_commit)

    def operations_since(self, commits: Sequence[BatchRecord]) -> Iterator[list[str] | None]:
        """Yield others' operations since each commit, oldest first, or None if the table's versions do not reach back."""
        rows = versions.find(self._context.catalog.driver, self._target.origin, None)
        for commit in commits:
            states = _as_states(rows, commit)
            checked_version = _checked_version(states, commit)
            later_states = [state for state in states if state.version > checked_version]
            if len(later_states) == len(states) >= _LISTED_VERSIONS:
                yield None
            else:
                yield [state.operation for state in later_states if not state.is_by_writer]

    def undo_since(self, last_commit: BatchRecord, newest_version: int | None, open_topic: OpenTopic) -> Undo | None:
        """Return the change of the table that has undone the writer's commits since `last_commit`, or None.

        `newest_version` is the table's current version, if known. It saves the query if nobody else has added a
        version.
        """
        checked_version = last_commit.target_version
        if newest_version is not None and checked_version is not None and newest_version >= checked_version:
            own_versions = 1 if self._target.name in last_commit.topic_ids else 0
            if newest_version == checked_version + own_versions:
                return None
            recent_states = self.states(last_commit, newest_version - checked_version + _SPARE_VERSIONS)
            has_all_new = bool(recent_states) and recent_states[0].version <= checked_version
            if has_all_new and not any(state.may_undo for state in recent_states):
                return None
        states = self.states(last_commit)

        def equals_any(rollback: TableState, earlier_states: Sequence[TableState]) -> bool:
            topic_row = self._context.catalog.topic_by_id(states[-1].topic_id)
            if topic_row is None:
                return False
            return VersionContents(open_topic(self._context, topic_row)).equals_any(rollback, earlier_states)

        return find_undo(states, _checked_version(states, last_commit), equals_any)

    def has_unlisted_replacement(self, last_commit: BatchRecord) -> bool:
        """Return whether the topic that `last_commit` wrote to was replaced, and no table version says how.

        A rebuilt catalog has such replacements.
        """
        topic_ids = {target.name: target.id for target in last_commit.query.info.targets}
        written_id = topic_ids.get(self._target.name, self._target.id)
        if written_id == self._target.id:
            return False
        for state, next_state in pairwise(self.states(last_commit)):
            if state.topic_id == written_id and next_state.topic_id != written_id and next_state.operation != UNKNOWN:
                return False
        return True

    def named_at(self) -> int:
        """Return when the current topic got the target's name, or 0 if there is none."""
        topic = self._context.catalog.topic(self._target.name)
        return 0 if topic is None else topic.named_at

    def last_written_at(self, writer: str) -> int:
        """Return the time of a writer's last listed version, which outlasts a reset of the writer, or 0."""
        rows = versions.find(self._context.catalog.driver, self._target.origin, None)
        return max((row.recorded_at for row in rows if row.summary.writer == writer), default=0)

    def removal_since(self, last_commit: BatchRecord) -> TableState | None:
        """Return the last truncation, overwrite or delete, unless a rollback or an empty replacement has followed."""
        for state in reversed(self._states_since(last_commit)):
            if state.may_undo:
                return None
            if state.operation in _REMOVALS and not state.is_by_writer:
                return state
        return None

    def has_pushes_since(self, last_commit: BatchRecord) -> bool:
        if any(state.operation == "push" for state in self._states_since(last_commit)):
            return True
        newest_version = versions.find_latest(self._context.catalog.driver, self._target.origin)
        end_sum = sum(offsets.end for offsets in self._offsets())
        return newest_version is not None and end_sum > sum(newest_version.state.ends)

    def has_records(self) -> bool:
        if any(offsets.end > offsets.start for offsets in self._offsets()):
            return True
        base_snapshots = self._context.catalog.snapshots.base_snapshots()
        return any(snapshot.topic_id == self._target.id and snapshot.rows for snapshot in base_snapshots)

    def writers_lost_at(self) -> int:
        """Return when the table was restored from a cold store, which has no writers, or 0."""
        return int(self._context.catalog.meta(Meta.WRITERS_LOST.key(self._target.origin)) or 0)

    def was_store_restored(self, since: int = 0) -> bool:
        """Return whether a restore or failover after that time may have lost commits to the table."""
        times = [self.writers_lost_at()]
        topic = self._context.catalog.topic(self._target.name)
        if topic is not None:
            times += [rollback.restored_at for rollback in topic.state.rollbacks]
            failovers = self._context.storage.failovers()
            times += [failover.until for failover in failovers if failover.until > topic.created_at]
        return max(times) > since

    def _states_since(self, last_commit: BatchRecord) -> list[TableState]:
        states = self.states(last_commit)
        checked_version = _checked_version(states, last_commit)
        return [state for state in states if state.version > checked_version]

    def _offsets(self) -> list[PartitionOffsets]:
        topic = self._context.catalog.topic(self._target.name)
        if topic is None:
            return []
        return self._context.reader(topic.id, topic.name).source.offsets(range(topic.partitions))


def _as_states(rows: Sequence[versions.VersionRow], last_commit: BatchRecord) -> list[TableState]:
    return [
        TableState(
            version=row.number,
            recorded_at=row.recorded_at,
            operation=row.summary.operation,
            topic_id=row.state.topic_id,
            records=row.state.records,
            end_offsets=row.state.ends,
            is_by_writer=row.summary.writer == last_commit.writer,
        )
        for row in reversed(rows)
    ]


def _checked_version(states: list[TableState], last_commit: BatchRecord) -> int:
    """Return the last table version that `last_commit` has seen.

    A commit by an older release, or with several targets, has no stored version, so its time is used instead.
    """
    if last_commit.target_version is not None:
        return last_commit.target_version
    return max((state.version for state in states if state.recorded_at <= last_commit.updated_at), default=-1)
