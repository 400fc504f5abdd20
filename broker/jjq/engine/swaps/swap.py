"""Gives a topic's name to another topic in one transaction: replacing, reverting and renaming.

A *draft* is a hidden topic that is being filled. A *replaced* topic is hidden too, and the catalog refuses writes to it.
Both keep their state beside their stored settings.
"""

import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import pyarrow as pa

from jjq.access.stage import CommitRequest
from jjq.base.names import is_earlier
from jjq.catalog import versions
from jjq.catalog.pipes import inherit_positions
from jjq.catalog.rows import Statements, topic_row, update_topic
from jjq.catalog.transactions import check_committable
from jjq.catalog.views import check_no_view
from jjq.catalog.writers import add_batch, known_batch
from jjq.columns.declared_key import without_deleted
from jjq.engine import erasure, topics
from jjq.engine.early_closes import close_early
from jjq.engine.swaps import (
    hidden_topics,
    subscriber_moves,
)
from jjq.engine.swaps.continuation import Handover
from jjq.engine.swaps.correction_drafts import (
    check_no_rebuild,
    reuses_offsets,
    start_at,
    used_end_offsets,
)
from jjq.engine.swaps.drafts import OpenTopic, stage_for_draft
from jjq.engine.swaps.hidden_topics import earlier_name
from jjq.engine.swaps.raised_drafts import discard_draft, raise_offsets, starts_too_low
from jjq.engine.swaps.renamed_rows import (
    COPY_OF_REPLACED,
    OffsetsOf,
    VersionLabel,
    rename_rows,
    take_name,
)
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.swaps.topic_users import check_unused, check_users
from jjq.engine.write import objects, staging
from jjq.engine.write.repeats import check_swap_in_effect, find_repeat
from jjq.errors import (
    CommitConflict,
    InvalidArgument,
    JjqError,
    TopicDeleted,
    TopicExists,
)
from jjq.history.continuation import CORRECT, successor_id
from jjq.history.swap_record import DraftRecord
from jjq.history.topic_state import StoredState
from jjq.model import (
    EPHEMERAL,
    PartitionOffsets,
    TopicOffsets,
    TopicRow,
    is_hidden,
    replaced_name,
    visible_name,
)
from jjq.plans.preconditions import Precondition, may_copy_again
from jjq.plans.retaining_drafts import HOLD, HOLD_SCHEMA
from jjq.storage.context import Context

_log = logging.getLogger("jjq.topic")

type RenamePlan = Callable[[Statements, Mapping[str, TopicRow], OffsetsOf], Mapping[str, str]]


