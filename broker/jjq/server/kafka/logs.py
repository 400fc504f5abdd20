"""Requests about the stored records of partitions."""

from __future__ import annotations

import contextlib

from jjq.errors import DamagedSegment, TopicDeleted
from jjq.server.auth.guard import ANY
from jjq.server.kafka import replicas
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client

_LOG_DIR = "/jjq"  # tools expect an absolute path, and the real location is not for every client to see


def describe_log_dirs(client: Client, request: Request) -> Reply:
    """Each broker lists the partitions that it leads, so the sizes from all brokers add up to the store's."""
    nodes, asked, topics = client.state.nodes(), request.body.topics, []
    wanted = None if asked is None else {(each.topic, number) for each in asked for number in each.partitions}
    names = None if wanted is None else {name for name, _ in wanted}
    for topic in client.state.store.topics():
        if (names is None or topic.name in names) and client.caller.can(ANY, topic.name):
            with contextlib.suppress(TopicDeleted, DamagedSegment):
                sizes = [
                    {"partition_index": each["partition"], "partition_size": each["bytes"]}
                    for each in topic.describe()["partitions"]
                    if (wanted is None or (topic.name, each["partition"]) in wanted)
                    and replicas.leader(nodes, topic.id, each["partition"]) == nodes.own.id
                ]
                topics += [{"name": topic.name, "partitions": sizes}] if sizes else []
    return {"results": [{"log_dir": _LOG_DIR, "topics": topics}]}
