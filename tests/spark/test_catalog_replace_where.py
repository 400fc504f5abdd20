"""The option replaceWhere selects the same rows as REPLACE WHERE, in a session whose zone has daylight saving time."""

from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException
from pyspark.sql import functions

from pyspark_jjq import register, register_catalog
from tests.support.adapter import ADAPTER_SETTING
from tests.support.spark_catalog import store

__all__ = ["store"]

TIMES = [
    "2017-01-09 22:30",
    "2017-01-09 23:30",  # 10 January in Berlin
    "2017-01-10 22:30",
    "2017-01-10 23:30",  # 11 January
    "2017-03-26 00:45",  # 01:45, before the gap
    "2017-03-26 01:15",  # 03:15
    "2017-03-26 01:45",
    "2017-10-29 00:30",  # the first 02:30
    "2017-10-29 01:30",  # the second
]
DAY = "ts >= '2017-01-10' AND ts < '2017-01-11'"
# Each condition, and the IDs of the rows that it selects. Row 9 is in the future, and row 10 has only nulls.
CONDITIONS = {
    DAY: {1, 2},
    "ts >= DATE '2017-01-10' AND ts < TIMESTAMP '2017-01-11 00:00:00'": {1, 2},
    "ts BETWEEN '2017-01-10' AND '2017-01-10 23:59:59'": {1, 2},
    "to_date(ts) = '2017-01-10'": {1, 2},
    "CAST(ts AS DATE) BETWEEN '2017-01-10' AND '2017-01-11'": {1, 2, 3},
    "ts >= '2017-03-26' AND ts < '2017-03-26 02:30:00'": {4, 5},
    "ts = '2017-10-29 02:30:00'": {7},
    "ts IN ('2017-10-29 02:30:00+01:00', '2017-1-10 0:30')": {1, 8},
    "ts < to_timestamp('10.01.2017', 'dd.MM.yyyy') + INTERVAL 1 DAY": {0, 1, 2},
    "ts >= current_date() - 1": {9},
    "NOT (TS >= '2017-01-10') OR ts IS NULL": {0, 10},
    "day = date_add('2017-01-09', 1)": {2, 3},
    "local < TIMESTAMP_NTZ '2017-01-10 00:00:00' + INTERVAL 23 HOURS": {0, 1, 2},
    "event.at < '2017-01-10'": {0},
    "name LIKE 'n1%' AND id < 2 * 3": {1},
    "price = CAST('1.5' AS DECIMAL(5, 2))": {3},
    "current_date() > '2017-01-10'": set(range(11)),
    "current_date() < '2017-01-10'": set(),
}
WRITERS = {
    "saveAsTable": lambda frame, where, _: frame.write.saveAsTable("jjq.t", mode="overwrite", replaceWhere=where),
    "insertInto": lambda frame, where, _: frame.write.option("replaceWhere", where).insertInto("jjq.t", overwrite=True),
    "overwrite": lambda frame, where, _: (
        frame.writeTo("jjq.t").option("replaceWhere", where).overwrite(functions.lit(True))
    ),
    "createOrReplace": lambda frame, where, _: frame.writeTo("jjq.t").option("replaceWhere", where).createOrReplace(),
    "save": lambda frame, where, path: frame.write.save(path, "jjq", "overwrite", topic="t", replaceWhere=where),
}


def old_rows():
    times = [datetime.fromisoformat(text).replace(tzinfo=UTC) for text in TIMES]
    times.append(datetime.now(UTC) + timedelta(days=1))
    rows = [
        {
            "id": number,
            "ts": time,
            "day": date(time.year, time.month, time.day),
            "local": time.replace(tzinfo=None),
            "event": {"at": time},
            "name": f"n{number}",
            "price": Decimal(number) / 2,
        }
        for number, time in enumerate(times)
    ]
    return pa.Table.from_pylist([*rows, {"id": 10}])


@pytest.fixture
def session(spark, store):
    session = spark.newSession()
    session.conf.set(ADAPTER_SETTING, "true")
    session.conf.set("spark.sql.session.timeZone", "Europe/Berlin")
    register(session)
    register_catalog(session, path=store.location)
    rows = old_rows()
    for name in ("source", "t", "by_statement"):
        store.create_topic(name, schema=rows.schema).push_table(rows)
    return session


def ids_in(store, name="t"):
    return sorted(store.topic(name).read().read_all()["id"].to_pylist())


def ids_without(removed_ids):
    return sorted(set(range(11)) - removed_ids)


def reloaded_day(session):
    return session.table("jjq.source").where("id = 1").withColumn("id", functions.col("id") + 100)


@pytest.mark.sampled(5)
@pytest.mark.parametrize("condition", CONDITIONS)
def test_option_and_statement_replace_the_same_rows(session, store, condition):
    session.sql(f"INSERT INTO jjq.by_statement REPLACE WHERE {condition} SELECT * FROM jjq.source LIMIT 0")
    WRITERS["saveAsTable"](session.table("jjq.source").limit(0), condition, store.location)
    assert ids_in(store, "by_statement") == ids_without(CONDITIONS[condition])
    assert ids_in(store) == ids_without(CONDITIONS[condition])


@pytest.mark.parametrize("writer", WRITERS)
def test_each_writer_replaces_a_local_day(session, store, writer):
    WRITERS[writer](reloaded_day(session), DAY, store.location)
    assert ids_in(store) == [*ids_without({1, 2}), 101]


@pytest.mark.parametrize("writer", ["saveAsTable", "save"])
def test_first_load_checks_its_rows_against_the_local_day(session, store, writer):
    session.sql("DROP TABLE jjq.t")
    with pytest.raises(Exception, match="InvalidArgument"):
        WRITERS[writer](session.table("jjq.source").where("id = 3"), DAY, store.location)
    WRITERS[writer](reloaded_day(session), DAY, store.location)
    assert ids_in(store) == [101]


def test_condition_has_the_types_of_the_table_and_not_of_the_frame(session, store):
    WRITERS["save"](session.sql("SELECT 101 AS id"), "id = 100 + 1 OR ts < '2017-01-10'", store.location)
    assert ids_in(store) == [*ids_without({0}), 101]


@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "condition", ["hour(ts) = 0", "ts < 'soon'", "ts < '2017-01-10' AND", "tz < '2017-01-10'", "rand() < 2 * id", "id"]
)
def test_option_and_statement_refuse_the_same_conditions(session, store, condition):
    with pytest.raises(PySparkException):
        session.sql(f"INSERT INTO jjq.t REPLACE WHERE {condition} SELECT * FROM jjq.source LIMIT 0")
    with pytest.raises(PySparkException):
        WRITERS["saveAsTable"](session.table("jjq.source").limit(0), condition, store.location)
    assert ids_in(store) == ids_without(set())


def test_filter_that_only_the_option_takes_keeps_its_meaning(session, store):
    WRITERS["saveAsTable"](session.table("jjq.source").limit(0), "ts = event.at", store.location)
    assert ids_in(store) == [10]


def test_local_time_is_refused_until_the_adapter_is_on(session, store):
    session.conf.set(ADAPTER_SETTING, "false")
    with pytest.raises(PySparkException, match="InvalidArgument"):
        WRITERS["save"](reloaded_day(session), DAY, store.location)
    assert ids_in(store) == ids_without(set())
    session.conf.set(ADAPTER_SETTING, "true")
    WRITERS["save"](reloaded_day(session), DAY, store.location)
    assert ids_in(store) == [*ids_without({1, 2}), 101]
