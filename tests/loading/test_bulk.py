"""Inference in bulk agrees with inference value by value, and oversized rows are refused before they are parsed."""

import json
import random
import tracemalloc
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.loading import inference
from jjq.loading.options import InputError
from jjq.loading.profiles import ColumnProfile
from jjq.loading.values import MAX_JSON_VALUES
from tests.support.loading import load

USUAL = '{"n": 1, "x": 0.125, "at": "2021-06-07", "tags": [], "o": {}, "none": null}\n'


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize(
    "unusual",
    [
        '{"n": 1.5}',
        '{"n": "1"}',
        '{"n": 12345678901234567890}',
        '{"x": 0.12345678901234567890}',
        '{"x": 9007199254740993}',
        '{"x": 1e-400}',
        '{"x": NaN}',
        '{"at": "2021-06-07 10:00"}',
        '{"at": "2021-06-07 10:00-11:00"}',
        '{"at": "30.06.2021"}',
        '{"tags": [true]}',
        '{"o": {"a": 1}}',
        '{"none": 1}',
        '{"new": 1}',
    ],
)
def test_late_json_value_decides_the_type(tmp_path, monkeypatch, unusual):
    text = USUAL * 700 + unusual + "\n" + USUAL * 60
    monkeypatch.setattr(inference, "_MIN_BULK_DOCUMENTS", 16)
    in_bulk = load(tmp_path / "in.jsonl", text)
    monkeypatch.setattr(inference, "_MIN_BULK_DOCUMENTS", 1000)
    singly = load(tmp_path / "in.jsonl")
    assert in_bulk.schema == singly.schema
    assert repr(in_bulk.slice(699, 2).to_pylist()) == repr(singly.slice(699, 2).to_pylist())


@pytest.mark.parametrize("name", ["in.csv", "in.jsonl"])
def test_doubles_are_not_examined_one_by_one(tmp_path, monkeypatch, name):
    rng, calls, measure = random.Random(1), [], ColumnProfile._measure
    monkeypatch.setattr(ColumnProfile, "_measure", lambda *given, **named: calls.append(measure(*given, **named)))
    values = [rng.gauss(0, 1) * 10 ** rng.randrange(-9, 9) for _ in range(5000)]
    lines = ["v", *map(repr, values)] if name == "in.csv" else [json.dumps({"v": each}) for each in values]
    assert load(tmp_path / name, "\n".join(lines))["v"].to_pylist() == values
    assert len(calls) < len(values) / 10


@pytest.mark.parametrize(
    ("last", "kind"),
    [
        ("0.10000000000000001", pa.float64()),
        ("1234567890123456", pa.float64()),
        ("723456789012345.61", pa.decimal128(38, 21)),
        ("9007199254740993", pa.decimal128(38, 21)),
        ("1.2345678901234567891e-05", pa.decimal128(38, 24)),
    ],
)
def test_one_long_csv_number_among_doubles_keeps_its_digits(tmp_path, last, kind):
    cells = ["0.30000000000000004", "1.25e-19", "2e+03", last]
    found = load(tmp_path / "in.csv", "\n".join(["v", *cells]))["v"]
    assert found.type == kind
    assert found.to_pylist() == list(map(float if kind == pa.float64() else Decimal, cells))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("name", "start", "item", "end"),
    [
        ("in.csv", "a", ",", "\n1\n"),
        ("in.csv", "a,b\n1,2\n3", ",", "\n"),
        ("in.csv", 'a,b\n1,2\n"3"', ",", "\n"),
        ("in.jsonl", '{"a": [', "0.5,", "1]}\n"),
    ],
)
def test_oversized_row_is_refused_before_it_is_split(tmp_path, name, start, item, end):
    content = (start + item * (MAX_JSON_VALUES + 2_000_000) + end).encode()
    tracemalloc.start()
    try:
        with pytest.raises(InputError):
            load(tmp_path / name, content, batch_bytes=1 << 25 if name == "in.jsonl" else 1 << 20)
        assert tracemalloc.get_traced_memory()[1] < 12 * len(content)
    finally:
        tracemalloc.stop()


@pytest.mark.slow
def test_commas_in_a_json_string_do_not_count_as_values(tmp_path):
    text = "," * (MAX_JSON_VALUES + 1)
    assert load(tmp_path / "in.jsonl", json.dumps({"a": text}))["a"].to_pylist() == [text]
