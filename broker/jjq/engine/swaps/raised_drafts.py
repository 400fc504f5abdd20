"""Copies a filled draft to higher offsets, if it would reuse offsets of the topic that it replaces.

A draft starts at the end that its topic had then. A pipe's table grows during its rebuild, a draft can gain partitions,
and the drafts of releases up to 0.17.0 could start at 0.
"""

from __future__ import annotations

import contextlib

from jjq.access.read_point import ReadPoint
from jjq.columns.declared_key import without_deleted
from jjq.engine import topics
from jjq.engine.swaps.correction_drafts import reuses_offsets, start_at, used_end_offsets
from jjq.engine.swaps.drafts import OpenTopic, fill
from jjq.engine.swaps.hidden_topics import draft_name
from jjq.engine.swaps.swap_state import SwapState
from jjq.engine.write import objects
from jjq.engine.write.staging import EngineStage
from jjq.errors import TopicDeleted
from jjq.format import kafka_routing
from jjq.model import SWAP, StagedFile, TopicRow, is_hidden, visible_name
from jjq.plans.copies import RecordScan, stage_records
from jjq.storage.context import Context


def starts_too_low(context: Context, open_topic: OpenTopic, draft: TopicRow) -> bool:
    """Returns whether the draft would reuse offsets, although its topic has not changed since it was created."""
    old_topic = context.catalog.topic(visible_name(draft.name))
    if old_topic is None:
        return False
    offsets = open_topic(context, old_topic).offsets()
    is_unchanged = SwapState.seen_by(draft.swap) == SwapState.of(old_topic, offsets)
    return is_unchanged and reuses_offsets(draft, used_end_offsets(old_topic, offsets))


def raise_offsets(
    context: Context, open_topic: OpenTopic, draft: TopicRow, gap: int, cleanup: contextlib.ExitStack
) -> TopicRow:
    """Returns the draft, or a copy with higher offsets if the draft would reuse offsets that readers may have passed.

    The copy starts `gap` offsets after the present topic's end. `cleanup` deletes it unless it has been swapped in.
    """
    name = visible_name(draft.name)
    old_topic = context.catalog.topic(name)
    end_offsets = used_end_offsets(old_topic, open_topic(context, old_topic).offsets()) if old_topic else []
    if not reuses_offsets(draft, end_offsets):
        return draft
    source = open_topic(context, context.topic_row(draft.id))
    state = draft.swap._replace(pipes=())  # so that maintenance removes the copy after a crash
    copy = topics.create(
        context,
        draft_name(name),
        draft.partitions,
        without_deleted(source.schema) if source.key else source.schema,
        exist_ok=False,
        settings={},
        defaults=source.config,
        earlier_key_fields=topics.key_fields(source.row),
        stored_state={SWAP: state.to_stored_fields()} | kafka_routing.inherited_entries(source.row),
    )
    cleanup.callback(discard_draft, context, copy.id)
    copy = start_at(context, copy, [end + gap for end in end_offsets])
    records = RecordScan(source, ReadPoint.of(source)._end_positions())
    files = list[StagedFile]()
    # The copy can share the draft's segments but not its base snapshots, so a base requires rewriting the records.
    if source._base_snapshots():
        stage_records(lambda: EngineStage(context), open_topic(context, copy), records.read_for_copy(), files)
    slices = [log_slice for part in records.plan() for log_slice in part.pieces]
    if slices:
        fill(context, open_topic, copy.id, draft.id, files or slices)
        objects.share(context, [draft.id], copy.id)
    return copy


def discard_draft(context: Context, topic_id: str) -> None:
    """Deletes a draft, unless it has been swapped in."""
    row = context.catalog.topic_by_id(topic_id)
    if row is not None and is_hidden(row.name):
        with contextlib.suppress(TopicDeleted):
            topics.delete(context, row)