def draft(
    context: Context,
    name: str,
    mode: str,
    partitions: int | None,
    schema: pa.Schema | None,
    settings: Mapping[str, Any],
    *,
    pipes: Collection[str] = (),
) -> TopicRow:
    """Creates a hidden topic that can later take the name `name`. See `Store.draft_topic`.

    `pipes` has the IDs of pipes that may use the present topic, and that keep the draft from expiring. A replacement
    starts at the present topic's end offsets.
    """
    old_topic = context.catalog.topic(name)
    defaults = None
    record = DraftRecord(mode=mode, pipes=list(pipes))
    _check_not_ephemeral(name, bool(settings.get("ephemeral") or (old_topic and old_topic.settings.ephemeral)))
    offsets: list[PartitionOffsets] = []
    if old_topic is not None:
        if mode == "create":
            raise _exists_error(name)
        if mode == CORRECT and schema == HOLD_SCHEMA:
            record = record._replace(mode=HOLD)
        elif mode == CORRECT:
            check_no_rebuild(context, old_topic)
        else:
            check_unused(context, name, pipes=pipes)
        # Older handles must copy every column too.
        context.metadata(old_topic.id).drafted_version = old_topic.schema_version
        offsets = context.reader(old_topic.id, name).source.offsets(range(old_topic.partitions))
        record = SwapState.of(old_topic, offsets).added_to(record)
        if mode == "overwrite" or (mode == CORRECT and schema is None):
            defaults = old_topic.settings
            partitions = partitions or old_topic.partitions
            if schema is None and old_topic.schema is not None:
                schema = without_deleted(old_topic.schema) if defaults.key else old_topic.schema
    stored_state = StoredState(draft=record)
    if old_topic and defaults:  # the draft's pushes must not hash keys either
        stored_state = stored_state._replace(kafka_routed=old_topic.state.kafka_routed)
    # Requests and staged files name a schema version, and must stay valid in a successor.
    version = old_topic.schema_version if old_topic and defaults and mode == CORRECT else 1
    draft_row = topics.create(
        context,
        hidden_topics.draft_name(name),
        partitions,
        schema,
        False,
        settings,
        defaults=defaults,
        stored_state=stored_state,
        schema_version=version,
        new_id=partial(successor_id, old_topic.continuation) if old_topic and mode == CORRECT else None,
        earlier_configs=(row.settings for row in _find_earlier_topics(context, old_topic)),
        earlier_key_fields=(*topics.key_fields(row) for row in _find_earlier_topics(context, old_topic)),
    )
    if old_topic and version > 1:
        context.catalog.driver.run(
            "copy_earlier_schemas", durable=True, old=old_topic.id, new=draft_row.id, version=version
        )
    if old_topic and mode != CORRECT and (end_offsets := used_end_offsets(old_topic, offsets)):
        return start_at(context, draft_row, end_offsets)
    return draft_row


def _find_earlier_topics(context: Context, topic: TopicRow | None) -> Iterator[TopicRow]:
    """Yields a topic, and then its replaced topics, whose settings and key a restore can bring back."""
    if topic is not None:
        yield topic
        yield from hidden_topics.find_replaced(context, topic.name)


def swap(
    context: Context,
    drafts: Sequence[TopicRow],
    *,
    pipes: Collection[str] = (),
    check_unchanged: bool = True,
    expected: TopicOffsets | None = None,
    also: Callable[[Statements], None] | None = None,
    label: VersionLabel | None = None,
    handover: Handover | None = None,
) -> None:
    """Gives the drafts their visible names in one transaction, and hides the topics that had those names.

    `also` runs at the start of the transaction, and can roll it back by raising. `expected` has the offsets at which
    the caller read the old topic. `label` describes the new table version. Only a correction has a `handover`.
    """

    def plan(tx: Statements, topics_by_name: Mapping[str, TopicRow], offsets_of: OffsetsOf) -> dict[str, str]:
        if also is not None:
            also(tx)
        moves: dict[str, str] = {}
        for draft_row in drafts:
            name = visible_name(draft_row.name)
            if draft_row.name not in topics_by_name:
                raise context.catalog.deleted_error(draft_row.id)
            if handover is not None:
                handover.check(tx, topics_by_name[name])
            elif check_unchanged:
                _check_unchanged(offsets_of, draft_row, topics_by_name.get(name), expected)
            if old_topic := topics_by_name.get(name):
                would_reuse_offsets = handover is None and reuses_offsets(
                    draft_row, used_end_offsets(old_topic, offsets_of(old_topic.id))
                )
                if would_reuse_offsets:
                    raise Precondition.NO_NEW_RECORDS.conflict(name)
                if label is None or label.change != COPY_OF_REPLACED:
                    inherit_positions(tx, old_topic.id, draft_row.id)
            moves |= {draft_row.name: name, name: replaced_name(name)}
        return moves

    names = [visible_name(draft_row.name) for draft_row in drafts]
    for draft_row, name in zip(drafts, names, strict=True) if handover is None else ():
        objects.share_from_name(context, name, draft_row.id)  # a restore copies any of its topics
    _move(
        context,
        [*(draft_row.name for draft_row in drafts), *names, *map(replaced_name, names)],
        plan,
        pipes,
        label or VersionLabel(),
        handover,
    )


