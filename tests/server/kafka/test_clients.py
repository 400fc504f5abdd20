"""Unmodified confluent-kafka and kafka-python, on both kinds of store."""

import json
from datetime import UTC, datetime

import kafka
import pytest
from confluent_kafka import (
    ConsumerGroupState,
    ConsumerGroupTopicPartitions,
    KafkaError,
    TopicPartition,
)
from confluent_kafka.admin import AlterConfigOpType, ConfigEntry, ConfigResource, NewPartitions, NewTopic

from jjq.server.kafka.epochs import MAX_NEW_TOPIC_DELAY_S
from tests.support.kafka import WAIT_S, consume, deliver, poll, until

pytestmark = pytest.mark.slow

T0 = 1_700_000_000_123
RECORDS = [
    (b"k", b"v" * 2000, [("h", b"1"), ("h", None), ("é", b"")], T0),
    (None, None, None, T0 + 2),
    (b"", b"", None, T0 + 1),
]


def outcome(futures):
    (future,) = futures.values()
    error = future.exception(WAIT_S)
    return error and error.args[0].code()


@pytest.mark.sampled(1)
def test_confluent_round_trip_with_every_codec(each_broker):
    broker, codecs = each_broker, ["none", "gzip", "snappy", "lz4", "zstd"]
    fields = [dict(key=key, value=value, headers=headers or [], timestamp=ts) for key, value, headers, ts in RECORDS]  # noqa: C408
    for i, codec in enumerate(codecs):
        results = deliver(broker.producer({"compression.type": codec}), "new", fields)
        assert [(error, each.offset()) for error, each in results] == [(None, 3 * i + n) for n in range(3)]
    stored = broker.store.create_subscriber("new").poll(100)
    assert [(each.key, each.value, each.headers, each.timestamp / 1000) for each in stored] == RECORDS * 5

    consumer = broker.consumer("g", {"check.crcs": True})
    consumer.subscribe(["new"])
    found = consume(consumer, 15)
    assert [(each.key(), each.value(), each.headers(), each.timestamp()[1]) for each in found] == RECORDS * 5
    assert consumer.get_watermark_offsets(TopicPartition("new", 0), WAIT_S) == (0, 15)
    seeks = [consumer.offsets_for_times([TopicPartition("new", 0, ts)], WAIT_S)[0].offset for ts in (1, T0 + 1, T0 + 3)]
    assert seeks == [0, 1, -1]
    consumer.seek(TopicPartition("new", 0, 13))
    assert [each.offset() for each in consume(consumer, 2)] == [13, 14]


@pytest.mark.sampled(1)
def test_kafka_python_round_trip_and_commit(each_broker):
    broker, partition = each_broker, kafka.TopicPartition("t", 0)
    producer = broker.python_producer(compression_type="gzip")
    sent = [producer.send("t", b"%d" % i, b"k", [("h", b"x")], timestamp_ms=T0 + i) for i in range(100)]
    assert [each.get(WAIT_S).offset for each in sent] == list(range(100))
    first = broker.python_consumer("t", group_id="a group")
    assert [(each.value, each.key, each.headers, each.timestamp) for each in poll(first, 60)] == [
        (b"%d" % i, b"k", [("h", b"x")], T0 + i) for i in range(60)
    ]
    first.commit()
    assert first.offsets_for_times({partition: T0 + 7})[partition][:2] == (7, T0 + 7)
    first.close()
    assert [each.offset for each in poll(broker.python_consumer("t", group_id="a group"), 40)] == list(range(60, 100))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_members_share_partitions_and_resume_from_commits(each_broker, strategy):
    broker = each_broker
    topic = broker.store.create_topic("t", partitions=4)
    first, second = (broker.consumer("g", {"partition.assignment.strategy": strategy}) for _ in range(2))
    for each in (first, second):
        each.subscribe(["t"])
    until(lambda: [(each.poll(0.02), len(each.assignment())) for each in (first, second)] == [(None, 2)] * 2)
    for partition in range(4):
        topic.push_many([b"a", b"b"], partition=partition)
    found = consume(first, 4) + consume(second, 4)
    assert sorted((each.partition(), each.offset()) for each in found) == [(p, o) for p in range(4) for o in range(2)]
    for each in (first, second):
        each.commit(asynchronous=False)

    admin = broker.admin()
    description = admin.describe_consumer_groups(["g"])["g"].result(WAIT_S)
    assert (description.partition_assignor, len(description.members)) == (strategy, 2)
    assert outcome(admin.delete_consumer_groups(["g"])) == KafkaError.NON_EMPTY_GROUP
    second.close()
    until(lambda: first.poll(0.02) is None and len(first.assignment()) == 4)
    for partition in range(4):
        topic.push(b"c", partition=partition)
    assert [each.value() for each in consume(first, 4)] == [b"c"] * 4
    first.close()

    assert [each.group_id for each in admin.list_consumer_groups().result(WAIT_S).valid] == ["g"]
    offsets = admin.list_consumer_group_offsets([ConsumerGroupTopicPartitions("g")])["g"].result(WAIT_S)
    assert [(each.partition, each.offset) for each in offsets.topic_partitions] == [(p, 2) for p in range(4)]
    assert [outcome(admin.delete_consumer_groups(["g"])) for _ in range(2)] == [None, KafkaError.GROUP_ID_NOT_FOUND]


