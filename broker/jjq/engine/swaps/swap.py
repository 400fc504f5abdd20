"""Gives a topic's name to another topic in one transaction: replacing, reverting and renaming.

A *draft* is a hidden topic that is being filled. A *replaced* topic is hidden too, and the catalog refuses writes to it.
Both keep their state beside their stored settings.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.access.read_point import inherit_redaction_time
from jjq.access.stage import CommitRequest
from jjq.catalog import continuations, renames, versions
from jjq.catalog.pipes import PipeRow, inherit_positions
from jjq.catalog.removal_times import record_removal
from jjq.catalog.rows import Driver, Statements, topic_row, update_topic
from jjq.catalog.transactions import check_committable
from jjq.catalog.views import check_no_view
from jjq.catalog.writers import add_batch, known_batch
from jjq.columns.declared_key import without_deleted
from jjq.config import TopicConfig
from jjq.engine import topics
from jjq.engine.early_closes import close_early
from jjq.engine.swaps import (
    backdated,
    hidden_topics,
    inherited_retention,
    reverted_copies,
    subscriber_moves,
    succession,
)
from jjq.engine.swaps.continuation import Handover
from jjq.engine.swaps.correction_drafts import has_consumers, reuses_offsets, start_at, used_ends, with_former_ends
from jjq.engine.swaps.drafts import OpenTopic, staged_for
from jjq.engine.swaps.hidden_topics import draft_to_swap, earlier_name, erase_after_rename
from jjq.engine.swaps.swap_state import SwapState, check_state
from jjq.engine.write import objects, staging
from jjq.engine.write.repeats import check_swap_in_effect, find_repeat
from jjq.errors import (
    CommitConflict,
    InvalidArgument,
    JjqError,
    TopicDeleted,
    TopicExists,
    TopicInUse,
    TopicNotFound,
)
from jjq.history.continuation import CORRECT, Continuation, successor_id
from jjq.history.epochs import last_epoch_s
from jjq.history.swap_record import SwapRecord
from jjq.history.versions import Change
from jjq.model import (
    DRAFT,
    EPHEMERAL,
    SWAP,
    PartitionOffsets,
    TopicOffsets,
    TopicRow,
    is_hidden,
    is_replaced,
    replaced_name,
    visible_name,
)
from jjq.plans.holds import HOLD, HOLD_SCHEMA
from jjq.plans.preconditions import Precondition, may_copy_again
from jjq.scans.history import first_starts
from jjq.storage.context import Context

_LATER_PERIODS = 15  # recorded after the first period in which a topic was current; each revert or rename adds one
_COPY_OF_REPLACED = Change("revert")  # the revert of a load also counts its removed rows
_UNDOING = "restore", "revert"
_log = logging.getLogger("jjq.topic")

_Offsets = Callable[[str], list[PartitionOffsets]]  # of a locked topic, by its ID
Plan = Callable[[Statements, Mapping[str, TopicRow], _Offsets], Mapping[str, str]]


class Label(NamedTuple):
    """What the version of a replacement says. Without a change, it names the draft's mode."""

    change: Change | None = None
    writer: str | None = None


