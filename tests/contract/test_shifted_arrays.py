"""Arrays whose offsets do not start at 0. pyarrow has written them correctly since version 21."""

import pyarrow as pa
import pytest


def shifted_columns():
    offsets = pa.array([2, 4, 6], pa.int32())
    lists = pa.ListArray.from_arrays(offsets, pa.array(range(8)))
    text = pa.Array.from_buffers(pa.string(), 2, [None, offsets.buffers()[1], pa.py_buffer(b"abcdefgh")])
    return {
        "list": lists,
        "large": pa.LargeListArray.from_arrays([2, 4, 6], pa.array(range(8))),
        "text": text,
        "category": pa.DictionaryArray.from_arrays([1, 0], text),
        "map": pa.MapArray.from_arrays(offsets, list("abcdefgh"), list(range(8))),
        "struct": pa.StructArray.from_arrays([lists, text], ["a", "b"]),
        "nested": pa.ListArray.from_arrays([0, 1, 2], lists),
    }


@pytest.mark.parametrize("rows", [1, 2])
def test_shifted_arrays_keep_their_values(store, rows):
    table = pa.table(shifted_columns()).slice(0, rows)
    topic = store.create_topic("t", schema=table.schema)
    topic.push_table(table)
    with store.stage() as stage:
        stage.write(topic, table)
        store.commit(stage.finish())
    assert topic.read().read_all().to_pylist() == table.to_pylist() * 2
