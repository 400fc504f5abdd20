"""Finds the successor of a corrected topic, and moves its writers and consumers there."""

import uuid
from collections.abc import Sequence
from typing import NamedTuple

from jjq.catalog.pipes import PipeProgress, PipeRow
from jjq.catalog.rows import Driver, Statements, topic_row
from jjq.errors import TopicInUse
from jjq.history.continuation import CopiedPartition
from jjq.history.stored_config import StoredConfig
from jjq.model import DRAFT_PREFIX, TopicRow, visible_name

_WRITER_MOVES = (
    "copy_pause",
    "copy_topic_meta",
    "copy_unplaced_references",
    "move_pipes",
    "copy_routes_to_target",
    "copy_producer_batches",
)
# Releases up to 0.17.0 set this bit in a channel's `dead_next` after a correction. Readers must clear it.
REVIVAL_GUARD = 1 << 62


def successor(reads: Statements | Driver, topic_id: str, name: str | None = None) -> TopicRow | None:
    """Returns the topic that a correction has put in place of the topic with this ID, or None.

    The successor is looked up by `name`. Without `name`, the earlier topic must still be in the catalog.
    """
    if name is None and (old_row := reads.row("topic_by_id", id=topic_id)):
        _, name, *_ = old_row
    if not name or name.startswith(DRAFT_PREFIX):
        return None
    row = reads.row("topic_by_name", name=visible_name(name))
    if not row:
        return None
    topic = topic_row(row)
    return topic if topic.continues(topic_id) else None


def pushed_totals(tx: Statements, topic: TopicRow) -> tuple[int, int]:
    """The records and bytes that a topic without active segments counts as pushed, without `pushed_before`."""
    records, counted_bytes, closed_bytes = tx.rows("pushed_totals", topic_id=topic.id)[0]
    return int(records), int(max(counted_bytes, closed_bytes))


def numbered_by(topic_id: str, config: str) -> str:
    """`TopicRow.numbered_by` from stored settings, which are parsed only for a corrected topic."""
    continuation = StoredConfig.parse(config).state.succession.continuation if "numbered_by" in config else None
    return continuation.numbered_by if continuation else topic_id


def new_consumer_id(*, needs_handover: bool = False) -> str:
    """The ID of a channel's consumer, in the form of a UUID whose version digit tells its kind.

    The digit is 8, or 9 if the consumer needs a handover.
    """
    digits = uuid.uuid4().hex
    return f"{digits[:12]}{9 if needs_handover else 8}{digits[13:]}"


def needs_handover(consumer_id: str) -> bool:
    """Whether it is a remote worker of an ordered channel, which can start jobs just after its broker has ended."""
    return consumer_id[12:13] == "9"


class UnfinishedOffset(NamedTuple):
    """The first offset that a consumer has not finished in a partition."""

    topic_id: str
    partition: int
    kind: str
    name: str
    offset: int


def first_unfinished(reads: Statements | Driver, topic_id: str) -> list[UnfinishedOffset]:
    """Returns the offsets of the consumers of a topic or, for "", of all. A group in a transaction can have two."""
    return [
        UnfinishedOffset(own_id, partition, kind, name, offset if lease_start is None else min(offset, lease_start))
        for statement in ("first_unread", "first_unpiped", "offsets_in_topic", "held_offsets_in_topic")
        for own_id, partition, kind, name, offset, lease_start in reads.rows(statement, topic_id=topic_id)
    ]


class ConsumerPosition(NamedTuple):
    consumer: str  # its kind and name
    partition: int
    offset: int  # the first that it has not finished


def consumer_positions(reads: Statements | Driver, topic: TopicRow) -> list[ConsumerPosition]:
    """Returns the positions of the consumers that can block a swap, which the subscribers of streams do not."""
    users = reads.rows("topic_users", topic_id=topic.id, name=topic.name)
    stream_subscribers = {("subscriber", name) for kind, name in users if kind == "switching"}
    return [
        ConsumerPosition(f"{kind} {name!r}", partition, offset)
        for _, partition, kind, name, offset in first_unfinished(reads, topic.id)
        if (kind, name) not in stream_subscribers
    ]


def unfinished_jobs(reads: Statements | Driver, topic: TopicRow, floors: Sequence[int], now: int) -> dict[str, str]:
    """Returns `delayed` or `in_flight` for each channel with a lease below its floor. A delay takes precedence."""
    job_states: dict[str, str] = {}
    for name, partition, offset, is_in_flight in reads.rows("first_held_jobs", topic_id=topic.id, now=now):
        if offset < floors[partition] and job_states.get(channel := f"channel {name!r}") != "delayed":
            job_states[channel] = "in_flight" if is_in_flight else "delayed"
    return job_states


def move_writers(tx: Statements, old_topic: TopicRow, new_topic: TopicRow) -> None:
    """Transfers a corrected topic's pipes, producer sequences and related write state to its successor."""
    for statement in _WRITER_MOVES:
        tx.run(statement, old=old_topic.id, new=new_topic.id)


def move_consumers(
    tx: Statements, old_topic: TopicRow, new_topic: TopicRow, mappings: Sequence[CopiedPartition]
) -> None:
    """Moves a corrected topic's subscribers, channels and groups to its successor.

    It also moves the positions up to which dead letters have been revived or retried.
    """
    topic_ids = {"old": old_topic.id, "new": new_topic.id}
    tx.run_both("move_subscribers", "move_channels", [topic_ids])
    tx.run_both("move_group_offsets", "move_held_offsets", [topic_ids])
    for channel_id, name, dead_next in tx.rows("revival_positions", topic_id=old_topic.id):
        if (new_offset := _translate_offset(mappings[0], offset := dead_next & ~REVIVAL_GUARD)) is None:
            raise _straddled_position_error(old_topic, f"channel {name!r}", offset)
        tx.run("set_channel_dead", channel_id=channel_id, dead_topic_id=new_topic.id, dead_next=new_offset)
    for route, partition, offset, *other_fields in tx.rows("routes_from_source", topic_id=old_topic.id):
        if (new_offset := _translate_offset(mappings[partition], offset)) is None:
            pipes = (PipeRow(*row) for row in tx.rows("pipes"))
            names = (f"pipe {pipe.name!r}" for pipe in pipes if pipe.settings.dead_letter == old_topic.name)
            raise _straddled_position_error(old_topic, next(names, "a deleted pipe"), offset, partition)
        position = PipeProgress(new_offset, *other_fields)._asdict()
        tx.run("set_pipe_position", id=route.replace(old_topic.id, new_topic.id), partition=partition, **position)


def _translate_offset(mapping: CopiedPartition, offset: int) -> int | None:
    if offset >= mapping.floor:
        return offset
    return offset + mapping.removed if offset <= mapping.first_removed else None


def _straddled_position_error(topic: TopicRow, consumer: str, offset: int, partition: int = 0) -> TopicInUse:
    return TopicInUse(
        f"{consumer} has taken the records of topic {topic.name!r} up to offset {offset} of partition {partition}, and "
        f"the correction removes some on both sides; first delete those with _partition = {partition} "
        f"AND _offset < {offset}",
        topic=topic.name,
        users=[consumer],
    )
