"""Restores subscribers, channels, groups and pipes from an older catalog, whose topics may have been corrected."""

from collections.abc import Sequence
from dataclasses import replace

from jjq.access.offset_translation import translate
from jjq.catalog.base import Catalog
from jjq.catalog.continuations import REVIVAL_GUARD
from jjq.catalog.pipes import PipeRow
from jjq.catalog.rows import Statements
from jjq.directory.repair.catalog_rows import carry_over
from jjq.model import LogPosition, TopicRow, is_hidden


def restore_consumers(older_catalog: Catalog, catalog: Catalog) -> list[str]:
    """Copies subscribers, groups, channels and pipes from an older catalog into a rebuilt one.

    Returns a warning for each consumer that cannot be restored, because its topic is gone or has other offsets.
    """
    topics = _TopicSuccessors(older_catalog, catalog)
    lost_consumers = list[tuple[str, str]]()
    for row in older_catalog.subscribers():
        if (topic := topics.with_offsets(row.topic_id)) is None:
            lost_consumers.append((f"subscriber {row.name!r}", row.topic_id))
            continue
        cursors = older_catalog.cursors(row.id).items()
        positions = {
            partition: LogPosition(_resume_offset(topic, row.topic_id, partition, offset), lineage)
            for partition, (offset, lineage) in cursors
        }
        catalog.add_subscriber(replace(row, topic_id=topic.id), positions)
    for name, offsets in older_catalog.groups.all_offsets().items():
        lost_consumers += {
            (f"group {name!r}", cursor.topic_id) for cursor in offsets if topics.with_offsets(cursor.topic_id) is None
        }
        moved_offsets = [
            cursor._replace(
                topic_id=topic.id, offset=_resume_offset(topic, cursor.topic_id, cursor.partition, cursor.offset)
            )
            for cursor in offsets
            if (topic := topics.with_offsets(cursor.topic_id))
        ]
        catalog.groups.commit(name, None, moved_offsets)
    channels = [(f"channel {row.name!r}", row.topic_id) for row in older_catalog.channels()]
    pipes = [PipeRow(*row) for row in older_catalog.driver.rows("pipes")]
    lost_consumers += [
        (consumer, topic_id)
        for consumer, topic_id in (
            *channels,
            *((f"the position of pipe {pipe.name!r}", pipe.source_id) for pipe in pipes),
        )
        if topics.with_offsets(topic_id) is None
    ]

    def move_to_successors(tx: Statements) -> None:
        for old_id, topic in topics.successors.items():
            _move_to_successor(tx, old_id, topic, pipes)

    carry_over(older_catalog, catalog, move_to_successors)
    return [
        f"{consumer} was not restored, because its topic {topics.names.get(topic_id, topic_id)!r} was deleted, replaced "
        "or given other offsets after the backup; create it again if it is still needed"
        for consumer, topic_id in lost_consumers
    ]


class _TopicSuccessors:
    def __init__(self, older_catalog: Catalog, catalog: Catalog) -> None:
        self._current_topics = {row.id: row for row in catalog.topics() if not is_hidden(row.name)}
        by_table_id = {row.table_id: row for row in self._current_topics.values()}
        old_topics = older_catalog.topics()
        self.names = {row.id: row.name for row in old_topics}
        self.successors = {
            old_topic.id: new_topic
            for old_topic in old_topics
            if not is_hidden(old_topic.name)
            and (new_topic := by_table_id.get(old_topic.table_id))
            and new_topic.continues(old_topic)
        }

    def with_offsets(self, topic_id: str) -> TopicRow | None:
        """The visible topic in which the positions of an earlier one are still valid."""
        row = self._current_topics.get(topic_id) or self.successors.get(topic_id)
        return row if row and row.keeps_offsets_of(topic_id) else None


def _resume_offset(topic: TopicRow, old_id: str, partition: int, offset: int) -> int:
    return offset if offset < 0 else translate(topic, old_id, partition, offset).offset


def _move_to_successor(tx: Statements, old_id: str, topic: TopicRow, pipes: Sequence[PipeRow]) -> None:
    """Moves restored channels, pipes and metadata from the topic `old_id` to `topic`, which a correction made from it.

    The positions come from an older catalog and may precede rows that the correction removed, so they are translated.
    If `topic` has other offsets, its consumers are not moved.
    """
    ids = {"old": old_id, "new": topic.id}
    tx.run("copy_topic_meta", **ids)
    tx.run("refer_from_successor", **ids)
    if not topic.keeps_offsets_of(old_id):
        tx.run("move_pipe_targets", **ids)
        return
    for channel_id, partition, fetched_offset, leased_offset in tx.rows("channel_positions_in_topic", topic_id=old_id):
        first_offset = fetched_offset if leased_offset is None else min(fetched_offset, leased_offset)
        position = translate(topic, old_id, partition, first_offset)
        if position.offset != first_offset or not position.is_exact:
            parameters = {"channel_id": channel_id, "partition": partition}
            tx.run("drop_partition_leases", **parameters)
            tx.run("rewind_channel", **parameters, offset=_resume_offset(topic, old_id, partition, first_offset))
    tx.run("move_channels", **ids)
    for channel_id, _, stored_offset in tx.rows("revival_positions", topic_id=old_id):
        moved_offset = _resume_offset(topic, old_id, 0, stored_offset & ~REVIVAL_GUARD)
        tx.run("set_channel_dead", channel_id=channel_id, dead_topic_id=topic.id, dead_next=moved_offset)
    for pipe in (pipe for pipe in pipes if pipe.source_id == old_id):
        for partition, offset in tx.rows("pipe_offsets", id=pipe.id):
            tx.run(
                "set_pipe_offset",
                id=pipe.id,
                partition=partition,
                offset=_resume_offset(topic, old_id, partition, offset),
            )
    tx.run("move_pipes", **ids)
