"""Rebuilds a pipe's table. A hidden pipe fills drafts of the table and its dead letters, and then swaps them in.

The hidden pipe is stored like any other, so it holds back retention, and any runner can continue it after a crash.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import uuid
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.read_point import ReadPoint, table_redacted_at
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.pipes import REBUILD, Overtaken, PipeCatalog, PipeRow, Progress, Rebuild, check_reached, take_over
from jjq.catalog.rows import PartitionRow, Statements, topic_row
from jjq.columns import compute as pc
from jjq.columns.declared_key import without_deleted
from jjq.columns.evolution import schema_to_text
from jjq.decoding.names import SOURCE, column_name
from jjq.engine import topics
from jjq.engine.pipes import target as targets
from jjq.engine.pipes.comparison import Comparison, Output
from jjq.engine.pipes.gaps import LOST
from jjq.engine.pipes.source import start_positions
from jjq.engine.pipes.stored import has_origins, stored_rows, updated_rows
from jjq.engine.redaction_state import REDACTED
from jjq.engine.swaps import swap
from jjq.engine.swaps.correction_drafts import reuses_offsets, start_at, used_ends
from jjq.engine.swaps.drafts import fill
from jjq.engine.swaps.hidden_topics import draft_name
from jjq.engine.topic_log import open_topic
from jjq.engine.write import objects
from jjq.engine.write.staging import EngineStage
from jjq.errors import CommitConflict, DataLoss, Hint, InvalidArgument, TopicDeleted
from jjq.model import SWAP, StagedFile, TopicRow, is_hidden, visible_name
from jjq.pipe_settings import PipeSettings, describe_rebuild
from jjq.plans.copies import Records, stage_records
from jjq.plans.preconditions import may_copy_again
from jjq.scans.history import numbered_from
from jjq.storage.context import Context

_log = logging.getLogger("jjq.pipes")
_GAPS = 0, 0, 10**3, 10**5, 10**7  # offsets that each attempt leaves for writes to the present table during its copy
_ACCEPT = Hint(
    *(
        f"to rebuild without them, {how}"
        for how in ("pass accept_loss=True", "add --accept-loss", 'set "accept_loss": true')
    )
)


def begin(context: Context, pipe: PipeRow, changes: dict[str, Any], accept_loss: bool) -> None:
    """See `Store.rebuild_pipe`."""
    catalog = PipeCatalog(context.catalog.driver)
    settings = _new_settings(context, pipe, changes)
    source = targets.find_source(context, settings)
    identity = uuid.uuid4().hex
    dead = str(settings.dead_letter)
    targets.check_settings(context, settings, replacing=True)
    for name in (settings.target, dead):
        swap.check_unused(context, name, pipes=[pipe.id])
    _check_not_redacted(context, pipe, accept_loss)
    if not accept_loss:
        _check_not_corrected(context, pipe)
        _check_only_writer(context, pipe.name, pipe.settings)
    given = {} if context.catalog.topic(dead) else targets.dead_letter_settings(source.row)
    letters = swap.draft(context, dead, "overwrite", None, None, given, pipes=[pipe.id, identity])
    row = {"id": identity, "name": REBUILD + pipe.name, "source_id": source.id, "target_id": None}
    try:
        while True:  # retention does not wait for the rebuild yet
            earliest = catalog.earliest(source.id)
            starts = {p: Progress(*place) for p, place in start_positions(source, "earliest").items()}
            if not accept_loss:
                _check_source(
                    context, pipe, source, {p: at.offset for p, at in starts.items()} if settings.key else earliest
                )
            with contextlib.suppress(Overtaken):
                rebuild = Rebuild(pipe.id, letters.id, accept_loss)
                if catalog.add(row | {"created_at": context.now_us()}, settings, starts, earliest, rebuild):
                    return
                raise in_progress(pipe.name)
    except (DataLoss, InvalidArgument, TopicDeleted):
        _discard(context, letters.id)
        raise


def _newly_described(pipe: PipeRow, hidden: PipeRow) -> set[str]:
    """The columns with a field that only the rebuild's `proto` has. See `protobuf_columns.Layout` for the tags."""
    old = pipe.notes.get("fields", {})
    new = hidden.notes.get("fields", {})
    added = new.keys() - old.keys() if old and pipe.settings.proto != hidden.settings.proto else ()
    return {column_name(new["/".join(tag.split("/")[:2])]) for tag in added}


def _new_settings(context: Context, pipe: PipeRow, changes: dict[str, Any]) -> PipeSettings:
    """The new table keeps what was declared for the present one, also outside the pipe."""
    if "dead_letter" in changes:
        raise InvalidArgument("a rebuild replaces the pipe's dead letters; to use another topic, alter the pipe first")
    settings = pipe.settings
    if (target := context.catalog.topic(settings.target)) is not None:
        declared = targets.declared_in(context, settings, target.id)
        settings = targets.as_stored(settings, target)
        settings = replace(settings, schema=schema_to_text(declared) if len(declared) else None)
    if "key" in changes and not changes["key"]:
        settings = replace(settings, sequence_by=None, history=None)
    return targets.changed(settings, changes)


