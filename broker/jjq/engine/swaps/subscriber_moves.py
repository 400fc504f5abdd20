"""Subscribers that switch to their topic's replacement, as those of change feeds and of skipChangeCommits do."""

import dataclasses
import uuid
from collections.abc import Sequence

from jjq.access.offset_translation import translate
from jjq.catalog.base import Catalog, drop_subscriber
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Statements
from jjq.errors import SubscriberNotFound
from jjq.model import PartitionOffsets, SubscriberRow, TopicRow


def set_switching(catalog: Catalog, topic_id: str, name: str, switches: bool) -> None:
    row = catalog.subscriber(name)
    if row is None or row.topic_id != topic_id:
        raise SubscriberNotFound(f"the topic has no subscriber {name!r}")
    if switches != bool(catalog.meta(key := Meta.SWITCHES.key(row.id))):
        catalog.driver.run("set_meta" if switches else "drop_meta", durable=True, key=key, value="1")


def move(tx: Statements, name: str, old_topic: TopicRow, topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> str:
    """Moves a subscriber from `old_topic` to `topic` under a new ID, and returns its old ID.

    The new ID keeps open handles from moving the cursors back. The subscriber keeps its lag if `topic` keeps the
    offsets, and otherwise starts at the end `offsets`.
    """
    old_row = SubscriberRow(*tx.rows("subscriber", name=name)[0])
    new_row = dataclasses.replace(old_row, id=uuid.uuid4().hex, topic_id=topic.id)
    positions = {bounds.partition: (bounds.end, bounds.lineage) for bounds in offsets}
    if topic.keeps_offsets_of(old_topic.id):
        for partition, offset, lineage in tx.rows("cursors", subscriber_id=old_row.id):
            positions[partition] = translate(topic, old_topic.id, partition, offset).offset, lineage
    drop_subscriber(tx, old_row.id)
    tx.run("add_subscriber", **dataclasses.asdict(new_row))
    tx.run("set_meta", key=Meta.SWITCHES.key(new_row.id), value="1")
    cursors = (
        {"partition": p, "next_offset": offset, "lineage": lineage} for p, (offset, lineage) in positions.items()
    )
    tx.run_many("set_cursor", [{"subscriber_id": new_row.id, **cursor} for cursor in cursors])
    return old_row.id
