"""A partition's queued batches are decoded together, but each gets the answer that it would get alone."""

import errno
from collections import deque

import pytest
from kafka.record.default_records import DefaultRecordBatchBuilder

from jjq.server.kafka.codes import Code
from jjq.server.kafka.produce import NoMemory, Round
from jjq.server.kafka.state import Client
from jjq.server.memory import RequestMemory
from jjq.system import files
from tests.server.kafka.test_codecs import sealed
from tests.support.kafka import batch, frame, produce_fields, records_in

ROWS = 120
HEADER_BYTES = 61


def values(number):
    return [b'{"id":%d}' % each for each in range(number * ROWS, (number + 1) * ROWS)]


def queued(broker, batches, memory=None):
    """A round, and the requests for it. Through a socket, they might not arrive together."""
    state = broker.broker._servers["kafka"]._shared[0]
    frames = deque(frame("Produce", **produce_fields("t", each))[4:] for each in batches)
    return Round(Client(state, "test", state.response_memory.hold()), memory or RequestMemory(1 << 30).hold()), frames


def answers(requests, frames):
    requests.read(frames)
    requests.write()
    replies = [reply["responses"][0]["partition_responses"][0] for _, reply in requests.replies]
    return [each["error_code"].name if "error_code" in each else each["base_offset"] for each in replies]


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


def test_a_failed_sync_fails_every_joined_batch(broker, monkeypatch):
    broker.store.create_topic("t")
    batches, sync, errors = [batch(values(n)) for n in range(3)], files.datasync, [OSError(errno.EIO, "failed")]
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
    requests, frames = queued(broker, [bytes(builder.build())] * 2, memory.hold())
    with memory.hold() as other:
        other.grow(1 << 20)
        other.admit()
        with pytest.raises(NoMemory):
            requests.read(frames)
        assert not requests.is_read
    assert answers(requests, frames) == [0, ROWS]
    assert [each.headers for each in records_in(broker.wire().fetch("t", 0).records)] == [headers] * 2 * ROWS