def _check_unchanged(
    offsets_of: OffsetsOf, draft_row: TopicRow, old_topic: TopicRow | None, expected: TopicOffsets | None
) -> None:
    """Raises an error if `old_topic` has changed since the draft was created, or since it had `expected` offsets."""
    name = visible_name(draft_row.name)
    record = draft_row.draft
    if old_topic is not None and record.mode == "create":
        raise _exists_error(name)
    current_state = None if old_topic is None else SwapState.of(old_topic, offsets_of(old_topic.id))
    check_state(name, SwapState.seen_by(record._replace(mode=None)), current_state)
    if expected is not None:
        read_state = SwapState.of(old_topic or draft_row, expected.partitions)
        # A writer that knows only the end offsets gives 0 for the start offsets.
        check_state(
            name, read_state._replace(topic_id=expected.id, start_sum=read_state.start_sum or None), current_state
        )


class _RepeatedBatch(Exception):
    """Rolls back a swap whose writer has committed that batch before."""


def swap_once(
    context: Context, open_topic: OpenTopic, name: str, expected: TopicOffsets | None, batch: CommitRequest
) -> TopicRow:
    """Adds the batch's staged files to the draft `name`, and swaps the draft in. See `Store.swap_topic`."""
    draft_row = erasure.draft_to_swap(context, name)
    if not (batch.staged or draft_row.draft.copied):
        return _swap_replacement(context, open_topic, draft_row, expected, batch)
    # A failure deletes the draft, or a retry would add the rows to it again.
    with _discarding_on_error(context, draft_row):
        staged_files = batch.staged
        batch = batch._replace(staged=())
        files = stage_for_draft(context, draft_row, staged_files)
        if not draft_row.draft.copied:
            context.sink.discard([file for file in staged_files if file not in files])
            staging.commit(context, CommitRequest(files))
            return _swap_replacement(context, open_topic, draft_row, expected, batch)
        unused_files = [*files, *(file for file in staged_files if file not in files)]
        try:
            return _swap_once(
                context, draft_row, expected, batch, Handover(context, open_topic, draft_row, expected, files)
            )
        except CommitConflict as error:
            if may_copy_again(error):
                unused_files = [file for file in files if file not in staged_files]
            raise
        finally:
            with contextlib.suppress(JjqError):
                context.sink.discard(unused_files)  # unless they were committed


def _swap_replacement(
    context: Context, open_topic: OpenTopic, draft_row: TopicRow, expected: TopicOffsets | None, batch: CommitRequest
) -> TopicRow:
    """Swaps in a draft that replaces all rows, or its copy if the draft's own offsets are too low."""
    try:
        return _swap_once(context, draft_row, expected, batch)
    except CommitConflict as error:
        if not (Precondition.NO_NEW_RECORDS.has_failed(error) and starts_too_low(context, open_topic, draft_row)):
            raise
    with contextlib.ExitStack() as cleanup:
        new_topic = _swap_once(context, raise_offsets(context, open_topic, draft_row, 0, cleanup), expected, batch)
    with contextlib.suppress(JjqError):  # maintenance removes an abandoned draft
        discard_draft(context, draft_row.id)
    return new_topic


def _swap_once(
    context: Context,
    draft_row: TopicRow,
    expected: TopicOffsets | None,
    batch: CommitRequest,
    handover: Handover | None = None,
) -> TopicRow:
    """Swaps a draft in and records the writer's batch. If the batch is a repeat, deletes the draft instead."""
    name = draft_row.name
    writer = batch.writer

    def record_batch(tx: Statements) -> None:
        if writer is not None:
            if known_batch(tx, *writer) is not None:
                raise _RepeatedBatch
            ranges = {
                bounds.partition: (bounds.start, bounds.end) for bounds in versions.closed_offsets(tx, draft_row.id)
            }
            add_batch(
                tx,
                writer,
                {visible_name(name): ranges},
                batch.run_id,
                context.now_us(),
                {visible_name(name): draft_row.id},
            )

    try:
        if handover is not None:
            if writer is not None and known_batch(context.catalog.driver, *writer) is not None:
                raise _RepeatedBatch
            handover.prepare()
        label = VersionLabel(batch.change, writer[0] if writer else None, batch.details)
        swap(context, [draft_row], expected=expected, also=record_batch, label=label, handover=handover)
    except _RepeatedBatch:
        if (earlier_commit := find_repeat(context, batch)) is None:  # the writer has just been reset
            return _swap_once(context, draft_row, expected, batch, handover)
        check_swap_in_effect(context, batch, earlier_commit, visible_name(name))
        topics.delete(context, draft_row)
        return topics.find(context, visible_name(name))
    if handover is not None:
        handover.report()
    return context.topic_row(draft_row.id)


