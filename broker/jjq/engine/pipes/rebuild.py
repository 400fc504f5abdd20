"""Rebuilds a pipe's table. A hidden pipe fills drafts of the table and its dead letters, and then swaps them in.

The hidden pipe is stored like any other, so it holds back retention, and any runner can continue it after a crash.
"""

import contextlib
import functools
import logging
import uuid
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.read_point import table_redacted_at
from jjq.api.topic import Topic
from jjq.base.checks import counted
from jjq.catalog.pipes import (
    REBUILD,
    PipeCatalog,
    PipeConflict,
    PipeProgress,
    PipeRebuild,
    PipeRow,
    adopt_rebuild,
    check_caught_up,
)
from jjq.catalog.rows import PartitionRow, Statements, topic_row
from jjq.columns import compute as pc
from jjq.columns.evolution import schema_to_text
from jjq.decoding.names import SOURCE_COLUMNS, column_name
from jjq.engine.pipes import target as targets
from jjq.engine.pipes.comparison import PipeOutput, RebuildComparison
from jjq.engine.pipes.gaps import LOST
from jjq.engine.pipes.source import start_positions
from jjq.engine.pipes.source_position_columns import SOURCE_OFFSET, SOURCE_TOPIC, with_current_offsets
from jjq.engine.pipes.stored_rows import count_updated_rows, has_source_columns, stored_rows
from jjq.engine.pipes.stored_warnings import add_warnings
from jjq.engine.swaps import swap
from jjq.engine.swaps.raised_drafts import discard_draft, raise_offsets
from jjq.engine.swaps.topic_users import check_unused
from jjq.engine.topic_log import open_topic
from jjq.errors import CommitConflict, DataLoss, Hint, InvalidArgument, TopicDeleted
from jjq.model import TopicRow, is_hidden
from jjq.pipe_settings import PipeSettings, describe_rebuild
from jjq.plans.preconditions import may_copy_again
from jjq.scans.history import numbered_from, original_start_offsets
from jjq.storage.context import Context

_log = logging.getLogger("jjq.pipes")
_GAPS = 0, 0, 10**3, 10**5, 10**7  # offsets that each attempt leaves for writes to the present table during its copy
_ACCEPT_LOSS_HINT = Hint(
    "to rebuild without them, pass accept_loss=True",
    "to rebuild without them, add --accept-loss",
    'to rebuild without them, set "accept_loss": true',
)


def begin(context: Context, pipe: PipeRow, changes: dict[str, Any], accept_loss: bool) -> None:
    """Checks that a pipe can be rebuilt, and stores the hidden pipe that does it. See `Store.rebuild_pipe`."""
    catalog = PipeCatalog(context.catalog.driver)
    settings = _new_settings(context, pipe, changes)
    source = targets.find_source(context, settings)
    hidden_id = uuid.uuid4().hex
    dead_letter = str(settings.dead_letter)
    targets.check_settings(context, settings, replacing=True)
    for name in (settings.target, dead_letter):
        check_unused(context, name, pipes=[pipe.id])
    warnings = _check_not_redacted(context, pipe, accept_loss)
    notes = add_warnings({}, warnings)
    if not accept_loss:
        _check_not_corrected(context, pipe)
        _check_only_writer(context, pipe.name, pipe.settings)
    draft_settings = {} if context.catalog.topic(dead_letter) else targets.dead_letter_settings(source.row)
    dead_letter_draft = swap.draft(
        context,
        dead_letter,
        mode="overwrite",
        partitions=None,
        schema=None,
        settings=draft_settings,
        pipes=[pipe.id, hidden_id],
    )
    row = {"id": hidden_id, "name": REBUILD + pipe.name, "source_id": source.id, "target_id": None}
    try:
        # Retention does not wait for the rebuild yet. If it passes the start, `add` raises PipeConflict.
        while True:
            earliest_offsets = catalog.start_offsets(source.id)
            initial_progress = {
                partition: PipeProgress(*position)
                for partition, position in start_positions(source, "earliest").items()
            }
            if not accept_loss:
                first_offsets = earliest_offsets
                # A keyed table needs only the last record of each key, which the source's base snapshots have.
                if settings.key:
                    first_offsets = {partition: progress.offset for partition, progress in initial_progress.items()}
                _check_source(context, pipe, source, first_offsets)
            with contextlib.suppress(PipeConflict):
                rebuild = PipeRebuild(pipe.id, dead_letter_draft.id, accept_loss)
                if catalog.add(
                    row | {"created_at": context.now_us()}, settings, initial_progress, earliest_offsets, rebuild, notes
                ):
                    return
                raise in_progress_error(pipe.name)
    except DataLoss, InvalidArgument, TopicDeleted:
        discard_draft(context, dead_letter_draft.id)
        raise


