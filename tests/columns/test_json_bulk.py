"""Parsing with `pyarrow.json` gives the same values as row-by-row conversion, or declines."""

import random
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from jjq.columns.json_bulk import parse_objects
from tests.support.json_values import LEAVES, SHAPES, VALUES, one_by_one

DOUBTFUL = [r'"\udc00"', r'"\u0000"', "Infinity", "-Inf", "01", "1.", "0.30000000000000004", '"a\nb"', "[null]"]


def parsed(texts, schema):
    return parse_objects(pa.array([b"skipped", *texts], pa.binary())[1:], schema)


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("shape", ["plain", "list", "struct"])
def test_agrees_with_row_conversion(shape):
    wrap, form = SHAPES[shape]
    chance, converted = random.Random(1), 0
    for leaf in LEAVES:
        schema = pa.schema([("c", wrap(leaf))])
        rows = [f'{{"c":{form % each}}}'.encode() for each in VALUES + DOUBTFUL] + [b"{}", b'{"c":null}']
        valid = [row for row in rows if one_by_one([row], schema)]
        for texts in [[row] for row in rows] + [chance.choices(valid, k=3) for _ in range(40)]:
            if (found := parsed(texts, schema)) is not None:
                found[0].validate(full=True)
                assert found == one_by_one(texts, schema), (leaf, texts)
                converted += 1
    assert converted > 150


def test_ordinary_rows_are_parsed():
    schema = pa.schema({"at": pa.timestamp("us", "UTC"), "tags": pa.list_(pa.string()), "x": pa.float64()})
    texts = [b'{"at": "2024-01-01T01:00:00+01:00", "tags": ["a:b"], "x": 1}', b'{\n  "x": 2.5\n}']
    assert [each.to_pylist() for each in parsed(texts, schema)] == [
        [datetime(2024, 1, 1, tzinfo=UTC), None],
        [["a:b"], None],
        [1.0, 2.5],
    ]


@pytest.mark.parametrize(
    "texts",
    [
        [b'{"n":1,"n":2}'],
        [b'{"n":null,"n":2}'],
        [b'{"n":1}{"n":2}'],
        [b'{"n":1}{"l":[{}', b"{}]}"],
        [b'{"n":1}{"s":"}', b'{"}'],
        [b'{"s":"\xff"}'],
        [b'{"N":1}'],
        [b'{"none":1}'],
        [b'{"n":1}\x00}'],
        [b"{}", None],
        [b"{}", b""],
        [b"null"],
        [],
    ],
)
def test_unusual_texts_are_declined(texts):
    items = pa.list_(pa.struct([("x", pa.int8())]))
    assert parsed(texts, pa.schema({"n": pa.int64(), "s": pa.string(), "l": items, "none": pa.null()})) is None


def test_the_integer_minus_zero_is_left_to_the_row_parser():
    assert parse_objects(pa.array([b'{"x":1.5}', b'{"x":-0}']), pa.schema({"x": pa.float64()})) is None
