"""Large batches are encoded as JSON column by column, and must give the text that single rows get."""

import datetime as dt
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.columns.json_encoding import columns_to_json

TIMES = [0, 1, -1, 1_700_000_000_000_000, 1_700_000_000_120_000, -62135596800000000, 253402300799999999]
COLUMNS = {
    "integers": pa.array([0, -1, 2**63 - 1, -(2**63)]),
    "booleans": pa.array([True, False]),
    "floats": pa.array([1.0, -0.0, 1e16, 1e-7, 0.1]),
    "odd floats": pa.array([0.1, float("nan"), float("inf")], pa.float32()),
    "plain text": pa.array(["", "é ☃ \x7f", "null"]),
    **{f"text with {each!r}": pa.array(["a", f"b{each}"]) for each in '"\\\n\0\x1f'},
    "bytes": pa.array([b"text", b"\xff"]),
    "instants": pa.array(TIMES, pa.timestamp("us", "UTC")),
    "local times": pa.array(TIMES, pa.timestamp("us")),
    "far times": pa.array([0, 2**62], pa.timestamp("us", "UTC")),
    "dates": pa.array([dt.date(1, 1, 1), dt.date(2024, 2, 29), dt.date(9999, 12, 31)]),
    "decimals": pa.array([Decimal("1.10")]),
    "lists": pa.array([["a\n", None], []]),
    "maps": pa.array([[("k", 1)], [("k", 1), ("k", 2)]], pa.map_(pa.string(), pa.int8())),
    "nulls": pa.nulls(1, pa.string()),
}


@pytest.mark.parametrize("name", COLUMNS)
def test_columns_give_the_text_of_single_rows(name):
    few = pa.concat_arrays([COLUMNS[name], pa.nulls(1, COLUMNS[name].type)])
    many, names = pa.concat_arrays([few] * 101)[len(few) :], [name, '"second"']
    assert columns_to_json(names, [many, many]).to_pylist() == columns_to_json(names, [few, few]).to_pylist() * 100