def _newly_described_columns(pipe: PipeRow, hidden_pipe: PipeRow) -> set[str]:
    """The columns with a field that only the rebuild's `proto` has. See `protobuf_columns.MessageLayout` for the tags."""
    old_fields = pipe.notes.get("fields", {})
    new_fields = hidden_pipe.notes.get("fields", {})
    if not old_fields or pipe.settings.proto == hidden_pipe.settings.proto:
        return set()
    added_tags = new_fields.keys() - old_fields.keys()
    return {column_name(new_fields[_top_level_tag(tag)]) for tag in added_tags}


def _top_level_tag(tag: str) -> str:
    """Returns the tag of the outermost field that contains a Protobuf field."""
    return "/".join(tag.split("/")[:2])


def _new_settings(context: Context, pipe: PipeRow, changes: dict[str, Any]) -> PipeSettings:
    """Returns the pipe's settings with `changes` applied, for its rebuild.

    The present table's key, history, partitions and declared columns are kept, even if they were set outside the pipe.
    """
    if "dead_letter" in changes:
        raise InvalidArgument("a rebuild replaces the pipe's dead letters; to use another topic, alter the pipe first")
    settings = pipe.settings
    target = context.catalog.topic(settings.target)
    if target is not None:
        declared_schema = targets.columns_declared_in(context, settings, target.id)
        settings = targets.with_target_settings(settings, target)
        schema = schema_to_text(declared_schema) if len(declared_schema) else None
        settings = replace(settings, schema=schema)
    if settings.key and "key" in changes and not changes["key"]:
        settings = replace(settings, sequence_by=None, history=None)
    return targets.apply_changes(settings, changes)


def _check_source(context: Context, pipe: PipeRow, source: Topic, start_offsets: dict[int, int]) -> None:
    """Raises DataLoss if the source lacks records that it once had. `start_offsets` are its first readable offsets."""
    # A correction moves the start up by the number of records that it removes. The pipe has no rows of those that were
    # removed before its creation. If an earlier pipe wrote some, the comparison of the two tables finds them.
    was_corrected = bool(source.row.earlier_ids) and source.row.named_at > pipe.created_at
    initial_offsets = dict(enumerate((numbered_from if was_corrected else original_start_offsets)(source.row)))
    lost_counts = {
        partition: max(0, start - initial_offsets.get(partition, 0)) for partition, start in start_offsets.items()
    }
    lost_count = sum(lost_counts.values())
    if source.id != pipe.source_id:
        problem = "was deleted and created again, so it lacks the earlier records"
    elif lost_count and was_corrected:
        problem = f"has had {counted(lost_count, 'record')} removed"
    elif lost_count:
        problem = f"no longer has its first {lost_count:,} records"
    elif LOST in pipe.notes or _has_moved_back(context, pipe, source):
        problem = "has lost records in a power cut, failover or repair"
    else:
        return
    partition = max(lost_counts, key=lost_counts.__getitem__)
    raise DataLoss(
        f"the source {source.name!r} {problem}, whose rows a rebuild would remove",
        hint=_ACCEPT_LOSS_HINT,
        topic=source.name,
        partition=partition,
        asked=initial_offsets.get(partition, 0),
        earliest=start_offsets[partition],
        lost=lost_count,
    )


