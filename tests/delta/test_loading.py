"""A Delta table loads in the order in which it was written, and with the values that Spark reads."""

import json
import random
from datetime import UTC, date, datetime

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable, write_deltalake
from deltalake.transaction import AddAction

from jjq.loading.columnar import columnar_tables
from jjq.loading.delta import DeltaInput
from jjq.loading.delta_folder import LocalFolder
from jjq.loading.delta_order import RepeatedKeys
from jjq.loading.options import InputError, ReadOptions
from jjq.loading.sources import InputSource, find_inputs
from tests.support.delta import copied, opened, unordered
from tests.support.generated_rows import random_row, random_schema
from tests.support.loading import load

LEGACY = {"org.apache.spark.version": "3.5.0", "org.apache.spark.legacyDateTime": ""}


def table_of(lake, schema, rows, **options):
    """Creates a table whose only file has `rows`, whatever their columns."""
    table = DeltaTable.create(lake, schema)
    pq.write_table(rows, lake / "a.parquet", **options)
    file = AddAction(
        "a.parquet", (lake / "a.parquet").stat().st_size, {}, 0, True, json.dumps({"numRecords": len(rows)})
    )
    table.create_write_transaction([file], "append", schema)
    return lake


def read_columns(path):
    """Does what `jjq push --create` does before it creates the topic."""
    (origin,) = find_inputs([path], None, print)
    next(columnar_tables(InputSource(origin, ReadOptions(), print), ()))


def warns_of_order(lake, key):
    table = DeltaInput(LocalFolder(lake))
    repeats = RepeatedKeys(table.order)
    for rows in filter(len, table.tables((), 1 << 20, print)):
        repeats.add(rows.select([key]), table.current_file)
    return repeats.warning() is not None


@pytest.mark.slow
def test_rows_load_in_commit_order_and_a_rewrite_warns_only_of_uncertain_keys(lake):
    for number in range(3):
        write_deltalake(lake, pa.table({"id": [1, 10 + number], "n": [2 * number, 2 * number + 1]}), mode="append")
    opened(lake).delete("id = 10")
    assert load(lake)["n"].to_pylist() == [0, 2, 3, 4, 5]
    assert not warns_of_order(lake, "id")
    opened(lake).optimize.compact()
    assert warns_of_order(lake, "id")
    assert not warns_of_order(lake, "n")
    write_deltalake(lake, pa.table({"id": [1], "n": [6]}), mode="append")
    assert not warns_of_order(lake, "id")
    opened(lake).create_checkpoint()
    for path in sorted(lake.glob("_delta_log/*.json"))[:-1]:
        path.unlink()
    assert load(lake)["n"].to_pylist()[-1] == 6


def test_key_in_two_partitions_of_one_commit_has_no_order(lake):
    write_deltalake(lake, pa.table({"id": [1, 1, 2], "city": ["a", "b", "b"]}), partition_by="city")
    assert warns_of_order(lake, "id")
    assert not warns_of_order(lake, "city")
    assert sorted(load(lake, drop=("ID",))["city"].to_pylist()) == ["a", "b", "b"]


def test_fields_match_in_any_case_and_missing_ones_are_null_at_every_depth(lake):
    stored = pa.map_(pa.string(), pa.large_list(pa.struct({"gone": pa.bool_(), "PRICE": pa.int32()})))
    wanted = pa.map_(pa.string(), pa.list_(pa.struct({"tax": pa.int64(), "price": pa.int64()})))
    rows = pa.table({"userId": [5, 6], "Items": pa.array([None, {"tea": [{"PRICE": 20}, None]}], stored)})
    table_of(lake, pa.schema({"userid": pa.int64(), "items": wanted, "new": pa.string()}), rows)
    assert load(lake, batch_bytes=1).to_pylist() == [
        {"userid": 5, "items": None, "new": None},
        {"userid": 6, "items": [("tea", [{"tax": None, "price": 20}, None])], "new": None},
    ]


@pytest.mark.parametrize("stored", [{"id": ["1"]}, {"id": [1 << 40]}, {"ID": [1], "Id": [2]}])
def test_file_that_does_not_fit_is_refused_before_any_row(lake, stored):
    table_of(lake, pa.schema({"id": pa.int32(), "n": pa.int64()}), pa.table(stored | {"n": [7]}))
    with pytest.raises(InputError):
        read_columns(lake)
    assert load(lake, drop=("id",)).to_pylist() == [{"n": 7}]


@pytest.mark.sampled(4, fast=1)
@pytest.mark.parametrize("seed", range(10))
def test_random_columns_load_as_deltalake_reads_them(store, lake, seed):
    chance = random.Random(seed)
    schema = random_schema(chance, 10)
    store.create_topic("t", schema=schema).push_many([random_row(chance, schema) for _ in range(30)])
    store.export_delta("t", lake)
    loaded = load(lake, batch_bytes=2000)
    assert unordered(loaded) == unordered(copied(lake).select(schema.names).cast(loaded.schema))


def test_legacy_dates_keep_their_written_day(lake):
    written = {
        date(1000, 1, 6): date(1000, 1, 1),
        date(1500, 3, 9): date(1500, 2, 28),
        date(1500, 3, 11): date(1500, 3, 1),
        date(1582, 10, 14): date(1582, 10, 4),
        date(1582, 10, 15): date(1582, 10, 15),
        None: None,
    }
    rows = pa.table({"days": [list(written)]}, metadata=LEGACY)
    table_of(lake, rows.schema, rows)
    for path in (lake, lake / "a.parquet"):
        assert load(path)["days"].to_pylist() == [list(written.values())]


@pytest.mark.parametrize(("version", "is_int96", "day"), [("2.4.8", False, 1), ("3.0.1", True, 1), ("3.0.1", False, 6)])
def test_calendar_of_a_time_depends_on_the_version_of_spark(lake, capsys, version, is_int96, day):
    rows = pa.table({"at": [datetime(1000, 1, 6, 23, tzinfo=UTC)]}, metadata={"org.apache.spark.version": version})
    table_of(lake, rows.schema, rows, use_deprecated_int96_timestamps=is_int96)
    if pq.read_table(lake / "a.parquet", coerce_int96_timestamp_unit="us")["at"][0].as_py().year != 1000:
        pytest.skip("this pyarrow cannot write such an old time as INT96")
    assert load(lake)["at"].to_pylist() == [datetime(1000, 1, day, 23, tzinfo=UTC)]
    assert ("UTC" in capsys.readouterr().out) == (day == 1)


def test_old_legacy_time_of_another_zone_is_refused_before_any_row(lake):
    times = {"old": [datetime(1880, 1, 1, tzinfo=UTC)], "new": [datetime(1980, 1, 1, tzinfo=UTC)]}
    rows = pa.table(times, metadata=LEGACY | {"org.apache.spark.timeZone": "Europe/Oslo"})
    table_of(lake, rows.schema, rows)
    for path in (lake, lake / "a.parquet"):
        with pytest.raises(InputError):
            read_columns(path)
        assert load(path, drop=("old",))["new"].to_pylist() == times["new"]
