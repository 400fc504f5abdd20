"""The record and request codecs, against kafka-python's and against damaged input."""

import contextlib
import random
import struct
import tracemalloc

import pyarrow as pa
import pytest
from kafka.record.util import decode_varint

from jjq.server.kafka import messages
from jjq.server.kafka.codes import Code, KafkaError, ProtocolError
from jjq.server.kafka.fields import MAX_ELEMENTS
from jjq.server.kafka.records import DecodeBudget, encode_batches
from tests.support.kafka import batch, read_batch, records_in
from tests.support.kafka_frames import built, example_frames, mutated, random_records, sealed

CODECS = {"gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4, "xerial": 2}


def compressed(data, codec):
    body = data[61:]
    if codec == "xerial":
        blocks = [pa.compress(body[i : i + 32768], "snappy", asbytes=True) for i in range(0, len(body), 32768)]
        body = b"\x82SNAPPY\0" + struct.pack(">ii", 1, 1) + b"".join(len(each).to_bytes(4) + each for each in blocks)
    else:
        body = pa.compress(body, codec, asbytes=True)
    return sealed(data[:22] + bytes([CODECS[codec]]) + data[23:61] + body)


def decoded(data, limit=1 << 30):
    found = read_batch(data, DecodeBudget(limit)).to_lists()
    return list(zip(found.timestamps, found.keys, found.values, found.headers or [None] * len(found.keys), strict=True))


@pytest.mark.parametrize("count", [1, 2, 70, 200])
def test_records_agree_with_kafka_python(count):
    records = random_records(random.Random(count), count)
    data = built(records)
    assert decoded(data) == records
    assert all(decoded(compressed(data, codec)) == records for codec in CODECS)
    for append_time in (False, True):
        found = records_in(encode_batches(7, 0, records, append_time, 1 << 30).data)
        assert [(each.timestamp, each.key, each.value, each.headers or None) for each in found] == records
        assert [(each.offset, each.timestamp_type) for each in found] == [(7 + i, append_time) for i in range(count)]


@pytest.mark.parametrize("append_time", [False, True])
def test_encoding_fills_the_limit_with_at_least_one_record(append_time):
    records = [(i // 3, None, bytes(100), None) for i in range(20)]
    for limit in range(0, 3000, 37):
        data, count = encode_batches(0, 0, records, append_time, limit)
        assert len(records_in(data)) == count >= 1
        assert len(data) <= limit or count == 1
        assert count == 20 or len(encode_batches(0, 0, records[: count + 1], append_time, 1 << 30).data) > limit


@pytest.mark.slow
@pytest.mark.parametrize("codec", CODECS)
def test_expanding_batch_is_refused_before_allocating(codec):
    bomb = compressed(batch([bytes(32 << 20)]), codec)
    budget = DecodeBudget(1 << 20)
    tracemalloc.start()
    try:
        with pytest.raises(KafkaError) as raised:
            read_batch(bomb, budget)
        assert tracemalloc.get_traced_memory()[1] < 8 << 20
    finally:
        tracemalloc.stop()
    assert (raised.value.code, budget.bytes) == (Code.MESSAGE_TOO_LARGE, 0)


def test_records_and_headers_are_counted_across_a_request():
    budget, data = DecodeBudget(1 << 20, items=5), built([(0, None, b"", [("a", None), ("b", None)])])
    read_batch(data, budget)
    with pytest.raises(KafkaError) as raised:
        read_batch(data, budget)
    assert raised.value.code == Code.MESSAGE_TOO_LARGE


@pytest.mark.parametrize(
    ("change", "code"),
    [
        (lambda data: data[:-1] + b"\1", Code.CORRUPT_MESSAGE),
        (lambda data: data + data, Code.INVALID_RECORD),
        (lambda data: sealed(data + b"\0"), Code.INVALID_RECORD),
        (lambda data: data[:16] + b"\1" + data[17:], Code.UNSUPPORTED_FOR_MESSAGE_FORMAT),
        (lambda data: sealed(data[:22] + b"\x10" + data[23:]), Code.INVALID_RECORD),
        (lambda data: sealed(data[:22] + b"\5" + data[23:]), Code.UNSUPPORTED_COMPRESSION_TYPE),
        (lambda data: b"", Code.INVALID_RECORD),
    ],
)
def test_invalid_batch_gets_its_code(change, code):
    with pytest.raises(KafkaError) as raised:
        decoded(change(batch([b"a"])))
    assert raised.value.code == code


def without_record_attributes(data):
    """Clear each record's unused attributes. They are one byte in the protocol, but a varint to kafka-python."""
    data, at = bytearray(data), 61
    while at < len(data):
        length, at = decode_varint(data, at)
        data[at] = 0
        at += length
    return sealed(bytes(data))


@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(30))
def test_fuzzed_batches_are_refused_or_read_as_kafka_python_does(seed):
    chance, accepted = random.Random(seed), 0
    plain = built([(5, b"k", b"value" * 20, [("h", b"1"), ("n", None)]), (3, None, None, None), (900, b"", b"v", None)])
    for original in [plain] * 6 + [compressed(plain, codec) for codec in CODECS]:
        for _ in range(300):
            data = sealed(original[:21] + mutated(chance, original[21:]))
            try:
                found = decoded(data, 1 << 20)
            except KafkaError:
                continue
            if not data[22] & 0x0F:
                expected = records_in(without_record_attributes(data))
                assert [each[1:] for each in found] == [(r.key, r.value, r.headers or None) for r in expected]
                accepted += 1
    assert accepted > 50


@pytest.mark.slow
def test_every_truncated_request_is_refused():
    for data in example_frames():
        assert messages.decode(data).client_id == "test"
        for length in range(len(data)):
            with pytest.raises(ProtocolError):
                messages.decode(data[:length])


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(30))
def test_fuzzed_requests_raise_only_protocol_errors(seed):
    chance, accepted = random.Random(seed), 0
    for data in example_frames():
        for _ in range(40):
            with contextlib.suppress(ProtocolError):
                accepted += bool(messages.decode(mutated(chance, data)))
            with contextlib.suppress(ValueError):
                messages.subscribed_topics(mutated(chance, b"\0\0\0\0\0\2\0\1a\0\1b"))
    assert accepted > 300


def test_request_with_too_many_elements_is_refused():
    def request(count):
        return struct.pack(">hhihi", 3, 1, 0, -1, count) + bytes(2 * count)

    assert len(messages.decode(request(1000)).body.topics) == 1000
    with pytest.raises(ProtocolError):
        messages.decode(request(MAX_ELEMENTS + 1))
