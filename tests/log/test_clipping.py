"""The message of a sliced batch has no bytes of the rows after it."""

import pyarrow as pa
import pytest

from jjq.format.clipping import clip_buffers


@pytest.mark.parametrize("start", [0, 2])
@pytest.mark.parametrize(
    "column",
    [
        pa.array(["a", None, "b", "NEXT"]),
        pa.array([1, None, 2, int.from_bytes(b"NEXT", "little")], pa.int32()),
        pa.array([["a"], None, ["b"], ["NEXT"]]),
        pa.array([{"x": b"a"}, None, {"x": b"b"}, {"x": b"NEXT"}]),
    ],
    ids=lambda column: str(column.type),
)
def test_padding_of_a_sliced_batch_has_no_bytes_of_later_rows(column, start):
    batch = pa.record_batch({"c": column, "flag": [True] * 4, "none": pa.nulls(4)})[start:3]
    assert b"NEXT" in batch.serialize().to_pybytes()
    message = clip_buffers(batch).serialize()
    assert b"NEXT" not in message.to_pybytes()
    assert pa.ipc.read_record_batch(message, batch.schema) == batch
