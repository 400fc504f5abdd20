"""The committed offsets of consumer groups. These functions block, and run after the coordinator's checks."""

import contextlib
import time
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NoReturn

from jjq.errors import JjqError
from jjq.model import GroupOffset
from jjq.server.auth.guard import PERMISSION_FOR
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.epochs import NO_EPOCH, epoch_of, is_jjq_epoch
from jjq.server.kafka.messages import Reply
from jjq.server.kafka.offsets import PartitionLookup
from jjq.server.kafka.state import Client
from jjq.server.kafka.transactions.coordinator import add_pending_offsets
from jjq.server.operations.internals import internals

USE_PERMISSION = PERMISSION_FOR["subscriber.use"]
type PartitionErrors = dict[tuple[str, int], Code]  # errors by topic and partition

_MAX_METADATA = 4096  # per committed offset, as in Kafka
_AUDITED_PER_HOUR = 10
_MAX_AUDITED_GROUPS = 1000  # the most groups whose audit counts one connection remembers


def check_topics(client: Client, group: str, topics: Collection[str]) -> None:
    """Require read permission on all of these topics. Tokens have no permissions on groups themselves."""
    if not (client.can_somewhere(USE_PERMISSION) and all(client.caller.can(USE_PERMISSION, name) for name in topics)):
        _refuse_group_access(client, group, "all of the topics that the request concerns", topics)


def check_newcomer(client: Client, group: str, subscribed_topics: Collection[str]) -> None:
    """Check that a new member may read one of the group's topics, so that strangers cannot disturb the group.

    It need not read them all, because the releases of a service can have different topics and tokens.
    """
    topics = committed_topics(client, group).union(subscribed_topics)
    if topics and not any(client.caller.can(USE_PERMISSION, name) for name in topics):
        _refuse_group_access(client, group, "any of the group's topics", topics)


def _refuse_group_access(client: Client, group: str, topics_phrase: str, topics: Collection[str]) -> NoReturn:
    message = f"token {client.caller.name!r} may not use the group {group!r}, because it may not read {topics_phrase}"
    client.state.refusals.warn((client.caller.name, group), message, topics=sorted(topics)[:20])
    raise KafkaError(Code.GROUP_AUTHORIZATION_FAILED)


def committed_topics(client: Client, group: str) -> set[str]:
    """Return the topics in which a group has offsets. A token that may read every topic needs no check, and gets none."""
    if client.caller.can(USE_PERMISSION, None):
        return set()
    return {offset.topic for offset in internals(client.state.store).groups.offsets(group)}


def has_epochs(body: Any) -> bool:
    return any(
        is_jjq_epoch(partition.committed_leader_epoch) for topic in body.topics for partition in topic.partitions
    )


def is_transactional(body: Any) -> bool:
    return hasattr(body, "transactional_id")


def generation_of(body: Any) -> int:
    return int(body.generation_id if is_transactional(body) else body.generation_id_or_member_epoch)


def commit(client: Client, body: Any, generation: int | None) -> PartitionErrors | None:
    """Commit offsets, or add them to a transaction. `generation` is None if the client is not a member of the group.

    Returns the errors of single partitions, or None if the generation is stale.
    """
    # A non-member may add a topic only if it may read the group's topics. Otherwise, a stranger could add a topic of
    # its own to the group, and so gain the right to join.
    if generation is None:
        group_topics = committed_topics(client, body.group_id)
        if any(topic.name not in group_topics for topic in body.topics):
            check_topics(client, body.group_id, group_topics)
    partitions = PartitionLookup(client, (topic.name for topic in body.topics), "subscriber.use")
    codes: PartitionErrors = {}
    offsets = []
    for name, partition in [(topic.name, partition) for topic in body.topics for partition in topic.partitions]:
        try:
            with client.translate_errors():
                topic, log_offsets = partitions.find(name, partition.partition_index)
                lineage = partitions.lineage_of(topic, log_offsets, partition.committed_leader_epoch)
            metadata = (partition.committed_metadata or "").encode()
            if len(metadata) > _MAX_METADATA:
                raise KafkaError(Code.OFFSET_METADATA_TOO_LARGE)
            # Without a lineage, the epoch is older than the topic. A member's offset is then reset to 0 below, but that
            # could be wrong for a non-member, which may have copied the offset from another jjq store.
            if lineage is None and generation is None:
                message = f"refused a commit of the group {body.group_id!r}: its leader epoch is older than {name!r}"
                client.state.refusals.warn((body.group_id, name), f"{message}; commit without an epoch")
                raise KafkaError(Code.FENCED_LEADER_EPOCH)
        except KafkaError as error:
            codes[name, partition.partition_index] = error.code
            continue
        # The member may have read an earlier topic with this name. It must then read the current topic from the start.
        offset, lineage = (0, log_offsets.lineage) if lineage is None else (partition.committed_offset, lineage)
        offsets.append(GroupOffset(topic.id, name, log_offsets.partition, offset, lineage, metadata))
    if is_transactional(body):
        return (
            codes if not offsets or add_pending_offsets(client, body, generation, offsets, has_epochs(body)) else None
        )
    catalog = internals(client.state.store).groups
    resets: dict[str | None, dict[str, Any]] = {}
    is_audited_reset = offsets and generation is None and _is_audited(client, body.group_id)
    for reset in offsets if is_audited_reset else ():
        resets.setdefault(reset.topic, {"offsets": {}})["offsets"][str(reset.partition)] = reset.offset
    with _audit_action(client, "group.reset", body.group_id, resets):
        return codes if not offsets or catalog.commit(body.group_id, generation, offsets, has_epochs(body)) else None


