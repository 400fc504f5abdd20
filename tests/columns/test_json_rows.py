"""Batch conversion of JSON rows gives the same values as row-by-row conversion, or falls back to it."""

import json
import random
from datetime import UTC, datetime

import pyarrow as pa
import pytest

from jjq.columns.iso_times import cast_time, cast_times
from jjq.columns.json_encoding import columns_to_json
from jjq.columns.json_rows import JsonRow, columns_from_json, decode_json, parse_row, rows_from_json
from jjq.columns.row_format import RowFormat
from jjq.columns.rows import rows_to_columns
from jjq.errors import SchemaMismatch
from jjq.server.operations.json_rows import encode_json
from tests.support.json_values import LEAVES, SHAPES, VALUES, one_by_one


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("with_decimal", [False, True])
def test_batch_conversion_agrees_with_row_conversion(shape, with_decimal):
    wrap, form = SHAPES[shape]
    chance, converted = random.Random(1), 0
    for leaf in LEAVES:
        schema = pa.schema([("c", wrap(leaf)), *[("d", pa.decimal128(5, 1))] * with_decimal])
        rows = [f'{{"c":{form % each}}}'.encode() for each in VALUES] + [b"{}", b'{"c":null}']
        valid = [row for row in rows if one_by_one([row], schema)]
        for texts in [[row] for row in rows] + [chance.choices(valid, k=3) for _ in range(20)]:
            if (found := columns_from_json(texts, schema)) is not None:
                expected = one_by_one(texts, schema)
                assert expected is not None, (leaf, texts)
                found[0].validate(full=True)
                assert (found[0].type, repr(found[0].to_pylist())) == (expected[0].type, repr(expected[0].to_pylist()))
                as_rows = pa.Table.from_arrays(found, schema=schema).to_pylist()
                if shape == "map":
                    as_rows = [row if row["c"] is None else row | {"c": dict(row["c"])} for row in as_rows]
                assert list(map(json.loads, columns_to_json(schema.names, found).to_pylist())) == [
                    json.loads(encode_json(row)) for row in as_rows
                ]
                converted += 1
    assert converted > 300


@pytest.mark.parametrize("shape", SHAPES)
def test_a_few_rows_are_parsed_like_single_ones(shape):
    (wrap, form), parsed = SHAPES[shape], 0
    for leaf in LEAVES:
        row_format = RowFormat(pa.schema([("c", wrap(leaf))]), 1)
        for text in (f'{{"c":{form % value}}}'.encode() for value in VALUES):
            if (rows := rows_from_json([text], row_format.types)) is not None:
                assert repr(rows) == repr([parse_row(text, row_format.schema, 0)]), (leaf, text)
                parsed += 1
    assert parsed > 200


@pytest.mark.parametrize("kind", [pa.timestamp("us"), pa.timestamp("us", "UTC"), pa.date32()])
def test_one_time_is_parsed_like_a_column_of_them(kind):
    def outcome(parse, text):
        try:
            return parse(text, kind)
        except ValueError:
            return None

    for day in ("2024-02-29", "2023-02-29", "0000-01-01", "9999-12-31"):
        for clock in ("00:00:00", "24:00:00", "23:59:60", "23:59:59.1", "01:02:03.123456", "01:02:03.1234567"):
            for text in (f"{day}T{clock}{zone}" for zone in ("", "Z", "+00:00", "+01:00")):
                column = outcome(cast_times, pa.array([text]))
                assert outcome(cast_time, text) == (column and column[0].as_py()), text


def test_ordinary_rows_are_converted_at_once():
    schema = pa.schema({"at": pa.timestamp("us", "UTC"), "tags": pa.list_(pa.string()), "x": pa.float64()})
    texts = [b'{"at": "2024-01-01T01:00:00+01:00", "tags": ["a:b"], "x": 1}', b' {"x": 2.5}\n']
    assert [each.to_pylist() for each in columns_from_json(texts, schema)] == [
        [datetime(2024, 1, 1, tzinfo=UTC), None],
        [["a:b"], None],
        [1.0, 2.5],
    ]


@pytest.mark.parametrize(
    "bad",
    [b'{"n":1,"n":2}', rb'{"n":1,"n":2,"s":"\u003a"}', b'{"n":1} {"n":2}', b"", b"null", b"[1]", b'{"m":1}', b"\xff"],
)
def test_bad_row_is_identified(bad):
    with pytest.raises(SchemaMismatch) as raised:
        rows_to_columns([JsonRow(b'{"N":1}'), JsonRow(bad)], pa.schema({"n": pa.int64(), "s": pa.string()}))
    assert raised.value.details["record"] == 1
    assert columns_from_json([bad], pa.schema({"n": pa.int64(), "s": pa.string()})) is None


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be", "utf-32-le"])
def test_json_that_is_not_utf8_needs_a_byte_order_mark(encoding):
    assert decode_json('\ufeff{"a": "é"}'.encode(encoding)) == {"a": "é"}
    with pytest.raises(ValueError, match="invalid JSON"):
        decode_json('{"a": "e"}'.encode(encoding))
