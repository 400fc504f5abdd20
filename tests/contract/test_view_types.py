"""String and binary views can be pushed at any depth."""

import polars as pl
import pyarrow as pa
import pytest

import jjq

TEXT = "longer than the twelve bytes of a view"


@pytest.mark.parametrize("options", [{}, {"writer_id": "w", "batch_id": 1}], ids=["append", "commit"])
def test_views_keep_their_values(store, options):
    frame = pl.DataFrame(
        {
            "text": ["a", TEXT, None, ""],
            "bytes": [b"a", b"\xff" * 20, None, b""],
            "list": [["a"], [TEXT, None], None, []],
            "struct": [{"a": ["a"]}, {"a": [TEXT]}, None, {"a": None}],
            "array": pl.Series([["a"], [TEXT], None, [None]], dtype=pl.Array(pl.String, 1)),
            "category": pl.Series(["a", TEXT, None, "a"], dtype=pl.Categorical),
            "categories": pl.Series([["a"], [TEXT, "a"], None, []], dtype=pl.List(pl.Categorical)),
        }
    )
    maps = pa.array([[("a", b"")], [(TEXT, b"b")], None, []], pa.map_(pa.string_view(), pa.binary_view()))
    codes = pa.DictionaryArray.from_arrays([0, 0, None, 0], pa.array([b"\xff"], pa.binary_view()))
    table = pa.table(frame).append_column("map", maps).append_column("codes", codes).slice(1)
    topic = store.create_topic("t", schema=table.schema, sync="none")
    topic.push_table(table.slice(0, 0))
    topic.push_table(table, key="text", **options)
    assert topic.read().read_all().to_pylist() == table.to_pylist()


def test_batch_limit_counts_values_and_not_buffers(store):
    topic = store.create_topic("t", max_batch_bytes=100_000, max_record_bytes=10_000, sync="none")
    frame = pl.DataFrame({"value": [f"{n:01000}" for n in range(1000)]})
    with pytest.raises(jjq.RecordTooLarge):
        topic.push_table(frame)
    assert len(topic.push_table(frame.slice(500, 10))) == 10


@pytest.mark.slow
def test_stage_takes_a_large_view_column(store):
    topic = store.create_topic("t")
    values = [b"%01000d" % n for n in range(5000)]
    with store.stage() as stage:
        stage.write(topic, pl.DataFrame({"value": values}))
        store.commit(stage.finish())
    assert topic.read().read_all()["value"].to_pylist() == values
