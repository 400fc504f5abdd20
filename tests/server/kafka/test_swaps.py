"""Kafka's producers and consumers across overwrites, reverts, renames and restores."""

import time
from dataclasses import replace

import pytest

from jjq.catalog.rows import start_lineage, update_partition
from jjq.server.kafka.codes import Code
from tests.server.kafka.test_records import end_of_epoch, send
from tests.support.kafka import records_in, until


def begin_lineage(store, number, offset):
    """Does what a reboot, repair or restore does to the catalog."""
    topic, catalog = store.alter_topic("t", comment="closes the active file"), store.context.catalog
    row = replace(catalog.partition(topic.id, 0), lineage=number - 1)
    with catalog.driver.write(durable=False) as tx:
        update_partition(tx, start_lineage(tx, row, offset))


def test_idempotent_producer_continues_after_a_revert(each_broker):
    store, wire = each_broker.store, each_broker.wire()

    def send_with_retries(sequence):
        replies = [send(wire, sequence, [b"%d" % sequence]) for _ in range(4)]
        assert Code.OUT_OF_ORDER_SEQUENCE_NUMBER not in replies

    store.create_topic("t")
    send_with_retries(0)
    store.swap_topic(store.draft_topic("t"))
    for sequence in (1, 2, 3):
        send_with_retries(sequence)
        store.revert_topic("t", force=True)
    assert each_broker.values("t") == [b"0", b"2"]


@pytest.mark.parametrize("after", ["restore", "repair"])
def test_epoch_grows_with_every_swap_and_later_lineage(each_broker, after):
    store, wire = each_broker.store, each_broker.wire()
    store.create_topic("t").push_many([b"a", b"b"])
    begin_lineage(store, int(time.time()) + 5 if after == "restore" else 1000, 2)
    epochs = [wire.epoch("t")]
    store.swap_topic(store.draft_topic("t")).push(b"c")
    epochs.append(wire.epoch("t"))
    reverted = store.revert_topic("t", force=True)
    epochs.append(wire.epoch("t"))
    begin_lineage(store, reverted.offsets()[0].lineage + 1, 1)
    epochs.append(wire.epoch("t"))
    assert epochs == sorted(set(epochs))
    assert [end_of_epoch(wire, epoch) for epoch in epochs] == [0, 0, 1, 2]


def test_revert_long_after_a_restore_does_not_move_the_epoch_back(broker):
    store, wire = broker.store, broker.wire()
    store.create_topic("t").push(b"a")
    begin_lineage(store, int(time.time()) - 3600, 1)
    new, epoch = store.swap_topic(store.draft_topic("t")), wire.epoch("t")
    until(lambda: time.time() >= new.created_at // 10**6 + 1)  # epochs count seconds
    store.revert_topic("t")
    assert wire.epoch("t") > epoch
    assert len(records_in(wire.fetch("t", 0, epoch=wire.epoch("t")).records)) == 1


def test_truncation_between_a_counted_and_a_restored_lineage_is_reported(broker):
    broker.store.create_topic("t").push_many([b"a"] * 9)
    wire, epochs = broker.wire(), []
    for number, offset in [(1, 2), (2, 4), (int(time.time()) + 60, 6)]:
        epochs.append(wire.epoch("t"))
        begin_lineage(broker.store, number, offset)
    assert [end_of_epoch(wire, epoch) for epoch in [*epochs, epochs[-1] + 1]] == [2, 4, 6, 6]
    assert (wire.commit("g", "t", 5, epoch=epochs[1]), wire.committed("g", "t")) == (0, 4)


def test_fetch_follows_the_name_at_once(each_broker, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 600)
    store, wire = each_broker.store, each_broker.wire()
    store.create_topic("t").push(b"public")
    assert len(records_in(wire.fetch("t", 0).records)) == 1
    store.rename_topic("t", "u").push(b"private")
    reply = wire.fetch("t", 1)
    assert (reply.error_code, reply.high_watermark) == (Code.UNKNOWN_TOPIC_OR_PARTITION, -1)
