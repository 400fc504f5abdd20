"""Runs a decoder on Python values."""

import json
from typing import NamedTuple

import pyarrow as pa

from jjq.decoding.decoder import Decoder
from jjq.pipe_settings import Decoding


class Result(NamedTuple):
    types: dict
    rows: list
    rejected: dict


def encoded(value):
    return value if value is None or isinstance(value, bytes) else json.dumps(value).encode()


def decode(values, schema=(), key=(), keys=None, decoder=None, rescue=False, **settings):
    values = pa.array(map(encoded, values), pa.binary())
    keys = pa.array(keys or [None] * len(values), pa.binary())
    found = (decoder or Decoder(Decoding(**settings), rescue=rescue)).decode(values, pa.schema(schema), key, keys)
    table = pa.Table.from_arrays(found.columns, schema=found.schema)
    table.validate(full=True)
    assert not set(found.indices.to_pylist()) & set(found.rejected)
    assert key or len(found.indices) + len(found.rejected) == len(values)
    return Result(dict(zip(found.schema.names, found.schema.types, strict=True)), table.to_pylist(), found.rejected)
