"""Wherever a call takes a list, a frame, series or array of one column stands for its values."""

import tracemalloc
from datetime import UTC, datetime

import duckdb
import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest

import jjq

FRAMES = [
    pd.DataFrame,
    pl.DataFrame,
    pa.table,
    pa.record_batch,
    lambda columns: duckdb.connect().from_arrow(pa.table(columns)),
    lambda columns: np.array(list(columns.values())).T,
]
SERIES = [pd.Series, pd.Index, pl.Series, pa.array, lambda values: pa.chunked_array([values]), np.array]


def forms_of(values):
    """The column's name is a valid value too, so that it would go unnoticed in place of the values."""
    return [frame({"email": values}) for frame in FRAMES] + [series(values) for series in SERIES]


@pytest.fixture
def users(store):
    topic = store.create_topic("users", schema={"id": int, "email": str})
    topic.push_many([{"id": number, "email": email} for number, email in enumerate(["a", "b", "email"])])
    return topic


@pytest.mark.embedded
def test_reader_is_refused_because_its_second_use_would_be_empty(store, users):
    kept_ids = users.read(columns=["id"], where="id < 2")
    with pytest.raises(jjq.InvalidArgument, match=r"read_all\(\)"):
        store.delete_rows("users", "id NOT IN ?", params=[kept_ids])
    assert store.delete_rows("users", "id NOT IN ?", params=[kept_ids.read_all()]) == 1


@pytest.mark.embedded
def test_matrix_as_params_has_a_list_for_each_placeholder(store, users):
    assert users.count(where="id IN ? OR id IN ?", params=np.array([[0, 5], [2, 7]])) == 2
    assert users.count(where="id IN ?", params=np.array([[1]])) == 1
    with pytest.raises(jjq.InvalidArgument):
        users.count(where="id IN ?", params=[np.array(1)])


@pytest.mark.slow
def test_parameter_after_in_is_the_columns_values(store, users):
    for emails in forms_of(["a", "b"]):
        assert users.count(where="email IN ?", params=[emails]) == 2
    assert store.delete_rows("users", "email NOT IN ?", params=[pd.DataFrame({"email": ["a", "b"]})]) == 1
    assert store.topic("users").read().read_all()["email"].to_pylist() == ["a", "b"]


@pytest.mark.embedded
def test_wider_or_lazy_frame_is_refused(store, users):
    wide_frames = [frame({"email": ["a"], "other": ["b"]}) for frame in FRAMES]
    for emails in (*wide_frames, pd.DataFrame(), pl.LazyFrame({"email": ["a"]})):
        with pytest.raises(jjq.InvalidArgument):
            store.delete_rows("users", "email NOT IN ?", params=[emails])
    assert users.count() == 3


@pytest.mark.embedded
def test_missing_values_of_pandas_are_null(store, users):
    ids = pd.DataFrame({"id": pd.array([1, None], "Int64")})
    assert users.count(where="id IN ?", params=[ids]) == 1
    assert store.delete_rows("users", "id NOT IN ?", params=[ids]) == 0


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("column", ["id", "email"])
def test_nan_of_pandas_is_null_as_in_the_topic_that_it_was_read_from(store, users, column):
    orders = store.create_topic("orders", schema=users.schema)
    orders.push_many([{"id": 1, "email": "b"}, {}])
    frame = orders.to_pandas(columns=[column])
    for values in (frame, frame[column], pd.Index(frame[column]), frame[column].astype("category").array):
        assert users.count(where=f"{column} IN ?", params=[values]) == 1
        assert users.count(where=f"{column} NOT IN ?", params=[values]) == 0
        assert store.sql(f"SELECT count(*) FROM users WHERE {column} IN ?", [values]).fetchall() == [(1,)]


@pytest.mark.embedded
def test_nan_in_an_arrow_column_of_pandas_stays_a_number(store):
    topic = store.create_topic("t", schema={"x": float})
    topic.push({"x": float("nan")})
    numbers = pd.Series(pd.arrays.ArrowExtensionArray(pa.array([float("nan")])))
    assert topic.count(where="x IN ?", params=[numbers]) == 1


