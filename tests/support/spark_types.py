"""Values of every type, and reads of them through Spark."""

import datetime as dt
from decimal import Decimal
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, Row, SparkSession

import jjq

VALUES = {
    pa.bool_(): [True, False],
    **{
        kind: [-(2 ** (kind.bit_width - 1)), 2 ** (kind.bit_width - 1) - 1, 1]
        for kind in (pa.int8(), pa.int16(), pa.int32(), pa.int64())
    },
    pa.uint32(): [0, 2**32 - 1],
    **{kind: [-0.0, 1.5, float("nan"), float("-inf")] for kind in (pa.float32(), pa.float64())},
    **{
        pa.decimal128(digits, 2): [Decimal(f"{sign}{'9' * (digits - 2)}.99") for sign in "+-"] + [Decimal("-0.01")]
        for digits in (5, 18, 19, 38)
    },
    pa.string(): ["", "é東京", "x" * 100],
    pa.binary(): [b"", b"\0\xff"],
    pa.date32(): [-700_000, 20_000],
    **{pa.timestamp("us", zone): [-1, 1_700_000_000_123_456] for zone in (None, "UTC")},
}
RECORD = pa.struct({f"f{number}": kind for number, kind in enumerate(VALUES)})
NESTED = [RECORD, pa.list_(RECORD), pa.list_(pa.list_(pa.int32())), pa.map_(pa.string(), pa.list_(pa.float64()))]
TYPES = pa.schema(
    [
        ("flag", pa.bool_()),
        ("tiny", pa.int8()),
        ("short", pa.int16()),
        ("int", pa.int32()),
        ("long", pa.int64()),
        ("float", pa.float32()),
        ("double", pa.float64()),
        ("price", pa.decimal128(10, 2)),
        ("text", pa.string()),
        ("raw", pa.binary()),
        ("day", pa.date32()),
        ("at", pa.timestamp("us", "UTC")),
        ("wall", pa.timestamp("us")),
        ("list", pa.list_(pa.int32())),
        ("struct", pa.struct([("x", pa.int64()), ("y", pa.string())])),
        ("map", pa.map_(pa.string(), pa.int64())),
    ]
)
FULL = {
    "flag": True,
    "tiny": -128,
    "short": 32767,
    "int": -(2**31),
    "long": 2**63 - 1,
    "float": 1.5,
    "double": -2.25,
    "price": Decimal("12345678.90"),
    "text": "żółw",
    "raw": b"\x00\xff",
    "day": dt.date(2013, 1, 1),
    "at": dt.datetime(2013, 1, 1, 10, 0, 0, 5, tzinfo=dt.UTC),
    "wall": dt.datetime.fromisoformat("2013-01-01T10:00:00.000005"),
    "list": [1, None, 3],
    "struct": {"x": 1, "y": None},
    "map": {"a": 1, "b": None},
}


def draw(kind, rng):
    if rng.random() < 0.2:
        return None
    if pa.types.is_struct(kind):
        return {each.name: draw(each.type, rng) for each in kind}
    if pa.types.is_map(kind):
        return [(str(number), draw(kind.item_type, rng)) for number in range(rng.randrange(3))]
    if pa.types.is_list(kind):
        return [draw(kind.value_type, rng) for _ in range(rng.randrange(3))]
    return rng.choice(VALUES[kind])


def read(spark: SparkSession, store: jjq.Store, topic: str = "t", **options: Any) -> DataFrame:
    return spark.read.format("jjq").options(subscribe=topic, **options).load(str(store.path))


def values(batches: list[list[Row]]) -> list[list[bytes]]:
    return [[bytes(row.value) for row in batch] for batch in batches]