def _has_moved_back(context: Context, pipe: PipeRow, source: Topic) -> bool:
    """Whether the end of the source has fallen below records that the pipe had decoded."""
    offsets = source.offsets()
    reader = context.reader(source.id, source.name)
    progress_by_partition = PipeCatalog(context.catalog.driver).progress().get(pipe.id, {})
    for partition, progress in progress_by_partition.items():
        # More rows and dead letters than offsets mean that the pipe was told to skip such a loss earlier. That does not
        # hold for a Debezium pipe, where one event can give several rows.
        if progress.rows + progress.dead > progress.offset and not pipe.settings.is_mirror:
            return True
        has_new_lineage = progress.lineage != offsets[partition].lineage
        if has_new_lineage and reader.check_lineage(partition, progress.offset, progress.lineage) is not None:
            return True
    return False


def _output_topics(context: Context, settings: PipeSettings) -> Iterator[TopicRow]:
    """Yields a pipe's target and its dead-letter topic, if they exist."""
    for name in (settings.target, str(settings.dead_letter)):
        row = context.catalog.topic(name)
        if row is not None:
            yield row


def _check_not_redacted(context: Context, pipe: PipeRow, accept_loss: bool) -> list[str]:
    """Raises InvalidArgument if the pipe's table or dead letters were redacted, since a rebuild would undo that.

    With `accept_loss`, it returns warnings instead. The later comparison of the two tables cannot replace this check,
    because it ignores record keys, headers and the values of dead letters.
    """
    settings = pipe.settings
    warnings = []
    rebuilt_at = pipe.created_at if "rebuilt" in pipe.notes else 0
    for row in _output_topics(context, settings):
        if row.state.redacted.at or table_redacted_at(row) > rebuilt_at:  # it may be a copy of a redacted topic
            problem = (
                f"topic {row.name!r} was redacted, and a rebuild brings back the values that {settings.source!r} has"
            )
            if not accept_loss:
                raise InvalidArgument(f"{problem}; redact that too, and then rebuild with accept_loss (--accept-loss)")
            _log.warning("%s", problem)
            warnings.append(problem)
    return warnings


def _check_not_corrected(context: Context, pipe: PipeRow) -> None:
    """Raises InvalidArgument if a correction has replaced the table or the dead letters during the pipe's life."""
    for row in _output_topics(context, pipe.settings):
        if row.earlier_ids and row.named_at > pipe.created_at:
            message = f"topic {row.name!r} has had corrections, which rebuilding pipe {pipe.name!r} would undo"
            raise InvalidArgument(message, hint=_ACCEPT_LOSS_HINT)


def _check_only_writer(context: Context, name: str, settings: PipeSettings) -> None:
    """Raises InvalidArgument if the table or the dead letters have records that the source cannot give again."""
    for row in _output_topics(context, settings):
        topic = open_topic(context, row)
        if row.schema is None:
            batches = stored_rows(context, topic, [], ["_partition", "_headers"])
            source_topic_columns = (targets.with_source_columns(batch, "")[SOURCE_TOPIC] for batch in batches)
        elif has_source_columns(row.schema):
            source_topic_columns = (batch[SOURCE_TOPIC] for batch in stored_rows(context, topic, [SOURCE_TOPIC]))
        else:
            source_topic_columns = (pa.nulls(len(batch), pa.string()) for batch in stored_rows(context, topic, []))
        foreign_count = sum(
            len(column) - pc.equal(column, settings.source).true_count for column in source_topic_columns
        )
        if not (foreign_count or settings.is_mirror):  # one of Debezium's events can give several records
            foreign_count = count_updated_rows(context, topic)
        if foreign_count:
            raise InvalidArgument(
                f"{counted(foreign_count, 'record')} of {row.name!r} did not come from {settings.source!r}, so "
                f"rebuilding pipe {name!r} would undo those writes",
                hint=_ACCEPT_LOSS_HINT,
            )


