"""Topic IDs in metadata, and running clients that see an ID appear or change."""

import subprocess
import uuid
from pathlib import Path

import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition
from confluent_kafka.admin import AclOperation

from jjq.server.kafka.codes import Code
from tests.bench.kafka.artifacts import SERVER
from tests.support.brokers import create_token_secret
from tests.support.kafka import consume, deliver
from tests.support.kafka_requests import ids
from tests.support.kafka_tools import QUICK_START, java_command
from tests.support.service_fixtures import required


def by_id(wire, topic_id, name=None):
    (found,) = wire.call("Metadata", topics=[{"name": name, "topic_id": topic_id}]).topics
    assert found.topic_id == topic_id
    return found.error_code, found.name, len(found.partitions)


def test_each_topic_has_its_own_id_on_every_broker(each_broker, location, serve):
    store, wire = each_broker.store, each_broker.wire()
    for name in "tu":
        store.create_topic(name)
    first = ids(wire, 10)
    assert len(set(first.values()) - {None}) == 2
    store.alter_topic("t", partitions=3)
    assert ids(serve(location).wire()) == first
    assert [by_id(wire, first["t"]), by_id(wire, first["u"], "")] == [(0, "t", 3), (0, "u", 1)]


@pytest.mark.sampled(1)
def test_topic_id_is_never_reused_after_a_revert_or_rename(cluster):
    store, wire, seen = cluster.store, cluster.wire(), [uuid.UUID(int=7)]
    for change in (
        lambda: store.create_topic("t"),
        lambda: store.swap_topic(store.draft_topic("t")),
        lambda: store.revert_topic("t"),
        lambda: store.rename_topic("t", "u"),
        lambda: store.rename_topic("u", "t"),
    ):
        change()
        assert {by_id(wire, each) for each in seen} == {(Code.UNKNOWN_TOPIC_ID, "", 0)}
        seen += ids(wire).values()
    assert len(set(seen)) == 6


def test_token_limits_lookups_by_id_and_authorised_operations(serve, tmp_path):
    secrets = [
        create_token_secret(tmp_path / "store", "root", admin="*"),
        create_token_secret(tmp_path / "store", "app", read="t", write="u"),
    ]
    broker = serve()
    root, app = broker.wire(), broker.wire()
    assert [root.log_in(secrets[0]), app.log_in(secrets[1])] == [0, 0]
    for name in ("t", "u", "private"):
        broker.store.create_topic(name)
    assert by_id(app, ids(root)["private"]) == (Code.TOPIC_AUTHORIZATION_FAILED, "", 0)
    assert app.call("Metadata", topics=[{"name": "private"}]).topics[0].topic_id is None

    def granted(owner):
        return {AclOperation(code).name for code in owner.authorized_operations} - {"DESCRIBE", "DESCRIBE_CONFIGS"}

    flags = {f"include_{kind}_authorized_operations": True for kind in ("topic", "cluster")}
    full, limited = (wire.call("Metadata", 10, topics=None, **flags) for wire in (root, app))
    assert {each.name: granted(each) for each in limited.topics} == {"t": {"READ"}, "u": {"WRITE"}}
    assert granted(full.topics[0]) == {"READ", "WRITE", "CREATE", "DELETE", "ALTER", "ALTER_CONFIGS"}
    assert [granted(limited), granted(full)] == [{"IDEMPOTENT_WRITE"}, {"IDEMPOTENT_WRITE", "CREATE"}]


def java(clients, refresh_ms):
    """Return a function that sends a value, and returns what a consumer of `t` and `u` reads up to that value."""
    program = Path(__file__).with_name("RoundTrips.java")
    command = [*required(java_command, SERVER), *QUICK_START, program, clients.address, str(refresh_ms)]
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    clients.opened.callback(clients.opened.enter_context(process).kill)

    def round_trip(topic, value):
        print(topic, value, file=process.stdin, flush=True)
        return process.stdout.readline().split()

    return round_trip


def librdkafka(clients, refresh_ms):
    """Like `java`."""
    settings = {"topic.metadata.refresh.interval.ms": refresh_ms, "allow.auto.create.topics": False}
    producer, consumer = clients.producer(settings), clients.consumer("g", settings)
    consumer.assign([TopicPartition(name, 0, OFFSET_BEGINNING) for name in "tu"])

    def round_trip(topic, value):
        assert [error for error, _ in deliver(producer, topic, [{"value": value}])] == [None]
        read = []
        while f"{topic}:{value}" not in read:
            read += [f"{each.topic()}:{each.value().decode()}" for each in consume(consumer, 1)]
        return read

    return round_trip


@pytest.mark.sampled(1)
@pytest.mark.parametrize("refresh_ms", [300, 300_000])
@pytest.mark.parametrize(
    "client", [pytest.param(librdkafka, marks=pytest.mark.slow), pytest.param(java, marks=pytest.mark.exhaustive)]
)
def test_clients_follow_a_swap_a_revert_and_a_rename(cluster, client, refresh_ms, monkeypatch):
    monkeypatch.setattr(
        "jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 2.0
    )  # the default, which gives each topic a new epoch
    store = cluster.store
    for name in "tu":
        store.create_topic(name)
    round_trip = client(cluster, refresh_ms)
    assert round_trip("t", "a") + round_trip("u", "b") == ["t:a", "u:b"]
    (draft := store.draft_topic("t")).push_many([b"c", b"d"])
    store.swap_topic(draft)
    assert round_trip("t", "e") == ["t:c", "t:d", "t:e"]
    store.revert_topic("t", force=True)
    assert round_trip("t", "f") == ["t:a", "t:f"]
    for old, new in ("tx", "ut", "xu"):
        store.rename_topic(old, new)
    assert sorted(round_trip("t", "g") + round_trip("u", "h")) == ["t:b", "t:g", "u:a", "u:f", "u:h"]