def draft(
    context: Context,
    name: str,
    mode: str,
    partitions: int | None,
    schema: pa.Schema | None,
    settings: Mapping[str, Any],
    *,
    pipes: Collection[str] = (),
    gap: int = 0,
) -> TopicRow:
    """See `Store.draft_topic`. The `pipes`, given by ID, may use the topic, and keep the draft from expiring.

    The replacement of a marked topic starts `gap` offsets after that topic's ends.
    """
    old = context.catalog.topic(name)
    defaults = None
    state = SwapRecord(mode=mode, pipes=list(pipes))
    _check_lasting(name, settings, *([old.config] if old else []))
    offsets: list[PartitionOffsets] = []
    if old is not None:
        if mode == "create":
            raise _exists(name)
        if mode == CORRECT and schema == HOLD_SCHEMA:
            state = state._replace(mode=HOLD)
        elif mode == CORRECT:
            if has_consumers(context, old):
                state = state._replace(keeps_offsets=True)
            elif continuations.is_marked(context.catalog.driver, old):
                state = state._replace(keeps_offsets=True, is_only_marked=True)
        else:
            check_unused(context, name, pipes=pipes)
        context.metadata(old.id).drafted_version = old.schema_version  # older handles must copy every column too
        offsets = context.reader(old.id, name).source.offsets(range(old.partitions))
        state = SwapState.of(old, offsets).added_to(state)
        if mode == "overwrite" or (mode == CORRECT and schema is None):
            defaults = TopicConfig.from_dict(old.config)
            partitions = partitions or old.partitions
            if schema is None and old.schema is not None:
                schema = without_deleted(old.schema) if defaults.key else old.schema
    stored = {SWAP: state.stored()}
    # Requests and staged files name a schema version, and must stay valid in a successor.
    version = old.schema_version if old and defaults and mode == CORRECT else 1
    new = topics.create(
        context,
        hidden_topics.draft_name(name),
        partitions,
        schema,
        False,
        settings,
        defaults=defaults,
        stored=stored,
        schema_version=version,
        topic_id=successor_id(old.swap.continuation) if old and mode == CORRECT else None,
    )
    if old and version > 1:
        context.catalog.driver.run("copy_earlier_schemas", durable=True, old=old.id, new=new.id, version=version)
    if old and mode != CORRECT and (ends := used_ends(context.catalog.driver, old, offsets)):
        return start_at(context, new, [end + gap for end in ends])
    return new


def swap(
    context: Context,
    drafts: Sequence[TopicRow],
    *,
    pipes: Collection[str] = (),
    check_unchanged: bool = True,
    expected: TopicOffsets | None = None,
    also: Callable[[Statements], None] | None = None,
    label: Label | None = None,
    handover: Handover | None = None,
) -> None:
    """Gives the drafts their names in one transaction. `also` runs at its start, and rolls it back by raising."""

    def plan(tx: Statements, found: Mapping[str, TopicRow], offsets: _Offsets) -> dict[str, str]:
        if also is not None:
            also(tx)
        moves: dict[str, str] = {}
        for each in drafts:
            name = visible_name(each.name)
            if each.name not in found:
                raise context.catalog.deleted(each.id)
            if handover is not None:
                handover.check(tx, found[name])
            elif check_unchanged:
                _check_unchanged(offsets, each, found.get(name), expected)
            if old := found.get(name):
                if handover is None and reuses_offsets(each, used_ends(tx, old, offsets(old.id))):
                    raise Precondition.SAME_READERS.failed(name)
                if label is None or label.change != _COPY_OF_REPLACED:
                    inherit_positions(tx, old.id, each.id)
            moves |= {each.name: name, name: replaced_name(name)}
        return moves

    names = [visible_name(each.name) for each in drafts]
    for each, name in zip(drafts, names, strict=True) if handover is None else ():
        sources = context.catalog.topic(name), *hidden_topics.replaced(context, name)  # a restore copies any of them
        objects.share(context, [old.id for old in sources if old], each.id)
    _move(
        context,
        [*(each.name for each in drafts), *names, *map(replaced_name, names)],
        plan,
        pipes,
        label or Label(),
        handover,
    )


def _check_unchanged(offsets: _Offsets, new: TopicRow, old: TopicRow | None, expected: TopicOffsets | None) -> None:
    name = visible_name(new.name)
    state = new.swap
    if old is not None and state.mode == "create":
        raise _exists(name)
    now = None if old is None else SwapState.of(old, offsets(old.id))
    check_state(name, SwapState.seen_by(state._replace(mode=None)), now)
    if expected is not None:
        seen = SwapState.of(old or new, expected.partitions)
        # A writer that knows only the ends gives 0 for the starts.
        check_state(name, seen._replace(topic_id=expected.id, removed=seen.removed or None), now)


