"""How a fetch divides its response among partitions, and responses divide their memory."""

import socket
import ssl
import threading

import pytest

from jjq.server.kafka import fetch, state
from jjq.server.memory import SMALL_BYTES
from tests.support.certificates import create_certificates
from tests.support.kafka import batch, records_in, until

MIB = 1 << 20


def fields(offsets, each_bytes, **more):
    asked = [{"partition": p, "fetch_offset": at, "partition_max_bytes": each_bytes} for p, at in enumerate(offsets)]
    return {"topics": [{"topic": "t", "partitions": asked}], **more}


def advance(wire, offsets, each_bytes, **more):
    replies = wire.call("Fetch", **fields(offsets, each_bytes, **more)).responses[0].partitions
    return [at + len(records_in(each.records)) for at, each in zip(offsets, replies, strict=True)]


@pytest.mark.slow
@pytest.mark.parametrize("record_bytes", [1000, 12_000])
def test_a_full_response_encodes_no_further_partitions(broker, monkeypatch, record_bytes):
    topic, encode, encoded = broker.store.create_topic("t", partitions=12), fetch.encode_stored, []
    for partition in range(12):
        topic.push_many([bytes(record_bytes)] * 50, partition=partition)
    monkeypatch.setattr(fetch, "encode_stored", lambda *arguments: encoded.append(1) or encode(*arguments))
    wire, offsets = broker.wire(), [0] * 12
    for _ in range(12):
        encoded.clear()
        offsets = advance(wire, offsets, 10_000, max_bytes=20_000)
        assert len(encoded) <= 6
    assert min(offsets) > 0


@pytest.mark.sampled(2)
@pytest.mark.parametrize("large", [0, 3])
@pytest.mark.slow
def test_a_large_record_waits_for_at_most_one_fetch(each_broker, large):
    topic = each_broker.store.create_topic("t", partitions=4)
    for partition in range(4):
        topic.push_many([bytes(5000)] if partition == large else [bytes(400)] * 20, partition=partition)
    wire = each_broker.wire()
    assert advance(wire, advance(wire, [0] * 4, 1000), 1000)[large] == 1


def response_memory(broker):
    return broker.broker._servers["kafka"]._shared[0].response_memory


def test_without_memory_responses_are_short_and_large_records_wait(broker):
    topic, wire = broker.store.create_topic("t"), broker.wire()
    topic.push_many([bytes(1000)] * 500 + [bytes(200_000)])
    assert advance(wire, [0], MIB) == [501]
    with response_memory(broker).new_reservation() as others:
        others.grow(response_memory(broker).limit)
        assert 0 < len(wire.fetch("t", 0).records) <= SMALL_BYTES
        assert advance(wire, [500], MIB) == [500]
        assert wire.produce("t", batch([bytes(200_000)])).base_offset == 501
        wire.send("Fetch", **fields([501], MIB, max_wait_ms=60_000, min_bytes=1))
    assert len(records_in(wire.receive().responses[0].partitions[0].records)) == 1


def test_a_record_that_waits_for_memory_is_not_read_again(each_broker, monkeypatch):
    each_broker.store.create_topic("t").push(bytes(200_000))
    wire, encode, encoded = each_broker.wire(), fetch.encode_stored, []
    monkeypatch.setattr(fetch, "encode_stored", lambda *arguments: encoded.append(1) or encode(*arguments))
    with response_memory(each_broker).new_reservation() as others:
        others.grow(response_memory(each_broker).limit)
        assert [advance(wire, [0], MIB) for _ in range(3)] == [[0]] * 3
    assert len(encoded) == 1
    assert advance(wire, [0], MIB) == [1]


def test_only_a_few_fetches_convert_records_at_once(each_broker, monkeypatch):
    each_broker.store.create_topic("t").push(bytes(200_000))
    wires = [each_broker.wire() for _ in range(state.MAX_CONVERSIONS + 2)]
    slots = each_broker.broker._servers["kafka"]._shared[0].conversion_slots
    encode, encoding, go = fetch.encode_stored, [], threading.Event()

    def held(*arguments):
        encoding.append(1)
        go.wait()
        return encode(*arguments)

    monkeypatch.setattr(fetch, "encode_stored", held)
    for wire in wires:
        wire.send("Fetch", **fields([0], 1000))
    try:
        until(lambda: len(encoding) + len(slots._cond._waiters) == len(wires))
        assert len(encoding) == state.MAX_CONVERSIONS
    finally:
        go.set()
    for wire in wires:
        assert [each.value for each in records_in(wire.receive().responses[0].partitions[0].records)] == [
            bytes(200_000)
        ]


@pytest.mark.slow
@pytest.mark.parametrize("tls", [False, True])
def test_a_response_is_charged_until_it_is_read_or_its_client_leaves(serve, tmp_path, monkeypatch, tls):
    monkeypatch.setattr("jjq.server.kafka.connection.CHECK_S", 0.02)
    files = tls and create_certificates(tmp_path / "tls")
    broker = serve(tls_cert=files.server, tls_key=files.server_key) if tls else serve()
    broker.store.create_topic("t").push_many([bytes(100_000)] * 75)
    reader, leaver = wires = broker.wire(), broker.wire()
    for wire in wires:
        wire.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)
        if tls:
            context = ssl.create_default_context(cafile=files.authority)
            wire.socket = context.wrap_socket(wire.socket, server_hostname="localhost")
        wire.send("Fetch", **fields([0], 8 * MIB))
    sizes = [int.from_bytes(wire._read(4)) + 4 for wire in wires]
    assert response_memory(broker).used_bytes == sum(sizes) > 15_000_000
    reader._read(sizes[0] - 4)
    until(lambda: response_memory(broker).used_bytes == sizes[1])
    leaver.close()
    until(lambda: response_memory(broker).used_bytes == 0)