@contextlib.contextmanager
def _discarding_on_error(context: Context, draft_row: TopicRow) -> Iterator[None]:
    """Deletes the draft if the `with` block fails, unless the error lets a correction repeat its copy.

    The correction then still needs the new rows that it staged for the draft, and deletes the draft itself later.
    """
    try:
        yield
    except BaseException as error:
        if not (draft_row.draft.copied and may_copy_again(error)):
            with contextlib.suppress(JjqError):  # maintenance removes an abandoned draft
                topics.delete(context, draft_row)
        raise


def rename(context: Context, name: str, new_name: str) -> TopicRow:
    """See `Store.rename_topic`."""
    row = topics.find(context, name)
    _check_not_ephemeral(name, row.settings.ephemeral)
    _check_not_ephemeral(new_name)
    renamed_topic = None
    while renamed_topic is None:
        try:
            renamed_topic = _rename_table(context, row, new_name)
        except _Replaced:
            row = topics.find(context, name)
    try:
        erasure.erase_left_behind(context, new_name)
    except JjqError as error:  # the rename has succeeded
        _log.warning("maintenance will delete the drafts of topic %r: %s", name, error)
    return renamed_topic


class _Replaced(Exception):
    """Rolls back a rename whose list of replaced topics is outdated."""


def _rename_table(context: Context, row: TopicRow, new_name: str) -> TopicRow:
    """Renames a topic together with its replaced topics."""
    name = row.name
    moves = {name: new_name, replaced_name(name): replaced_name(new_name)}
    moves |= {
        earlier_name(topic): replaced_name(new_name, topic.id) for topic in hidden_topics.find_replaced(context, name)
    }

    def plan(tx: Statements, topics_by_name: Mapping[str, TopicRow], _offsets: OffsetsOf) -> dict[str, str]:
        if name not in topics_by_name:
            raise context.catalog.deleted_error(row.id)
        if new_name in topics_by_name:
            raise _exists_error(new_name)
        if topics_by_name[name].id != row.id:
            raise _Replaced
        erasure.record_rename(tx, row, new_name, moves, context.now_us())
        return moves

    new_topics = _move(context, [*moves, *moves.values()], plan)
    for topic in new_topics.values():
        if is_earlier(topic.name):
            context.storage.topics.save_copy(topic.id)
    return new_topics[new_name]


class _StaleNames(Exception):
    """A name changed hands before its topic was locked."""


