"""A topic as a table in pyarrow, Polars and DuckDB."""

import duckdb
import polars as pl
import pyarrow as pa
import pytest

import jjq

ROWS = pa.table({"id": [1, 2, 3], "city": ["Oslo", None, "Lima"], "size": pa.array([10, 20, 30], pa.int32())})


@pytest.fixture
def cities(store):
    topic = store.create_topic("cities", schema=ROWS.schema, sync="none")
    topic.push_table(ROWS)
    return topic


@pytest.fixture
def reads(monkeypatch):
    """The columns and the number of rows taken, for each read that was consumed."""
    found, read = [], jjq.Topic._read

    def counting(*args, **options):
        reader = read(*args, **options)

        def batches():
            found.append([reader.schema.names, 0])
            for batch in reader:
                found[-1][1] += batch.num_rows
                yield batch

        return pa.RecordBatchReader.from_batches(reader.schema, batches())

    monkeypatch.setattr(jjq.Topic, "_read", counting)
    return found


@pytest.mark.slow
def test_libraries_read_a_topic_repeatedly_and_see_new_rows(cities):
    expected = ROWS.to_pylist()
    with duckdb.connect() as database:
        for _ in range(2):
            assert pa.table(cities).to_pylist() == expected
            assert pl.DataFrame(cities).to_dicts() == expected
            assert database.sql("from cities").fetchall() == [tuple(row.values()) for row in expected]
            assert database.sql("select count(*) from cities a, cities b").fetchall() == [(len(expected) ** 2,)]
            assert database.sql("select size from cities where city = 'Lima'").fetchall() == [(30,)]
            expected.append({"id": 4, "city": "Bern", "size": 40})
            cities.push(expected[-1])


def test_empty_topics_and_plain_values_are_tables(store, topic):
    assert pa.table(topic) == topic.read().read_all()
    assert topic.scan_polars().select("value", "_offset").collect().rows()[-1] == (b"d", 3)
    empty = store.create_topic("empty", schema=ROWS.schema)
    assert pa.table(empty) == ROWS.schema.empty_table()
    assert empty.scan_polars().collect().shape == pl.DataFrame(empty).shape == (0, 3)


def test_push_table_copies_a_topic(store, cities):
    store.create_topic("copy", schema=cities.schema).push_table(cities)
    cities.push_table(cities)
    assert pa.table(store.topic("copy")) == ROWS
    assert pa.table(cities) == pa.concat_tables([ROWS, ROWS])


def test_lazy_queries_match_eager_ones(cities):
    options = {"metadata": ["_offset"], "start": 1}
    lazy, eager = cities.scan_polars(**options), pl.DataFrame(cities.read(**options)).lazy()
    for query in (
        lambda rows: rows,
        lambda rows: rows.select("_offset", "size", "id"),
        lambda rows: rows.select("_offset"),
        lambda rows: rows.select(pl.len()),
        lambda rows: rows.filter(pl.col("size") > 20).select("city"),
        lambda rows: rows.filter(pl.col("size") > 20).head(1),
        lambda rows: rows.head(1).filter(pl.col("size") > 20),
        lambda rows: rows.head(0),
        lambda rows: rows.slice(1, 1),
        lambda rows: rows.tail(1),
    ):
        assert query(lazy).collect().to_dicts() == query(eager).collect().to_dicts()


def test_scan_pushes_down_columns_and_limits(store, reads):
    topic = store.create_topic("wide", schema=ROWS.schema, partitions=4, sync="none")
    table = ROWS.set_column(1, "city", [["Oslo", None, "x" * 600_000]])  # so that a read has several batches
    for partition in range(4):
        topic.push_table(table, partition=partition)
    query = topic.scan_polars().select("city").head(2)
    assert reads == []
    assert query.collect().rows() == [("Oslo",), (None,)]
    ((columns, rows),) = reads
    assert columns == ["city"]
    assert rows < 12


def test_scan_sees_new_rows_and_keeps_its_columns(store, cities):
    lazy = cities.scan_polars()
    store.alter_topic("cities", add_columns={"country": str}).push({"id": 4, "country": "CH"})
    assert lazy.collect().rows()[-1] == (4, None, None)
    assert cities.scan_polars().collect().rows()[-1] == (4, None, None, "CH")


def test_stream_includes_columns_added_through_another_handle(store, cities):
    store.alter_topic("cities", add_columns={"country": str}).push({"id": 4, "country": "CH"})
    assert pa.table(cities)["country"].to_pylist() == [None, None, None, "CH"]


def test_scan_refuses_a_column_that_was_widened(cities):
    lazy = cities.scan_polars()
    cities.push_table(pa.table({"size": [1 << 40]}), merge_schema=True)
    with pytest.raises((jjq.SchemaMismatch, pl.exceptions.ComputeError), match="'size'"):  # older Polars wraps it
        lazy.collect()
    assert cities.scan_polars().select(pl.max("size")).collect().item() == 1 << 40


def test_scan_of_a_keyed_topic(store):
    topic = store.create_topic("keyed", schema=ROWS.schema, key="id", sync="none")
    topic.push_table(ROWS)
    topic.delete(2)
    changes = topic.scan_polars(latest_by_key=False)
    assert changes.select("id").collect()["id"].to_list() == [1, 2, 3, 2]
    assert changes.select("_deleted").collect()["_deleted"].to_list() == [False, False, False, True]
    assert topic.scan_polars().select("size").collect()["size"].to_list() == [10, 30]


def test_scan_keeps_the_arguments_that_it_was_given(store):
    topic = store.create_topic("two", schema=ROWS.schema, partitions=2, sync="none")
    topic.push_table(ROWS, partition=0)
    start, end, partitions = {0: 1}, {0: 2}, [0]
    lazy = topic.scan_polars(start, end, partitions=partitions)
    start[0], end[0], partitions[0] = 0, 3, 1
    assert lazy.collect()["id"].to_list() == [2]
    lazy = topic.scan_polars(partitions=iter([0]), columns=iter(["id"]))
    assert lazy.collect().rows() == lazy.collect().rows() == [(1,), (2,), (3,)]


def test_scan_checks_its_arguments_at_once(cities):
    with pytest.raises(jjq.InvalidArgument):
        cities.scan_polars(columns=["town"])


def test_numbers_are_aligned_in_memory(store):
    topic = store.create_topic("numbers", schema={"id": int}, key="id", sync="none")
    topic.push_table(pa.table({"id": range(1000)}))
    for count in (1, 9, 100, 400, 900):
        for rows in (topic.table(where=f"id < {count}"), topic.read(end=count).read_all()):
            assert {each.buffers()[1].address % 8 for each in rows["id"].chunks} == {0}