def test_topic_administration(each_broker):
    admin, store = each_broker.admin(), each_broker.store

    def create(name, partitions=1, validate_only=False, **config):
        config = {key.replace("_", "."): value for key, value in config.items()}
        return outcome(admin.create_topics([NewTopic(name, partitions, 1, config=config)], validate_only=validate_only))

    def configs(name):
        (future,) = admin.describe_configs([ConfigResource("topic", name)]).values()
        return {key: each.value for key, each in future.result(WAIT_S).items()}

    def alter(name, key, value):
        entry = ConfigEntry(key, value, incremental_operation=AlterConfigOpType.SET)
        return outcome(admin.incremental_alter_configs([ConfigResource("topic", name, incremental_configs=[entry])]))

    assert create("t", 3, retention_ms="3600000", retention_bytes="1000000") is None
    config = store.topic("t").config
    assert (config.retention_us, config.retention_bytes, config.timestamps) == (3_600_000_000, 1_000_000, "producer")
    assert alter("t", "retention.ms", "-1") is None
    assert configs("t").items() >= {"retention.ms": "-1", "retention.bytes": "1000000"}.items()
    assert outcome(admin.create_partitions([NewPartitions("t", 5)])) is None
    assert len(admin.list_topics(timeout=WAIT_S).topics["t"].partitions) == 5

    assert create("compacted", cleanup_policy="compact") is None
    assert configs("compacted")["cleanup.policy"] == "compact"
    assert alter("compacted", "retention.ms", "1000") is store.topic("compacted").config.retention_us is None
    assert create("t") == KafkaError.TOPIC_ALREADY_EXISTS
    assert create("a b") == KafkaError.TOPIC_EXCEPTION
    assert create("u", 1025) == KafkaError.INVALID_PARTITIONS
    assert create("u", retention_ms="soon") == create("u", no_such="1") == KafkaError.INVALID_CONFIG
    unlimited = {"max_message_bytes": str(2**31 - 1), "max_compaction_lag_ms": str(2**63 - 1)}
    assert create("u", validate_only=True, **unlimited) is None
    assert create("u", max_compaction_lag_ms="0") == KafkaError.INVALID_CONFIG
    assert [outcome(admin.delete_topics(["t"])) for _ in range(2)] == [None, KafkaError.UNKNOWN_TOPIC_OR_PART]
    assert [each.name for each in store.topics()] == ["compacted"]


@pytest.mark.sampled(1)
def test_json_values_become_rows_and_back(each_broker):
    broker = each_broker
    topic = broker.store.create_topic("rows", schema={"id": int, "at": "timestamp", "tags": "list<string>"})
    row = {"id": 2**53 + 1, "at": "2024-01-01T00:00:00Z", "tags": ["é"]}
    producer = broker.producer({"linger.ms": 0})
    for value, code in [('{"id": 1.5}', KafkaError.INVALID_RECORD), (json.dumps(row), None)]:
        ((error, _),) = deliver(producer, "rows", [{"value": value, "key": b"k", "headers": [("h", b"1")]}])
        assert (error and error.code()) == code
    assert topic.read().read_all().to_pylist() == [row | {"at": datetime(2024, 1, 1, tzinfo=UTC)}]
    (record,) = poll(broker.python_consumer("rows"), 1)
    assert (json.loads(record.value), record.key, record.headers) == (row, b"k", [("h", b"1")])
    assert (record.timestamp_type, record.timestamp) == (
        1,
        broker.store.create_subscriber("rows").pop().timestamp // 1000,
    )


def test_many_short_topic_names_are_listed_and_matched(broker):
    names = [*"abcdefghijklmnopqrstuvwxyz", "orders"]
    for name in names:
        broker.store.create_topic(name)
    broker.store.topic("orders").push(b"found")
    assert set(broker.admin().list_topics(timeout=WAIT_S).topics) == set(names)
    consumer = broker.consumer("g")
    consumer.subscribe(["^ord.*"])
    assert consume(consumer, 1)[0].value() == b"found"


def test_groups_are_listed_by_state(broker):
    broker.store.create_topic("t").push(b"a")
    assert broker.wire().commit("idle", "t", 0) == 0
    consumer, admin = broker.consumer("busy"), broker.admin()
    consumer.subscribe(["t"])
    consume(consumer, 1)

    def listed(*states):
        return {each.group_id: each.state for each in admin.list_consumer_groups(states=set(states)).result().valid}

    empty, stable = ConsumerGroupState.EMPTY, ConsumerGroupState.STABLE
    assert (listed(), listed(empty)) == ({"idle": empty, "busy": stable}, {"idle": empty})


@pytest.mark.sampled(1)
def test_idempotent_producers_continue_in_a_recreated_topic(each_broker):
    broker = each_broker
    producer, python_producer = broker.producer(), broker.python_producer()
    for value in (b"old", b"new"):
        broker.store.create_topic("t")
        assert [error for error, _ in deliver(producer, "t", [{"value": value}])] == [None]
        python_producer.send("t", value).get(WAIT_S)
        assert broker.values("t") == [value] * 2
        broker.store.delete_topic("t")


def test_consumer_reads_a_recreated_topic_from_its_start(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", MAX_NEW_TOPIC_DELAY_S)
    broker.store.create_topic("t").push_many([b"old"] * 3)
    consumer = broker.consumer("g", {"auto.offset.reset": "latest"})
    consumer.assign([TopicPartition("t", 0, 0)])
    consume(consumer, 3)
    consumer.pause(consumer.assignment())
    broker.store.delete_topic("t")
    broker.store.create_topic("t").push_many([b"%d" % i for i in range(5)])
    consumer.resume(consumer.assignment())
    assert [each.value() for each in consume(consumer, 5)] == [b"%d" % i for i in range(5)]


def test_groups_are_listed_by_type(broker):
    broker.store.create_topic("t")
    wire = broker.wire()
    assert wire.commit("g", "t", 0) == 0
    listed = [wire.call("ListGroups", types_filter=each).groups for each in ([], ["Classic"], ["consumer"])]
    assert [[each.group_type for each in groups] for groups in listed] == [["classic"], ["classic"], []]