def _is_audited(client: Client, group: str) -> bool:
    """Count a commit without membership, and return whether to log it.

    Tools reset a group with such a commit. Consumers that assign their own partitions send the same request every few
    seconds, and would flood the log.
    """
    commit_counts = client.audited_commits
    now = time.monotonic()
    window_start, count = commit_counts.pop(group, (now, 0))
    if len(commit_counts) >= _MAX_AUDITED_GROUPS:
        del commit_counts[next(iter(commit_counts))]
    commit_counts[group] = (window_start, count + 1) if now - window_start < 3600 else (now, 1)
    return commit_counts[group][1] <= _AUDITED_PER_HOUR


@contextlib.contextmanager
def _audit_action(
    client: Client, action: str, group: str, topics: Mapping[str | None, dict[str, Any]]
) -> Iterator[None]:
    """Write an audit line with the details for each topic, and another if the block fails."""
    caller = client.caller
    for topic, details in topics.items():
        caller.audit(action, topic, group=group, **details)
    try:
        yield
    except JjqError as error:
        caller.audit_failure(error)
        raise
    finally:
        caller.audited_operations.clear()


def fetch_offsets(client: Client, body: Any, with_epochs: bool, only_stable: bool) -> list[Reply]:
    """Return a group's committed offsets. With `only_stable`, an offset in an open transaction gives an error.

    As in Kafka, the offsets have leader epochs (`with_epochs`) only if the group commits epochs. The Go client Sarama
    repeats a fetched epoch in all later commits, which after a failover would seem to refer to lost records.
    """
    caller = client.caller
    # Read the pending offsets before the committed offsets, so that a transaction that commits in between is seen.
    unstable_partitions = client.state.transactions.unstable_offsets(body.group_id) if only_stable else ()
    group_offsets = {
        (offset.topic, offset.partition): offset
        for offset in internals(client.state.store).groups.offsets(body.group_id)
    }
    requested_partitions: dict[str, list[int]] = {topic.name: topic.partition_indexes for topic in body.topics or ()}
    for name, partition in sorted(group_offsets) if body.topics is None else ():
        if caller.can(USE_PERMISSION, name):
            requested_partitions.setdefault(name, []).append(partition)
    partitions = PartitionLookup(
        client, requested_partitions.keys() & {name for name, _ in group_offsets}, "subscriber.use"
    )

    def answer(name: str, partition: int) -> Reply:
        reply: Reply = {"partition_index": partition, "committed_offset": -1}
        try:
            with client.translate_errors():
                caller.require(USE_PERMISSION, name)
                if (name, partition) in unstable_partitions:
                    raise KafkaError(Code.UNSTABLE_OFFSET_COMMIT)
                if (group_offset := group_offsets.get((name, partition))) is None:
                    return reply
                topic, log_offsets = partitions.find(name, partition)
                reused_from = None
                if group_offset.lineage != log_offsets.lineage:  # the group continues where the log was rewritten
                    reused_from = topic.reader.check_lineage(partition, group_offset.offset, group_offset.lineage)
        except KafkaError as error:
            if error.code == Code.KAFKA_STORAGE_ERROR:
                raise KafkaError(Code.COORDINATOR_NOT_AVAILABLE) from error
            return reply | {"error_code": error.code}
        if not topic.row.stands_for(group_offset.topic_id):
            return reply
        return reply | {
            "committed_offset": group_offset.offset if reused_from is None else reused_from,
            "committed_leader_epoch": epoch_of(topic.created_at, log_offsets.lineage) if with_epochs else NO_EPOCH,
            "metadata": group_offset.metadata.decode(),
        }

    return [
        {"name": name, "partitions": [answer(name, p) for p in numbers]}
        for name, numbers in requested_partitions.items()
    ]


def delete_offsets(client: Client, body: Any, subscribed_topics: Collection[str]) -> PartitionErrors:
    catalog = internals(client.state.store).groups
    if catalog.protocol_type(body.group_id) is None:
        raise KafkaError(Code.GROUP_ID_NOT_FOUND)
    codes = {}
    deletable_partitions = []
    for key in [(topic.name, partition.partition_index) for topic in body.topics for partition in topic.partitions]:
        if not client.caller.can(USE_PERMISSION, key[0]):
            codes[key] = Code.TOPIC_AUTHORIZATION_FAILED
        elif key[0] in subscribed_topics:
            codes[key] = Code.GROUP_SUBSCRIBED_TO_TOPIC
        else:
            deletable_partitions.append(key)
    audit_details: dict[str | None, dict[str, Any]] = {}
    for name, partition in deletable_partitions:
        audit_details.setdefault(name, {"partitions": []})["partitions"].append(partition)
    with _audit_action(client, "group.delete", body.group_id, audit_details):
        catalog.drop_offsets(body.group_id, deletable_partitions)
    return codes


def delete_group(client: Client, group: str) -> None:
    catalog = internals(client.state.store).groups
    topics = sorted({offset.topic for offset in catalog.offsets(group)})
    check_topics(client, group, topics)
    if catalog.protocol_type(group) is None:
        raise KafkaError(Code.GROUP_ID_NOT_FOUND)
    with _audit_action(client, "group.delete", group, {topic: {} for topic in topics or (None,)}):
        catalog.drop(group)


def build_reply(topics: list[Any], codes: PartitionErrors, default: Code = Code.NONE) -> Reply:
    def partition_reply(name: str, number: int) -> Reply:
        return {"partition_index": number, "error_code": codes.get((name, number), default)}

    return {
        "topics": [
            {
                "name": topic.name,
                "partitions": [partition_reply(topic.name, p.partition_index) for p in topic.partitions],
            }
            for topic in topics
        ]
    }
