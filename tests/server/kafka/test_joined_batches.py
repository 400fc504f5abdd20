"""A partition's queued batches are decoded together, but each gets the answer that it would get alone.

An idempotent producer's batches are decoded singly, and share a sync.
"""

import errno
from collections import deque

import pytest
from kafka.record.default_records import DefaultRecordBatchBuilder

from jjq.server.kafka import connection
from jjq.server.kafka.codes import Code
from jjq.server.kafka.produce import NoMemory, ProduceGroup
from jjq.server.kafka.session import KafkaSession
from jjq.server.kafka.state import Client
from jjq.server.memory import RequestMemory
from jjq.system import files
from tests.support.kafka import batch, frame, produce_fields, records_in, until
from tests.support.kafka_frames import sealed

ROWS = 120
HEADER_BYTES = 61


def values(number):
    return [b'{"id":%d}' % each for each in range(number * ROWS, (number + 1) * ROWS)]


def sequenced(number):
    return batch(values(number), producer=(1, 0, number * ROWS))


def queued(broker, batches, memory=None):
    """A group, and the requests for it. Through a socket, they might not arrive together."""
    state = broker.broker._servers["kafka"]._shared[0]
    frames = deque(frame("Produce", **produce_fields("t", each))[4:] for each in batches)
    return ProduceGroup(
        Client(state, "test", state.response_memory.new_reservation()),
        memory or RequestMemory(1 << 30).new_reservation(),
    ), frames


def answers(requests, frames):
    requests.read(frames)
    requests.write()
    replies = [reply["responses"][0]["partition_responses"][0] for _, reply in requests.replies]
    return [each["error_code"].name if "error_code" in each else each["base_offset"] for each in replies]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("schema", [None, {"id": int}])
def test_joined_batches_keep_their_order_and_timestamps(each_broker, schema):
    each_broker.store.create_topic("t", schema=schema, timestamps="producer")
    producers = [(1, 0, 0) if n == 2 else (-1, -1, -1) for n in range(5)]
    batches = [batch(values(n), timestamp=5000 - n, producer=each) for n, each in enumerate(producers)]
    requests, frames = queued(each_broker, [*batches, batches[2]])
    assert answers(requests, frames) == [n * ROWS for n in (0, 1, 2, 3, 4, 2)]
    assert [len(each.replies) for each in requests._writes] == [2, 1, 2, 1]
    fetched = [(each.value, each.timestamp) for each in records_in(each_broker.wire().fetch("t", 0).records)]
    assert fetched == [(value, 5000 - n) for n in range(5) for value in values(n)]


@pytest.mark.parametrize(
    ("invalid", "code"),
    [
        (batch([*values(1), b'{"id":"x"}']), Code.INVALID_RECORD),
        (batch(values(1), timestamp=1 << 60), Code.INVALID_TIMESTAMP),
        (batch([b"{}"], keys=[bytes(2000)]), Code.MESSAGE_TOO_LARGE),
        (sealed(batch(values(1))[:-1]), Code.INVALID_RECORD),
    ],
    ids=["value", "timestamp", "size", "truncated"],
)
def test_an_invalid_batch_fails_alone(broker, invalid, code):
    topic = broker.store.create_topic("t", schema={"id": int}, timestamps="producer", max_record_bytes=1000)
    assert answers(*queued(broker, [batch(values(0)), invalid, batch(values(1))])) == [0, code.name, ROWS]
    assert topic.read().read_all()["id"].to_pylist() == list(range(2 * ROWS))


def test_a_record_cannot_continue_in_the_next_batch(broker):
    broker.store.create_topic("t")
    data = batch(values(0))
    batches = [sealed(data[:-3]), sealed(data[:HEADER_BYTES] + data[-3:] + data[HEADER_BYTES:])]
    assert answers(*queued(broker, batches)) == ["INVALID_RECORD"] * 2


@pytest.mark.parametrize("idempotent", [False, True])
def test_a_failed_sync_fails_every_joined_batch(broker, monkeypatch, idempotent):
    broker.store.create_topic("t")
    batches = [sequenced(n) if idempotent else batch(values(n)) for n in range(3)]
    sync, errors = files.datasync, [OSError(errno.EIO, "failed")]
    assert answers(*queued(broker, batches[:1])) == [0]

    def fail_once(*arguments):
        if errors:
            raise errors.pop()
        sync(*arguments)

    monkeypatch.setattr(files, "datasync", fail_once)
    assert answers(*queued(broker, batches[1:])) == ["KAFKA_STORAGE_ERROR"] * 2
    assert answers(*queued(broker, batches[1:])) == [ROWS, 2 * ROWS]
    assert broker.values("t") == values(0) + values(1) + values(2)


