"""Sends every request that jjq answers, in jjq's newest version of it, and collects the fields of the responses."""

import uuid

from tests.support.kafka import BY_NAME, batch, fetch_fields, produce_fields, until
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_transactions import Transactor

TOPIC, BROKER = 2, 4
# Each server chooses these, so only whether they are set is compared.
CHOSEN = {"cluster_id", "controller_id", "node_id", "port", "leader_id", "replica_nodes", "isr_nodes", "leader_epoch"}
CHOSEN |= {"committed_leader_epoch", "topic_id", "producer_id", "member_id", "leader", "records"}
CHOSEN |= {"log_dir", "partition_size", "resource_name", "last_timestamp", "transaction_start_time_ms"}
# Patterns for the fields that may differ, because no client is misled by jjq's value.
HARMLESS = (
    "ApiVersions().api_keys*",
    "*.error_message",
    "Produce().*.log_start_offset",  # -1: producers use it after UNKNOWN_PRODUCER_ID, which jjq never sends
    "Fetch(*.aborted_transactions",  # empty instead of null
    "Fetch( at 9).*_offset",  # jjq also gives the partition's offsets with an error
    "Fetch( at 9).*.high_watermark",
    "Metadata(no topic by ID).topics.name",  # empty instead of null, which stops Java's consumers with a pattern
    "JoinGroup(first).protocol_name",  # empty instead of null, with an error
    "DescribeConfigs( cleanup.policy).*.synonyms.name",  # in Kafka, a broker's setting gives the default
)


def fields_of(value, definition, version, path):
    for field in definition.untagged_fields(version):
        found, name = getattr(value, field.name), f"{path}.{field.name}"
        if field.is_struct_array() and found:
            yield name, len(found)
            yield from fields_of(found[0], field, version, name)
        else:
            yield name, found not in (None, -1, "", b"", []) if field.name in CHOSEN else found