def _check_source(context: Context, pipe: PipeRow, source: Topic, starts: dict[int, int]) -> None:
    first = dict(enumerate(numbered_from(source.row)))
    starts = {p: 0 if start == first.get(p) else start for p, start in starts.items()}
    if source.id != pipe.source_id:
        problem = "was deleted and created again, so it lacks the earlier records"
    elif any(starts.values()) and source.row.earlier_ids:
        problem = f"has had {sum(starts.values()):,} records removed"
    elif any(starts.values()):
        problem = f"no longer has its first {sum(starts.values()):,} records"
    elif LOST in pipe.notes or _has_moved_back(context, pipe, source):
        problem = "has lost records in a power cut, failover or repair"
    else:
        return
    partition = max(starts, key=starts.__getitem__)
    where = {"partition": partition, "asked": 0, "earliest": starts[partition], "lost": sum(starts.values())}
    raise DataLoss(
        f"the source {source.name!r} {problem}, whose rows a rebuild would remove",
        hint=_ACCEPT,
        topic=source.name,
        **where,
    )


def _has_moved_back(context: Context, pipe: PipeRow, source: Topic) -> bool:
    """Whether the end of the source has fallen below records that the pipe had decoded."""
    offsets = source.offsets()
    reader = context.reader(source.id, source.name)
    return any(
        (at.rows + at.dead > at.offset and not pipe.settings.mirrors)  # the pipe was told to skip such a loss
        or (at.lineage != offsets[p].lineage and reader.check_lineage(p, at.offset, at.lineage) is not None)
        for p, at in PipeCatalog(context.catalog.driver).progress().get(pipe.id, {}).items()
    )


def _check_not_redacted(context: Context, pipe: PipeRow, accept_loss: bool) -> None:
    """Requires `accept_loss` if the pipe's table or dead letters were redacted.

    Comparing the tables is not enough, because that ignores record keys, headers and the values of dead letters.
    """
    settings = pipe.settings
    rebuilt_at = pipe.created_at if "rebuilt" in pipe.notes else 0
    for row in filter(None, map(context.catalog.topic, (settings.target, str(settings.dead_letter)))):
        if REDACTED in row.config or table_redacted_at(row) > rebuilt_at:  # it may be a copy of a redacted topic
            problem = (
                f"topic {row.name!r} was redacted, and a rebuild brings back the values that {settings.source!r} has"
            )
            if not accept_loss:
                raise InvalidArgument(f"{problem}; redact that too, and then rebuild with accept_loss (--accept-loss)")
            _log.warning("%s", problem)


def _check_not_corrected(context: Context, pipe: PipeRow) -> None:
    for row in filter(None, map(context.catalog.topic, (pipe.settings.target, str(pipe.settings.dead_letter)))):
        if row.earlier_ids and row.named_at > pipe.created_at:
            message = f"topic {row.name!r} has had corrections, which rebuilding pipe {pipe.name!r} would undo"
            raise InvalidArgument(message, hint=_ACCEPT)


def _check_only_writer(context: Context, name: str, settings: PipeSettings) -> None:
    """Raises InvalidArgument if the table or the dead letters have records that the source cannot give again."""
    origin = SOURCE.names[0]
    for row in filter(None, map(context.catalog.topic, (settings.target, str(settings.dead_letter)))):
        topic = open_topic(context, row)
        if row.schema is None:
            batches = stored_rows(context, topic, [], ["_partition", "_headers"])
            origins = (targets.with_origins(each, "")[origin] for each in batches)
        elif has_origins(row.schema):
            origins = (each[origin] for each in stored_rows(context, topic, [origin]))
        else:
            origins = (pa.nulls(len(each), pa.string()) for each in stored_rows(context, topic, []))
        others = sum(len(each) - pc.equal(each, settings.source).true_count for each in origins)
        if not (others or settings.mirrors):  # one of Debezium's events can give several records
            others = updated_rows(context, topic)
        if others:
            raise InvalidArgument(
                f"{counted(others, 'record')} of {row.name!r} did not come from {settings.source!r}, so rebuilding pipe {name!r} "
                "would undo those writes",
                hint=_ACCEPT,
            )