def _written(offsets: Sequence[PartitionOffsets]) -> int:
    return sum(bounds.end for bounds in offsets)


class _Repeated(Exception):
    """Rolls back a swap whose writer has committed that batch before."""


def swap_once(
    context: Context, open_topic: OpenTopic, name: str, expected: TopicOffsets | None, batch: CommitRequest
) -> TopicRow:
    """See `Store.swap_topic`."""
    new = draft_to_swap(context, name)
    if not (batch.staged or new.swap.copied):
        return _swap_once(context, new, expected, batch)
    with _discarding_on_error(context, new):  # or a retry would add the rows again
        given = batch.staged
        batch = batch._replace(staged=())
        files = staged_for(context, new, given)
        if not new.swap.copied:
            context.sink.discard([file for file in given if file not in files])
            staging.commit(context, CommitRequest(files))
            return _swap_once(context, new, expected, batch)
        unused = [*files, *(file for file in given if file not in files)]
        try:
            return _swap_once(context, new, expected, batch, Handover(context, open_topic, new, expected, files))
        except CommitConflict as error:
            if may_copy_again(error):
                unused = [file for file in files if file not in given]
            raise
        finally:
            with contextlib.suppress(JjqError):
                context.sink.discard(unused)  # unless they were committed


def _swap_once(
    context: Context,
    new: TopicRow,
    expected: TopicOffsets | None,
    batch: CommitRequest,
    handover: Handover | None = None,
) -> TopicRow:
    name = new.name
    writer = batch.writer

    def record(tx: Statements) -> None:
        if writer is not None:
            if known_batch(tx, *writer) is not None:
                raise _Repeated
            spans = {bounds.partition: (bounds.start, bounds.end) for bounds in versions.closed_offsets(tx, new.id)}
            add_batch(
                tx, writer, {visible_name(name): spans}, batch.run_id, context.now_us(), {visible_name(name): new.id}
            )

    try:
        if handover is not None:
            if writer is not None and known_batch(context.catalog.driver, *writer) is not None:
                raise _Repeated
            handover.prepare()
        label = Label(batch.change, writer[0] if writer else None)
        swap(context, [new], expected=expected, also=record, label=label, handover=handover)
    except _Repeated:
        if (repeated := find_repeat(context, batch)) is None:  # the writer has just been reset
            return _swap_once(context, new, expected, batch, handover)
        check_swap_in_effect(context, batch, repeated, visible_name(name))
        topics.delete(context, new)
        return topics.find(context, visible_name(name))
    if handover is not None:
        handover.report()
    return context.topic_row(new.id)


@contextlib.contextmanager
def _discarding_on_error(context: Context, new: TopicRow) -> Iterator[None]:
    """A writer that may repeat its copy still needs the new rows that it staged for the draft, and deletes it later."""
    try:
        yield
    except BaseException as error:
        if not (new.swap.copied and may_copy_again(error)):
            with contextlib.suppress(JjqError):  # maintenance removes an abandoned draft
                topics.delete(context, new)
        raise


def swap_back(context: Context, name: str, check: Callable[[Statements, TopicRow, TopicRow | None], None]) -> TopicRow:
    """Gives the replaced topic its name back. `check` gets that topic and the current one, both locked, and may raise."""
    kept = replaced_name(name)

    def plan(tx: Statements, found: Mapping[str, TopicRow], _: _Offsets) -> dict[str, str]:
        if kept not in found:
            raise TopicNotFound(f"there is no earlier topic {name!r} to revert to; a replaced topic is kept for a day")
        check(tx, found[kept], found.get(name))
        return {kept: name, name: kept}

    return _move(context, [name, kept], plan, label=Label(Change("revert")))[name]


