"""Topic settings, replica assignments and sizes, as Kafka's administration tools use them."""

import threading

import httpx
import pytest

import jjq
from jjq.server.kafka.codes import Code
from jjq.server.kafka.configs import APPEND, DELETE, SET, SUBTRACT
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.interference import erase_before
from tests.support.kafka import Wire, batch
from tests.support.kafka_admin import EVERY_SETTING, Admin

DAY_US = 86_400_000_000


def test_every_setting_is_reported_back_unchanged(each_broker):
    admin = Admin(each_broker.wire())
    assert admin.create("t", EVERY_SETTING) == admin.create("plain") == Code.NONE
    assert admin.overrides("t") == EVERY_SETTING
    assert admin.overrides("plain") == {}
    assert admin.described("plain").keys() == EVERY_SETTING.keys()
    config = each_broker.store.topic("t").config
    assert (config.cleanup_policy, config.retention_us, config.retention_bytes) == ("delete", 2 * DAY_US, 1 << 30)
    assert (config.local_retention_us, config.local_retention_bytes) == (DAY_US, 1 << 20)
    assert (config.segment_age_us, config.segment_bytes, config.max_record_bytes) == (60_000_000, 2 << 20, 5000)
    assert (config.timestamps, config.compression) == ("broker", "lz4")

    assert admin.alter("t", *((name, DELETE, None) for name in EVERY_SETTING)) == Code.NONE
    assert each_broker.store.topic("t").config == each_broker.store.topic("plain").config


def test_defaults_can_be_written_back(each_broker):
    admin = Admin(each_broker.wire())
    admin.create("t")
    defaults, before = admin.described("t"), each_broker.store.topic("t").config
    assert admin.replace("t", defaults) == Code.NONE
    assert admin.overrides("t") == defaults
    after = each_broker.store.topic("t").config
    assert after == before.changed({"kafka_settings": defaults, "segment_age": "1 day"})


@pytest.mark.slow
def test_retention_applies_only_with_the_delete_policy(broker):
    admin = Admin(broker.wire())
    admin.create("t", {"cleanup.policy": "compact", "retention.ms": "86400000"})

    def state():
        config = broker.store.topic("t").config
        assert admin.overrides("t")["retention.ms"] == "86400000"
        return admin.described("t")["cleanup.policy"], config.cleanup_policy, config.retention_us

    assert state() == ("compact", "compact", None)
    for operation, value, expected in [
        (APPEND, "delete,compact", ("compact,delete", "delete", DAY_US)),
        (SUBTRACT, "compact", ("delete", "delete", DAY_US)),
        (SUBTRACT, "delete", ("", "delete", None)),
        (SET, "compact", ("compact", "compact", None)),
        (DELETE, None, ("delete", "delete", DAY_US)),
        (APPEND, "compact", ("delete,compact", "delete", DAY_US)),
    ]:
        assert admin.alter("t", ("cleanup.policy", operation, value)) == Code.NONE
        assert state() == expected


@pytest.mark.parametrize("policy", ["compact,delete", "delete"])
def test_history_returns_with_the_compact_policy(broker, caplog, policy):
    broker.store.create_topic("t", cleanup_policy="compact", history="3 days")
    admin = Admin(broker.wire())

    def history_with(policy):
        assert admin.replace("t", {"cleanup.policy": policy}) == Code.NONE
        return broker.store.topic("t").config.history_us

    assert [history_with(each) for each in (policy, "delete,compact", "compact")] == [None, None, 3 * DAY_US]
    assert [each.args for each in caplog.records if each.name == "jjq.server.kafka"] == [("t",)]
    broker.store.alter_topic("t", history=None)
    assert [history_with(each) for each in (policy, "compact")] == [None, None]


