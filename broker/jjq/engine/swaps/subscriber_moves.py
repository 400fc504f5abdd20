"""Subscribers that switch to their topic's replacement, as those of change feeds and of skipChangeCommits do."""

import dataclasses
import uuid
from collections.abc import Sequence

from jjq.access.offset_translation import translate
from jjq.catalog.base import Catalog, drop_subscriber
from jjq.catalog.meta_keys import Meta
from jjq.catalog.rows import Driver, Statements
from jjq.errors import SubscriberNotFound
from jjq.history.stream_state import StreamState
from jjq.history.stretches import StreamPosition, TopicPositions
from jjq.model import PartitionOffsets, SubscriberRow, TopicRow


def set_switching(catalog: Catalog, topic_id: str, name: str, switches: bool, stream: StreamState | None) -> None:
    """Stores whether a subscriber switches, and the state of its stream. It writes only if either has changed."""

    def find_changes(reads: Statements | Driver) -> dict[str, str | None]:
        row = next((SubscriberRow(*columns) for columns in reads.rows("subscriber", name=name)), None)
        if row is None or row.topic_id != topic_id:
            raise SubscriberNotFound(f"the topic has no subscriber {name!r}")
        values = {
            Meta.SWITCHES.key(row.id): "1" if switches else None,
            Meta.STREAM_STATE.key(row.id): None if stream is None else stream.without_position_in(topic_id).to_text(),
        }
        return {key: value for key, value in values.items() if value != _read_meta(reads, key)}

    def save_changes() -> None:
        with catalog.driver.write(durable=True) as tx:
            for key, value in find_changes(tx).items():  # again, because a swap may have moved the subscriber
                tx.run("drop_meta" if value is None else "set_meta", key=key, value=value)

    if find_changes(catalog.driver):
        catalog.retry(save_changes)


def _read_meta(reads: Statements | Driver, key: str) -> str | None:
    return next((value for (value,) in reads.rows("meta", key=key)), None)


def move(tx: Statements, name: str, old_topic: TopicRow, topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> str:
    """Moves a subscriber from `old_topic` to `topic` under a new ID, and returns its old ID.

    The new ID keeps open handles from moving the cursors back. The subscriber keeps its lag if `topic` keeps the
    offsets, and otherwise starts at the end `offsets`. Its `StreamState` keeps the position that its stream has reached.
    """
    old_row = SubscriberRow(*tx.rows("subscriber", name=name)[0])
    new_row = dataclasses.replace(old_row, id=uuid.uuid4().hex, topic_id=topic.id)
    positions = {bounds.partition: (bounds.end, bounds.lineage) for bounds in offsets}
    old_cursors = {p: StreamPosition(*cursor) for p, *cursor in tx.rows("cursors", subscriber_id=old_row.id)}
    if topic.keeps_offsets_of(old_topic.id):
        for partition, cursor in old_cursors.items():
            positions[partition] = translate(topic, old_topic.id, partition, cursor.offset).offset, cursor.lineage
    stream_text = _read_meta(tx, Meta.STREAM_STATE.key(old_row.id))
    # A stream that has not run since release 0.18.0 has no state.
    stream = StreamState("skipping") if stream_text is None else StreamState.from_text(stream_text)
    if stream.position is None:
        stream = stream._replace(position=TopicPositions(old_topic.id, old_cursors))
    drop_subscriber(tx, old_row.id)
    tx.run("add_subscriber", **dataclasses.asdict(new_row))
    tx.run("set_meta", key=Meta.SWITCHES.key(new_row.id), value="1")
    tx.run("set_meta", key=Meta.STREAM_STATE.key(new_row.id), value=stream.to_text())
    cursors = (
        {"partition": p, "next_offset": offset, "lineage": lineage} for p, (offset, lineage) in positions.items()
    )
    tx.run_many("set_cursor", [{"subscriber_id": new_row.id, **cursor} for cursor in cursors])
    return old_row.id