def rename(context: Context, name: str, new_name: str) -> TopicRow:
    """See `Store.rename_topic`."""
    row = topics.find(context, name)
    _check_lasting(name, row.config)
    _check_lasting(new_name)
    moves = {name: new_name, replaced_name(name): replaced_name(new_name)}
    moves |= {earlier_name(old): replaced_name(new_name, old.id) for old in hidden_topics.replaced(context, name)}

    def plan(_: Statements, found: Mapping[str, TopicRow], _offsets: _Offsets) -> dict[str, str]:
        if name not in found:
            raise context.catalog.deleted(row.id)
        if new_name in found:
            raise _exists(new_name)
        return moves

    renamed = _move(context, [*moves, *moves.values()], plan)[new_name]
    try:
        erase_after_rename(context, name, renamed)
    except JjqError as error:  # the rename has succeeded
        _log.warning("maintenance will delete the drafts of topic %r: %s", name, error)
    return renamed


class _Stale(Exception):
    """A name changed hands before its topic was locked."""


def _move(
    context: Context,
    names: Sequence[str],
    plan: Plan,
    pipes: Collection[str] = (),
    label: Label | None = None,
    handover: Handover | None = None,
) -> dict[str, TopicRow]:
    """Locks the named topics, and gives them the new names that `plan` returns. Returns them by those names.

    A replaced topic that is in the way gets its `earlier_name`. Earlier topics beyond the limit are retired.
    Only a rename has no `label`.
    """
    catalog = context.catalog
    moved_subscribers = list[str]()

    def attempt() -> list[TopicRow]:
        # During another swap, two of these reads can find the same topic.
        known = {name: row for name in names if (row := catalog.topic(name))}
        ids = {name: row.id for name, row in known.items()}
        with contextlib.ExitStack() as stack:
            if handover is None:
                _lock(context, stack, known.values())
            else:  # only its own swap locks a draft together with another topic, so this order is safe
                _lock(context, stack, [row for row in known.values() if row.id != handover.draft.id])
                handover.complete()
                _lock(context, stack, [handover.draft])
            with catalog.driver.write(durable=True) as tx:
                rows = tx.row_each("topic_by_name", [{"name": name} for name in names])
                found = {row[1]: topic_row(row) for row in rows if row}
                if {name: row.id for name, row in found.items()} != ids:
                    raise _Stale
                offsets = functools.cache(functools.partial(versions.closed_offsets, tx))
                moves = {old: new for old, new in plan(tx, found, offsets).items() if old in found}
                for name in moves.values() - found.keys():
                    check_no_view(tx, name)
                switching = {
                    name: _check_unused(tx, found[name], pipes, is_rename=label is None, continues=handover is not None)
                    for name in moves
                }
                successors = {new: found[old] for old, new in moves.items()}
                for name in (name for name in moves if not is_hidden(name)):
                    check_committable(tx, found[name], successors.get(name), context.now_us())
                moves |= {name: earlier_name(found[name]) for name in found.keys() & moves.values() - moves.keys()}
                renamed = _rename(tx, [(found[old], new) for old, new in moves.items()], offsets, context.now_us())
                moved_subscribers.clear()
                for i, source in enumerate(moves):
                    if not is_hidden(name := renamed[i].name):
                        renamed[i], ends = _take_name(tx, found[source], renamed[i], found, offsets, label, handover)
                        for subscriber in switching.get(name, ()):
                            moved_subscribers.append(
                                subscriber_moves.move(tx, subscriber, found[name], renamed[i], ends)
                            )
                    update_topic(tx, renamed[i])
                return renamed

    context.check_open(write=True)
    moved = None
    while moved is None:
        with contextlib.suppress(_Stale):
            moved = catalog.retry(attempt)
    context.coordinator.notify_topic_list()
    for subscriber_id in moved_subscribers:
        context.coordinator.forget_subscriber(subscriber_id)
    for name in set(map(visible_name, names)):
        try:
            hidden_topics.after_swap(context, name)
        except JjqError as error:  # the swap has succeeded
            _log.warning("maintenance will delete an earlier topic %r: %s", name, error)
    return {row.name: row for row in moved}


