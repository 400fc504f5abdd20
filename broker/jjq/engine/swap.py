"""Gives a topic's name to another topic in one transaction: replacing, reverting and renaming.

A *draft* is a hidden topic that is being filled. A *replaced* topic is hidden too, and the catalog refuses writes to it.
Both keep their state beside their stored settings.
"""

from __future__ import annotations

import contextlib
import logging
import uuid
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.api.stage import CommitRequest
from jjq.api.writes.preconditions import Precondition
from jjq.catalog.pipes import PipeRow, inherit_positions
from jjq.catalog.rows import Driver, PartitionRow, Statements, topic_row, update_topic
from jjq.catalog.writers import add_batch, known_batch
from jjq.columns.declared_key import without_deleted
from jjq.config import TopicConfig
from jjq.engine import hidden_topics, succession, topics
from jjq.engine.drafts import add_earlier, add_staged
from jjq.engine.early_closes import close_early
from jjq.engine.hidden_topics import KEPT_US, draft_to_swap, earlier_name, erase_after_rename
from jjq.engine.write import objects, overwrites
from jjq.engine.write.repeats import check_swap_in_effect, find_repeat
from jjq.engine.write.swap_state import SwapState, check_state
from jjq.errors import (
    CommitConflict,
    Hint,
    InvalidArgument,
    JjqError,
    TopicDeleted,
    TopicExists,
    TopicInUse,
    TopicNotFound,
)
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
from jjq.storage.context import Context

_LATER_PERIODS = 15  # recorded after the first period in which a topic was current; each revert or rename adds one
_log = logging.getLogger("jjq.topic")

Plan = Callable[[Statements, Mapping[str, TopicRow]], Mapping[str, str]]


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
    """See `Store.draft_topic`. The `pipes`, given by ID, may use the topic, and keep the draft from expiring."""
    old, defaults, state = context.catalog.topic(name), None, {"replaces": None}
    _check_lasting(name, settings, *([old.config] if old else []))
    if old is not None:
        if mode == "create":
            raise _exists(name)
        check_unused(context, name, pipes=pipes)
        context.metadata(old.id).drafted_version = old.schema_version  # older handles must copy every column too
        offsets = context.reader(old.id, name).source.offsets(range(old.partitions))
        state = SwapState.of(old, offsets).stored()
        if mode == "overwrite":
            defaults, partitions = TopicConfig.from_dict(old.config), partitions or old.partitions
            if schema is None and old.schema is not None:
                schema = without_deleted(old.schema) if defaults.key else old.schema
    stored = {SWAP: {"mode": mode, **state, "pipes": list(pipes)}}
    hidden = f"{DRAFT}{uuid.uuid4().hex}:{name}"
    return topics.create(context, hidden, partitions, schema, False, settings, defaults=defaults, stored=stored)


def swap(
    context: Context,
    drafts: Sequence[TopicRow],
    *,
    pipes: Collection[str] = (),
    check_unchanged: bool = True,
    expected: TopicOffsets | None = None,
    also: Callable[[Statements], None] | None = None,
) -> None:
    """Gives the drafts their names in one transaction. `also` runs at its start, and rolls it back by raising."""

    def plan(tx: Statements, found: Mapping[str, TopicRow]) -> dict[str, str]:
        if also is not None:
            also(tx)
        moves: dict[str, str] = {}
        for each in drafts:
            name = visible_name(each.name)
            if each.name not in found:
                raise context.catalog.deleted(each.id)
            if check_unchanged:
                _check_unchanged(tx, each, found.get(name), expected)
            if name in found:
                inherit_positions(tx, found[name].id, each.id)
            moves |= {each.name: name, name: replaced_name(name)}
        return moves

    names = [visible_name(each.name) for each in drafts]
    for each, name in zip(drafts, names, strict=True):
        sources = context.catalog.topic(name), *hidden_topics.replaced(context, name)  # a restore copies any of them
        objects.share(context, [old.id for old in sources if old], each.id)
    _move(context, [*(each.name for each in drafts), *names, *map(replaced_name, names)], plan, pipes)


def _check_unchanged(tx: Statements, new: TopicRow, old: TopicRow | None, expected: TopicOffsets | None) -> None:
    name, state = visible_name(new.name), new.config[SWAP]
    if old is not None and state["mode"] == "create":
        raise _exists(name)
    now = None if old is None else SwapState.of(old, _offsets(tx, old))
    check_state(name, SwapState.from_stored(state), now)
    if expected is not None:
        seen = SwapState.of(old or new, expected.partitions)
        # A writer that knows only the ends gives 0 for the starts.
        check_state(name, seen._replace(topic_id=expected.id, removed=seen.removed or None), now)


