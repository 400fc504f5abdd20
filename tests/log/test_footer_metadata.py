"""The footer metadata that jjq decodes itself agrees with pyarrow's."""

import struct

import pyarrow as pa
import pytest

from jjq.format import flatbuffers

TABLE = pa.table({"id": [1, 2], "name": ["a", None]})
CASES = [{}, {b"k": b""}, {b"k" * size: bytes(range(size)) for size in range(1, 10)}, {b"large": b"x" * 100_001}]


def write_footer(**options):
    sink = pa.BufferOutputStream()
    with pa.ipc.new_file(sink, TABLE.schema, **options) as writer:
        writer.write_table(TABLE)
    data = sink.getvalue().to_pybytes()
    start = len(data) - 10 - struct.unpack("<i", data[-10:-6])[0]
    return data[start:-10]


@pytest.mark.parametrize("metadata", CASES)
def test_footers_written_by_pyarrow_are_read(metadata):
    assert flatbuffers.footer_metadata(write_footer(metadata=metadata or None)) == metadata
