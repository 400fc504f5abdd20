"""JSON values and column types to combine, and their conversion one row at a time."""

import pyarrow as pa

from jjq.columns.json_rows import parse_row
from jjq.columns.rows import rows_to_columns
from jjq.errors import SchemaMismatch

LEAVES = [
    *(pa.bool_(), pa.int8(), pa.int64(), pa.float32(), pa.float64(), pa.string(), pa.binary(), pa.date32()),
    *(pa.timestamp("us", "UTC"), pa.timestamp("us"), pa.time64("us"), pa.duration("us"), pa.decimal128(30, 2)),
]
VALUES = [
    *[
        "null",
        "true",
        "0",
        "-0",
        "-0.0",
        "1",
        "1.0",
        "1.5",
        "0.1",
        "1e2",
        "127",
        "128",
        "16777217",
        "9007199254740993",
        "9007199254740993.0",
        "1e39",
        "1e300",
    ],
    *[
        "1e999",
        "1e-999",
        "9223372036854775808",
        "1.00000000000000000001",
        "12345678901234567890.99",
        "1700000000000000",
        "NaN",
    ],
    *[
        r'""',
        r'"a:b"',
        r'"\u003a"',
        r'"\ud800"',
        r'"é"',
        r'"1.25"',
        r'"nan"',
        r'"2024-02-29"',
        r'"2023-02-29"',
        r'"0000-01-01"',
        r'"09:30:00.25"',
    ],
    *[
        '"2024-01-01T00:00:00Z"',
        '"2024-01-01T00:00:00"',
        '"2024-01-01T00:00:00.1234567Z"',
        '"9999-12-31T23:59:59-01:00"',
    ],
    *["[]", "{}", "[1.0]", '{"base64":"/w=="}', '{"x":1,"x":2}'],
]
SHAPES = {
    "plain": (lambda kind: kind, "%s"),
    "list": (pa.list_, "[%s,null]"),
    "struct": (lambda kind: pa.struct([("x", kind), ("y", pa.int8())]), '{"x":%s}'),
    "map": (lambda kind: pa.map_(pa.string(), kind), '{"k":%s}'),
}


def one_by_one(texts, schema):
    try:
        return rows_to_columns([parse_row(text, schema, i) for i, text in enumerate(texts)], schema)
    except SchemaMismatch:
        return None
