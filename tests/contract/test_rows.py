"""Single pushes, producers and batches apply the same rules to rows and store the same values."""

import random
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import numpy as np
import pandas as pd
import pytest

import jjq

NAIVE = datetime(2024, 2, 29, 1, 2, 3, 4, tzinfo=UTC).replace(tzinfo=None)
AWARE = NAIVE.replace(tzinfo=timezone(timedelta(hours=5, minutes=30)))
# By type: values that are accepted, and values that are rejected.
FLAT: dict[str, tuple[list[Any], list[Any]]] = {
    "bool": ([True, False, np.True_], [1, "true"]),
    "int8": ([-128, 127, 4.0], [128, -129, True, 0.5]),
    "int16": ([-(2**15), np.int64(7)], [2**15]),
    "int32": ([2**31 - 1, Decimal(3)], [2**31, Decimal("1e999999999")]),
    "int64": ([-(2**63), 2**63 - 1], [2**63, "1"]),
    "float": ([0.1, 3, float("inf"), 3.3e38], [1e39, 2**24 + 1, True]),
    "double": ([0.1, -(2**53), np.float32(0.5), Decimal("0.3")], [Decimal(2**53 + 1), 2**53 + 1, False, np.True_]),
    "string": (["", "12345678", "Köln ☃", b"text", UUID(int=65)], ["\ud800", b"\xff", 1]),
    "binary": ([b"", bytes(9), bytearray(b"a"), "é", UUID(int=1)], [1]),
    "date": ([date.min, date.max, 3], [NAIVE, "2024-01-01"]),
    "time": ([time.min, time.max], [time(1, tzinfo=UTC), 5]),
    "timestamp": ([AWARE, pd.Timestamp(AWARE)], [NAIVE, pd.NaT]),
    "timestamp_ntz": ([NAIVE, NAIVE.min], [AWARE]),
    "duration": ([timedelta(microseconds=-1), 5], [timedelta.max]),
    "decimal(4,2)": (
        [Decimal("-99.99"), Decimal("1.500"), 0, np.int8(3)],
        [100, Decimal("0.001"), Decimal("NaN"), 0.1],
    ),
    "decimal(38,1)": ([Decimal("9" * 37 + ".9")], [10**37, 2**128 + 1, Decimal("1e200"), Decimal("1e-200")]),
}
NESTED: dict[str, tuple[list[Any], list[Any]]] = {
    "list<date>": ([[], [date.max, None], (date.min,)], [[NAIVE], "ab"]),
    "map<string,list<int8>>": ([{}, {"a": [1], "b": None}, [("a", [2])]], [{None: []}, {"a": [300]}]),
    "struct<a:timestamp,b:string>": ([{}, {"b": "x", "a": AWARE}, {"B": "y"}, (AWARE, "z")], [{"c": 1}, 5]),
    "list<struct<a:int8>>": ([[{"a": 1}, None], [{"A": 2}]], [[{"a": 0.5}]]),
}


@pytest.mark.slow
@pytest.mark.parametrize("cases", [FLAT, NESTED], ids=["flat", "nested"])
def test_every_way_to_push_stores_the_same_records(store: jjq.Store, cases: dict[str, Any]) -> None:
    topic = store.create_topic("t", schema={kind: kind for kind in cases}, sync="none")
    choice = random.Random(1).choice
    rows = [{kind: choice([None, *good]) for kind, (good, _) in cases.items()} for _ in range(60)]
    rows += [{}, {name.upper(): value for name, value in rows[0].items()}]
    keys = [choice([None, b"", b"k", bytes(17)]) for _ in rows]
    headers = [choice([None, {}, {"a": "1"}, [("é", None), ("", b""), ("é", bytes(11))]]) for _ in rows]
    topic.push_many(rows, keys=keys, headers=headers)
    for row, key, pairs in zip(rows, keys, headers, strict=True):
        topic.push(row, key=key, headers=pairs)
    with store.producer(linger_ms=60_000) as producer:
        for row, key, pairs in zip(rows, keys, headers, strict=True):
            producer.push("t", row, key=key, headers=pairs)
        for row in [{kind: value} for kind, (_, bad) in cases.items() for value in bad] + [{"other": 1}, None, b"x"]:
            for push in (topic.push, lambda row: topic.push_many([{}, row]), lambda row: producer.push("t", row)):
                with pytest.raises(jjq.SchemaMismatch):
                    push(row)
    table = topic.read(metadata=["_key", "_headers"]).read_all()
    table.validate(full=True)
    assert table.to_pylist() == table[: len(rows)].to_pylist() * 3
    with store.create_subscriber("t", "s", start="earliest") as subscriber:
        assert subscriber.poll(timeout=10)[0].value == table.select(list(cases)).to_pylist()[0]
    store.alter_topic("t", compression="zstd")  # closes the active file
    assert store.verify().ok
    store.maintain()
    assert topic.read(metadata=["_key", "_headers"]).read_all().equals(table)


def test_a_row_can_be_reused_after_a_producer_push(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"n": int, "seen": list[int]}, sync="none")
    row: dict[str, Any] = {"seen": []}
    with store.producer(linger_ms=60_000) as producer:
        for row["n"] in range(3):
            producer.push("t", row)
            row["seen"].append(row["n"])
        store.alter_topic("t", partitions=2)
    assert topic.read().read_all().sort_by("n").to_pydict() == {"n": [0, 1, 2], "seen": [[], [0], [0, 1]]}


def test_an_oversized_row_fails_alone(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"s": str}, max_record_bytes=1024, sync="none")
    with store.producer(linger_ms=60_000) as producer:
        producer.push("t", {"s": "x" * 1024})
        for text, key in (("é" * 513, None), ("x" * 1000, bytes(25))):
            with pytest.raises(jjq.RecordTooLarge):
                producer.push("t", {"s": text}, key=key)
        producer.push("t", {"s": "y"})
    assert topic.read().read_all()["s"].to_pylist() == ["x" * 1024, "y"]


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        ("double", np.uint64(2**64 - 1)),
        ("int64", np.array(1.5)),
        ("list<string>", np.str_("ab")),
        ("map<string,int64>", [{"key": "a", "value": 1.5}]),
    ],
)
def test_values_that_pyarrow_would_change_are_rejected(store: jjq.Store, kind: str, value: Any) -> None:
    topic = store.create_topic("t", schema={"a": kind}, sync="none")
    with pytest.raises(jjq.SchemaMismatch):
        topic.push({"a": value})
    with pytest.raises(jjq.SchemaMismatch):
        topic.push_many([{"a": value}])


def test_series_keep_their_order_and_arrays_their_mask(store: jjq.Store) -> None:
    topic = store.create_topic("t", schema={"a": list[int], "b": list[int]}, sync="none")
    row = {"a": pd.Series([3, 1, 2]).sort_values(), "b": np.ma.array([1, 2], mask=[False, True])}
    topic.push(row)
    topic.push_many([row])
    assert topic.read().read_all().to_pylist() == [{"a": [1, 2, 3], "b": [1, None]}] * 2