class Responses:
    """`fields` has the values by request, case and path. An array of structs gives its length and its first item."""

    def __init__(self, clients, topic):
        self.fields, self._wire, self._name = {}, clients.wire(), topic
        self._call("ApiVersions", client_software_name="test", client_software_version="1")
        until(lambda: not self._call("InitProducerId", transactional_id=None).error_code)
        for name, case in ((topic, ""), ("absent", "no topic")):
            self._records(name, case)
        self._group(Member(clients, topic).fields, topic)
        self._transaction(topic)
        for name, case in ((topic, ""), ("absent", "no topic")):
            self._administration(name, case)

    def _call(self, name, case="", /, **fields):
        reply, api = self._wire.call(name, **fields), BY_NAME[name]
        if name == "ListGroups":  # other tests share the server
            reply.groups = [each for each in reply.groups if each.group_id == self._name]
        self.fields.update(fields_of(reply, api.response._struct, api.max_version, f"{name}({case})"))
        return reply

    def _records(self, topic, case):
        options = {"allow_auto_topic_creation": False, "include_topic_authorized_operations": True}
        (found,) = self._call("Metadata", case, topics=[{"name": topic}], **options).topics
        self._call("Metadata", f"{case} by ID", topics=[{"name": None, "topic_id": found.topic_id or uuid.UUID(int=7)}])
        self._call("Produce", case, timeout_ms=30_000, **produce_fields(topic, batch([b"a", b"b", b"c"])))
        asked = [{"name": topic, "partitions": [{"partition_index": 0, "offset": 1}]}]
        self._call("DeleteRecords", case, topics=asked, timeout_ms=30_000)
        for offset, isolation in ((1, 0), (2, 1), (3, 0), (9, 0)):
            self._call("Fetch", f"{case} at {offset}", **fetch_fields(topic, offset, isolation_level=isolation))
        for time in (-2, -1, 0, 1 << 42):
            asked = [{"name": topic, "partitions": [{"partition_index": 0, "timestamp": time}]}]
            self._call("ListOffsets", f"{case} at {time}", replica_id=-1, topics=asked)
        epoch = found.partitions[0].leader_epoch if found.partitions else 0
        asked = [{"topic": topic, "partitions": [{"partition": 0, "leader_epoch": epoch}]}]
        self._call("OffsetForLeaderEpoch", case, topics=asked)
        self._call("DescribeLogDirs", case, topics=[{"topic": topic, "partitions": [0]}])

    def _group(self, application, topic):
        group = {"group_id": topic}
        until(lambda: not self._call("FindCoordinator", key=topic).error_code)
        own = until(lambda: self._call("JoinGroup", "first", member_id="", **group, **application).member_id)
        generation = self._call("JoinGroup", member_id=own, **group, **application).generation_id
        for member_id, case in ((own, ""), ("stranger", "no member")):
            member, protocol = group | {"member_id": member_id}, {"protocol_type": "consumer", "protocol_name": "range"}
            assignments = [{"member_id": own, "assignment": b"all"}]
            self._call("SyncGroup", case, generation_id=generation, assignments=assignments, **member, **protocol)
            self._call("Heartbeat", case, generation_id=generation, **member)
            offset = {
                "committed_offset": 2,
                "committed_leader_epoch": self._wire.epoch(topic),
                "committed_metadata": "m",
            }
            asked = [{"name": topic, "partitions": [offset]}]
            self._call("OffsetCommit", case, generation_id_or_member_epoch=generation, topics=asked, **member)
        self._call("ListGroups", states_filter=["Stable"], types_filter=["classic"])
        for name, case in ((topic, ""), ("absent", "no group")):
            self._call(
                "OffsetFetch", case, groups=[{"group_id": name, "topics": [{"name": topic, "partition_indexes": [0]}]}]
            )
            self._call("DescribeGroups", case, groups=[name], include_authorized_operations=True)
            self._call("LeaveGroup", case, group_id=name, members=[{"member_id": own, "group_instance_id": None}])
            self._call("DescribeGroups", f"{case} left", groups=[name])
            asked = [{"name": topic, "partitions": [{"partition_index": 0}]}]
            self._call("OffsetDelete", case, group_id=name, topics=asked)
            self._call("DeleteGroups", case, groups_names=[name])

    def _transaction(self, topic):
        until(lambda: not self._call("FindCoordinator", "transaction", key=topic, key_type=1).error_code)
        job, group = Transactor.started(self._wire, topic), {"group_id": "transactional"}
        job.write(topic, [b"a"])
        added = job.identity | {"topics": [{"name": topic, "partitions": [0]}]}
        self._call("AddPartitionsToTxn", **{f"v3_and_below_{name}": value for name, value in added.items()})
        self._call("DescribeTransactions", transactional_ids=[topic])  # with a group, Kafka lists __consumer_offsets
        self._call("AddOffsetsToTxn", **job.identity, **group)
        offsets = [{"name": topic, "partitions": [{"committed_offset": 1}]}]
        self._call("TxnOffsetCommit", topics=offsets, **job.identity, **group)
        self._call("DescribeProducers", topics=[{"name": topic, "partition_indexes": [0]}])
        self._call("ListTransactions", producer_id_filters=[job.id])
        self._call("EndTxn", committed=True, **job.identity)

    def _administration(self, topic, case):
        resource, wait = {"resource_type": TOPIC, "resource_name": topic}, {"timeout_ms": 30_000}
        node = self._wire.call("Metadata", topics=[]).brokers[0].node_id
        broker = {"resource_type": BROKER, "resource_name": str(node)}
        for name, owner in (("retention.ms", resource), ("cleanup.policy", resource), ("num.partitions", broker)):
            asked = [owner | {"configuration_keys": [name]}]
            self._call("DescribeConfigs", f"{case} {name}", resources=asked, include_synonyms=True)
        for name in ("IncrementalAlterConfigs", "AlterConfigs"):
            self._call(name, case, resources=[resource | {"configs": [{"name": "segment.ms", "value": "60000"}]}])
        self._call("CreatePartitions", case, topics=[{"name": topic, "count": 4, "assignments": None}], **wait)
        new = {"name": topic, "num_partitions": 1, "replication_factor": 1}
        self._call("CreateTopics", case, topics=[new], validate_only=True, **wait)
        self._call("DeleteTopics", case, topic_names=[topic], **wait)
