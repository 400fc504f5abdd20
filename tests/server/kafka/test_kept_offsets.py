"""After a correction, no reader skips a record, whatever position it holds and wherever it holds it."""

import itertools
import random

import confluent_kafka
import pytest

from jjq.engine.read import WaitingRead
from jjq.server.kafka.codes import Code
from tests.support import readers
from tests.support.costs import counting
from tests.support.kafka import batch, produce_fields, records_in, until
from tests.support.kafka_requests import end_of_epoch
from tests.support.kafka_transactions import latest_offset


def values(reply):
    assert reply.error_code == 0
    return b"".join(record.value for record in records_in(reply.records))


def create(store):
    topic = store.create_topic("t", sync="none")
    topic.push_many(list("abc"))
    return topic


@pytest.mark.sampled(1)
def test_only_an_open_connection_is_moved_exactly(cluster, caplog):
    store, wire = cluster.store, cluster.wire()
    topic = create(store)
    assert values(wire.fetch("t", 0)) == b"abc"
    topic.push_many(list("defg"))
    for value in "fd":
        store.delete_rows("t", f"value = '{value}'")
    assert values(wire.fetch("t", 3)) == b"eg"
    assert "may repeat" not in caplog.text
    assert [values(cluster.wire().fetch("t", offset)) for offset in (1, 3, 6)] == [b"abceg", b"bceg", b"g"]
    assert "may repeat" in caplog.text
    store.topic("t").trim(3)
    assert wire.fetch("t", 1).error_code == Code.OFFSET_OUT_OF_RANGE


def test_a_seek_to_the_new_start_is_not_taken_for_the_earlier_position(broker):
    topic, wire = create(broker.store), broker.wire()
    wire.fetch("t", 0)
    topic.push_many(list("xxx"))
    broker.store.delete_rows("t", "value = 'x'")
    reply = wire.call("ListOffsets", topics=[{"name": "t", "partitions": [{"partition_index": 0, "timestamp": -2}]}])
    assert (reply.topics[0].partitions[0].offset, values(wire.fetch("t", 3))) == (3, b"abc")


def test_a_push_that_follows_a_correction_does_not_disturb_a_running_fetch(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 600)
    topic, wire = create(broker.store), broker.wire()
    wire.fetch("t", 0)
    topic.push("d")

    def correct_and_poll(*arguments, poll=WaitingRead.poll):
        monkeypatch.setattr(WaitingRead, "poll", poll)
        broker.store.delete_rows("t", "value = 'd'")
        broker.wire().call("Produce", **produce_fields("t", batch([b"e"])))  # moves the broker's handle
        return poll(*arguments)

    monkeypatch.setattr(WaitingRead, "poll", correct_and_poll)
    assert values(wire.fetch("t", 3)) == b"e"


@pytest.mark.slow
def test_a_consumer_reaches_the_end_if_its_unread_records_were_removed(broker):
    topic, consumer = create(broker.store), broker.consumer("g")
    consumer.assign([at := confluent_kafka.TopicPartition("t", 0, 0)])
    assert len(consumer.consume(3, 30)) == 3
    consumer.pause([at])
    topic.push_many(list("xx"))
    broker.store.delete_rows("t", "value = 'x'")
    consumer.resume([at])
    until(lambda: consumer.poll(0.1) is None and consumer.position([at])[0].offset == 5)


def kafka_reader(cluster, *, reconnects):
    wire, offset = cluster.wire(), 0
    while True:
        reply = (cluster.wire() if reconnects else wire).fetch("t", offset)
        assert reply.error_code == 0
        records = records_in(reply.records)
        offset = records[-1].offset + 1 if records else offset
        yield [int(record.value) for record in records]


def offset_reader(read):
    """Takes two records at a time, so that it is often behind."""
    offset = 0
    while True:
        records = read(offset)[:2]
        offset = records[-1][0] + 1 if records else offset
        yield [int(value) for _, value in records]


