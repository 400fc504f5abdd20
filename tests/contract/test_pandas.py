"""No value is silently rounded or dropped between a topic and a pandas frame."""

import pandas as pd
import pyarrow as pa
import pytest

import jjq

LARGE = 2**53 + 1  # the smallest positive integer that a float cannot hold


@pytest.mark.parametrize(
    ("kind", "values"),
    [
        ("int64", [LARGE, None]),
        ("int64", [None, -LARGE, 1]),
        ("list<int64>", [[LARGE], None, [], [None]]),
        ("struct<a:int64>", [{"a": 2**63 - 1}, None, {"a": None}]),
        ("map<string,int64>", [[("a", LARGE), ("b", None)], None]),
        ("list<struct<a:int64>>", [[{"a": LARGE}, {"a": None}]]),
    ],
)
@pytest.mark.slow
def test_large_integers_beside_nulls_survive_a_round_trip(store, kind, values):
    source, copy = (store.create_topic(name, schema={"x": kind}) for name in ("source", "copy"))
    assert source.to_pandas().shape == (0, 1)
    for value in values:
        source.push({"x": value})
    copy.push_table(source.to_pandas())
    assert copy.read().read_all()["x"].to_pylist() == values


def test_columns_that_need_no_rounding_keep_their_numeric_dtypes(store):
    rows = pa.table(
        {
            "large": [LARGE, None],
            "small": [2**53, None],
            "full": [LARGE, 1],
            "empty": pa.nulls(2, pa.int64()),
            "at": pa.array([1, None], pa.timestamp("us", "UTC")),
            "text": ["a", None],
        }
    )
    topic = store.create_topic("t", schema=rows.schema)
    topic.push_table(rows)
    frame = topic.to_pandas()
    assert frame.pop("large").tolist() == [LARGE, None]
    pd.testing.assert_frame_equal(frame, rows.drop_columns("large").to_pandas())


@pytest.mark.parametrize("labels", [pd.date_range("2024-03-25", periods=2), pd.Index(["a", "b"])])
def test_unnamed_index_is_refused_unless_it_holds_row_numbers(store, labels):
    frame = pd.DataFrame({"x": [1, 2]}, index=labels)
    topic = store.create_topic("t", schema=frame.rename_axis("label"))
    topic.push_table(frame.rename_axis("label"))
    topic.push_table(frame.reset_index(drop=True).iloc[[1, 0]])
    topic.push_table(frame.set_axis(pd.Index([7, 3], dtype=object)))
    for push in (topic.push_table, lambda rows: store.overwrite_topic("t", rows)):
        with pytest.raises(jjq.SchemaMismatch):
            push(frame)
    assert topic.read().read_all()["label"].to_pylist() == [*labels, *[None] * 4]


def test_frame_of_keys_may_have_any_index(store):
    topic = store.create_topic("t", schema={"id": int}, key="id")
    topic.push_many([{"id": 1}, {"id": 2}])
    topic.delete_many(pd.DataFrame({"id": [1]}, index=["label"]))
    assert topic.table()["id"].to_pylist() == [2]
