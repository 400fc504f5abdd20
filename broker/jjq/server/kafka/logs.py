"""The sizes of partitions, and the deletion of their oldest records."""

from collections.abc import Sequence
from typing import Any

from jjq.api.topic import Topic
from jjq.server.auth.guard import ANY
from jjq.server.kafka import replicas
from jjq.server.kafka.codes import Code
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client
from jjq.server.kafka.topics import record_outcome
from jjq.server.operations.internals import describe_existing

_END = -1
_LOG_DIR = "/jjq"  # tools expect an absolute path, and the real location is not for every client to see


def describe_log_dirs(client: Client, request: Request) -> Reply:
    """Report the sizes of partitions.

    Each broker lists the partitions that it leads, so the sizes from all brokers add up to the store's.
    """
    nodes = client.state.nodes()
    queries = request.body.topics
    requested_keys = (
        None if queries is None else {(query.topic, number) for query in queries for number in query.partitions}
    )
    names = None if requested_keys is None else {name for name, _ in requested_keys}

    def is_listed(topic: Topic) -> bool:
        return (names is None or topic.name in names) and client.caller.can(ANY, topic.name)

    def describe(topic: Topic) -> Reply:
        sizes = []
        for partition in topic.describe()["partitions"]:
            number = partition["partition"]
            is_wanted = requested_keys is None or (topic.name, number) in requested_keys
            if is_wanted and replicas.leader(nodes, topic.name, number) == nodes.own_node.id:
                sizes.append({"partition_index": number, "partition_size": partition["bytes"]})
        return {"name": topic.name, "partitions": sizes}

    visible_topics = filter(is_listed, client.state.store.topics())
    descriptions = describe_existing(visible_topics, describe, damaged=[])
    topics = [description for description in descriptions if description["partitions"]]
    return {"results": [{"log_dir": _LOG_DIR, "topics": topics}]}


def delete_records(client: Client, request: Request) -> Reply:
    topics = []
    for topic in request.body.topics:
        replies = [{"partition_index": p.partition_index, "low_watermark": -1} for p in topic.partitions]
        topic_outcome: Reply = {}
        with record_outcome(
            client, topic_outcome, Code.POLICY_VIOLATION, with_message=False
        ):  # as Kafka's for a compacted topic
            client.caller.authorize("topic.trim", topic.name)
            _trim_partitions(client.state.store.topic(topic.name), topic.partitions, replies)
        topics.append({"name": topic.name, "partitions": [topic_outcome | reply for reply in replies]})
    return {"topics": topics}


def _trim_partitions(topic: Topic, requests: Sequence[Any], replies: Sequence[Reply]) -> None:
    end_offsets = {offsets.partition: offsets.end for offsets in topic.offsets()}
    trim_offsets = {}
    for request, reply in zip(requests, replies, strict=True):
        if (end := end_offsets.get(request.partition_index)) is None:
            reply["error_code"] = Code.UNKNOWN_TOPIC_OR_PARTITION
        elif not _END <= request.offset <= end:
            reply["error_code"] = Code.OFFSET_OUT_OF_RANGE
        else:
            trim_offsets[request.partition_index] = end if request.offset == _END else request.offset
    start_offsets = topic.trim(trim_offsets)
    for reply in replies:
        if "error_code" not in reply:
            reply["low_watermark"] = start_offsets[reply["partition_index"]]
