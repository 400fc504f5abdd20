"""Seeking to the highest timestamp, and deleting records."""

import threading

import pytest
from confluent_kafka import TopicPartition
from confluent_kafka.admin import OffsetSpec

import jjq
from jjq.model import PartitionOffsets
from jjq.server.kafka.codes import Code
from tests.support.brokers import create_token_secret
from tests.support.costs import WIDTHS, counting
from tests.support.kafka import WAIT_S, batch, records_in
from tests.support.kafka_admin import Admin

START_MS = 1_700_000_000_000


def test_highest_timestamp_is_that_of_the_first_such_record(each_broker):
    topic = each_broker.store.create_topic("t", partitions=2, timestamps="producer", segment_rows=2)
    admin = each_broker.admin()

    def highest(partition):
        (future,) = admin.list_offsets({TopicPartition("t", partition): OffsetSpec.max_timestamp()}).values()
        return future.result(WAIT_S).offset, future.result().timestamp

    for us in (5000, 9000, 7000, 9900, 1000):
        topic.push(b"a", partition=0, timestamp=START_MS * 1000 + us)
    assert [highest(0), highest(1)] == [(1, START_MS + 9), (-1, -1)]
    topic.push(b"a", partition=0, timestamp=(START_MS + 10) * 1000)
    assert highest(0) == (5, START_MS + 10)
    topic.empty()
    topic.push(b"a", partition=0, timestamp=START_MS * 1000)
    assert highest(0) == (6, START_MS)


def test_delete_records_moves_the_start(each_broker):
    topic = each_broker.store.create_topic("t", partitions=3)
    for partition in range(3):
        topic.push_many([b"%d" % n for n in range(10)], partition=partition)
    wire, out_of_range = each_broker.wire(), (Code.OFFSET_OUT_OF_RANGE, -1)
    delete = Admin(wire).delete_records
    unknown = (Code.UNKNOWN_TOPIC_OR_PARTITION, -1)
    assert delete("t", {0: 4, 1: -1, 2: 11, 3: 0}) == {0: (0, 4), 1: (0, 10), 2: out_of_range, 3: unknown}
    assert delete("t", {0: 2, 2: -2}) == {0: (0, 4), 2: out_of_range}
    assert delete("none", {0: 0}) == {0: unknown}
    assert wire.fetch("t", 3).error_code == Code.OFFSET_OUT_OF_RANGE
    assert [each.value for each in records_in(wire.fetch("t", 4).records)] == [b"%d" % n for n in range(4, 10)]


def test_delete_records_needs_the_delete_policy(broker):
    admin = Admin(broker.wire())
    for name, policy, expected in [("a", "compact", (Code.POLICY_VIOLATION, -1)), ("b", "compact,delete", (0, 1))]:
        admin.create(name, {"cleanup.policy": policy})
        broker.store.topic(name).push(b"v", key=b"k")
        assert admin.delete_records(name, {0: 1}) == {0: expected}


def test_idempotent_producer_continues_after_its_records_are_deleted(each_broker):
    each_broker.store.create_topic("t")
    wire = each_broker.wire()
    assert wire.produce("t", batch([b"a", b"b"], producer=(1, 0, 0))).base_offset == 0
    assert Admin(wire).delete_records("t", {0: -1}) == {0: (0, 2)}
    assert [wire.produce("t", batch([b"c"], producer=(1, 0, 2))).base_offset for _ in range(2)] == [2, 2]


def test_tokens_limit_deletion_settings_and_sizes(tmp_path, serve):
    rights = {"user": {"read": "t", "write": "t"}, "admin": {"admin": "t"}}
    secrets = [create_token_secret(tmp_path / "store", name, **each) for name, each in rights.items()]
    broker = serve()
    for name in ("t", "secret"):
        broker.store.create_topic(name).push(b"a")
    user, admin = wires = [broker.wire() for _ in secrets]
    assert [wire.log_in(secret) for wire, secret in zip(wires, secrets, strict=True)] == [0, 0]
    denied = Code.TOPIC_AUTHORIZATION_FAILED
    assert Admin(user).delete_records("t", {0: 1}) == Admin(admin).delete_records("secret", {0: 1}) == {0: (denied, -1)}
    assert Admin(user).replace("t", {"retention.ms": "1"}) == denied
    assert [each.name for each in user.call("DescribeLogDirs", topics=None).results[0].topics] == ["t"]
    assert broker.values("t") == broker.values("secret") == [b"a"]
    assert Admin(admin).delete_records("t", {0: 1}) == {0: (0, 1)}


@pytest.mark.exhaustive
def test_round_trips_of_a_trim_grow_only_with_the_inline_segments_that_it_copies(shared):
    found = []
    with jjq.open(shared.url, maintenance=False) as store:
        for width in WIDTHS:
            topic = store.create_topic(f"t{width}", partitions=width)
            for partition in range(width):
                topic.push_many([b"a"] * 3, partition=partition)
            with counting() as inline:
                topic.trim(1)
            with counting() as sealed:
                topic.trim(2)
            found.append((inline.round_trips - width, sealed.round_trips, sealed.store_wide_locks))
    assert found[0][1:] == found[1][1:] == (found[0][1], 0)
    assert found[1][0] <= found[0][0] + 2  # a connection may have to be opened


def list_one(wire, partition, timestamp=-1, name="t"):
    partitions = [{"partition_index": partition, "timestamp": timestamp}]
    (reply,) = wire.call("ListOffsets", topics=[{"name": name, "partitions": partitions}]).topics[0].partitions
    return reply.error_code, reply.offset


def test_lookup_of_one_partition_reads_no_other(each_broker, monkeypatch):
    topic = each_broker.store.create_topic("t", partitions=100)
    topic.push_many([b"a"] * 3, partition=7)
    topic.trim({7: 1})
    wire = each_broker.wire()
    read_partitions = set()
    construct = PartitionOffsets.__init__

    def record_partition(offsets, *arguments, **fields):
        construct(offsets, *arguments, **fields)
        if threading.current_thread().name.startswith("jjq-kafka"):
            read_partitions.add(offsets.partition)

    monkeypatch.setattr(PartitionOffsets, "__init__", record_partition)
    assert [list_one(wire, 7, timestamp) for timestamp in (-1, -2, 0)] == [(0, 3), (0, 1), (0, 1)]
    assert read_partitions == {7}


@pytest.mark.slow
def test_lookup_of_one_partition_sees_a_changed_topic_at_once(each_broker, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    store, wire = each_broker.store, each_broker.wire()
    unknown = (Code.UNKNOWN_TOPIC_OR_PARTITION, -1)
    store.create_topic("t", partitions=100).push(b"a", partition=0)
    assert [list_one(wire, partition) for partition in (0, 100, -1)] == [(0, 1), unknown, unknown]
    store.alter_topic("t", partitions=101)
    assert list_one(wire, 100) == (0, 0)
    store.rename_topic("t", "renamed")
    assert [list_one(wire, 0), list_one(wire, 0, name="renamed")] == [unknown, (0, 1)]
    store.create_topic("t").push_many([b"a"] * 2)
    assert [list_one(wire, 0), list_one(wire, 1)] == [(0, 2), unknown]
    store.delete_topic("renamed")
    assert list_one(wire, 0, name="renamed") == unknown
