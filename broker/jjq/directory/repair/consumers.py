"""Restores subscribers, channels, groups and pipes from an older catalog, whose topics may have been corrected since."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from jjq.access.kept_offsets import translate
from jjq.catalog.base import Catalog
from jjq.catalog.continuations import REVIVAL_GUARD
from jjq.catalog.pipes import PipeRow
from jjq.catalog.rows import Statements
from jjq.directory.repair.catalog_rows import carry_over
from jjq.model import TopicRow, is_hidden


def restore_consumers(older: Catalog, catalog: Catalog) -> list[str]:
    """Returns a note for each consumer that cannot be restored, because its topic is gone or has other offsets."""
    topics = _Topics(older, catalog)
    lost = list[tuple[str, str]]()
    for row in older.subscribers():
        if (topic := topics.with_offsets(row.topic_id)) is None:
            lost.append((f"subscriber {row.name!r}", row.topic_id))
            continue
        cursors = older.cursors(row.id).items()
        places = {p: (_resume(topic, row.topic_id, p, offset), lineage) for p, (offset, lineage) in cursors}
        catalog.add_subscriber(replace(row, topic_id=topic.id), places)
    for name, offsets in older.groups.all_offsets().items():
        lost += {(f"group {name!r}", at.topic_id) for at in offsets if topics.with_offsets(at.topic_id) is None}
        moved = [
            at._replace(topic_id=topic.id, offset=_resume(topic, at.topic_id, at.partition, at.offset))
            for at in offsets
            if (topic := topics.with_offsets(at.topic_id))
        ]
        catalog.groups.commit(name, None, moved)
    channels = [(f"channel {row.name!r}", row.topic_id) for row in older.channels()]
    pipes = [PipeRow(*row) for row in older.driver.rows("pipes")]
    lost += [
        (consumer, topic_id)
        for consumer, topic_id in (*channels, *((f"the position of pipe {p.name!r}", p.source_id) for p in pipes))
        if topics.with_offsets(topic_id) is None
    ]

    def move(tx: Statements) -> None:
        for old_id, topic in topics.successors.items():
            _move_to_successor(tx, old_id, topic, pipes)

    carry_over(older, catalog, move)
    return [
        f"{consumer} was not restored, because its topic {topics.names.get(topic_id, topic_id)!r} was deleted, replaced "
        "or given other offsets after the backup; create it again if it is still needed"
        for consumer, topic_id in lost
    ]


class _Topics:
    def __init__(self, older: Catalog, catalog: Catalog) -> None:
        self._current = {row.id: row for row in catalog.topics() if not is_hidden(row.name)}
        by_origin = {row.origin: row for row in self._current.values()}
        before = older.topics()
        self.names = {row.id: row.name for row in before}
        self.successors = {
            old.id: new
            for old in before
            if not is_hidden(old.name) and (new := by_origin.get(old.origin)) and new.continues(old)
        }

    def with_offsets(self, topic_id: str) -> TopicRow | None:
        """The visible topic in which the positions of an earlier one are still valid."""
        row = self._current.get(topic_id) or self.successors.get(topic_id)
        return row if row and row.keeps_offsets_of(topic_id) else None


def _resume(topic: TopicRow, old_id: str, partition: int, offset: int) -> int:
    return offset if offset < 0 else translate(topic, old_id, partition, offset).offset


def _move_to_successor(tx: Statements, old_id: str, topic: TopicRow, pipes: Sequence[PipeRow]) -> None:
    """Moves the carried rows. The backup may have positions before removed rows, which a correction would not."""
    ids = {"old": old_id, "new": topic.id}
    tx.run("copy_topic_meta", **ids)
    tx.run("refer_from_successor", **ids)
    if not topic.keeps_offsets_of(old_id):
        tx.run("move_pipe_targets", **ids)
        return
    for channel_id, partition, fetched, leased in tx.rows("channel_positions_in_topic", topic_id=old_id):
        first = fetched if leased is None else min(fetched, leased)
        if (position := translate(topic, old_id, partition, first)).offset != first or not position.is_exact:
            place = {"channel_id": channel_id, "partition": partition}
            tx.run("drop_partition_leases", **place)
            tx.run("rewind_channel", **place, offset=_resume(topic, old_id, partition, first))
    tx.run("move_channels", **ids)
    for channel_id, _, stored in tx.rows("revival_positions", topic_id=old_id):
        moved = _resume(topic, old_id, 0, stored & ~REVIVAL_GUARD) | (stored & REVIVAL_GUARD)
        tx.run("set_channel_dead", channel_id=channel_id, dead_topic_id=topic.id, dead_next=moved)
    for pipe in (pipe for pipe in pipes if pipe.source_id == old_id):
        for partition, offset in tx.rows("pipe_offsets", id=pipe.id):
            tx.run("set_pipe_offset", id=pipe.id, partition=partition, offset=_resume(topic, old_id, partition, offset))
    tx.run("move_pipes", **ids)
