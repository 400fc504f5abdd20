"""Converts between a `ConsumerGroup` and the messages of its protocol."""

from collections.abc import Iterable
from typing import Any

from jjq.api.consume.groups import MAX_NAME
from jjq.base.checks import short_repr
from jjq.server.kafka.codes import Code, KafkaError
from jjq.server.kafka.groups.assignors import ASSIGNORS, Partition, Topics
from jjq.server.kafka.groups.commits import USE_PERMISSION
from jjq.server.kafka.groups.consumer_group import AWAY, JOIN, ConsumerGroup, Heartbeat, MemberProfile
from jjq.server.kafka.groups.subscriptions import check_size, match_topics
from jjq.server.kafka.messages import Reply, Request
from jjq.server.kafka.state import Client

# Kafka's default. librdkafka also uses the interval as a heartbeat's timeout, so with a shorter one, slow replies would
# keep a rebalance from ever ending.
_INTERVAL_S = 5.0
_MIN_BEATS_PER_SESSION = 3
_CONSUMER = 1  # the `member_type` of a member that uses this protocol


def check_heartbeat(body: Any) -> None:
    def require(condition: object, message: str) -> None:
        if not condition:
            raise KafkaError(Code.INVALID_REQUEST, message)

    for name in ("member_id", "instance_id"):
        value = getattr(body, name)
        require(value is None or 0 < len(value) <= MAX_NAME, f"{name} must have 1 to {MAX_NAME} characters")
    require(body.member_epoch >= AWAY, f"{body.member_epoch} is not a member epoch")
    require("\0" not in "".join(body.subscribed_topic_names or ()), "a topic's name cannot contain NUL")
    if body.member_epoch == JOIN:
        subscribes = body.subscribed_topic_names is not None or body.subscribed_topic_regex is not None
        require(subscribes and body.rebalance_timeout_ms >= 0, "a join needs a subscription and a rebalance timeout")
        require(not body.topic_partitions, "a member must give up its partitions before it joins")
    if body.server_assignor not in (None, *ASSIGNORS):
        message = f"there is no assignor {short_repr(body.server_assignor)}; use {' or '.join(ASSIGNORS)}"
        raise KafkaError(Code.UNSUPPORTED_ASSIGNOR, message)


def read_heartbeat(client: Client, request: Request, group: ConsumerGroup, topics: Topics) -> Heartbeat:
    """Decode a heartbeat and resolve its subscription, which may block. Omitted fields keep their earlier values."""
    body = request.body
    names = request.body.subscribed_topic_names
    member = None if body.member_epoch == JOIN else group.member(body.member_id, body.instance_id)
    sent_settings: dict[str, Any] = {
        "instance_id": body.instance_id,
        "rack_id": body.rack_id,
        "client_id": request.client_id[:MAX_NAME],
        "host": client.host,
        "session_s": client.state.settings.group_session_timeout_s,
        "rebalance_s": None if body.rebalance_timeout_ms < 0 else body.rebalance_timeout_ms / 1000,
        "assignor": body.server_assignor,
        "pattern": body.subscribed_topic_regex,
        "names": None if names is None else frozenset(names),
    }
    profile = MemberProfile() if member is None else member.profile
    profile = profile._replace(**{name: value for name, value in sent_settings.items() if value is not None})
    is_staying = body.member_epoch >= JOIN
    if is_staying:
        texts = (*profile.names, profile.pattern, profile.rack_id or "")
        check_size(client, body.group_id, sum(len(text.encode()) + 1 for text in texts))
        with client.translate_errors():
            for name in names or ():
                client.caller.require(USE_PERMISSION, name)
        matching_topics = (
            name for name in match_topics(profile.pattern, topics) if client.caller.can(USE_PERMISSION, name)
        )
        profile = profile._replace(topics=profile.names.union(matching_topics))
    owned_keys = frozenset(
        (topic.topic_id, number) for topic in body.topic_partitions or () for number in topic.partitions
    )
    return Heartbeat(body.member_id, body.member_epoch, profile, None if body.topic_partitions is None else owned_keys)


def heartbeat_reply(body: Any, group: ConsumerGroup) -> Reply:
    """Build the reply to a heartbeat.

    The reply includes the member's assignment if the assignment has changed, or if the request has all optional fields.
    Clients send such a full request after an error.
    """
    is_leaving = body.member_epoch < JOIN
    if is_leaving:
        return {"member_id": body.member_id, "member_epoch": body.member_epoch}
    member = group.members[body.member_id]
    is_full = body.rebalance_timeout_ms >= 0 and body.topic_partitions is not None
    return {
        "member_id": member.id,
        "member_epoch": member.epoch,
        "heartbeat_interval_ms": int(1000 * min(_INTERVAL_S, member.profile.session_s / _MIN_BEATS_PER_SESSION)),
        "assignment": _encode_assignment(member.assigned_partitions)
        if is_full or member.epoch != body.member_epoch
        else None,
    }


def describe_group(group: ConsumerGroup) -> Reply:
    members = [
        {
            "member_id": member.id,
            "instance_id": member.profile.instance_id,
            "rack_id": member.profile.rack_id,
            "member_epoch": member.epoch,
            "client_id": member.profile.client_id,
            "client_host": f"/{member.profile.host}",
            "subscribed_topic_names": sorted(member.profile.names),
            "subscribed_topic_regex": member.profile.pattern,
            "assignment": _encode_assignment(member.target if member.epoch == AWAY else member.assigned_partitions),
            "target_assignment": _encode_assignment(member.target),
            "member_type": _CONSUMER,
        }
        for member in group.members.values()
    ]
    epochs = {"group_epoch": group.epoch, "assignment_epoch": group.epoch}
    return {"group_state": group.state, "assignor_name": group.assignor, "members": members, **epochs}


def _encode_assignment(partitions: Iterable[Partition]) -> Reply:
    topics: dict[bytes, Reply] = {}
    for name, key, number in sorted(partitions):
        topics.setdefault(key, {"topic_id": key, "topic_name": name, "partitions": []})["partitions"].append(number)
    return {"topic_partitions": list(topics.values())}
