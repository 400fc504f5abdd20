"""Keeps the topic that a long load started from, while loads of other rows replace it.

Maintenance keeps a replaced topic for the drafts that were created from it. A load without a draft creates an empty one.
"""

import contextlib
from collections.abc import Iterator

import pyarrow as pa

from jjq.errors import Forbidden, InvalidArgument, JjqError, TopicDeleted, TopicInUse
from jjq.history.continuation import CORRECT
from jjq.plans.target import WriteStore

# The engine stores the mode HOLD for a draft with this schema, so that retention does not wait for it.
HOLD = "hold"
HOLD_SCHEMA = pa.schema({"held_for_a_load": pa.bool_()})


def create_retaining_draft(store: WriteStore, name: str) -> str | None:
    """Creates an empty draft that retains the topic. Returns its name, or None if the writer may only append."""
    with contextlib.suppress(Forbidden, TopicInUse, TopicDeleted, InvalidArgument):  # the last for an ephemeral topic
        return store.draft_topic(name, mode=CORRECT, partitions=1, schema=HOLD_SCHEMA).name
    return None


@contextlib.contextmanager
def retaining_topic(store: WriteStore, name: str) -> Iterator[None]:
    draft = create_retaining_draft(store, name)
    try:
        yield
    finally:
        if draft is not None:
            with contextlib.suppress(JjqError):  # maintenance removes an abandoned draft
                store.delete_topic(draft)