def _lock(context: Context, stack: contextlib.ExitStack, rows: Iterable[TopicRow]) -> None:
    by_id = {row.id: row for row in rows}
    try:
        locks = stack.enter_context(context.storage.topics.lock_all(set(by_id)))
    except TopicDeleted:
        raise _Stale from None
    for topic_id, lock in locks.items():
        close_early(context, lock, by_id[topic_id])
        stack.enter_context(lock.renaming())


def _rename(tx: Statements, moves: Sequence[tuple[TopicRow, str]], offsets: _Offsets, now: int) -> list[TopicRow]:
    now = max(now, *(row.named_at + 1 for row, _ in moves))  # repair relies on the order, even if the clock steps back
    renamed = []
    names = {row.id: name for row, name in moves}
    for row, name in moves:
        state = row.swap
        if row.name.startswith(DRAFT):
            origin = next((old.origin for old, _ in moves if old.name == name), row.id)
            state = SwapRecord(origin=origin, history_from=now if state.replaces else 0, continues=state.continues)
        state = state._replace(at=now, names=names)
        if not is_hidden(name) and state.continues:  # it begins a new series, with the same starts
            series = {"since": now, "earlier": [], "numbered_by": row.id, "kept": 0}
            series["before_rename"] = Continuation.load(state.continues).ids_with_same_offsets()
            state = state._replace(continues={**state.continues, **series})
        if not is_hidden(row.name):
            periods = [*state.current_during, [row.named_at if state.continues else row.created_at, now]]
            state = state._replace(current_during=[periods[0], *periods[1:][-_LATER_PERIODS:]])
        elif state.swapped_at and not state.current_during:  # an older version replaced it
            state = state._replace(current_during=[[row.created_at, state.swapped_at]])
        if is_hidden(row.name) != is_hidden(name):
            state = state._replace(swapped_at=now, written=_written(offsets(row.id)), last_visible_as=None)
        elif is_replaced(name):
            state = state._replace(last_visible_as=row.last_visible_as)
        created_at = row.created_at if is_hidden(name) else now  # Kafka's clients detect a new topic by this
        renamed.append(replace(row, name=name, config=row.config | {SWAP: state.stored()}, created_at=created_at))
    values = [{"id": row.id, "name": row.name, "created_at": row.created_at} for row in renamed]
    # Names must be unique after every statement.
    tx.run_many("rename_topic", [*(each | {"name": f"#{each['id']}"} for each in values), *values])
    return renamed


def _take_name(
    tx: Statements,
    source: TopicRow,
    new: TopicRow,
    found: Mapping[str, TopicRow],
    offsets: _Offsets,
    label: Label | None,
    handover: Handover | None,
) -> tuple[TopicRow, list[PartitionOffsets]]:
    """Finishes renaming `source` to `new`. Returns the topic to save, and its offsets.

    `found` has the topics by their former names.
    """
    given = label.change if label else None
    was_draft = source.name.startswith(DRAFT)
    original = found.get(replaced_name(new.name)) if was_draft and given == _COPY_OF_REPLACED else None
    old = found.get(new.name)
    if old is not None:
        new = inherited_retention.after_swap(tx, original or old, new, given, was_draft)
        new = _noting_changed_settings(old, new)
        new = inherit_redaction_time(old, new)
        new = with_former_ends(tx, old, new)
        new = renames.inherit_names(old, new)
        is_undo = not was_draft or bool(given and given.operation in _UNDOING)
        if handover:
            new = _counting_on(tx, old, new, added=handover.added)
        elif is_undo:
            new = _counting_on(tx, old, new, added=(0, 0))
        else:
            new = _counting_on(tx, old, new, added=None)
    if handover and old:
        new, ends = handover.commit(tx, old, new)
        new = backdated.after_swap(source, new, ends, old, offsets(old.id))
    else:
        ends = offsets(new.id)
        new = backdated.after_swap(source, new, ends)
    if was_draft and source.swap.continues:
        record_removal(tx, new.id, 0)  # no earlier state of this topic had lower offsets
    if new.numbered_by == new.id:
        if old is None:
            earlier = renames.earlier_use(tx, new.name)
            issued_s = earlier.epoch_s
            if label is not None:
                new = renames.with_earlier_use(new, earlier)
        else:
            issued_s = last_epoch_s(old.created_at, [bounds.lineage for bounds in offsets(old.id)])
        new, ends = succession.begin(tx, new, ends, was_draft=was_draft, issued_s=issued_s)
    if original is not None:
        new = reverted_copies.take_over(tx, original, new, ends)
    after = versions.State.of(new, ends)
    if label is None:
        new = renames.record(tx, source, new, versions.State.of(source, offsets(source.id)), after)
    else:
        before = (old, versions.State.of(old, offsets(old.id))) if old else None
        change = label.change or Change(source.swap.mode or "replace")
        versions.record_swap(tx, before, (new, after), change, label.writer)
    return new, ends


