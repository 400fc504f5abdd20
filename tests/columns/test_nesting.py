"""A value that contains itself, or is too deep, is refused. Each case has its own process, because it might crash."""

import subprocess
import sys
import tracemalloc
from dataclasses import dataclass
from typing import Any

import pandas as pd
import pyarrow as pa
import pytest

import jjq
from jjq import wire
from jjq.columns.schema import MAX_DEPTH

PUSH_ENDLESS_VALUES = """
import sys
from dataclasses import dataclass
from typing import Any

import numpy as np, pandas as pd, polars as pl, pyarrow as pa, jjq

@dataclass
class Event:
    v: dict[str, Any]

def boxed(value):
    array = np.empty(1, object)
    array[0] = value
    return array

mapping, items, array, view, deep = {}, [], boxed(None), {}, []
mapping.update(a=mapping, b=mapping)
items.append((items,))
array[0] = array
view["a"] = view.values()
for _ in range(100_000):
    deep = [deep]

def produce(value):
    with store.producer() as producer:
        producer.push("t", {"v": value})

push = {
    "push": lambda value: topic.push({"v": value}),
    "push_many": lambda value: topic.push_many([{"v": value}, Event(value)]),
    "producer": produce,
    "pandas": lambda value: topic.push_table(pd.DataFrame({"v": pd.Series(boxed(value), dtype=object)})),
    "polars": lambda value: topic.push_table(pl.DataFrame({"v": pl.Series([value], dtype=pl.Object)})),
}[sys.argv[2]]
with jjq.open(sys.argv[1]) as store:
    for schema in (Event, {"v": str}, {"other": int}):
        topic = store.create_topic("t", schema=schema)
        for value in (mapping, items, array, view, {"a": deep}):
            try:
                push(value)
            except jjq.SchemaMismatch:
                pass
        assert topic.count() == 0
        store.delete_topic("t")
"""


@dataclass
class Event:
    v: dict[str, Any]


@pytest.mark.sampled(2)
@pytest.mark.slow
@pytest.mark.parametrize("way", ["push", "push_many", "producer", "pandas", "polars"])
def test_endless_value_is_refused(tmp_path, way):
    command = [sys.executable, "-c", PUSH_ENDLESS_VALUES, str(tmp_path / "store"), way]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert result.returncode == 0, result.stderr[:2000]


def test_dict_that_contains_itself_is_not_encoded_until_the_stack_ends(tmp_path):
    value = {"text": "x" * 2000}
    value["self"] = value
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t", schema=Event)
        topic.push({"v": {}})
        tracemalloc.start()
        try:
            with pytest.raises(jjq.SchemaMismatch):
                topic.push({"v": value})
            _, peak_bytes = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
    assert peak_bytes < 5 << 20


def test_frame_takes_the_deepest_type_and_values_that_share_parts(tmp_path):
    value = 1
    for _ in range(MAX_DEPTH - 1):
        value = [value]
    shared = {"n": 1}
    frame = pd.DataFrame({"deep": [value], "twice": [{"a": shared, "b": {"c": shared}}]})
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t", schema={"id": pa.int64()})
        topic.push_table(frame, merge_schema=True)
        assert topic.read().read_all().select(["deep", "twice"]).to_pylist() == frame.to_dict("records")


@pytest.mark.parametrize("depth", [MAX_DEPTH + 1, 199, 2000])
@pytest.mark.parametrize("merge_schema", [False, True])
def test_arrow_column_that_is_too_deep_is_refused(tmp_path, depth, merge_schema):
    kind = pa.int64()
    for _ in range(depth):
        kind = pa.struct({"a": kind})
    with jjq.open(tmp_path) as store:
        topic = store.create_topic("t", schema={"v": str})
        with pytest.raises(jjq.SchemaMismatch):
            topic.push_table(pa.table({"deep": pa.nulls(1, kind)}), merge_schema=merge_schema)


@pytest.mark.slow
def test_very_deep_argument_is_an_invalid_one(tmp_path):
    deep = []
    for _ in range(1_000_000):
        deep = [deep]
    with jjq.open(tmp_path, maintenance=False) as store, pytest.raises(jjq.InvalidArgument):
        store.create_topic("t").push(b"a", partition=deep)


def test_request_that_contains_itself_is_refused_in_little_memory():
    request = {"text": "x" * 2000}
    request["self"] = request
    tracemalloc.start()
    try:
        with pytest.raises(jjq.InvalidArgument):
            wire.encode(request)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()