def were_skipped(context: Context, hidden_pipe: PipeRow, records: pa.RecordBatch) -> list[bool]:
    """Returns, for each record, whether the user told the present pipe to skip it and no retry has made it a row.

    Such a record does not stop the rebuild, which could otherwise never finish. `records` have the `SOURCE_COLUMNS`.
    """
    assert hidden_pipe.rebuild is not None
    pipe = _pipe_by_id(context, hidden_pipe.rebuild.pipe_id)
    dead_letter_row = context.catalog.topic(str(hidden_pipe.settings.dead_letter))
    target = context.catalog.topic(hidden_pipe.settings.target)
    can_stop = pipe is not None and (pipe.settings.on_rejection == "stop" or pipe.settings.is_mirror)
    if not can_stop or dead_letter_row is None:
        return [False] * len(records)
    identity = [*SOURCE_COLUMNS.names, "value"]
    source = context.topic_row(hidden_pipe.source_id)

    def rows_at_same_offsets(batch: pa.RecordBatch, names: list[str]) -> list[tuple[Any, ...]]:
        """Returns the named values of each row that has the source offset of one of the `records`."""
        batch = with_current_offsets(batch, source)
        matching_rows = batch.select(names).filter(pc.is_in(batch[SOURCE_OFFSET], records[SOURCE_OFFSET]))
        return [tuple(row.values()) for row in matching_rows.to_pylist()]

    dead_letters = set[tuple[Any, ...]]()
    retried_positions = set[tuple[Any, ...]]()
    for batch in stored_rows(context, open_topic(context, dead_letter_row), ["value"], ["_partition", "_headers"]):
        dead_letters.update(rows_at_same_offsets(targets.with_source_columns(batch, ""), identity))
    if dead_letters and target is not None and has_source_columns(target.schema):
        for batch in stored_rows(context, open_topic(context, target), SOURCE_COLUMNS.names):
            retried_positions.update(rows_at_same_offsets(batch, SOURCE_COLUMNS.names))
    was_skipped = []
    for record in rows_at_same_offsets(records, identity):
        source_position = record[:-1]  # without the value
        was_skipped.append(record in dead_letters and source_position not in retried_positions)
    return was_skipped


def _pipe_by_id(context: Context, pipe_id: str) -> PipeRow | None:
    return next((pipe for pipe in PipeCatalog(context.catalog.driver).all() if pipe.id == pipe_id), None)


def create_draft(context: Context, hidden_pipe: PipeRow, schema: pa.Schema) -> TopicRow:
    """Creates the table of a rebuild. Raises PipeConflict if another process was first."""
    settings = hidden_pipe.settings
    rebuild = hidden_pipe.rebuild
    assert rebuild is not None
    table_settings = {"key": settings.key or None, "sequence_by": settings.sequence_by, "history": settings.history}
    partitions = settings.partitions or hidden_pipe.partitions
    users = [rebuild.pipe_id, hidden_pipe.id]
    old_table = context.catalog.topic(settings.target)
    if old_table is not None:
        # Keep the present order of the columns. Declared ones would otherwise move to the front.
        old_fields = old_table.schema or ()
        order = {field.name: index for index, field in enumerate(old_fields) if field.name not in SOURCE_COLUMNS.names}
        schema = pa.schema(sorted(schema, key=lambda field: order.get(field.name, len(old_fields))))
    row = swap.draft(
        context,
        settings.target,
        mode="overwrite",
        partitions=partitions,
        schema=schema,
        settings=table_settings | {"timestamps": "producer"},
        pipes=users,
    )
    if not PipeCatalog(context.catalog.driver).set_target(hidden_pipe, row.id):
        discard_draft(context, row.id)
        raise PipeConflict
    return row


