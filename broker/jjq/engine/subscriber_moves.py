"""Subscribers that follow a table across replacements, as those of streams with skipChangeCommits do."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence

from jjq.catalog.base import Catalog, drop_subscriber
from jjq.catalog.rows import Statements
from jjq.errors import SubscriberNotFound
from jjq.model import PartitionOffsets, SubscriberRow


def set_following(catalog: Catalog, topic_id: str, name: str, follows: bool) -> None:
    row = catalog.subscriber(name)
    if row is None or row.topic_id != topic_id:
        raise SubscriberNotFound(f"the topic has no subscriber {name!r}")
    if follows != bool(catalog.meta(key := f"follows {row.id}")):
        catalog.driver.run("set_meta" if follows else "drop_meta", durable=True, key=key, value="1")


def move(tx: Statements, name: str, topic_id: str, offsets: Sequence[PartitionOffsets]) -> str:
    """Puts a subscriber at the ends of a new topic, and returns its old ID. Its open handles cannot move it back."""
    old = SubscriberRow(*tx.rows("subscriber", name=name)[0])
    new = dataclasses.replace(old, id=uuid.uuid4().hex, topic_id=topic_id)
    drop_subscriber(tx, old.id)
    tx.run("add_subscriber", **dataclasses.asdict(new))
    tx.run("set_meta", key=f"follows {new.id}", value="1")
    cursors = ({"partition": at.partition, "next_offset": at.end, "lineage": at.lineage} for at in offsets)
    tx.run_many("set_cursor", [{"subscriber_id": new.id, **cursor} for cursor in cursors])
    return old.id
