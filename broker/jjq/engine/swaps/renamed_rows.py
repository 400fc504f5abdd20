"""Updates the catalog rows of the topics that change their names, inside the transaction of a swap or rename."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from jjq.access.read_point import inherit_redaction_time
from jjq.base.names import is_earlier
from jjq.catalog import continuations, renames, versions
from jjq.catalog.removal_times import record_removal
from jjq.catalog.rows import Statements
from jjq.engine.swaps import (
    backdated,
    inherited_past,
    inherited_retention,
    inherited_settings,
    pipe_positions,
    reverted_copies,
    succession,
)
from jjq.engine.swaps.continuation import Handover
from jjq.engine.swaps.correction_drafts import (
    with_former_end_offsets,
)
from jjq.history import topic_state
from jjq.history.epochs import last_epoch_s
from jjq.history.swap_record import Succession, Tenure, UnkeyedTopic
from jjq.history.topic_state import Operation
from jjq.history.versions import ADD_KEY, Change, WriteDetails
from jjq.model import (
    DRAFT_PREFIX,
    PartitionOffsets,
    TopicRow,
    is_hidden,
    is_replaced,
    replaced_name,
)
from jjq.scans.history import initial_start_offsets

_LATER_PERIODS = 15  # recorded after the first period in which a topic was current; each revert or rename adds one
COPY_OF_REPLACED = Change("revert")  # the revert of a load also counts its removed rows
_UNDO_OPERATIONS = "restore", "revert"

type OffsetsOf = Callable[[str], list[PartitionOffsets]]  # of a locked topic, by its ID


class VersionLabel(NamedTuple):
    """What the version of a replacement says. Without a change, it names the draft's mode."""

    change: Change | None = None
    writer: str | None = None
    details: WriteDetails | None = None


def sum_end_offsets(offsets: Sequence[PartitionOffsets]) -> int:
    return sum(bounds.end for bounds in offsets)


def rename_rows(
    tx: Statements, moves: Sequence[tuple[TopicRow, str]], offsets_of: OffsetsOf, now: int
) -> list[TopicRow]:
    """Renames each topic in `moves`, and returns the rows with their new tenures, which the caller must save."""
    # Repair orders renames by time, so the time must increase even if the clock steps back.
    now = max(now, *(row.named_at + 1 for row, _ in moves))
    new_rows = []
    # Every row stores these, so the earlier topics are left out. A repair finds their name by their table.
    names = {row.id: name for row, name in moves if not is_earlier(row.name)}
    for row, name in moves:
        state = row.state
        if row.name.startswith(DRAFT_PREFIX):
            table_id = next((topic.table_id for topic, _ in moves if topic.name == name), row.id)
            tenure = Tenure(origin=table_id, history_from=now if row.draft.replaces else 0)
            state = state._replace(tenure=tenure, succession=Succession(row.continuation))
        tenure = state.tenure._replace(at=now, names=names)
        succession = state.succession
        # A topic that gets a visible name begins a new series of corrections, with the same start offsets.
        if not is_hidden(name) and (continuation := succession.continuation):
            continuation = continuation._replace(
                since=now, earlier=[], numbered_by=row.id, kept=0, before_rename=continuation.ids_with_same_offsets()
            )
            succession = succession._replace(continuation=continuation)
        if not is_hidden(row.name):
            periods = [*tenure.current_during, [row.named_at if row.continuation else row.created_at, now]]
            tenure = tenure._replace(current_during=[periods[0], *periods[1:][-_LATER_PERIODS:]])
        elif tenure.swapped_at and not tenure.current_during:  # an older version replaced it
            tenure = tenure._replace(current_during=[[row.created_at, tenure.swapped_at]])
        if is_hidden(row.name) != is_hidden(name):
            tenure = tenure._replace(swapped_at=now, written=sum_end_offsets(offsets_of(row.id)), last_visible_as=None)
        elif is_replaced(name):
            tenure = tenure._replace(last_visible_as=row.last_visible_as)
        state = topic_state.after_change(state, Operation.RENAME)._replace(tenure=tenure, succession=succession)
        created_at = row.created_at if is_hidden(name) else now  # Kafka's clients detect a new topic by this
        new_rows.append(replace(row, name=name, created_at=created_at).with_state(state))
    values = [{"id": row.id, "name": row.name, "created_at": row.created_at} for row in new_rows]
    # Names must be unique after every statement.
    tx.run_many("rename_topic", [*(parameters | {"name": f"#{parameters['id']}"} for parameters in values), *values])
    return new_rows


