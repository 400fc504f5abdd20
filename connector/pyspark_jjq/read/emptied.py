"""Warns when a stream passes the point at which its topic was emptied. It continues, because queues rely on that."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping

from jjq import TopicDeleted
from jjq.integration import emptied_at
from pyspark_jjq.read.offsets import Position
from pyspark_jjq.stores import TopicView, open_store

log = logging.getLogger("jjq.spark")


def warn_if_emptied(path: str, view: TopicView, read: Mapping[int, Position]) -> None:
    """`read` is where the previous micro-batch ended. The topic is looked up only if all records before it are gone."""
    offsets = {p: at.offset for p, at in read.items() if at.offset > 0 and p in view.offsets}
    if not offsets or any(at > view.offsets[p].start for p, at in offsets.items()):
        return
    with contextlib.suppress(TopicDeleted):  # planning reports it
        row = open_store(path).topic_by_id(view.id).row
        if all(at <= emptied_at(row, p) for p, at in offsets.items()):
            log.warning(
                "topic %r was emptied, and this query continues with the later records. Any removed rows that it has "
                "read stay in its state and output, so rows that were loaded again count twice; to start over, run the "
                "query with a new checkpoint into a new topic",
                view.name,
            )
