"""Lets an append go on in the successor of a corrected topic. Every writer's appends pass through here."""

from collections.abc import Sequence
from typing import cast

from jjq.access.topic_log import TopicLog
from jjq.access.topic_state import TopicState
from jjq.errors import TopicDeleted
from jjq.format.requests import Append


def _append_to_successor(
    topic: TopicState, log: TopicLog, requests: Sequence[tuple[int, Append]], partition_count: int, error: TopicDeleted
) -> None:
    """Appends the unwritten requests to the topic's successor, which has the same schemas.

    `error` is what the old topic's `log` raised. It is raised again if there is no successor, or if its `outcome` says
    that the failed write may have taken effect.
    """
    if error.outcome is not None or not topic._switch(log):
        raise error
    unwritten_requests = [(partition, request) for partition, request in requests if request.offset < 0]
    for _, request in unwritten_requests:
        request.error = None
    if len(unwritten_requests) < len(requests):
        partition_count = 0  # part of the push is written, so it must not be routed again for new partitions
    append_all(topic, cast(TopicLog, topic._source), unwritten_requests, partition_count)


def append_all(topic: TopicState, log: TopicLog, requests: Sequence[tuple[int, Append]], partition_count: int) -> None:
    """See `TopicLog.append_all`."""
    try:
        log.append_all(requests, partition_count)
    except TopicDeleted as error:
        _append_to_successor(topic, log, requests, partition_count, error)


def append(topic: TopicState, log: TopicLog, partition: int, request: Append) -> None:
    """See `TopicLog.append`."""
    try:
        log.append(partition, request)
    except TopicDeleted as error:
        _append_to_successor(topic, log, [(partition, request)], request.partition_count, error)