def take_name(
    tx: Statements,
    source: TopicRow,
    new_topic: TopicRow,
    topics_by_name: Mapping[str, TopicRow],
    offsets_of: OffsetsOf,
    label: VersionLabel | None,
    handover: Handover | None,
) -> tuple[TopicRow, list[PartitionOffsets]]:
    """Gives a renamed topic what it inherits from the name's previous owner, and records a table version.

    `source` and `new_topic` are the topic's rows before and after the renaming. `topics_by_name` is keyed by the former
    names. `label` is None for a plain rename, and only a correction has a `handover`. Returns the row to save and the
    topic's offsets.
    """
    labelled_change = label.change if label else None
    was_draft = source.name.startswith(DRAFT_PREFIX)
    reverted_topic = topics_by_name[replaced_name(new_topic.name)] if labelled_change == COPY_OF_REPLACED else None
    old_topic = topics_by_name.get(new_topic.name)
    if old_topic is not None:
        operation = _operation_of(source, labelled_change, handover)
        new_topic = new_topic.with_state(topic_state.after_swap(old_topic.state, new_topic.state, operation))
        new_topic = inherited_retention.after_swap(tx, reverted_topic or old_topic, new_topic, labelled_change)
        is_undo = labelled_change is not None and labelled_change.operation in _UNDO_OPERATIONS
        new_topic = inherited_settings.after_swap(old_topic, new_topic, operation, is_undo=is_undo)
        new_topic = _record_changed_settings(old_topic, new_topic)
        if label and label.details and label.details.command == ADD_KEY:
            before_key = UnkeyedTopic(old_topic.id, old_topic.continuation)
            new_topic = new_topic.with_succession(new_topic.succession._replace(before_key=before_key))
        if source.draft.mode == "overwrite":  # it keeps the settings, or is a revert
            tx.run("copy_pause", old=old_topic.id, new=new_topic.id)
        new_topic = inherit_redaction_time(old_topic, new_topic)
        if handover is None:  # a correction copies these with the topic's other entries
            tx.run("copy_letter_routes", old=old_topic.id, new=new_topic.id)
        new_topic = with_former_end_offsets(tx, old_topic, new_topic)
        if handover:
            new_topic = _continue_push_counts(tx, old_topic, new_topic, added=handover.added_totals)
        elif is_undo:
            new_topic = _continue_push_counts(tx, old_topic, new_topic, added=(0, 0))
        else:
            new_topic = _continue_push_counts(tx, old_topic, new_topic, added=None)
    if handover and old_topic:
        new_topic = inherited_past.after_correction(old_topic, new_topic)
        new_topic, new_offsets = handover.commit(tx, old_topic, new_topic)
        new_topic = backdated.after_swap(source, new_topic, new_offsets, old_topic, offsets_of(old_topic.id))
    else:
        new_offsets = offsets_of(new_topic.id)
        new_topic = backdated.after_swap(source, new_topic, new_offsets)
    if was_draft and source.continuation:
        record_removal(tx, new_topic.id, 0)  # no earlier state of this topic had lower offsets
    if new_topic.numbered_by == new_topic.id:
        if old_topic is None:
            earlier_use = renames.earlier_use(tx, new_topic.name)
            issued_s = earlier_use.epoch_s
            if label is not None:
                new_topic = renames.with_earlier_use(new_topic, earlier_use)
        else:
            issued_s = last_epoch_s(old_topic.created_at, [bounds.lineage for bounds in offsets_of(old_topic.id)])
        new_topic, new_offsets = succession.begin(tx, new_topic, new_offsets, was_draft=was_draft, issued_s=issued_s)
    if reverted_topic is not None:
        new_topic = reverted_copies.take_over(tx, reverted_topic, new_topic, new_offsets)
        if old_topic is not None:
            pipe_positions.drop_outdated(tx, old_topic, reverted_topic, new_topic)
    new_state = versions.VersionState.of(new_topic, new_offsets)
    if label is None:
        new_topic = renames.record_rename(
            tx, source, new_topic, versions.VersionState.of(source, offsets_of(source.id)), new_state
        )
    else:
        old_version = (old_topic, versions.VersionState.of(old_topic, offsets_of(old_topic.id))) if old_topic else None
        change = label.change or Change(source.draft.mode or "replace")
        versions.record_swap(
            tx, old_version, (new_topic, new_state), change._replace(details=label.details), label.writer
        )
    return new_topic, new_offsets


def _operation_of(draft: TopicRow, change: Change | None, handover: Handover | None) -> Operation:
    if handover is not None:
        return Operation.CORRECTION
    if change == COPY_OF_REPLACED:
        return Operation.REVERT
    return Operation.OVERWRITE if draft.draft.mode == "overwrite" else Operation.REPLACEMENT


def _continue_push_counts(
    tx: Statements, old_topic: TopicRow, new_topic: TopicRow, added: tuple[int, int] | None
) -> TopicRow:
    """Returns `new_topic` with the `pushed_before` that continues the table's totals of pushed records and bytes.

    `added` has the records and bytes that count as newly pushed. With None, the whole new topic counts.
    """
    own_totals = continuations.pushed_totals(tx, new_topic) if added else (sum(initial_start_offsets(new_topic)), 0)
    totals = (
        old_topic.succession.pushed_before or (0, 0),
        continuations.pushed_totals(tx, old_topic),
        added or (0, 0),
        own_totals,
    )
    pushed_before = [earlier + last + more - counted for earlier, last, more, counted in zip(*totals, strict=True)]
    return new_topic.with_succession(new_topic.succession._replace(pushed_before=pushed_before))


def _record_changed_settings(old_topic: TopicRow, new_topic: TopicRow) -> TopicRow:
    """Records the settings that a replacement changes. A restore undoes these, but not those of `alter_topic`."""
    old_settings, new_settings = (row.settings.to_dict() for row in (old_topic, new_topic))
    changed_settings = (name for name in new_settings if old_settings[name] != new_settings[name])
    return new_topic.with_tenure(new_topic.tenure.after_replacing(old_topic.tenure, changed_settings))