def test_the_headers_of_joined_batches_wait_for_memory(broker):
    broker.store.create_topic("t")
    builder, memory, headers = (
        DefaultRecordBatchBuilder(2, 0, False, -1, -1, -1, 1 << 30),
        RequestMemory(1),
        [("h", b"")] * 30,
    )
    for number in range(ROWS):
        builder.append(number, 1, None, b"v", headers)
    requests, frames = queued(broker, [bytes(builder.build())] * 2, memory.new_reservation())
    with memory.new_reservation() as other:
        other.grow(1 << 20)
        other.admit()
        with pytest.raises(NoMemory):
            requests.read(frames)
        assert not requests.is_read
    assert answers(requests, frames) == [0, ROWS]
    assert [each.headers for each in records_in(broker.wire().fetch("t", 0).records)] == [headers] * 2 * ROWS


def produce_request(data):
    return "Produce", None, produce_fields("t", data)


def outcomes(wire, count):
    replies = [wire.receive().responses[0].partition_responses[0] for _ in range(count)]
    return [Code(each.error_code).name if each.error_code else each.base_offset for each in replies]


def while_decoding(monkeypatch, send):
    """Call `send` during the next group's first read, which continues once the broker has received something."""
    read, step, pending, sources = ProduceGroup.read, KafkaSession.step, [send], []

    def read_and_send(requests, frames):
        read(requests, frames)
        if pending:
            pending.pop()()
            until(lambda: sources[-1].has_input)

    monkeypatch.setattr(ProduceGroup, "read", read_and_send)
    monkeypatch.setattr(KafkaSession, "step", lambda *given: sources.append(given[-1]) or step(*given))


@pytest.fixture
def producing(broker, monkeypatch):
    """A connection whose idempotent producer has written its first batch. Its requests count as large."""
    monkeypatch.setattr("jjq.server.kafka.direct._LOOP_BYTES", 0)
    broker.store.create_topic("t")
    wire = broker.wire()
    assert wire.produce("t", sequenced(0)).base_offset == 0
    return wire


@pytest.fixture
def syncs(monkeypatch):
    sync, calls = files.datasync, []
    monkeypatch.setattr(files, "datasync", lambda *arguments: calls.append(sync(*arguments)))
    return calls


def test_requests_that_arrive_during_decoding_share_the_sync(broker, producing, syncs, monkeypatch):
    later = [sequenced(2), sealed(batch(values(9))[:-1]), sequenced(1), sequenced(3)]
    while_decoding(monkeypatch, lambda: producing.send_together(map(produce_request, later)))
    producing.send_together([produce_request(sequenced(1))])
    assert outcomes(producing, 5) == [ROWS, 2 * ROWS, "INVALID_RECORD", ROWS, 3 * ROWS]
    assert len(syncs) == 1
    assert broker.values("t") == [each for n in range(4) for each in values(n)]


def test_a_group_waits_only_for_as_many_requests_as_the_last_one_had(producing, syncs, monkeypatch):
    monkeypatch.setattr(connection, "_ARRIVAL_S", 600)
    producing.send_together([produce_request(sequenced(n)) for n in (1, 2)])
    assert outcomes(producing, 2) == [ROWS, 2 * ROWS]
    take, waits = connection.KafkaConnection.wait_for_frames, []
    monkeypatch.setattr(connection.KafkaConnection, "wait_for_frames", lambda *given: waits.append(1) or take(*given))
    producing.send_together([produce_request(sequenced(3))])
    until(lambda: waits)
    producing.send_together([produce_request(sequenced(4))])
    assert outcomes(producing, 2) == [3 * ROWS, 4 * ROWS]
    assert (len(waits), len(syncs)) == (1, 2)


@pytest.mark.parametrize(
    "data",
    [
        b"\x7f\xff\xff\xff\0\0",
        bytes(3) + b"\2\0\0",
        frame("Produce", **produce_fields("t", b""))[:-1],
        frame("ApiVersions"),
    ],
    ids=["oversized", "malformed", "incomplete", "another API"],
)
@pytest.mark.slow
def test_a_group_is_answered_whatever_arrives_during_decoding(broker, producing, monkeypatch, data):
    while_decoding(monkeypatch, lambda: producing.socket.sendall(data))
    assert producing.produce("t", sequenced(1)).base_offset == ROWS
    assert broker.values("t") == values(0) + values(1)
