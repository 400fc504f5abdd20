"""Encoding whole columns as JSON must give the bytes that encoding each row gives."""

import random
import struct
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.base.clock import EARLIEST_US, LATEST_US
from jjq.cli import json_lines
from jjq.cli.json_lines import encode_columns, encode_rows

CHARACTERS = [*map(chr, range(0xA2)), *'\\"u/é☃😀\u2028\u202e\u2066\ufeff', "\\n", "null"]
FLOATS = [0.0, -0.0, 1.0, 0.1, 1e-4, 1e-5, 9999999999.999998, 1e10, 1e15, 1e16, 1e22, 5e-324]


def text(rng):
    return "".join(rng.choices(CHARACTERS, k=rng.randrange(5)))


def instant(rng):
    microseconds = rng.choice([EARLIEST_US, LATEST_US, -1, rng.randint(EARLIEST_US, LATEST_US)])
    return microseconds - microseconds % rng.choice([1, 1000, 1_000_000])


def decimals(scale):
    def generate(rng):
        limit = 10 ** rng.choice([0, 1, 7, 38]) - 1
        return Decimal(f"{rng.randint(-limit, limit)}e-{scale}")

    return pa.decimal128(38, scale), generate


SCALARS = [
    (pa.null(), lambda _: None),
    (pa.bool_(), lambda rng: rng.random() < 0.5),
    (pa.int64(), lambda rng: rng.randrange(-(2**63), 2**63)),
    (pa.uint8(), lambda rng: rng.randrange(256)),
    (pa.float64(), lambda rng: struct.unpack("d", rng.randbytes(8))[0]),
    (pa.float64(), lambda rng: rng.choice(FLOATS)),
    (pa.float32(), lambda rng: float(rng.choice([*FLOATS, "nan", "inf", "-inf"]))),
    (pa.string(), text),
    (pa.string(), lambda _: ""),
    (pa.large_string(), text),
    (pa.dictionary(pa.int32(), pa.string()), text),
    (pa.binary(), lambda rng: text(rng).encode()),
    (pa.binary(), lambda rng: rng.choice([b"\xc3", b"\xa9", b"\x7f"])),
    (pa.binary(), lambda _: b"\xed\xa0\x80"),
    (pa.date32(), lambda rng: rng.randint(-719_162, 2_932_896)),
    (pa.date32(), lambda rng: rng.choice([0, 2**31 - 1])),
    (pa.timestamp("us"), instant),
    (pa.timestamp("us", "UTC"), instant),
    (pa.timestamp("us", "UTC"), lambda rng: rng.choice([0, 2**62])),
    (pa.timestamp("ms", "+02:00"), lambda rng: rng.randrange(2**40)),
    (pa.time64("us"), lambda rng: rng.randrange(86_400_000_000)),
    (pa.duration("us"), lambda rng: rng.randrange(-(2**63), 2**63)),
    *map(decimals, (0, 2, 6, 7, 38)),
]


def with_nulls(generate, share):
    return lambda rng: None if rng.random() < share else generate(rng)


def nest(shape, child_type, generate):
    if shape == "list":
        return pa.list_(child_type), lambda rng: [generate(rng) for _ in range(rng.randrange(3))]
    if shape == "map":
        map_type = pa.map_(pa.string(), child_type)
        return map_type, lambda rng: [(text(rng), generate(rng)) for _ in range(rng.randrange(3))]
    return pa.struct({'"\x7f': child_type, "b": child_type}), lambda rng: (generate(rng), generate(rng))


@pytest.mark.sampled(fast=5)
@pytest.mark.parametrize("seed", range(9))
def test_columns_and_rows_give_the_same_bytes(seed):
    rng = random.Random(seed)
    columns = {}
    for column_type, generate in SCALARS:
        for shape in rng.choices(["list", "map", "struct"], k=seed % 3):
            column_type, generate = nest(shape, column_type, with_nulls(generate, 0.2))
        generate = with_nulls(generate, rng.choice([0, 0.3]))
        columns[f"{len(columns)}:{text(rng)}"] = pa.array([generate(rng) for _ in range(70)], column_type)
    batch = pa.record_batch(columns)
    for rows in (batch, batch[11:40], batch[69:]):
        assert encode_columns(rows).split(b",") == encode_rows(rows).split(b",")


def test_floats_have_the_same_digits_even_halfway_between_two_texts():
    rng = random.Random(0)
    numbers = [rng.getrandbits(rng.randint(1, 53)) / 2 ** rng.randrange(40) for _ in range(10_000)]
    batch = pa.record_batch({"x": numbers})
    assert encode_columns(batch).split() == encode_rows(batch).split()


def test_large_batch_of_common_types_is_not_encoded_value_by_value(monkeypatch):
    monkeypatch.delattr(json_lines, "python_values")
    row = {"sum": Decimal(10**30), "price": Decimal("1.50"), "user": {"tags": ["a\n", None]}, "x": 1.0, "raw": b'"'}
    line = b'{"sum":%d,"price":"1.50","user":{"tags":["a\\n",null]},"x":1.0,"raw":"\\""}\n' % 10**30
    nulls = b'{"sum":null,"price":null,"user":null,"x":null,"raw":null}\n'
    assert json_lines.json_lines(pa.RecordBatch.from_pylist([row, {}] * 50), ["sum"]) == (line + nulls) * 50
