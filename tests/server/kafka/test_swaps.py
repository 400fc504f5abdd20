"""Kafka's producers and consumers across overwrites, reverts, renames and restores."""

import time

import kafka
import pytest

from jjq.model import GroupOffset
from jjq.server.kafka.codes import Code
from tests.support.kafka import deliver, fetch_fields, poll, records_in, until
from tests.support.kafka_requests import begin_lineage, end_of_epoch, ids, send


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_idempotent_producer_continues_after_a_revert(cluster):
    store, wire = cluster.store, cluster.wire()

    def send_with_retries(sequence):
        replies = [send(wire, sequence, [b"%d" % sequence]) for _ in range(4)]
        assert Code.OUT_OF_ORDER_SEQUENCE_NUMBER not in replies

    store.create_topic("t")
    send_with_retries(0)
    store.swap_topic(store.draft_topic("t"))
    for sequence in (1, 2, 3):
        send_with_retries(sequence)
        store.revert_topic("t", force=True)
    assert cluster.values("t") == [b"0", b"2"]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("after", ["restore", "repair"])
def test_epoch_grows_with_every_swap_and_later_lineage(cluster, after):
    store, wire = cluster.store, cluster.wire()
    store.create_topic("t").push_many([b"a", b"b"])
    begin_lineage(store, int(time.time()) + 5 if after == "restore" else 1000, 2)
    epochs = [wire.epoch("t")]
    store.swap_topic(store.draft_topic("t")).push(b"c")
    epochs.append(wire.epoch("t"))
    reverted = store.revert_topic("t", force=True)
    epochs.append(wire.epoch("t"))
    begin_lineage(store, reverted.offsets()[0].lineage + 1, 4)
    epochs.append(wire.epoch("t"))
    assert epochs == sorted(set(epochs))
    assert [end_of_epoch(wire, epoch) for epoch in epochs] == [3, 3, 4, 5]


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_revert_long_after_a_restore_does_not_move_the_epoch_back(cluster):
    store, wire = cluster.store, cluster.wire()
    store.create_topic("t").push(b"a")
    begin_lineage(store, int(time.time()) - 3600, 1)
    new, epoch = store.swap_topic(store.draft_topic("t")), wire.epoch("t")
    until(lambda: time.time() >= new.created_at // 10**6 + 1)  # epochs count seconds
    store.revert_topic("t")
    assert wire.epoch("t") > epoch
    assert len(records_in(wire.fetch("t", 0, epoch=wire.epoch("t")).records)) == 1


def test_truncation_between_a_counted_and_a_restored_lineage_is_reported(cluster):
    cluster.store.create_topic("t").push_many([b"a"] * 9)
    wire, epochs = cluster.wire(), []
    for number, offset in [(1, 2), (2, 4), (int(time.time()) + 60, 6)]:
        epochs.append(wire.epoch("t"))
        begin_lineage(cluster.store, number, offset)
    assert [end_of_epoch(wire, epoch) for epoch in [*epochs, epochs[-1] + 1]] == [2, 4, 6, 6]
    assert (wire.commit("g", "t", 5, epoch=epochs[1]), wire.committed("g", "t")) == (0, 4)


def test_fetch_follows_the_name_at_once(cluster, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 600)
    store, wire = cluster.store, cluster.wire()
    store.create_topic("t").push(b"public")
    assert len(records_in(wire.fetch("t", 0).records)) == 1
    store.rename_topic("t", "u").push(b"private")
    reply = wire.fetch("t", 1)
    assert (reply.error_code, reply.high_watermark) == (Code.UNKNOWN_TOPIC_OR_PARTITION, -1)


@pytest.mark.slow
def test_partitions_keep_their_leaders_when_their_topic_is_replaced(two_brokers):
    store, wire, leaders = two_brokers.store, two_brokers.wire(), set()
    for change in (
        lambda: store.create_topic("t", partitions=32),
        lambda: store.swap_topic(store.draft_topic("t", partitions=32)),
        lambda: (store.rename_topic("t", "u"), store.create_topic("t", partitions=32)),
    ):
        change()
        (topic,) = wire.call("Metadata", topics=[{"name": "t"}]).topics
        leaders.add(tuple(partition.leader_id for partition in topic.partitions))
    assert [len(set(ids)) for ids in leaders] == [2]


@pytest.mark.slow
def test_batch_that_was_stored_through_another_connection_does_not_block_its_producer(broker):
    store, first, second = broker.store, broker.wire(), broker.wire()
    store.create_topic("t")
    assert send(first, 1, [b"a"]) == send(second, 1, [b"a"]) == Code.KAFKA_STORAGE_ERROR
    assert send(second, 1, [b"a"]) == ("at", 0)
    store.swap_topic(store.draft_topic("t"))
    replies = [send(first, sequence, [b"%d" % sequence]) for sequence in (2, 3) * 3]
    assert Code.OUT_OF_ORDER_SEQUENCE_NUMBER not in replies
    assert broker.values("t") == [b"2", b"3"]


@pytest.mark.slow
def test_librdkafka_producer_continues_in_every_partition_after_a_revert(two_brokers):
    store, producer = two_brokers.store, two_brokers.producer()
    for value, change in (
        (b"a", lambda: store.create_topic("t", partitions=16)),
        (b"b", lambda: store.swap_topic(store.draft_topic("t", partitions=16))),
        (b"c", lambda: store.revert_topic("t", force=True)),
    ):
        change()
        sent = deliver(producer, "t", [{"value": value, "partition": number} for number in range(16)])
        assert [error for error, _ in sent] == [None] * 16
    assert sorted(two_brokers.values("t")) == [b"a"] * 16 + [b"c"] * 16


@pytest.mark.exhaustive
def test_idle_kafka_python_consumer_notices_a_swap_while_it_was_disconnected(serve, monkeypatch):
    monkeypatch.setattr(
        "jjq.server.kafka.epochs.MAX_NEW_TOPIC_DELAY_S", 2.0
    )  # the default, which gives each topic a new epoch
    broker = serve()
    broker.store.create_topic("t").push(b"old")
    consumer = broker.python_consumer()
    consumer.assign([kafka.TopicPartition("t", 0)])
    assert (poll(consumer, 1)[0].value, consumer.poll(700)) == (b"old", {})
    broker.broker.stop()
    (draft := broker.store.draft_topic("t")).push_many([b"a", b"b"])
    broker.store.swap_topic(draft)
    serve(kafka_port=int(broker.address.rpartition(":")[2]))
    assert poll(consumer, 1)[0].value == b"a"


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize(
    ("name", "version", "offset", "first"),
    [
        ("kafka-python", 11, 1, Code.FENCED_LEADER_EPOCH),
        ("kafka-python", 11, 0, 0),
        ("kafka-python", 8, 1, 0),
        ("librdkafka", 11, 1, 0),
    ],
)
def test_kafka_python_is_fenced_once_if_it_continues_without_an_epoch(broker, name, version, offset, first):
    broker.store.create_topic("t").push_many([b"a", b"b"])
    wire = broker.wire()
    wire.call("ApiVersions", client_software_name=name, client_software_version="3.0.13")
    replies = [wire.call("Fetch", version, **fetch_fields("t", offset)).responses[0].partitions[0] for _ in range(2)]
    assert [reply.error_code for reply in replies] == [first, 0]
    assert len(records_in(replies[1].records)) == 2 - offset


@pytest.mark.parametrize(
    ("name", "version", "repeated"),
    [("kafka-python", "3.0.13", True), ("kafka-python", "2.2.0", False), ("librdkafka", "3.0.0", False)],
)
def test_empty_fetch_repeats_the_epoch_only_for_a_client_that_would_forget_it(broker, name, version, repeated):
    broker.store.create_topic("t").push(b"a")
    wire = broker.wire()
    wire.call("ApiVersions", client_software_name=name, client_software_version=version)
    found = kafka.record.MemoryRecords(wire.fetch("t", 1, epoch=wire.epoch("t")).records).next_batch()
    expected = (wire.epoch("t"), 1, []) if repeated else None
    assert (found and (found.leader_epoch, found.next_offset, list(found))) == expected


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("has_group", [False, True])
def test_sequences_survive_a_correction(each_broker, has_group):
    store, wire = each_broker.store, each_broker.wire()
    store.create_topic("t")
    for sequence in range(3):
        send(wire, sequence, [b"%d" % sequence])
    if has_group:
        wire.commit("g", "t", 2)
    store.delete_rows("t", "_offset = 1")
    assert send(wire, 2, [b"2"]) == ("at", 2)
    assert send(wire, 4, [b"4"]) == Code.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert send(wire, 3, [b"3"]) == ("at", 3)
    assert each_broker.values("t") == [b"0", b"2", b"3"]


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_a_group_keeps_its_offset_topic_id_and_epoch_through_corrections(cluster):
    store, wire, behind = cluster.store, cluster.wire(), cluster.wire()
    topic = store.create_topic("t")
    topic.push(b"a")
    assert len(records_in(behind.fetch("t", 0).records)) == 1
    topic.push_many([b"b", b"c"])
    begin_lineage(store, 1, 3)
    assert len(records_in(wire.fetch("t", 0).records)) == 3
    wire.commit("g", "t", 3)
    identity, late = (ids(wire), wire.epoch("t")), GroupOffset(topic.id, "t", 0, 4, 1, b"")
    store.delete_rows("t", "_offset = 1")
    assert [(record.offset, record.value) for record in records_in(behind.fetch("t", 1).records)] == [(2, b"c")]
    store.delete_rows("t", "_offset = 1")
    topic.push(b"d")
    assert ((ids(wire), wire.epoch("t")), wire.committed("g", "t")) == (identity, 3)
    assert len(records_in(wire.fetch("t", 3, epoch=identity[1]).records)) == 1
    store.context.catalog.groups.commit("g", None, [late], False)  # it looked the topic up before the swaps
    assert wire.committed("g", "t") == 4
    store.delete_group("g")
    store.delete_rows("t", "_offset = 2")
    assert ids(wire) == identity[0]


def test_open_connection_goes_on_after_an_overwrite_of_all_rows(broker):
    broker.store.create_topic("t").push_many([b"a", b"b"])
    wire = broker.wire()
    assert wire.fetch("t", 0).high_watermark == 2
    broker.store.overwrite_topic("t", [b"c"])
    wire.epoch("t")  # a request for metadata makes the broker notice at once
    reply = wire.fetch("t", 2, max_wait_ms=60_000, min_bytes=1)
    assert (reply.error_code, [(record.offset, record.value) for record in records_in(reply.records)]) == (
        0,
        [(2, b"c")],
    )


def test_open_connection_goes_on_after_a_correction_that_a_rename_has_forgotten(broker):
    store, wire = broker.store, broker.wire()
    store.create_topic("t").push_many([b"a", b"b"])
    assert wire.fetch("t", 0).high_watermark == 2
    store.delete_rows("t", "_offset = 0")
    store.rename_topic("t", "away")
    store.rename_topic("away", "t").push(b"c")
    wire.epoch("t")
    reply = wire.fetch("t", 2, max_wait_ms=60_000, min_bytes=1)
    assert (reply.error_code, [record.value for record in records_in(reply.records)]) == (0, [b"c"])