def finish(context: Context, hidden_pipe: PipeRow) -> None:
    """Swaps the drafts in, and gives the pipe the settings and positions of its rebuild. Raises PipeConflict."""
    settings = hidden_pipe.settings
    rebuild = hidden_pipe.rebuild
    assert rebuild is not None
    if hidden_pipe.target_id is None and context.catalog.topic(settings.target):
        raise InvalidArgument("no record of the source became a row, so the present table is kept")
    dead_letter_draft = open_topic(context, context.topic_row(rebuild.dead_id))
    drafts = []
    if hidden_pipe.target_id:
        drafts.append(context.topic_row(hidden_pipe.target_id))
    # An empty dead-letter draft is swapped in only if there is no table draft, or if it replaces an existing topic.
    swaps_dead_letters = (
        not drafts
        or context.catalog.topic(str(settings.dead_letter))
        or any(offsets.end for offsets in dead_letter_draft.offsets())
    )
    if swaps_dead_letters:
        drafts.append(dead_letter_draft.row)
    if not all(is_hidden(draft.name) for draft in drafts):
        raise PipeConflict  # another process has finished the rebuild
    hand_over = _compare_outputs(context, hidden_pipe, dead_letter_draft)
    # The present topics may grow while the drafts are copied, so later attempts leave a larger gap of offsets.
    for gap in _GAPS:
        try:
            with contextlib.ExitStack() as copies:
                final_drafts = {row.id: raise_offsets(context, open_topic, row, gap, copies) for row in drafts}
                table_id = final_drafts[hidden_pipe.target_id].id if hidden_pipe.target_id else None
                in_same_transaction = functools.partial(hand_over, table_id)
                swap.swap(
                    context,
                    [*final_drafts.values()],
                    pipes=[rebuild.pipe_id, hidden_pipe.id],
                    check_unchanged=False,
                    also=in_same_transaction,
                )
            break
        except CommitConflict as error:
            if not may_copy_again(error) or gap == _GAPS[-1]:
                raise
    for topic_id in {dead_letter_draft.id, *(row.id for row in drafts)}:
        discard_draft(context, topic_id)