def were_skipped(context: Context, hidden: PipeRow, records: pa.RecordBatch) -> list[bool]:
    """Whether the present pipe, which stops at a misfit, has passed each record and left it without a row.

    Such a record does not stop the rebuild, which could otherwise never finish. `records` have the `SOURCE` columns.
    """
    assert hidden.rebuild is not None
    pipe = next((each for each in PipeCatalog(context.catalog.driver).all() if each.id == hidden.rebuild.pipe_id), None)
    dead, target = map(context.catalog.topic, (str(hidden.settings.dead_letter), hidden.settings.target))
    if pipe is None or not (pipe.settings.on_rejection == "stop" or pipe.settings.mirrors) or dead is None:
        return [False] * len(records)
    offset = SOURCE.names[2]
    identity = [*SOURCE.names, "value"]

    def similar(batch: pa.RecordBatch, names: list[str]) -> list[tuple[Any, ...]]:
        found = batch.select(names).filter(pc.is_in(batch[offset], records[offset]))
        return [tuple(each.values()) for each in found.to_pylist()]

    letters = set[tuple[Any, ...]]()
    retried = set[tuple[Any, ...]]()
    for batch in stored_rows(context, open_topic(context, dead), ["value"], ["_partition", "_headers"]):
        letters.update(similar(targets.with_origins(batch, ""), identity))
    if letters and target is not None and has_origins(target.schema):
        for batch in stored_rows(context, open_topic(context, target), SOURCE.names):
            retried.update(similar(batch, SOURCE.names))
    return [each in letters and each[:-1] not in retried for each in similar(records, identity)]


def create_draft(context: Context, hidden: PipeRow, schema: pa.Schema) -> TopicRow:
    """Creates the table of a rebuild. Raises Overtaken if another process was first."""
    settings = hidden.settings
    rebuild = hidden.rebuild
    assert rebuild is not None
    given = {"key": settings.key or None, "sequence_by": settings.sequence_by, "history": settings.history}
    partitions = settings.partitions or hidden.partitions
    users = [rebuild.pipe_id, hidden.id]
    if (
        old := context.catalog.topic(settings.target)
    ) is not None:  # declared columns would otherwise move to the front
        order = {field.name: index for index, field in enumerate(old.schema or ()) if field.name not in SOURCE.names}
        schema = pa.schema(sorted(schema, key=lambda field: order.get(field.name, len(old.schema or ()))))
    row = swap.draft(
        context, settings.target, "overwrite", partitions, schema, given | {"timestamps": "producer"}, pipes=users
    )
    if not PipeCatalog(context.catalog.driver).set_target(hidden, row.id):
        _discard(context, row.id)
        raise Overtaken
    return row


def finish(context: Context, hidden: PipeRow) -> None:
    """Swaps the drafts in, and gives the pipe the settings and positions of its rebuild. Raises Overtaken."""
    settings = hidden.settings
    rebuild = hidden.rebuild
    assert rebuild is not None
    if hidden.target_id is None and context.catalog.topic(settings.target):
        raise InvalidArgument("no record of the source became a row, so the present table is kept")
    letters = open_topic(context, context.topic_row(rebuild.dead_id))
    drafts = [context.topic_row(each) for each in filter(None, [hidden.target_id])]
    if not drafts or context.catalog.topic(str(settings.dead_letter)) or any(each.end for each in letters.offsets()):
        drafts.append(letters.row)
    if not all(is_hidden(each.name) for each in drafts):
        raise Overtaken  # another process has finished the rebuild
    hand_over = _compare(context, hidden, letters)
    for gap in _GAPS:
        try:
            with contextlib.ExitStack() as copies:
                moved = {row.id: _after_used_offsets(context, row, gap, copies) for row in drafts}
                also = functools.partial(hand_over, hidden.target_id and moved[hidden.target_id].id)
                swap.swap(
                    context, [*moved.values()], pipes=[rebuild.pipe_id, hidden.id], check_unchanged=False, also=also
                )
            break
        except CommitConflict as error:
            if not may_copy_again(error) or gap == _GAPS[-1]:
                raise
    for topic_id in {letters.id, *(row.id for row in drafts)}:
        _discard(context, topic_id)


def _after_used_offsets(context: Context, draft: TopicRow, gap: int, cleanup: contextlib.ExitStack) -> TopicRow:
    """Returns the draft, or a copy with later offsets if the present topic's readers may have passed the draft's start."""
    old = context.catalog.topic(name := visible_name(draft.name))
    ends = used_ends(context.catalog.driver, old, open_topic(context, old).offsets()) if old else []
    if not reuses_offsets(draft, ends):
        return draft
    source = open_topic(context, context.topic_row(draft.id))
    state = {SWAP: draft.swap._replace(pipes=()).stored()}  # so that maintenance removes it after a crash
    schema = without_deleted(source.schema) if source.key else source.schema
    copy = topics.create(
        context, draft_name(name), draft.partitions, schema, False, {}, defaults=source.config, stored=state
    )
    cleanup.callback(_discard, context, copy.id)
    copy = start_at(context, copy, [end + gap for end in ends])
    records = Records(source, dict(enumerate(ReadPoint.of(source).places)))
    files = list[StagedFile]()
    if source._bases():  # which are not segments
        stage_records(lambda: EngineStage(context), open_topic(context, copy), records.read_whole(), files)
    if pieces := [piece for part in records.plan() for piece in part.pieces]:
        fill(context, open_topic, copy.id, draft.id, files or pieces)
        objects.share(context, [draft.id], copy.id)
    return copy


