"""A fetch that waits for its minimum size answers with the records that the topic has at that time."""

import pytest

from jjq.server.kafka import fetch, live_plan
from jjq.server.kafka.codes import Code
from tests.support.callers import count_calls
from tests.support.kafka import fetch_fields, records_in, until
from tests.support.kafka_requests import LONG_MS, Consumer

MIN_BYTES = 1000


def start_waiting(broker, *, is_live=False):
    """Return a connection whose fetch has read a record of `t`, and waits for more."""
    topic = broker.store.create_topic("t")
    wire = Consumer(broker).wire if is_live else broker.wire()
    module, name = (live_plan, "encode_recent") if is_live else (fetch, "encode_stored")
    with count_calls(module, name) as encodings:
        wire.send("Fetch", **fetch_fields("t", 0, max_wait_ms=LONG_MS, min_bytes=MIN_BYTES))
        topic.push(b"private")
        until(lambda: encodings.call_count)
    return wire


def end_waiting(broker, wire):
    broker.store.topic("t").push(bytes(MIN_BYTES))
    reply = wire.receive().responses[0].partitions[0]
    return reply.error_code, [record.value for record in records_in(reply.records or b"")]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_live", [False, True])
def test_redacted_value_is_not_sent(each_broker, is_live):
    wire = start_waiting(each_broker, is_live=is_live)
    assert each_broker.store.redact("t", "_offset = 0") == 1
    assert end_waiting(each_broker, wire) == (0, [None, bytes(MIN_BYTES)])


@pytest.mark.slow
@pytest.mark.parametrize("is_live", [False, True])
def test_trimmed_record_is_not_sent(each_broker, is_live):
    wire = start_waiting(each_broker, is_live=is_live)
    each_broker.store.topic("t").trim({0: 1})
    assert end_waiting(each_broker, wire) == (Code.OFFSET_OUT_OF_RANGE, [])


def test_record_of_a_deleted_topic_is_not_sent(each_broker):
    wire = start_waiting(each_broker)
    each_broker.store.delete_topic("t")
    reply = wire.receive().responses[0].partitions[0]
    assert (reply.error_code, reply.records) == (Code.UNKNOWN_TOPIC_OR_PARTITION, b"")


def test_unchanged_records_are_encoded_once(each_broker):
    wire = start_waiting(each_broker)
    with count_calls(fetch, "encode_stored") as encodings:
        assert end_waiting(each_broker, wire) == (0, [b"private", bytes(MIN_BYTES)])
    assert encodings.call_count == 1


def test_fetch_without_a_minimum_does_not_wait(broker):
    broker.store.create_topic("t")
    for wire in (broker.wire(), Consumer(broker).wire):
        wire.socket.settimeout(LONG_MS / 2000)
        assert wire.fetch("t", 0, max_wait_ms=LONG_MS, min_bytes=0).records == b""
