"""Finds the restore, revert or replacement that has removed a writer's rows from a table.

A restore does not record the version to which it returned. It therefore counts as harmless only if its result can be
nothing but a state that has all the writer's rows. In this history, version 4 is harmless, and version 5 is not:

    1 append by the writer, 10 records    3 delete, 15 records     5 restore, 10 records
    2 append by the writer, 20 records    4 restore, 20 records

Record counts prove little in a keyed table, or if several versions have the same, so the caller can also compare rows.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

ROLLBACKS = ("restore", "revert")


class TableState(NamedTuple):
    """A version of a writer's target."""

    version: int
    recorded_at: int
    operation: str
    topic_id: str
    records: int
    end_offsets: Sequence[int]
    is_by_writer: bool

    @property
    def end_sum(self) -> int:
        return sum(self.end_offsets)

    @property
    def may_undo(self) -> bool:
        return self.operation in ROLLBACKS or (self.operation == "replace" and not self.records)


class Undo(NamedTuple):
    """A version that may have undone a writer's commits.

    `matching_versions` are those that the table may have returned to. It is empty if they are unknown.
    """

    state: TableState
    matching_versions: list[int]
    may_repeat_rows: bool  # it may have brought back rows that an earlier rollback had removed


# Returns whether a rollback has the same rows as one of some earlier states.
type RowComparison = Callable[[TableState, Sequence[TableState]], bool]


def find_undo(
    states: Sequence[TableState], checked_version: int, equals_any: RowComparison | None = None
) -> Undo | None:
    """Return the rollback after `checked_version` that may have removed or repeated the writer's rows, or None.

    `states` are the target's versions, oldest first. A state is *complete* if it includes all the writer's commits. A
    later rollback to a complete state cancels an earlier harmful one.
    """
    undo = None
    # The oldest complete state results from the writer's last write, or from a later rollback that was checked.
    first_complete = None
    complete_versions: set[int] = set()
    for index, state in enumerate(states):
        is_new_start = state.is_by_writer or (first_complete is None and state.version == checked_version)
        if state.may_undo:
            matches = _matching_states(state, states[:index])
            is_harmless = _has_all_rows(state, matches, first_complete, complete_versions)
            if not is_harmless and equals_any is not None and state.version > checked_version:
                complete_states = [earlier for earlier in states if earlier.version in complete_versions]
                is_harmless = equals_any(state, complete_states)
            if is_harmless:
                undo = None
            elif state.version > checked_version:
                may_repeat_rows = first_complete is not None and _may_bring_rows_back(state, first_complete)
                undo = Undo(state, [match.version for match in matches], may_repeat_rows)
            elif first_complete is not None:  # after a rewind, the earlier states no longer match the writer's offsets
                is_new_start = True
        if undo is not None:
            continue
        if is_new_start:
            first_complete = state
            complete_versions.clear()
        if first_complete is not None:
            complete_versions.add(state.version)
    return undo


def _matching_states(rollback: TableState, earlier_states: Sequence[TableState]) -> list[TableState]:
    """Return the states that a rollback may have returned to."""
    # A keyed table is restored by appending to it.
    if not earlier_states or earlier_states[-1].topic_id == rollback.topic_id:
        return []
    topic_states = [state for state in earlier_states if state.topic_id == rollback.topic_id]
    if topic_states:  # a revert has given the replaced topic its name back
        return [state for state in topic_states if state.end_sum == rollback.end_sum]
    return [state for state in earlier_states if state.records == rollback.records]


def _may_bring_rows_back(rollback: TableState, first_complete: TableState) -> bool:
    return first_complete.may_undo and rollback.records > first_complete.records


def _has_all_rows(
    rollback: TableState, matches: Sequence[TableState], first_complete: TableState | None, complete_versions: set[int]
) -> bool:
    """Return whether a rollback has certainly kept all the writer's rows.

    `matches` are the states that it may have returned to. `complete_versions` are the versions that include all the
    writer's commits, of which `first_complete` is the oldest.
    """
    if first_complete is None:
        return False
    has_written_nothing = not first_complete.end_sum
    if has_written_nothing and not _may_bring_rows_back(rollback, first_complete):
        return True
    # A copy with fewer records may come from a state that is no longer listed, or from one between two versions.
    if rollback.topic_id != first_complete.topic_id and rollback.records < first_complete.records:
        return False
    return bool(matches) and all(match.version in complete_versions for match in matches)
