"""Writes that follow the habits of Kafka's sink: an address as the path, and a column beside key and value."""

import logging
import os
import re
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq import InvalidArgument, StoreNotFound
from pyspark_jjq import DefaultSource, stores
from pyspark_jjq.options.parse import BrokerUrl, parse_sink
from tests.support.readers import close_stores
from tests.support.writers import micro_batch, run_task, sink

ROWS = pa.record_batch({"key": ["k"], "value": ["v"], "origin": ["JFK"]})
SCHEMA = from_arrow_schema(ROWS.schema)


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield tmp_path
    close_stores()


def save(source, rows=ROWS, *, overwrite=False):
    writer = source.writer(from_arrow_schema(rows.schema), overwrite)
    writer.commit([run_task(writer, [rows])])


@pytest.mark.parametrize(
    ("path", "url"),
    [
        ("127.0.0.1:4750", "jjq://127.0.0.1:4750"),
        ("localhost:9092", "jjq://localhost:4750"),
        ("[::1]:4751", "jjq://[::1]:4751"),
        ("127.0.0.1:9092, localhost:9093", "jjq://127.0.0.1:4750,localhost:4750"),
    ],
)
def test_an_address_does_not_become_a_directory(directory, path, url):
    source = DefaultSource({"path": path, "topic": "t"})
    for write in (
        lambda: source.writer(SCHEMA, False),
        lambda: source.writer(SCHEMA, True),
        lambda: source.streamWriter(SCHEMA, False),
        lambda: stores.open_store(os.path.abspath(path), create=True),  # as the catalog does
    ):
        with pytest.raises(InvalidArgument, match=re.escape(f'"{url}"')):
            write()
    with pytest.raises(StoreNotFound, match=re.escape(f'"{url}"')):
        source.schema()
    assert os.listdir() == []
    assert isinstance(parse_sink({"path": url, "topic": "t"}).path, BrokerUrl)


@pytest.mark.parametrize("path", ["2024-01-01T10:30", "runs/a:2024", "existing:4750"])
def test_other_paths_with_a_colon_are_directories(directory, path):
    (directory / "existing:4750").mkdir()
    save(DefaultSource({"path": path, "topic": "t"}))
    with jjq.open(directory / path, create=False) as store:
        assert store.topic("t").read().read_all().to_pylist() == ROWS.to_pylist()


@pytest.mark.parametrize(
    "write", [save, lambda source: save(source, overwrite=True), lambda source: micro_batch(source, [ROWS])]
)
def test_a_column_beside_key_and_value_warns_when_it_creates_the_topic(store, caplog, write):
    with caplog.at_level(logging.WARNING, "jjq.spark"):
        write(sink(store))
        save(sink(store))
    assert [record.args for record in caplog.records] == [("t", "origin")]
    assert store.topic("t").schema.names == ROWS.schema.names


@pytest.mark.parametrize(
    ("rows", "options", "key"),
    [
        (ROWS.drop_columns("origin"), {}, b"k"),
        (ROWS, {"keyColumn": "key"}, b"k"),
        (ROWS.drop_columns("key"), {}, None),
        (ROWS.set_column(1, "value", pa.array([1.5])), {}, None),
    ],
)
def test_the_warnings_remedies_and_ordinary_tables_give_no_warning(store, caplog, rows, options, key):
    with caplog.at_level(logging.WARNING, "jjq.spark"):
        save(sink(store, **options), rows)
    assert caplog.records == []
    assert store.topic("t").read(metadata=["_key"]).read_all()["_key"].to_pylist() == [key]


def test_threads_that_open_a_store_together_share_it(directory):
    jjq.open("store").close()
    with ThreadPoolExecutor(4) as pool:
        [store] = set(pool.map(stores.open_store, ["store"] * 4))
    assert store.topics() == []
