"""A batching producer follows its topic's name across a swap."""

import pytest

import jjq
from tests.support.shared import wait_until

SCHEMA = {"id": int, "n": int, "note": str}


@pytest.fixture
def producer(store):
    store.create_topic("t", schema=SCHEMA, partitions=3, sync="none")
    with store.producer(linger_ms=60_000) as idle:
        idle.push("t", {"id": 0})
        idle.flush()
        yield idle


@pytest.mark.slow
@pytest.mark.parametrize(
    "definition",
    [
        {"mode": "overwrite"},
        {"schema": SCHEMA, "partitions": 2, "timestamps": "producer"},
        {"schema": {"n": float, "id": int}, "key": "id", "partitions": 5},
    ],
)
def test_pending_records_reach_the_replacement_in_order(store, producer, definition):
    topic = store.swap_topic(store.draft_topic("t", **definition))
    futures = [producer.push("t", {"id": n % 4, "n": n}, key=str(n % 4)) for n in range(20)]
    producer.flush()
    rows = topic.read(metadata=["_partition", "_offset"]).read_all().to_pylist()
    places = {(row["_partition"], row["_offset"]): row["n"] for row in rows}
    assert [places[future.result().partition, future.result().offset] for future in futures] == list(range(20))
    for key in range(4):
        assert [row["n"] for row in rows if row["id"] == key] == list(range(key, 20, 4))


def test_a_plain_value_keeps_its_chosen_partition(store):
    store.create_topic("t", partitions=2)
    with store.producer() as producer:
        producer.push("t", b"old").result()
        store.delete_rows("t", "true")
        assert producer.push("t", b"new", partition=1).result().partition == 1
    assert store.topic("t").read().read_all()["value"].to_pylist() == [b"new"]


def test_a_row_with_a_column_of_the_replacement_is_accepted(store, producer):
    topic = store.swap_topic(store.draft_topic("t", schema={"name": str}))
    producer.push("t", {"name": "Ann"})
    producer.flush()
    assert topic.read().read_all().to_pylist() == [{"name": "Ann"}]


@pytest.mark.slow
@pytest.mark.parametrize("schema", [{"id": int}, None])
def test_a_row_that_the_replacement_cannot_hold_fails(store, producer, schema):
    topic = store.swap_topic(store.draft_topic("t", schema=schema))
    future = producer.push("t", {"id": 1, "note": "kept"})
    producer.flush()
    assert isinstance(future.exception(), jjq.SchemaMismatch)
    assert not len(topic.read().read_all())


def test_pending_records_do_not_go_to_a_recreated_topic(store, producer):
    future = producer.push("t", {"id": 1})
    store.delete_topic("t")
    topic = store.create_topic("t", schema=SCHEMA, partitions=3)
    producer.flush()
    assert isinstance(future.exception(), jjq.TopicDeleted)
    assert not len(topic.read().read_all())


def test_record_for_a_recreated_topic_does_not_join_a_batch_of_the_deleted_one(store):
    store.create_topic("t", partitions=2, sync="none")
    with store.producer(linger_ms=60_000, batch_bytes=1024) as producer:
        lingering_push = producer.push("t", b"old", partition=0)
        store.delete_topic("t")
        topic = store.create_topic("t", partitions=2, sync="none")
        full_push = producer.push("t", bytes(1024), partition=1)
        wait_until(full_push.done)
        assert isinstance(full_push.exception(), jjq.TopicDeleted)
        producer.push("t", b"new", partition=0)
        producer.flush()
        assert isinstance(lingering_push.exception(), jjq.TopicDeleted)
    assert topic.read().read_all()["value"].to_pylist() == [b"new"]
