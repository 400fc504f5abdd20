"""A few rows convert without pyarrow exactly as they do with it. Values are compared as text, which shows their types."""

import random

import pyarrow as pa

from jjq.columns.headers import headers_array
from jjq.columns.json_encoding import columns_to_json, row_to_json
from jjq.columns.row_format import RowFormat
from jjq.columns.rows import rows_to_columns
from jjq.columns.schema import TIMESTAMP, physical_schema_of
from jjq.format.codec import encode
from jjq.format.row_codec import RowCodec
from jjq.format.row_template import row_template
from tests.support.generated_rows import random_headers, random_key, random_row, random_schema


def joined(message):
    return b"".join((message.head, *message.body))


def test_generated_rows_are_encoded_and_decoded_as_by_pyarrow():
    chance = random.Random(1)
    for _ in range(60):
        user, stamps = random_schema(chance), list(range(chance.choice([1, 2, 9])))
        rows = [random_row(chance, user) for _ in stamps]
        keys, headers = [random_key(chance) for _ in rows], [random_headers(chance) for _ in rows]
        own, codec, row_format = rows_to_columns(rows, user), RowCodec(physical_schema_of(user)), RowFormat(user, 1)
        system = pa.array(stamps, TIMESTAMP), pa.array(keys, pa.binary()), headers_array(headers)
        expected = pa.record_batch([*system, *own], schema=physical_schema_of(user))

        checked = [row_format.check(row)[0] for row in rows]
        message = joined(codec.encode([stamps, keys, headers, *zip(*checked, strict=True)]))
        found = pa.ipc.read_record_batch(pa.py_buffer(message), expected.schema)
        found.validate(full=True)
        assert repr(found.to_pylist()) == repr(expected.to_pylist())

        values = [stamps, keys, headers, *(column.to_pylist() for column in own)]
        for data in message, joined(encode(expected, 0, 0)):
            assert repr(list(map(list, codec.decode(data)))) == repr(values)
        if template := row_template(expected.schema):
            single = joined(template.encode(7, (headers[0], checked[0]), keys[0]).with_timestamp(stamps[0]))
            found = pa.ipc.read_record_batch(pa.py_buffer(single), expected.schema)
            found.validate(full=True)
            assert repr(found.to_pylist()) == repr(expected.to_pylist()[:1])
            assert repr(list(map(list, codec.decode(single)))) == repr([column[:1] for column in values])
        if len(rows) > 1:
            sliced = codec.decode(joined(encode(expected.slice(1), 0, 0)))
            assert repr(list(map(list, sliced))) == repr([column[1:] for column in values])
        texts = [row_to_json(row, codec.types) for row in expected.select(user.names).to_pylist()]
        assert texts == columns_to_json(user.names, own).to_pylist()
