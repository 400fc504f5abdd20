"""Readers agree on the fields of structs, in old and new files, with null structs and a field that was added later."""

import contextlib
import itertools
import random
import struct
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

import jjq
from jjq.columns.casting import convert
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from pyspark_jjq import DefaultSource
from tests.support import readers as spark
from tests.support.cold import evict_everything
from tests.support.layouts import old_files
from tests.support.tables import small_snapshots

NARROW = pa.struct({"later": pa.int64(), "geo": pa.struct({"zip": pa.int64()})})
FILTERS = {
    "id >= 0": lambda n: True,
    "context.geo.zip IN (7, 8, 107, 208, 302)": lambda n: n in (7, 8, 107, 208, 302),
    "context.geo.zip IS NULL": lambda n: not (n % 3 and n % 5),
    "context.geo IS NOT NULL AND id < 150": lambda n: n % 3 and n % 5 and n < 150,
    "context IS NULL": lambda n: not n % 5,
    "context.later IS NULL": lambda n: n < 200 or not n % 5,
    "context.later > 290 OR id = 1": lambda n: (n > 290 and n % 5) or n == 1,
    "context.geo.zip = 150": lambda n: False,
}


def row(n):
    context = {"pad": random.Random(n).randbytes(4000), "geo": {"tags": [n], "zip": n} if n % 3 else None}
    return {"id": n, "context": context | ({"later": n} if n >= 200 else {}) if n % 5 else None}


ROWS = pa.Table.from_pylist([row(n) for n in range(310)])


@pytest.fixture(scope="module", params=["local", "evicted", "keyed"])
def stores(request, tmp_path_factory):
    directory = tmp_path_factory.mktemp("nested")
    with small_snapshots(), jjq.open(directory / "store", maintenance=False) as store:
        key = "id" if request.param == "keyed" else None
        topic = store.create_topic("t", schema={"id": int}, key=key, compression="zstd", segment_bytes=400_000)

        def commit(start):
            rows = pa.Table.from_pylist([row(n) for n in range(start, start + 100)])
            topic.push_table(rows, merge_schema=True, writer_id="test", batch_id=start)

        with old_files():
            commit(0)
        commit(100)
        commit(200)
        written = len([each for each in topic.segments() if each.rows])
        if request.param != "local":
            store.set_cold_store((directory / "cold").as_uri())
            evict_everything(store)
        assert len([each for each in topic.segments() if each.rows]) == written == 3
        topic.push_many([row(n) for n in range(300, 310)])
        broker = Broker(ServerSettings(store=store.location, flight_port=0, http_port=0))
        with contextlib.ExitStack() as stack:
            location = broker.start().flight
            stack.callback(broker.stop)
            stack.callback(spark.close_stores)
            yield {"embedded": store, "remote": stack.enter_context(jjq.connect(location))}


def matching(where):
    return ROWS.filter([bool(FILTERS[where](n)) for n in range(len(ROWS))])


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("way", ["embedded", pytest.param("remote", marks=pytest.mark.slow)])
def test_library_filters_by_nested_fields(stores, way):
    topic = stores[way].topic("t")
    for where, columns in itertools.product(FILTERS, (["id"], ["id", "context"])):
        found = topic.read(columns=columns, where=where, latest_by_key=bool(topic.key)).read_all()
        assert found.to_pylist() == matching(where).select(columns).to_pylist(), where


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("way", ["embedded", pytest.param("remote", marks=pytest.mark.slow), "feed"])
def test_spark_reads_some_fields_of_a_struct(stores, way):
    store = stores["embedded"]
    options = {"broker": stores["remote"].location} if way == "remote" else spark.location_option(store)
    options |= {"readChangeFeed": "true"} if way == "feed" else {"latestByKey": str(bool(store.topic("t").key))}
    for where, more in itertools.product(FILTERS, ({}, {"context": NARROW}, {"context": ROWS["context"].type})):
        schema = pa.schema({"id": pa.int64(), **more})
        declared = schema.append(pa.field("_change_type", pa.string())) if way == "feed" else schema
        reader = DefaultSource(options | {"topic": "t", "where": where}).reader(from_arrow_schema(declared))
        found, expected = spark.rows(reader, reader.partitions()), matching(where)
        for field in schema:
            values = convert(expected[field.name].combine_chunks(), field.type)
            assert [each[field.name] for each in found] == values.to_pylist(), where


def test_filter_reports_or_skips_a_damaged_batch_of_its_own_column(store):
    topic = store.create_topic("t", schema=ROWS.schema)
    for start in (0, 100):
        topic.push_table(ROWS.slice(start, 100), writer_id="test", batch_id=start)
    path = Path(topic.segments()[0].path)
    intact = path.read_bytes()
    path.write_bytes(intact.replace(struct.pack("<3q", 7, 8, 9), bytes(24)))
    with pytest.raises(jjq.DamagedSegment):
        topic.read(where="id IN (7, 107)").read_all()
    assert topic.read(where="id IN (7, 107)", on_data_loss="skip").read_all()["id"].to_pylist() == [107]
    path.write_bytes(intact)