def _compare(context: Context, hidden: PipeRow, letters: Topic) -> Callable[[str | None, Statements], None]:
    """Raises InvalidArgument if the swap would lose something. Returns the pipe's part of the swap's transaction.

    That takes the new table's ID. Both raise Overtaken if the present pipe is ahead, or if its topics or the drafts
    change after the comparison has begun.
    """
    catalog = PipeCatalog(context.catalog.driver)
    settings = hidden.settings
    rebuild = hidden.rebuild
    assert rebuild is not None
    names = settings.target, str(settings.dead_letter)

    def present() -> list[Topic | None]:
        return [None if row is None else open_topic(context, row) for row in map(context.catalog.topic, names)]

    opened = present()
    versions = list(map(_version, opened))
    progress = catalog.progress()
    if (pipe := next((each for each in catalog.all() if each.id == rebuild.pipe_id), None)) is None:
        raise Overtaken
    reached = progress.get(pipe.id, {})
    ends = {each.partition: each.end for each in open_topic(context, context.topic_row(hidden.source_id)).offsets()}
    unreachable = {p for p, at in reached.items() if pipe.source_id != hidden.source_id or at.offset > ends[p]}
    check_reached(context.catalog.driver, hidden, unreachable)
    table = None if hidden.target_id is None else open_topic(context, context.topic_row(hidden.target_id))
    old = Output(pipe.settings, *opened)
    new = Output(settings, table, letters)
    report = {"before": old.summary(), "after": new.summary()}
    # A rebuild also leaves inherited positions, but the pipe has then written all of its table.
    was_replaced = "rebuilt" not in pipe.notes and bool(old.table and catalog.inherited(pipe.source_id, old.table.id))
    retries = catalog.inherited(old.letters.id, old.table.id) if old.letters and old.table else {}
    retried = retries.get(0, Progress()).offset
    described = _newly_described(pipe, hidden)
    comparison = Comparison(context, old, new, reached, was_replaced, retried, described)
    if not rebuild.accepts_loss and (losses := comparison.losses()):
        if list(map(_version, present())) != versions:
            raise Overtaken
        raise InvalidArgument(
            f"the rebuild would {' and '.join(losses[:5])} ({describe_rebuild(report)}); to allow that, rebuild with "
            "accept_loss (--accept-loss)"
        )

    def hand_over(target_id: str | None, tx: Statements) -> None:
        if not rebuild.accepts_loss and [_locked_version(tx, name) for name in names] != versions:
            raise Overtaken
        check_reached(tx, hidden, unreachable)
        take_over(tx, hidden, progress.get(hidden.id, {}), target_id, report)

    if not rebuild.accepts_loss:
        _check_not_redacted(context, pipe, False)
        _check_only_writer(context, pipe.name, pipe.settings)
    return hand_over


def _version(topic: Topic | None) -> object:
    """Changes with every write, new column and `empty`."""
    if topic is None:
        return None
    return topic.id, topic.schema_version, topic.row.config, sum(each.end for each in topic.offsets())


def _locked_version(tx: Statements, name: str) -> object:
    if (found := tx.row("topic_by_name", name=name)) is None:
        return None
    row = topic_row(found)
    ends = (PartitionRow(*each).end_offset for each in tx.rows("partitions", topic_id=row.id))
    return row.id, row.schema_version, row.config, sum(ends)


def cancel(context: Context, hidden: PipeRow) -> None:
    assert hidden.rebuild is not None
    PipeCatalog(context.catalog.driver).drop(hidden)
    for each in filter(None, (hidden.target_id, hidden.rebuild.dead_id)):
        _discard(context, each)


def _discard(context: Context, topic_id: str) -> None:
    """Deletes a draft, unless it has been swapped in."""
    if (row := context.catalog.topic_by_id(topic_id)) is not None and is_hidden(row.name):
        with contextlib.suppress(TopicDeleted):
            topics.delete(context, row)


def in_progress(name: str) -> InvalidArgument:
    ways = "cancel_rebuild", f"`jjq pipe rebuild {name} --cancel`", f"DELETE /api/pipes/{name}/rebuild"
    return InvalidArgument(
        f"pipe {name!r} is being rebuilt", hint=Hint(*(f"let that finish, or end it with {way}" for way in ways))
    )