def _compare_outputs(
    context: Context, hidden_pipe: PipeRow, dead_letter_draft: Topic
) -> Callable[[str | None, Statements], None]:
    """Compares the drafts with the present topics, and raises InvalidArgument if the swap would lose something.

    Returns a function for the swap's transaction, which takes the new table's ID and hands the rebuild's state over to
    the pipe. Both functions raise PipeConflict if the present pipe is ahead, or if its topics or the drafts change after
    the comparison has begun.
    """
    catalog = PipeCatalog(context.catalog.driver)
    settings = hidden_pipe.settings
    rebuild = hidden_pipe.rebuild
    assert rebuild is not None
    names = settings.target, str(settings.dead_letter)

    def open_present_topics() -> list[Topic | None]:
        """Opens the present table and dead-letter topic. Each is None if it does not exist."""
        return [None if row is None else open_topic(context, row) for row in map(context.catalog.topic, names)]

    present_topics = open_present_topics()
    fingerprints = list(map(_fingerprint, present_topics))
    progress = catalog.progress()
    pipe = _pipe_by_id(context, rebuild.pipe_id)
    if pipe is None:
        raise PipeConflict
    old_progress = progress.get(pipe.id, {})
    source = open_topic(context, context.topic_row(hidden_pipe.source_id))
    end_offsets = {offsets.partition: offsets.end for offsets in source.offsets()}
    # The rebuild cannot reach a position in a deleted source, or one beyond the end after a loss.
    has_new_source = pipe.source_id != hidden_pipe.source_id
    unreachable_partitions = {
        partition
        for partition, position in old_progress.items()
        if has_new_source or position.offset > end_offsets[partition]
    }
    check_caught_up(context.catalog.driver, hidden_pipe, unreachable_partitions)
    table = None if hidden_pipe.target_id is None else open_topic(context, context.topic_row(hidden_pipe.target_id))
    old_output = PipeOutput(pipe.settings, *present_topics)
    new_output = PipeOutput(settings, table, dead_letter_draft)
    report = {"before": old_output.summary(), "after": new_output.summary()}
    # Inherited positions show that the table was replaced. An earlier rebuild leaves them too, but does not count,
    # because the pipe then wrote the whole table itself.
    was_replaced = "rebuilt" not in pipe.notes and bool(
        old_output.table and catalog.inherited_positions(pipe.source_id, old_output.table.id)
    )
    retries = (
        catalog.inherited_positions(old_output.dead_letter_topic.id, old_output.table.id)
        if old_output.dead_letter_topic and old_output.table
        else {}
    )
    retried_end = retries.get(0, PipeProgress()).offset
    described_columns = _newly_described_columns(pipe, hidden_pipe)
    comparison = RebuildComparison(
        context,
        old_output,
        new_output,
        source=source.row,
        progress=old_progress,
        was_replaced=was_replaced,
        retried_end=retried_end,
        described_columns=described_columns,
    )
    losses = [] if rebuild.accepts_loss else comparison.losses()
    if losses:
        if list(map(_fingerprint, open_present_topics())) != fingerprints:
            raise PipeConflict
        raise InvalidArgument(
            f"the rebuild would {' and '.join(losses[:5])} ({describe_rebuild(report)}); to allow that, rebuild with "
            "accept_loss (--accept-loss)"
        )

    def hand_over(target_id: str | None, tx: Statements) -> None:
        if not rebuild.accepts_loss and [_locked_fingerprint(tx, name) for name in names] != fingerprints:
            raise PipeConflict
        check_caught_up(tx, hidden_pipe, unreachable_partitions)
        adopt_rebuild(tx, hidden_pipe, progress.get(hidden_pipe.id, {}), target_id, report)

    if not rebuild.accepts_loss:
        _check_not_redacted(context, pipe, accept_loss=False)
        _check_only_writer(context, pipe.name, pipe.settings)
    return hand_over


def _fingerprint(topic: Topic | None) -> object:
    """Returns a fingerprint (not a version number) that changes when the topic is written to, altered or emptied."""
    if topic is None:
        return None
    return topic.id, topic.schema_version, topic.row.stored, sum(offsets.end for offsets in topic.offsets())


def _locked_fingerprint(tx: Statements, name: str) -> object:
    """Returns the topic's fingerprint, read within the swap's transaction, or None if there is no such topic.

    The swap compares it with an earlier one from `_fingerprint`, to detect that the topic has changed meanwhile.
    """
    columns = tx.row("topic_by_name", name=name)
    if columns is None:
        return None
    row = topic_row(columns)
    end_offsets = (PartitionRow(*values).end_offset for values in tx.rows("partitions", topic_id=row.id))
    return row.id, row.schema_version, row.stored, sum(end_offsets)


def cancel(context: Context, hidden_pipe: PipeRow) -> None:
    """Deletes the hidden pipe of a rebuild, and its drafts."""
    assert hidden_pipe.rebuild is not None
    PipeCatalog(context.catalog.driver).drop(hidden_pipe)
    for draft_id in (hidden_pipe.target_id, hidden_pipe.rebuild.dead_id):
        if draft_id:
            discard_draft(context, draft_id)


def in_progress_error(name: str) -> InvalidArgument:
    """Returns the error for a change to a pipe that is being rebuilt."""
    ways = "cancel_rebuild", f"`jjq pipe rebuild {name} --cancel`", f"DELETE /api/pipes/{name}/rebuild"
    return InvalidArgument(
        f"pipe {name!r} is being rebuilt", hint=Hint(*(f"let that finish, or end it with {way}" for way in ways))
    )
