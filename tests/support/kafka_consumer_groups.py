"""A member of a group with `group.protocol=consumer`, which sends single requests."""

import uuid

from jjq.server.kafka.codes import Code

INVALID_JOINS = [
    ({"subscribed_topic_regex": "a)|(b"}, Code.INVALID_REGULAR_EXPRESSION),
    ({"subscribed_topic_regex": "(?!a)"}, Code.INVALID_REGULAR_EXPRESSION),
    ({"server_assignor": "other"}, Code.UNSUPPORTED_ASSIGNOR),
    ({"subscribed_topic_names": None}, Code.INVALID_REQUEST),
    ({"rebalance_timeout_ms": -1}, Code.INVALID_REQUEST),
    ({"member_id": ""}, Code.INVALID_REQUEST),
    ({"instance_id": ""}, Code.INVALID_REQUEST),
    ({"member_epoch": -3}, Code.INVALID_REQUEST),
    ({"member_epoch": 5}, Code.UNKNOWN_MEMBER_ID),
]


class Member:
    def __init__(self, clients, group="g", topics=("t",), **fields):
        self.wire, self.group, self.id, self.epoch, self.assigned = clients.wire(), group, uuid.uuid4().hex, 0, []
        self.fields = {"rebalance_timeout_ms": 60_000, "subscribed_topic_names": topics} | fields

    def send(self, version=1, **fields):
        """Send a heartbeat with all fields, and do not act on the reply."""
        own = {"group_id": self.group, "member_id": self.id, "member_epoch": self.epoch}
        sent = own | {"topic_partitions": self.assigned} | self.fields | fields
        return self.wire.exchange("ConsumerGroupHeartbeat", version, **sent)

    def beat(self, **fields):
        """Return the error, or else the numbers of the assigned partitions."""
        if (reply := self.send(**fields)).error_code:
            return reply.error_code
        self.epoch = reply.member_epoch
        if reply.assignment is not None:
            self.assigned = list(map(vars, reply.assignment.topic_partitions))
        return sorted(number for topic in self.assigned for number in topic["partitions"])

    def commit(self, partition=0, epoch=None, topic="t"):
        topics = [{"name": topic, "partitions": [{"partition_index": partition, "committed_offset": 1}]}]
        own = {"group_id": self.group, "member_id": self.id, "generation_id_or_member_epoch": epoch or self.epoch}
        return self.wire.call("OffsetCommit", **own, topics=topics).topics[0].partitions[0].error_code

    def describe(self):
        return self.wire.exchange("ConsumerGroupDescribe", group_ids=[self.group]).groups[0]


def revoking(broker, **fields):
    """Two members, of which the first has been told to give partition 1 to the second."""
    broker.store.create_topic("t", partitions=2)
    first, second = Member(broker, **fields), Member(broker)
    assert (first.beat(), second.beat(), first.beat()) == ([0, 1], [], [0])
    return first, second