def _move(
    context: Context,
    names: Sequence[str],
    plan: RenamePlan,
    pipes: Collection[str] = (),
    label: VersionLabel | None = None,
    handover: Handover | None = None,
) -> dict[str, TopicRow]:
    """Locks the named topics, and renames them in one transaction. Returns their rows by their new names.

    `plan` runs in the transaction, and returns the new name for each old name. A replaced topic whose name is needed
    gets its `earlier_name`, and surplus replaced topics are retired. `label` describes the new table version, and is
    None for a plain rename.

    Earlier topics are not locked, because nothing writes to them, and there may be too many for a process's locks.
    """
    catalog = context.catalog
    moved_subscribers = list[str]()

    def attempt() -> list[TopicRow]:
        # During another swap, two of these reads can find the same topic.
        topics_to_lock = {name: row for name in names if not is_earlier(name) and (row := catalog.topic(name))}
        locked_ids = {name: row.id for name, row in topics_to_lock.items()}
        with contextlib.ExitStack() as stack:
            if handover is None:
                _lock_topics(context, stack, topics_to_lock.values())
            else:  # only its own swap locks a draft together with another topic, so this order is safe
                _lock_topics(context, stack, [row for row in topics_to_lock.values() if row.id != handover.draft.id])
                handover.complete()
                _lock_topics(context, stack, [handover.draft])
            with catalog.driver.write(durable=True) as tx:
                rows = tx.row_each("topic_by_name", [{"name": name} for name in names])
                topics_by_name = {row[1]: topic_row(row) for row in rows if row}
                if {name: row.id for name, row in topics_by_name.items() if not is_earlier(name)} != locked_ids:
                    raise _StaleNames
                offsets_of = functools.cache(functools.partial(versions.closed_offsets, tx))
                moves = {
                    old_name: new_name
                    for old_name, new_name in plan(tx, topics_by_name, offsets_of).items()
                    if old_name in topics_by_name
                }
                for name in moves.values() - topics_by_name.keys():
                    check_no_view(tx, name)
                switching_subscribers = {
                    name: check_users(
                        tx, topics_by_name[name], pipes, is_rename=label is None, continues=handover is not None
                    )
                    for name in moves
                }
                successors = {new_name: topics_by_name[old_name] for old_name, new_name in moves.items()}
                for name in (name for name in moves if not is_hidden(name)):
                    check_committable(tx, topics_by_name[name], successors.get(name), context.now_us())
                displaced_names = topics_by_name.keys() & moves.values() - moves.keys()
                moves |= {name: earlier_name(topics_by_name[name]) for name in displaced_names}
                new_rows = rename_rows(
                    tx,
                    [(topics_by_name[old_name], new_name) for old_name, new_name in moves.items()],
                    offsets_of,
                    context.now_us(),
                )
                moved_subscribers.clear()
                for i, source in enumerate(moves):
                    if not is_hidden(name := new_rows[i].name):
                        new_rows[i], offsets = take_name(
                            tx, topics_by_name[source], new_rows[i], topics_by_name, offsets_of, label, handover
                        )
                        for subscriber in switching_subscribers.get(name, ()):
                            moved_subscribers.append(
                                subscriber_moves.move(tx, subscriber, topics_by_name[name], new_rows[i], offsets)
                            )
                    update_topic(tx, new_rows[i])
                if earlier_ids := [{"topic_id": row.id} for row in new_rows if is_earlier(row.name)]:
                    tx.run_many("wake_topic", earlier_ids)
                return new_rows

    context.check_open(write=True)
    moved_topics = None
    while moved_topics is None:
        with contextlib.suppress(_StaleNames):
            moved_topics = catalog.retry(attempt)
    context.coordinator.notify_topic_list()
    for subscriber_id in moved_subscribers:
        context.coordinator.forget_subscriber(subscriber_id)
    moved_by_name = {row.name: row for row in moved_topics}
    for name in set(map(visible_name, names)):
        try:
            hidden_topics.after_swap(context, name, moved_by_name)
        except JjqError as error:  # the swap has succeeded
            _log.warning("maintenance will delete an earlier topic %r: %s", name, error)
    return moved_by_name


def _lock_topics(context: Context, stack: contextlib.ExitStack, rows: Iterable[TopicRow]) -> None:
    topics_by_id = {row.id: row for row in rows}
    try:
        locks = stack.enter_context(context.storage.topics.lock_all(set(topics_by_id)))
    except TopicDeleted:
        raise _StaleNames from None
    for topic_id, lock in locks.items():
        close_early(context, lock, topics_by_id[topic_id])
        stack.enter_context(lock.renaming())


def _check_not_ephemeral(name: str, is_ephemeral: bool = False) -> None:
    if name.endswith(EPHEMERAL) or is_ephemeral:
        raise InvalidArgument(f"topic {name!r} is ephemeral, so it cannot take part in a replacement or be renamed")


def _exists_error(name: str) -> TopicExists:
    return TopicExists(f"topic {name!r} already exists")