def topic_reader(topic):
    return offset_reader(lambda at: [(row["_offset"], row["value"]) for row in topic.read(at).read_all().to_pylist()])


def spark_stream_reader(store):
    options = {"startingOffsets": "earliest", "maxOffsetsPerTrigger": 2, "failOnDataLoss": False}
    at = (reader := readers.stream(store, skipChangeCommits=True, **options)).initialOffset()
    while True:
        at, rows = readers.advance(reader, at)
        yield [int(row["value"]) for row in rows]


def subscription_reader(store):
    with store.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.subscribe("t")
        while True:
            yield [int(message["data"]) for _ in range(2) if (message := subscription.get_message())]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2, 3))])
def test_no_reader_skips_a_record_in_random_corrections(cluster, request, seed):
    request.addfinalizer(readers.close_stores)
    store, draw, sent, model = cluster.store, random.Random(seed), itertools.count(), set()
    topic = store.create_topic("t", sync="none")
    kinds = {
        "connected": kafka_reader(cluster, reconnects=False),
        "restarting": kafka_reader(cluster, reconnects=True),
        "read": topic_reader(store.topic("t")),
        "stream": spark_stream_reader(store),
        "subscription": subscription_reader(store),
    }
    seen = {kind: next(reader) for kind, reader in kinds.items()}
    for _ in range(6):
        topic.push_many(list(map(str, new := list(itertools.islice(sent, draw.randrange(3, 8))))))
        model |= set(new)
        for kind in draw.sample(sorted(kinds), 3):
            seen[kind] += next(kinds[kind])
        gone = draw.sample(sorted(model), draw.randrange(1, 3))
        store.delete_rows("t", f"value IN ({', '.join(repr(str(n)) for n in gone)})")
        model -= set(gone)
        if draw.random() < 0.5:
            store.erase_replaced("t")
    topic.push(str(last := next(sent)))
    for kind, reader in kinds.items():
        until(lambda kind=kind, reader=reader: seen[kind].extend(next(reader)) or last in seen[kind])
    assert {kind: model - set(found) for kind, found in seen.items()} == {kind: set() for kind in kinds}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("change", ["delete", "overwrite"])
def test_an_offset_from_a_producers_acknowledgement_gets_every_later_record(each_broker, change):
    store = each_broker.store
    create(store)
    saved_offset = each_broker.wire().produce("t", batch([b"d"])).base_offset + 1
    if change == "delete":
        store.delete_rows("t", "value = 'a'")
    else:
        store.overwrite_topic("t", [])
    store.topic("t").push_many(list("ef"))
    assert latest_offset(each_broker.wire(), "t") == (0, 6)
    assert values(each_broker.wire().fetch("t", saved_offset)) == b"ef"


def test_listed_topics_are_opened_together_and_once(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 600)
    broker, trips, end = serve(shared.url), [], [{"partition_index": 0, "timestamp": -1}]
    asked = [{"name": broker.store.create_topic(f"t{number}").name, "partitions": end} for number in range(20)]
    (wire := broker.wire()).call("ApiVersions")
    for _ in range(2):
        with counting() as costs:
            wire.call("ListOffsets", topics=asked)
        trips.append(costs.round_trips)
    assert trips == [2, 1]


def test_an_earlier_epoch_ends_where_the_replacement_begins(broker):
    create(broker.store)
    wire = broker.wire()
    wire.fetch("t", 0)
    earlier_epoch = wire.epoch("t") - 1  # the replacement may come within the same second
    broker.store.overwrite_topic("t", [b"d"])
    assert end_of_epoch(wire, earlier_epoch) == 3


def test_a_group_counts_no_moved_record_as_lost(broker):
    store = broker.store
    create(store).push_many(list("xxxd"))
    wire = broker.wire()
    wire.fetch("t", 0)
    store.delete_rows("t", "value = 'x'")
    assert wire.commit("g", "t", 1) == 0
    assert store.group("g").lost == 0
    store.topic("t").trim(5)
    assert [group.lost for group in store.groups()] == [2]
