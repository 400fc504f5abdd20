"""Subscribers that switch to their topic's replacement, as those of streams with skipChangeCommits do."""

from __future__ import annotations

import dataclasses
import uuid
from collections.abc import Sequence

from jjq.access.kept_offsets import translate
from jjq.catalog.base import Catalog, drop_subscriber
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Statements
from jjq.errors import SubscriberNotFound
from jjq.model import PartitionOffsets, SubscriberRow, TopicRow


def set_following(catalog: Catalog, topic_id: str, name: str, follows: bool) -> None:
    row = catalog.subscriber(name)
    if row is None or row.topic_id != topic_id:
        raise SubscriberNotFound(f"the topic has no subscriber {name!r}")
    if follows != bool(catalog.meta(key := Meta.FOLLOWS.key(row.id))):
        catalog.driver.run("set_meta" if follows else "drop_meta", durable=True, key=key, value="1")


def move(tx: Statements, name: str, before: TopicRow, topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> str:
    """Moves a subscriber to a new topic, and returns its old ID. Its open handles cannot move it back.

    It keeps its lag if the topic keeps the offsets, and otherwise goes to the ends.
    """
    old = SubscriberRow(*tx.rows("subscriber", name=name)[0])
    new = dataclasses.replace(old, id=uuid.uuid4().hex, topic_id=topic.id)
    places = {at.partition: (at.end, at.lineage) for at in offsets}
    if topic.keeps_offsets_of(before.id):
        for partition, offset, lineage in tx.rows("cursors", subscriber_id=old.id):
            places[partition] = translate(topic, before.id, partition, offset).offset, lineage
    drop_subscriber(tx, old.id)
    tx.run("add_subscriber", **dataclasses.asdict(new))
    tx.run("set_meta", key=Meta.FOLLOWS.key(new.id), value="1")
    cursors = ({"partition": p, "next_offset": offset, "lineage": lineage} for p, (offset, lineage) in places.items())
    tx.run_many("set_cursor", [{"subscriber_id": new.id, **cursor} for cursor in cursors])
    return old.id
