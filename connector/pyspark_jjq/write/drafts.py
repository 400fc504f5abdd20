"""Writes that replace a whole topic: they fill a hidden draft, which then takes the topic's name."""

from __future__ import annotations

import contextlib
import logging
from typing import Any

from jjq import InvalidArgument, JjqError, PartitionOffsets, ReadPoint, Store, TopicNotFound, TopicOffsets
from pyspark_jjq.stores import open_store
from pyspark_jjq.write.destination import Destination

log = logging.getLogger("jjq.spark")


def create(target: Destination) -> str:
    """Create the draft for an overwrite, and return its name. An existing topic keeps its definition."""
    if (name := target.options.topic) is None:
        raise InvalidArgument('an overwrite replaces one topic; name it with .option("topic", "flights")')
    store = open_store(target.options.path, create=target.new)
    if target.new:
        return store.draft_topic(name, mode="create", **target.definition()).name
    topic = store.topic(name)
    if topic.config.cleanup_policy == "compact" and topic.schema is not None and target.options.key_column is None:
        raise InvalidArgument(
            f"topic {name!r} is compacted by its record keys, which this overwrite would drop; name the column that "
            "has them with the option keyColumn, or correct the topic by writing new records"
        )
    return store.draft_topic(name, mode="overwrite").name


def swap(store: Store, name: str, read_at: ReadPoint | None = None, **batch: Any) -> bool:
    """Give a draft its topic's name, unless that topic has changed. Return False if the batch was a repeat."""
    draft, expected = store.topic(name), None
    if read_at is not None:
        offsets = tuple(PartitionOffsets(p, 0, *place) for p, place in enumerate(read_at.places))
        expected = TopicOffsets(read_at.topic_id, read_at.topic, offsets)
    return store.swap_topic(draft, expected=expected, **batch).id == draft.id


def discard(path: str, name: str) -> None:
    """Delete the draft of a failed write, without masking its error."""
    try:
        with contextlib.suppress(TopicNotFound):
            open_store(path).delete_topic(name)
    except JjqError as error:
        log.warning("the draft of a failed write was left for maintenance: %s", error)