def _offsets(tx: Statements, row: TopicRow) -> list[PartitionOffsets]:
    return [PartitionOffsets(p.partition, p.start_offset, p.end_offset, p.lineage) for p in _partitions(tx, row)]


def _partitions(tx: Statements, row: TopicRow) -> list[PartitionRow]:
    return [PartitionRow(*each) for each in tx.rows("partitions", topic_id=row.id)]


def _written(tx: Statements, row: TopicRow) -> int:
    return sum(each.end_offset for each in _partitions(tx, row))


class _Repeated(Exception):
    """Rolls back a swap whose writer has committed that batch before."""


def swap_once(context: Context, name: str, expected: TopicOffsets | None, batch: CommitRequest) -> TopicRow:
    """See `Store.swap_topic`."""
    new, writer = draft_to_swap(context, name), batch.writer
    if batch.staged:
        with _discarding_on_error(context, new):  # or a retry would add the rows again
            add_staged(context, new, batch.staged)
            return swap_once(context, name, expected, batch._replace(staged=()))

    def record(tx: Statements) -> None:
        if writer is not None:
            if known_batch(tx, *writer) is not None:
                raise _Repeated
            spans = {each.partition: (0, each.end_offset) for each in _partitions(tx, new)}
            add_batch(
                tx, writer, {visible_name(name): spans}, batch.run_id, context.now_us(), {visible_name(name): new.id}
            )

    try:
        swap(context, [new], expected=expected, also=record)
    except _Repeated:
        if (repeated := find_repeat(context, batch)) is None:  # the writer has just been reset
            return swap_once(context, name, expected, batch)
        check_swap_in_effect(context, batch, repeated, visible_name(name))
        topics.delete(context, new)
        return topics.find(context, visible_name(name))
    return context.topic_row(new.id)


@contextlib.contextmanager
def _discarding_on_error(context: Context, new: TopicRow) -> Iterator[None]:
    try:
        yield
    except BaseException:
        with contextlib.suppress(JjqError):  # maintenance removes an abandoned draft
            topics.delete(context, new)
        raise


def revert(context: Context, name: str, force: bool, authorize: Callable[[TopicRow], object] = bool) -> TopicRow:
    """See `Store.revert_topic`. `authorize` gets the replaced topic while it is locked, and may raise."""
    kept, row = replaced_name(name), context.catalog.topic(name)
    if row and (load := overwrites.last_load(context.catalog.driver, row)) and context.now_us() - load.at < KEPT_US:
        return _revert_load(context, row, load, force)

    def plan(tx: Statements, found: Mapping[str, TopicRow]) -> dict[str, str]:
        if kept not in found:
            raise TopicNotFound(f"there is no earlier topic {name!r} to revert to; a replaced topic is kept for a day")
        authorize(found[kept])
        current = found.get(name)
        if current and not force and _written(tx, current) > current.config.get(SWAP, {}).get("written", 0):
            raise _gained_records(name)
        return {kept: name, name: kept}

    return _move(context, [name, kept], plan)[name]


def _revert_load(context: Context, row: TopicRow, load: overwrites.LastLoad, force: bool) -> TopicRow:
    """Reverts an overwrite that only appended. It left no replaced topic, so the earlier records are copied."""
    new = draft(context, row.name, "overwrite", None, None, {})
    with _discarding_on_error(context, new):
        seen = SwapState.from_stored(new.config[SWAP])
        if seen is None or seen.topic_id != row.id:
            raise Precondition.SAME_TOPIC.failed(row.name)
        if not force and seen.records > sum(load.before.ends.values()) + load.rows:
            raise _gained_records(row.name)
        add_earlier(context, new, load.before)
        swap(context, [new])
    return context.topic_row(new.id)


def _gained_records(name: str) -> CommitConflict:
    return CommitConflict(
        f"topic {name!r} has gained records since it was overwritten or swapped in, and the earlier topic lacks them",
        hint=Hint(
            "pass force=True to revert anyway",
            cli="add --force to revert anyway",
            http="add force=true to revert anyway",
        ),
        topic=name,
    )


def rename(context: Context, name: str, new_name: str) -> TopicRow:
    """See `Store.rename_topic`."""
    row = topics.find(context, name)
    _check_lasting(name, row.config)
    _check_lasting(new_name)
    moves = {name: new_name, replaced_name(name): replaced_name(new_name)}
    moves |= {earlier_name(old): replaced_name(new_name, old.id) for old in hidden_topics.replaced(context, name)}

    def plan(_: Statements, found: Mapping[str, TopicRow]) -> dict[str, str]:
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


