"""The codecs for large batches, against the loops that small batches use."""

import importlib
import json
import random
import subprocess
import sys

import pyarrow as pa
import pytest

from jjq.columns.headers import headers_array
from jjq.server.kafka import record_arrays, records
from jjq.server.kafka.codes import Code, KafkaError
from tests.support.kafka import batch, read_batch, records_in
from tests.support.kafka_frames import built, mutated, random_records, sealed
from tests.support.tiers import by_tier

LARGE = 2 * records.ARRAY_ROWS


def as_columns(rows):
    timestamps, keys, values, headers = map(list, zip(*rows, strict=True))
    binaries = (pa.array(each, pa.binary()) for each in (keys, values))
    return record_arrays.RecordColumns(pa.array(timestamps, pa.int64()), *binaries, headers_array(headers))


def as_rows(columns):
    *lists, headers = (each.to_pylist() for each in columns)
    pairs = [each and [(pair["key"], pair["value"]) for pair in each] for each in headers]
    return list(zip(*lists, pairs, strict=True))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("append_time", [False, True])
@pytest.mark.parametrize("shape", ["random", "bare", "runs"])
def test_arrays_encode_to_the_same_bytes(shape, append_time):
    chance = random.Random(shape)
    rows = {
        "random": random_records(chance, LARGE),
        "bare": [(-5, None, b"v", None)] * 9000,
        "runs": [(i // 70, b"k", bytes(i % 100), [] if i % 3 else None) for i in range(LARGE)],
    }[shape]
    columns = record_arrays.RecordColumns(*(each[7:] for each in as_columns(rows)))
    for limit in [0, 1 << 30, *chance.sample(range(100_000), 20)]:
        chunks, count = records.encode_columns(5, 9, columns, append_time, limit)
        assert (b"".join(chunks), count) == records.encode_batches(5, 9, rows[7:], append_time, limit)


def test_arrays_decode_to_the_same_records_or_decline():
    chance = random.Random(1)
    rows = random_records(chance, LARGE)
    assert as_rows(read_batch(built(rows), records.DecodeBudget(1 << 30)).records) == rows
    small = [(t, k and k[:3], v and v[:70], h and [(n, b and b[:2]) for n, b in h]) for t, k, v, h in rows[:6]]
    data, accepted = built(small), 0
    for _ in range(by_tier(default=1000, full=50_000)):
        body = mutated(chance, data[61:])
        found = record_arrays.decode([(body, len(small), small[0][0])], int)
        if found is not None:
            for column in found:
                column.validate(full=True)
            listed = read_batch(sealed(data[:61] + body), records.DecodeBudget(1 << 30)).to_lists()
            expected = zip(listed.timestamps, listed.keys, listed.values, listed.headers or [None] * 6, strict=True)
            assert as_rows(found) == list(expected)
            accepted += 1
    assert accepted > 10


def test_a_large_malformed_batch_names_its_record():
    data = built([(0, None, b"v", [("name", b"x")])] * LARGE)
    at = data.rindex(b"name")
    with pytest.raises(KafkaError) as raised:
        read_batch(sealed(data[:at] + b"\xff" + data[at + 1 :]), records.DecodeBudget(1 << 30))
    assert (raised.value.code, raised.value.records) == (Code.INVALID_RECORD, [LARGE - 1])


def fetch_all(wire, topic, count):
    found = []
    while len(found) < count:
        found += records_in(wire.fetch(topic, len(found), max_bytes=200_000).records)
    return found


@pytest.mark.sampled(1)
def test_a_large_batch_comes_back_unchanged(each_broker):
    rows = random_records(random.Random(2), LARGE)
    each_broker.store.create_topic("t", timestamps="producer")
    wire = each_broker.wire()
    assert wire.produce("t", built(rows)).base_offset == 0
    assert [(e.timestamp, e.key, e.value, e.headers or None) for e in fetch_all(wire, "t", LARGE)] == rows


def test_a_large_batch_of_json_sets_and_deletes_rows(broker):
    topic = broker.store.create_topic("t", schema={"id": "int64", "name": "string"}, key="id")
    wire, rows = broker.wire(), [{"id": i, "name": f'"{i}"'} for i in range(LARGE)]
    assert wire.produce("t", batch([json.dumps(each).encode() for each in rows])).error_code == 0
    assert wire.produce("t", built([(0, b"%d" % i, None, None) for i in range(1, LARGE)])).error_code == 0
    found = fetch_all(wire, "t", 2 * LARGE - 1)
    assert [each.value and json.loads(each.value) for each in found] == [*rows, *[None] * (LARGE - 1)]
    assert topic.read(latest_by_key=True).read_all().to_pylist() == rows[:1]


@pytest.mark.parametrize(
    ("settings", "last", "code"),
    [
        ({"max_record_bytes": 1000}, (0, b"k", bytes(1000), None), Code.MESSAGE_TOO_LARGE),
        ({"max_record_bytes": 1000}, (0, None, b"", [("h", bytes(1000))]), Code.MESSAGE_TOO_LARGE),
        ({"timestamps": "producer"}, (1 << 50, None, b"{}", None), Code.INVALID_TIMESTAMP),
        ({"schema": {"a": "int64"}}, (0, None, b'{"a":1.5}', None), Code.INVALID_RECORD),
    ],
)
def test_one_bad_record_refuses_a_large_batch(broker, settings, last, code):
    topic = broker.store.create_topic("t", **settings)
    assert broker.wire().produce("t", built([*[(0, None, b"{}", None)] * LARGE, last])).error_code == code
    assert topic.offsets()[0].end == 0


@pytest.mark.slow
def test_importing_the_servers_does_not_import_pandas():
    importlib.import_module("pandas")  # checks that it is installed
    program = """
import importlib, pkgutil, sys
import jjq.server
for module in pkgutil.walk_packages(jjq.server.__path__, "jjq.server."):
    importlib.import_module(module.name)
print("jjq.server.kafka.record_arrays" in sys.modules, "pandas" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["True", "False"]


@pytest.mark.slow
def test_rounding_timestamps_does_not_import_pandas():
    """A live fetch does this on the event loop, where the import would delay every client."""
    program = """
import sys, pyarrow as pa
from jjq.columns.buffers import integer_array
from jjq.server.kafka.record_arrays import to_milliseconds
assert to_milliseconds(integer_array([0, 1999, -1], pa.timestamp("us"))[1:]).to_pylist() == [1, -1]
assert "pandas" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", program], check=True)