def _counting_on(tx: Statements, old: TopicRow, new: TopicRow, added: tuple[int, int] | None) -> TopicRow:
    """Continues the table's counts of pushed records and bytes. With None, all of the new topic counts as `added`."""
    own = continuations.pushed_totals(tx, new) if added else (sum(first_starts(new)), 0)
    parts = old.swap.pushed_before or (0, 0), continuations.pushed_totals(tx, old), added or (0, 0), own
    before = [earlier + last + more - counted for earlier, last, more, counted in zip(*parts, strict=True)]
    return replace(new, config=new.config | {SWAP: new.swap._replace(pushed_before=before).stored()})


def _noting_changed_settings(old: TopicRow, new: TopicRow) -> TopicRow:
    """A restore undoes these changes, but not those of `alter_topic`."""
    before, after = (TopicConfig.from_dict(row.config).to_dict() for row in (old, new))
    state = new.swap.after_replacing(old.swap, (name for name in after if before[name] != after[name]))
    return replace(new, config=new.config | {SWAP: state.stored()})


def check_unused(context: Context, name: str, *, pipes: Collection[str] = ()) -> None:
    """Raises TopicInUse if the topic has subscribers, channels, groups, or pipes other than those with these IDs."""
    if (row := context.catalog.topic(name)) is not None:
        _check_unused(context.catalog.driver, row, pipes)


def _check_unused(
    reads: Statements | Driver,
    row: TopicRow,
    pipes: Collection[str],
    *,
    is_rename: bool = False,
    continues: bool = False,
) -> list[str]:
    """Returns the names of the subscribers that switch to a replacement instead of blocking it."""
    if is_hidden(row.name):
        return []
    found = reads.rows("topic_users", topic_id=row.id, name=row.name)
    switching = [name for kind, name in found if kind == "switching"]
    if continues:
        return switching
    users = [f"{kind} {name!r}" for kind, name in found if kind != "switching"]
    users += [f"subscriber {name!r}" for name in switching if is_rename]
    for pipe in (PipeRow(*each) for each in reads.rows("pipes")):
        settings = pipe.settings
        if pipe.id not in pipes and row.name in (settings.source, settings.target, settings.dead_letter):
            users.append(f"pipe {pipe.name!r}")
    if users:
        raise TopicInUse(
            f"topic {row.name!r} cannot be replaced or renamed while it is used by {', '.join(users)}; write to a "
            f"topic with another name, or first delete {'them' if users[1:] else 'that'}, which loses the positions "
            "reached in the topic",
            topic=row.name,
            users=users,
        )
    return switching


def _check_lasting(name: str, *settings: Mapping[str, Any]) -> None:
    if name.endswith(EPHEMERAL) or any(each.get("ephemeral") for each in settings):
        raise InvalidArgument(f"topic {name!r} is ephemeral, so it cannot take part in a replacement or be renamed")


def _exists(name: str) -> TopicExists:
    return TopicExists(f"topic {name!r} already exists")
