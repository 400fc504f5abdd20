"""Copies a filled draft to higher offsets, if it would reuse offsets of the topic that it replaces.

A draft starts at the end that its topic had then. A pipe's table grows during its rebuild, a draft can gain partitions,
and the drafts of releases up to 0.17.0 could start at 0.
"""

import contextlib

from jjq.engine import topics
from jjq.engine.swaps.correction_drafts import reuses_offsets, used_end_offsets
from jjq.engine.swaps.drafts import OpenTopic
from jjq.engine.swaps.shifted_copies import SourceChanged, shifted_copy
from jjq.engine.swaps.swap_state import SwapState
from jjq.engine.write import objects
from jjq.errors import TopicDeleted
from jjq.model import TopicRow, is_hidden, visible_name
from jjq.plans.preconditions import Precondition
from jjq.storage.context import Context


def starts_too_low(context: Context, open_topic: OpenTopic, draft: TopicRow) -> bool:
    """Returns whether the draft would reuse offsets, although its topic has not changed since it was created."""
    old_topic = context.catalog.topic(visible_name(draft.name))
    if old_topic is None:
        return False
    offsets = open_topic(context, old_topic).offsets()
    is_unchanged = SwapState.seen_by(draft.draft) == SwapState.of(old_topic, offsets)
    return is_unchanged and reuses_offsets(draft, used_end_offsets(old_topic, offsets))


def raise_offsets(
    context: Context, open_topic: OpenTopic, draft: TopicRow, gap: int, cleanup: contextlib.ExitStack
) -> TopicRow:
    """Returns the draft, or a copy with higher offsets if the draft would reuse offsets that readers may have passed.

    The copy starts at least `gap` offsets after the present topic's end. `cleanup` deletes it after an error.
    """
    name = visible_name(draft.name)
    old_topic = context.catalog.topic(name)
    end_offsets = used_end_offsets(old_topic, open_topic(context, old_topic).offsets()) if old_topic else []
    if not reuses_offsets(draft, end_offsets):
        return draft
    state = draft.draft._replace(pipes=())  # so that maintenance removes the copy after a crash
    min_offsets = [end + gap for end in end_offsets]
    try:
        copy = cleanup.enter_context(shifted_copy(context, open_topic, context.topic_row(draft.id), state, min_offsets))
    except SourceChanged:
        raise Precondition.NO_NEW_RECORDS.conflict(name) from None  # the caller may copy again
    objects.share(context, [draft.id], copy.id)
    return copy


def discard_draft(context: Context, topic_id: str) -> None:
    """Deletes a draft, unless it has been swapped in."""
    row = context.catalog.topic_by_id(topic_id)
    if row is not None and is_hidden(row.name):
        with contextlib.suppress(TopicDeleted):
            topics.delete(context, row)