def test_change_through_jjq_replaces_the_reported_value(broker):
    admin = Admin(broker.wire())
    admin.create("t", {"retention.ms": "1000", "compression.type": "gzip", "preallocate": "true"})
    broker.store.alter_topic("t", retention="1 day", compression="lz4", retention_bytes=5)
    expected = {"retention.ms": "86400000", "retention.bytes": "5", "compression.type": "lz4", "preallocate": "true"}
    assert admin.overrides("t") == expected
    assert admin.alter("t", ("cleanup.policy", SET, "compact")) == Code.NONE
    broker.store.alter_topic("t", cleanup_policy="delete")
    assert admin.overrides("t") == {"compression.type": "lz4", "preallocate": "true"}
    assert admin.alter("t", ("segment.ms", SET, "5")) == Code.NONE
    assert broker.store.topic("t").config.retention_us is None


def test_alter_configs_resets_what_it_leaves_out(broker):
    admin = Admin(broker.wire())
    broker.store.create_topic("t", retention="1 day", sync="none", segment_rows=5)
    assert admin.overrides("t") == {"retention.ms": "86400000", "message.timestamp.type": "LogAppendTime"}
    assert admin.replace("t", {"flush.messages": "1"}, validate_only=True) == Code.NONE
    assert broker.store.topic("t").config.retention_us == DAY_US
    assert admin.replace("t", {"flush.messages": "1"}) == Code.NONE
    assert admin.overrides("t") == {"flush.messages": "1"}
    config = broker.store.topic("t").config
    assert (config.retention_us, config.timestamps, config.sync, config.segment_rows) == (None, "producer", "always", 5)


@pytest.mark.parametrize(
    "entry",
    [
        ("retention.ms", SET, "-2"),
        ("retention.ms", APPEND, "1"),
        ("min.cleanable.dirty.ratio", SET, "1.5"),
        ("preallocate", SET, "yes"),
        ("cleanup.policy", APPEND, "archive"),
        ("leader.replication.throttled.replicas", SET, "0"),
        ("retention.msec", DELETE, None),
        ("replication.factor", SET, "3"),
    ],
)
def test_invalid_entry_changes_nothing(broker, entry):
    admin = Admin(broker.wire())
    admin.create("t")
    assert admin.alter("t", ("segment.ms", SET, "5"), entry) == Code.INVALID_CONFIG
    assert admin.overrides("t") == {}


def test_concurrent_changes_keep_each_other(broker):
    wanted = dict.fromkeys(["delete.retention.ms", "flush.ms", "segment.jitter.ms", "segment.ms", "retention.ms"], "7")
    admins = [Admin(broker.wire()) for _ in wanted]
    admins[0].create("t")
    threads = [
        threading.Thread(target=admin.alter, args=("t", (name, SET, "7")))
        for admin, name in zip(admins, wanted, strict=True)
    ]
    for each in threads:
        each.start()
    for each in threads:
        each.join()
    assert admins[0].overrides("t") == wanted


def test_replica_assignments(broker):
    wire = broker.wire()
    admin, own = Admin(wire), wire.call("Metadata", topics=[]).brokers[0].node_id

    def create(*assignments, **fields):
        listed = [{"partition_index": number, "broker_ids": ids} for number, ids in assignments]
        return admin.create("t", **{"num_partitions": -1, "replication_factor": -1} | fields, assignments=listed)

    def grow(count, *assignments):
        topic = {"name": "t", "count": count, "assignments": [{"broker_ids": ids} for ids in assignments]}
        return wire.call("CreatePartitions", topics=[topic]).results[0].error_code

    for invalid in ([(0, [own + 1])], [(1, [own])], [(0, [])], [(0, [own, own])], [(0, [own]), (0, [own])]):
        assert create(*invalid) == Code.INVALID_REPLICA_ASSIGNMENT
    assert create((0, [own]), num_partitions=1) == Code.INVALID_REQUEST
    assert admin.create("t", replication_factor=2) == Code.INVALID_REPLICATION_FACTOR
    assert create((1, [own]), (0, [own])) == Code.NONE
    assert grow(4, [own]) == grow(3, [own + 1]) == Code.INVALID_REPLICA_ASSIGNMENT
    assert grow(3, [own]) == Code.NONE
    assert broker.store.topic("t").partitions == 3