def _move(context: Context, names: Sequence[str], plan: Plan, pipes: Collection[str] = ()) -> dict[str, TopicRow]:
    """Locks the named topics, and gives them the new names that `plan` returns. Returns them by those names.

    A replaced topic that is in the way gets its `earlier_name`. Earlier topics beyond the limit are deleted.
    """
    catalog = context.catalog

    def attempt() -> list[TopicRow]:
        # During another swap, two of these reads can find the same topic.
        known = {name: row for name in names if (row := catalog.topic(name))}
        ids = {name: row.id for name, row in known.items()}
        with contextlib.ExitStack() as stack:
            try:
                locks = stack.enter_context(context.storage.topics.lock_all(set(ids.values())))
            except TopicDeleted:
                raise _Stale from None
            for topic_id, lock in locks.items():
                close_early(context, lock, next(row for row in known.values() if row.id == topic_id))
                stack.enter_context(lock.renaming())
            with catalog.driver.write(durable=True) as tx:
                rows = tx.row_each("topic_by_name", [{"name": name} for name in names])
                found = {row[1]: topic_row(row) for row in rows if row}
                if {name: row.id for name, row in found.items()} != ids:
                    raise _Stale
                moves = {old: new for old, new in plan(tx, found).items() if old in found}
                for name in moves:
                    _check_unused(tx, found[name], pipes)
                moves |= {name: earlier_name(found[name]) for name in found.keys() & moves.values() - moves.keys()}
                return _rename(tx, [(found[old], new) for old, new in moves.items()], context.now_us())

    context.check_open(write=True)
    moved = None
    while moved is None:
        with contextlib.suppress(_Stale):
            moved = catalog.retry(attempt)
    context.coordinator.notify_topic_list()
    for name in set(map(visible_name, names)):
        try:
            for row in hidden_topics.surplus(context, name, context.now_us()):
                topics.delete(context, row)
        except TopicDeleted:  # maintenance was faster
            continue
        except JjqError as error:  # the swap has succeeded
            _log.warning("maintenance will delete an earlier topic %r: %s", name, error)
    return {row.name: row for row in moved}


def _rename(tx: Statements, moves: Sequence[tuple[TopicRow, str]], now: int) -> list[TopicRow]:
    now = max(now, *(row.named_at + 1 for row, _ in moves))  # repair relies on the order, even if the clock steps back
    renamed, names = [], {row.id: name for row, name in moves}
    for row, name in moves:
        state = row.config.get(SWAP, {})
        if row.name.startswith(DRAFT):
            state = {"history_from": now} if state["replaces"] else {}
            state |= {"origin": next((old.origin for old, _ in moves if old.name == name), row.id)}
        state = state | {"at": now, "names": names}
        if not is_hidden(row.name):
            periods = [*state.get("current_during", ()), [row.created_at, now]]
            state["current_during"] = [periods[0], *periods[1:][-_LATER_PERIODS:]]
        elif "swapped_at" in state:  # an older version may have replaced it
            state.setdefault("current_during", [[row.created_at, state["swapped_at"]]])
        if is_hidden(row.name) != is_hidden(name):
            state |= {"swapped_at": now, "written": _written(tx, row)}
            state.pop("last_visible_as", None)
        elif is_replaced(name):
            state["last_visible_as"] = row.last_visible_as
        created_at = row.created_at if is_hidden(name) else now  # Kafka's clients detect a new topic by this
        renamed.append(replace(row, name=name, config=row.config | {SWAP: state}, created_at=created_at))
    values = [{"id": row.id, "name": row.name, "created_at": row.created_at} for row in renamed]
    # Names must be unique after every statement.
    tx.run_many("rename_topic", [*(each | {"name": f"#{each['id']}"} for each in values), *values])
    succession.begin(tx, [row for row, _ in moves], renamed)
    for row in renamed:
        update_topic(tx, row)
    return renamed


def check_unused(context: Context, name: str, *, pipes: Collection[str] = ()) -> None:
    """Raises TopicInUse if the topic has subscribers, channels, groups, or pipes other than those with these IDs."""
    if (row := context.catalog.topic(name)) is not None:
        _check_unused(context.catalog.driver, row, pipes)


def _check_unused(reads: Statements | Driver, row: TopicRow, pipes: Collection[str]) -> None:
    if is_hidden(row.name):
        return
    users = [f"{kind} {name!r}" for kind, name in reads.rows("topic_users", topic_id=row.id, name=row.name)]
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


def _check_lasting(name: str, *settings: Mapping[str, Any]) -> None:
    if name.endswith(EPHEMERAL) or any(each.get("ephemeral") for each in settings):
        raise InvalidArgument(f"topic {name!r} is ephemeral, so it cannot take part in a replacement or be renamed")


def _exists(name: str) -> TopicExists:
    return TopicExists(f"topic {name!r} already exists")
