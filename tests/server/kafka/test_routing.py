"""jjq's hash chooses no partition in a compacted topic whose keys Kafka's producers have placed."""

import json
import urllib.error
import urllib.request

import pyarrow as pa
import pytest

import jjq
from jjq.access.topic_state import partition_of
from jjq.plans.corrections import Correction
from tests.support.kafka import batch
from tests.support.kafka_admin import Admin
from tests.support.ports import free_port

KEY = b"user"
KAFKAS_PARTITION = (partition_of(KEY, 4) + 1) % 4
TABLE = pa.table({"key": [KEY], "value": [b"new"]})


def produce(broker, partition=KAFKAS_PARTITION, key=KEY):
    assert broker.wire().produce("t", batch([b"old"], keys=[key]), partition).error_code == 0


def push_through_producer(store, topic, **options):
    with store.producer() as producer:
        producer.push("t", b"new", key=KEY, **options).result()


def push_through_stage(store, topic, **options):
    with store.stage() as stage:
        stage.write(topic, TABLE, **options)
        store.commit(stage.finish())


WRITES = {
    "push": lambda _, topic, **options: topic.push(b"new", key=KEY, **options),
    "push with headers": lambda _, topic, **options: topic.push(b"new", key=KEY, headers={"a": "b"}, **options),
    "large push": lambda _, topic, **options: topic.push(bytes(300 << 10), key=KEY, **options),
    "push_many": lambda _, topic, **options: topic.push_many([b"new"] * 9, keys=[KEY, *"abcdefgh"], **options),
    "atomic": lambda _, topic, **options: topic.push_many(
        [b"new"] * 9, keys=[KEY, *"abcdefgh"], atomic=True, **options
    ),
    "push_table": lambda _, topic, **options: topic.push_table(TABLE, **options),
    "delete": lambda _, topic, **options: topic.delete(KEY, **options),
    "delete_many": lambda _, topic, **options: topic.delete_many([KEY], **options),
    "producer": push_through_producer,
    "stage": push_through_stage,
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_remote", [False, True])
def test_open_handles_refuse_the_hash_and_accept_a_partition(location, serve, is_remote):
    port = free_port()
    broker = serve(location, flight=True, flight_port=port)
    store = broker.opened.enter_context(jjq.connect(f"jjq://127.0.0.1:{port}")) if is_remote else broker.store
    store.create_topic("t", partitions=4, cleanup_policy="compact", sync="none")
    handles = {name: store.topic("t") for name in [*WRITES, "keyless"]}
    with store.producer() as producer:
        producer.push("t", b"early", key="early").result()
        for partition in range(4):
            handles["push"].push(b"early", key=f"early {partition}", partition=partition)
        produce(broker)
        with pytest.raises(jjq.InvalidArgument):
            producer.push("t", b"new", key=KEY).result()
    end_offsets = store.topic("t").resolve("latest")
    for name, write in WRITES.items():
        with pytest.raises(jjq.InvalidArgument):
            write(store, handles[name])
    assert store.topic("t").resolve("latest") == end_offsets

    for name, write in WRITES.items():
        write(store, handles[name], partition=KAFKAS_PARTITION)
    rows = store.topic("t").read(latest_by_key=True, metadata=["_key"]).read_all().to_pylist()
    assert [row["value"] for row in rows if row["_key"] == KEY] == [b"new"]
    assert {handles["keyless"].push(b"keyless").partition for _ in range(4)} == {0, 1, 2, 3}
    handles["keyless"].push_many([b"keyless"], keys=[None])


@pytest.mark.sampled(1)
def test_refusal_follows_the_policy_and_the_partition_count(each_broker):
    store = each_broker.store
    topic = store.create_topic("t")
    produce(each_broker, 0)
    store.alter_topic("t", cleanup_policy="compact")
    topic.delete(KEY)
    store.alter_topic("t", partitions=4)
    with pytest.raises(jjq.InvalidArgument):
        topic.delete(KEY)
    with jjq.open(each_broker.broker.settings.store, maintenance=False) as other_store:
        other_store.alter_topic("t", cleanup_policy="delete")
    topic.delete(KEY)
    assert Admin(each_broker.wire()).replace("t", {"cleanup.policy": "compact,delete"}) == 0
    with pytest.raises(jjq.InvalidArgument):
        topic.delete(KEY)


def test_records_without_keys_cause_no_refusal(broker):
    topic = broker.store.create_topic("t", partitions=4, cleanup_policy="compact")
    produce(broker, key=None)
    assert topic.delete(KEY).partition == partition_of(KEY, 4)


@pytest.mark.slow
def test_correction_beside_the_first_kafka_key_keeps_the_refusal(broker):
    store = broker.store
    store.create_topic("t", partitions=4, cleanup_policy="compact").push_many([b"1", b"2"], keys=["a", "b"])
    correction = Correction(store, store.topic("t"))
    produced = []

    def produce_once_there_is_a_draft(*_):
        if not produced and "drafts" in store.topic("t").describe():
            produced.append(produce(broker))

    assert correction.delete(correction.parse("_key = 'a'"), produce_once_there_is_a_draft) == 1
    assert produced
    with pytest.raises(jjq.InvalidArgument):
        store.topic("t").delete(KEY)
    with pytest.raises(jjq.InvalidArgument):
        store.overwrite_topic("t", TABLE)


def test_http_delete_needs_the_partition(serve):
    broker = serve(http=True, http_port=free_port())
    topic = broker.store.create_topic("t", partitions=4, cleanup_policy="compact")
    produce(broker)

    def delete(**fields):
        body = json.dumps({"keys": [KEY.decode()], **fields}).encode()
        request = urllib.request.Request(
            f"{broker.http}/api/topics/t/deletes", body, {"Content-Type": "application/json"}
        )
        try:
            response = urllib.request.urlopen(request)
        except urllib.error.HTTPError as error:
            response = error
        with response:
            return response.status

    assert delete() == 400
    assert delete(partition=KAFKAS_PARTITION) == 200
    assert len(topic.read(latest_by_key=True).read_all()) == 0
