"""The sizes of partitions, and the deletion of their oldest records."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.server.auth.guard import ANY
from jjq.server.kafka import replicas
from jjq.server.kafka.codes import Code
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client
from jjq.server.kafka.topics import outcome
from jjq.server.operations.internals import describe_existing

_END = -1
_LOG_DIR = "/jjq"  # tools expect an absolute path, and the real location is not for every client to see


def describe_log_dirs(client: Client, request: Request) -> Reply:
    """Report the sizes of partitions.

    Each broker lists the partitions that it leads, so the sizes from all brokers add up to the store's.
    """
    nodes = client.state.nodes()
    asked = request.body.topics
    wanted = None if asked is None else {(entry.topic, number) for entry in asked for number in entry.partitions}
    names = None if wanted is None else {name for name, _ in wanted}

    def is_listed(topic: Topic) -> bool:
        return (names is None or topic.name in names) and client.caller.can(ANY, topic.name)

    def describe(topic: Topic) -> Reply:
        sizes = []
        for partition in topic.describe()["partitions"]:
            number = partition["partition"]
            is_wanted = wanted is None or (topic.name, number) in wanted
            if is_wanted and replicas.leader(nodes, topic.name, number) == nodes.own.id:
                sizes.append({"partition_index": number, "partition_size": partition["bytes"]})
        return {"name": topic.name, "partitions": sizes}

    listed = filter(is_listed, client.state.store.topics())
    descriptions = describe_existing(listed, describe, damaged=[])
    topics = [description for description in descriptions if description["partitions"]]
    return {"results": [{"log_dir": _LOG_DIR, "topics": topics}]}


def delete_records(client: Client, request: Request) -> Reply:
    topics = []
    for each in request.body.topics:
        replies = [{"partition_index": p.partition_index, "low_watermark": -1} for p in each.partitions]
        shared: Reply = {}
        with outcome(client, shared, Code.POLICY_VIOLATION, message=False):  # as Kafka's for a compacted topic
            client.caller.authorize("topic.trim", each.name)
            _trim(client.state.store.topic(each.name), each.partitions, replies)
        topics.append({"name": each.name, "partitions": [shared | reply for reply in replies]})
    return {"topics": topics}


def _trim(topic: Topic, asked: Sequence[Any], replies: Sequence[Reply]) -> None:
    topic.keep_offsets()
    ends = {each.partition: each.end for each in topic.offsets()}
    offsets = {}
    for each, reply in zip(asked, replies, strict=True):
        if (end := ends.get(each.partition_index)) is None:
            reply["error_code"] = Code.UNKNOWN_TOPIC_OR_PARTITION
        elif not _END <= each.offset <= end:
            reply["error_code"] = Code.OFFSET_OUT_OF_RANGE
        else:
            offsets[each.partition_index] = end if each.offset == _END else each.offset
    starts = topic.trim(offsets)
    for reply in replies:
        if "error_code" not in reply:
            reply["low_watermark"] = starts[reply["partition_index"]]