@pytest.mark.embedded
def test_list_that_is_too_long_is_refused_before_it_is_converted(users):
    numbers = np.arange(1000, 1_002_000)
    for values in [*(form({"id": numbers}) for form in FRAMES[:4]), *(form(numbers) for form in SERIES), range(10**12)]:
        tracemalloc.start()
        try:
            with pytest.raises(jjq.InvalidArgument):
                users.count(where="id IN ?", params=[values])
            assert tracemalloc.get_traced_memory()[1] < numbers.nbytes
        finally:
            tracemalloc.stop()


@pytest.mark.embedded
def test_nanoseconds_of_polars_are_not_dropped(store):
    topic = store.create_topic("t", schema={"at": pa.timestamp("us")})
    topic.push_table(pa.table({"at": pa.array([1], pa.timestamp("us"))}))
    assert topic.count(where="at IN ?", params=[pl.Series([1000]).cast(pl.Datetime("ns"))]) == 1
    with pytest.raises(jjq.InvalidArgument):
        topic.count(where="at IN ?", params=[pl.Series([1001]).cast(pl.Datetime("ns"))])


@pytest.mark.slow
@pytest.mark.embedded
def test_sql_and_filters_take_a_frame_as_params(store, users):
    for emails in forms_of(["a"])[: len(FRAMES) - 1]:
        assert store.sql("SELECT id FROM users WHERE email IN ?", [emails]).fetchall() == [(0,)]
    for params in forms_of(["a"]):
        assert store.sql("SELECT id FROM users WHERE email = ?", params).fetchall() == [(0,)]
    for params in [pd.DataFrame({"email": ["a"]}), pl.Series(["a"]), np.array(["a"])]:
        assert users.read(where="email = ?", params=params).read_all()["id"].to_pylist() == [0]


def test_keys_headers_and_timestamps_are_the_columns_values(store):
    topic = store.create_topic("t", timestamps="producer")
    for keys in forms_of(["a"]):
        topic.push_many([b"1"], keys=keys)
    assert set(topic.read().read_all()["_key"].to_pylist()) == {b"a"}
    now = datetime.now(UTC)
    topic.push_many([b"2"], keys=["b"], headers=pd.DataFrame({0: [{"h": b"v"}]}), timestamps=pd.DataFrame({0: [now]}))
    for keys in forms_of(["b"]):
        (row,) = topic.get_many(keys, metadata=["_timestamp", "_headers"]).to_pylist()
        assert row == {"value": b"2", "_timestamp": now, "_headers": [{"key": "h", "value": b"v"}]}
    topic.delete_many(pd.DataFrame({"b": ["a"]}))
    assert topic.table()["value"].to_pylist() == [b"2"]


def test_columns_and_partitions_are_the_columns_values(store):
    topic = store.create_topic("t", schema={"id": int, "email": str}, key="id", partitions=2)
    topic.push_many([{"id": number, "email": "a"} for number in range(8)])
    columns = pd.DataFrame({"email": ["id"]})
    metadata = pd.DataFrame({"_offset": ["_partition"]})
    partitions = pd.DataFrame([1])
    options = {"columns": columns, "metadata": metadata, "partitions": partitions}
    expected_rows = topic.table(columns=["id"], metadata=["_partition"], partitions=[1])
    assert topic.table(**options) == expected_rows
    assert topic.scan_polars(latest_by_key=True, **options).collect().to_dicts() == expected_rows.to_pylist()
    assert topic.change_feed(**options).read_all().select(["id", "_partition"]) == expected_rows
    assert topic.get(1, columns=columns) == {"id": 1}
    assert topic.get_many([1], columns=columns, metadata=metadata).column_names == ["id", "_partition"]
    assert topic.resolve("earliest", partitions=partitions) == {1: 0}
    assert list(next(store.follow("t", {1: (0, 0)}, columns))[0].value) == ["id", "_deleted"]
    assert list(store.offsets(pd.DataFrame({"other": ["t"]}))) == ["t"]


@pytest.mark.slow
def test_redacted_columns_are_the_columns_values(store, users):
    store.redact("users", "id = 0", columns=pd.DataFrame({"id": ["email"]}))
    assert users.head(1).to_pylist() == [{"id": 0, "email": None}]


def test_revived_offsets_are_the_columns_values(store, users):
    with store.channel("users", "c", create=True, dead_letter="dead") as channel:
        channel.reject_many(channel.receive(3, timeout=10))
        assert channel.revive(pd.DataFrame([2])) == 1
        assert channel.receive(3, timeout=10)[0].record.value["id"] == 2