@pytest.mark.slow
def test_shared_store_reports_the_replication_factor(shared, serve):
    first, second = serve(shared.url), serve(shared.url)
    admin = Admin(first.wire())
    assert admin.create("t", replication_factor=3) == admin.replace("t", {}) == admin.create("u") == Code.NONE
    reply = second.wire().call("Metadata", topics=None)
    three, one = (each.partitions[0] for each in reply.topics)
    assert (len(three.replica_nodes), three.replica_nodes[0]) == (3, three.leader_id)
    assert set(three.replica_nodes) == set(three.isr_nodes) == {each.node_id for each in reply.brokers}
    assert one.replica_nodes == [one.leader_id]


def test_default_partitions_apply_to_first_use_over_every_protocol(tmp_path):
    settings = {"store": tmp_path, "default_partitions": 3, "flight_port": 0, "http_port": 0, "kafka_port": 0}
    broker = Broker(load(settings, {}))
    addresses = broker.start()
    try:
        wire = Wire(int(addresses.kafka.rpartition(":")[2]))
        wire.call("Metadata", topics=[{"name": "kafka"}])
        Admin(wire).create("unspecified", num_partitions=-1)
        wire.close()
        httpx.post(f"{addresses.http}/api/topics/http/records?partition=2", content=b"a").raise_for_status()
        with jjq.connect(addresses.flight) as store:
            with store.producer() as producer:
                producer.push("flight", b"a")
                producer.push("brief#ephemeral", b"a")
            store.create_topic("explicit")
            found = {each.name: each.partitions for each in store.topics()}
    finally:
        broker.stop()
    expected = dict.fromkeys(["kafka", "unspecified", "http", "flight"], 3) | {"brief#ephemeral": 1, "explicit": 1}
    assert found.items() >= expected.items()


def test_log_directories_have_the_size_of_each_partition(each_broker):
    topic = each_broker.store.create_topic("t", partitions=2)
    topic.push(bytes(5000), partition=1)
    each_broker.store.create_topic("other")

    def sizes(asked):
        (directory,) = each_broker.wire().call("DescribeLogDirs", topics=asked).results
        return {(t.name, p.partition_index): p.partition_size for t in directory.topics for p in t.partitions}

    size = topic.describe()["bytes"]
    assert size > 5000
    assert sizes(None) == {("other", 0): 0, ("t", 0): 0, ("t", 1): size}
    assert sizes([{"topic": "t", "partitions": [1, 9]}, {"topic": "none", "partitions": [0]}]) == {("t", 1): size}


@pytest.mark.slow
def test_log_directories_include_a_topic_that_is_corrected_meanwhile(broker, monkeypatch):
    broker.store.create_topic("t").push_many(list("abc"))
    unused = erase_before(monkeypatch, jjq.Topic, "describe", broker.store, ["value = 'a'", "value = 'b'"])
    (directory,) = broker.wire().call("DescribeLogDirs", topics=None).results
    assert [topic.name for topic in directory.topics] == ["t"]
    assert unused == []


@pytest.mark.slow
@pytest.mark.parametrize("count", [4, 1000])
def test_compacted_topic_refuses_records_without_a_key(broker, count):
    wire = broker.wire()
    Admin(wire).create("t", {"cleanup.policy": "compact,delete"})
    data = batch([b"v"] * count, keys=[b"", None, b"k", None, *[b"k"] * (count - 4)])
    refused = wire.produce("t", data)
    assert (refused.error_code, [each.batch_index for each in refused.record_errors]) == (Code.INVALID_RECORD, [1, 3])
    assert wire.produce("t", batch([None], keys=[b"k"])).base_offset == 0
    Admin(wire).alter("t", ("cleanup.policy", SUBTRACT, "compact"))
    assert wire.produce("t", data).base_offset == 1
