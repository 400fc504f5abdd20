"""Connections share the appends of their small batches, and each still gets its own result."""

import contextlib
import os
import random
import sys
import threading

import pytest

from jjq.directory.log.partition import PartitionLog
from jjq.errors import StoreError
from jjq.server import shared_core
from jjq.server.kafka.codes import Code
from jjq.server.kafka.writer import SharedWriter
from jjq.system import files
from tests.support.kafka import WAIT_S, batch, produce_fields, until


@pytest.fixture
def wires(broker, monkeypatch):
    """Connections to a broker that has written one record to each partition of the topics `t` and `u`."""
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    wires = [broker.wire() for _ in range(4)]
    for name in "tu":
        broker.store.create_topic(name, partitions=4)
        assert [wire.produce(name, batch([b"first"]), n).base_offset for n, wire in enumerate(wires)] == [0] * 4
    return wires


def outcome(wire):
    reply = wire.receive().responses[0].partition_responses[0]
    return Code(reply.error_code).name if reply.error_code else reply.base_offset


@contextlib.contextmanager
def stalled(monkeypatch, wires, partitions):
    """Stall a round of `t` in its sync, while the other connections each send a batch. Yields the synced files."""
    sync, wait, syncs, waits, resume = files.datasync, SharedWriter.call_when_ready, [], [], threading.Event()

    def stall_once(fd):
        syncs.append(fd)
        assert len(syncs) > 1 or resume.wait(WAIT_S)
        sync(fd)

    monkeypatch.setattr(files, "datasync", stall_once)
    wires[0].send("Produce", **produce_fields("t", batch([b"slow"]), 3))
    until(lambda: syncs)
    monkeypatch.setattr(SharedWriter, "call_when_ready", lambda *given: waits.append(1) or wait(*given))
    try:
        for number, partition in enumerate(partitions, 1):
            wires[number].send("Produce", **produce_fields("t", batch([b"%d" % number]), partition))
            until(lambda number=number: len(waits) == number)
        yield syncs
    finally:
        resume.set()
    assert outcome(wires[0]) == 1


@pytest.mark.slow
def test_waiting_connections_and_their_later_requests_share_a_sync(broker, wires, monkeypatch):
    with stalled(monkeypatch, wires, [0, 0, 0]) as syncs:
        wires[1].send("Produce", **produce_fields("t", batch([b"later"])))
        until(lambda: any(connection.has_input for connection in broker.broker._servers["kafka"]._sessions))
    assert ([outcome(wires[n]) for n in (1, 1, 2, 3)], len(syncs)) == ([1, 2, 3, 4], 2)


def test_a_stalled_topic_holds_up_no_other(wires, monkeypatch):
    with stalled(monkeypatch, wires, [0]):
        assert wires[2].produce("u", batch([b"a"])).base_offset == 1
    assert outcome(wires[1]) == 1


def test_a_failed_partition_fails_only_its_own_batches(broker, wires, monkeypatch):
    def encode(log, requests, original=PartitionLog.encode):
        if log.partition == 1:
            raise StoreError("the disk has failed")
        return original(log, requests)

    monkeypatch.setattr(PartitionLog, "encode", encode)
    with stalled(monkeypatch, wires, [0, 1, 2]):
        pass
    assert list(map(outcome, wires[1:])) == [1, "KAFKA_STORAGE_ERROR", 1]
    assert sorted(broker.values("t")) == [b"1", b"3", *[b"first"] * 4, b"slow"]


@pytest.mark.slow
def test_generated_requests_get_the_same_results_as_in_threads_of_their_own(broker, wires, monkeypatch):
    def results(topic):
        draw, sent = random.Random(1), []
        for number, wire in enumerate(wires):
            for partition, sequence in [
                (p, n + draw.choice([0, 0, 0, -1, 1]) * bool(n)) for n in range(4) for p in (0, 1)
            ]:
                value = b"%d %d" % (number, sequence)
                wire.send("Produce", **produce_fields(topic, batch([value], producer=(number, 0, sequence)), partition))
                sent.append((wire, partition, value))
        replies = [outcome(wire) for wire, _, _ in sent]
        stored = [broker.store.topic(topic).read(partitions=[p]).read_all()["value"].to_pylist() for p in (0, 1)]
        for (_, partition, value), reply in zip(sent, replies, strict=True):
            assert isinstance(reply, str) or stored[partition][reply] == value
        by_producer = [sorted(values, key=lambda value: value[:1]) for values in stored]
        return [isinstance(reply, int) or reply for reply in replies], by_producer

    shared = results("t")
    monkeypatch.setattr("jjq.server.kafka.direct._LOOP_BYTES", 0)
    assert results("u") == shared
    assert set(shared[0]) == {True, "OUT_OF_ORDER_SEQUENCE_NUMBER"}


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux" or os.sched_getscheduler(0) != 0, reason="needs Linux's default scheduling")
def test_the_loop_and_the_writer_share_a_core_only_while_batches_arrive(serve, monkeypatch):
    for name, value in ("_TICK_S", 0.05), ("_MIN_BATCHES", 1), ("_MIN_LOAD", 0):
        monkeypatch.setattr(shared_core, name, value)
    (broker := serve()).store.create_topic("t")
    wire = broker.wire()

    def confined():
        own = (thread for thread in threading.enumerate() if thread.name.startswith("jjq-kafka") and thread.native_id)
        return [thread for thread in own if os.sched_getscheduler(thread.native_id) == os.SCHED_BATCH]

    until(lambda: wire.produce("t", batch([b"a"])).error_code == 0 and len(confined()) >= 2)
    until(lambda: not confined())
