"""The helpers that the package provides for testing users' jobs."""

import subprocess
import sys
from collections.abc import Iterator
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import pandas as pd
import pyarrow as pa
import pytest
from chispa import assert_df_equality
from chispa.dataframe_comparer import DataFramesNotEqualError
from pyspark.errors import StreamingQueryException
from pyspark.sql import DataFrame, Row, SparkSession, functions

from jjq.errors import InvalidArgument, SchemaMismatch
from pyspark_jjq import write_batches
from pyspark_jjq.testing import Topics, topics
from tests.support.adapter import needs_full_available_now
from tests.support.stores import assert_intact

FLIGHTS = "carrier string, delay int"
NOON = datetime(2026, 1, 1, 12)  # noqa: DTZ001 - as in the tests of Spark's users


@pytest.fixture
def given(spark: SparkSession, tmp_path: Path) -> Iterator[Topics]:
    with topics(spark, tmp_path) as made:
        made.push("flights", [{"carrier": "AA", "delay": 4}, {"carrier": "UA", "delay": 31}], schema=FLIGHTS)
        yield made
        assert_intact(made.store)


def late(flights: DataFrame) -> DataFrame:
    return flights.where("delay > 15")


def test_job_runs_over_pushed_rows_and_resumes_in_the_next_run(spark: SparkSession, given: Topics) -> None:
    given.run(late(given.stream("flights")), into="late")
    assert_df_equality(given.frame("late"), spark.createDataFrame([("UA", 31)], FLIGHTS))
    with pytest.raises(DataFramesNotEqualError):
        assert_df_equality(given.frame("late"), spark.createDataFrame([("UA", 32)], FLIGHTS))
    given.push("flights", [{"carrier": "B6", "delay": 20}])
    given.run(late(given.stream("flights")), into="late")
    assert_df_equality(given.frame("late"), spark.createDataFrame([("UA", 31), ("B6", 20)], FLIGHTS))


def test_repeated_batch_exposes_a_job_that_is_not_exactly_once(given: Topics) -> None:
    def counted(frame: DataFrame, batch: int) -> None:
        write = frame.write.format("jjq").mode("append").options(topic="counted", writerId="copy", batchId=batch)
        write.save(given.path)

    def not_counted(frame: DataFrame, batch: int) -> None:
        frame.write.format("jjq").mode("append").option("topic", "not_counted").save(given.path)

    for job, rows in ((counted, 2), (not_counted, 4)):
        for _ in range(2):
            given.run(given.stream("flights").writeStream.foreachBatch(job), name=job.__name__)
            given.repeat_last_batch(job.__name__)
        assert given.frame(job.__name__).count() == rows


@needs_full_available_now
def test_query_with_a_watermark_repeats_its_last_records_and_its_closing_batch(given: Topics, recwarn) -> None:
    exact = write_batches(path=given.path, topic="exact")

    def write(frame: DataFrame, batch: int) -> None:
        exact(frame.persist(), batch)
        frame.write.format("jjq").mode("append").save(given.path, topic="numbered", writerId="w", batchId=batch)
        frame.write.format("jjq").mode("append").save(given.path, topic="plain")
        frame.unpersist()

    given.push("orders", [(1, NOON), (2, NOON.replace(day=2))], schema="id long, at timestamp")
    orders = given.stream("orders").withWatermark("at", "1 hour")
    unique = orders.dropDuplicatesWithinWatermark(["id"])
    windows = orders.groupBy(functions.window("at", "1 hour")).count()
    for _ in range(2):
        given.run(unique.writeStream.foreachBatch(write), name="job")
        given.repeat_last_batch("job")
        given.run(windows, into="windows")
        given.repeat_last_batch("windows")
    counts = {topic.name: len(topic.read().read_all()) for topic in given.store.topics()}
    assert counts == {"flights": 2, "orders": 2, "exact": 2, "numbered": 2, "plain": 4, "windows": 1}
    assert not [warning for warning in recwarn if "micro-batch" in str(warning.message)]


def test_push_takes_what_create_data_frame_takes(spark: SparkSession, given: Topics) -> None:
    nested = "at timestamp, local timestamp_ntz, price decimal(5,2), tags map<string,int>, stops array<struct<n:int>>"
    cases = {
        "nested": ([(NOON, NOON, Decimal("1.25"), {"a": 1}, [(1,)]), (None,) * 5], nested),
        "naive": ([{"at": NOON}], "at timestamp"),
        "struct_type": ([{"id": 1}], spark.range(1).schema),
        "names": ([(1, "a")], ["id", "name"]),
        "atomic": ([1, 2], "int"),
        "inferred": ([Row(id=1, name="a")], None),
        "pandas": (pd.DataFrame({"id": [1, 2]}), None),
        "arrow": (pa.table({"id": [1, 2]}), None),
    }
    for name, (data, schema) in cases.items():
        given.push(name, data, schema=schema)
        expected = spark.createDataFrame(data, schema)
        assert given.frame(name).dtypes == expected.dtypes
        assert given.frame(name).collect() == expected.collect()


def test_tuples_can_be_deletes(given: Topics) -> None:
    rows = [(1, "new", False), (2, "new", False), (3, "new", False), (1, None, True)]
    given.push("orders", rows, schema="id int, state string, _deleted boolean", key="id")
    given.push("orders", [(2, None, True)])
    assert given.store.topic("orders").table()["id"].to_pylist() == [3]


def test_later_pushes_use_the_columns_of_the_topic(spark: SparkSession, given: Topics) -> None:
    given.push("people", [("a", "b")], schema="first string, last string", key="first")
    given.push("people", [Row(last="d", first="c")])
    given.push("people", spark.sql("SELECT 'f' AS last, 'e' AS first"))
    given.push("people", [("g", "h")])
    assert given.store.topic("people").table().to_pydict() == {"first": list("aceg"), "last": list("bdfh")}


def test_push_takes_keys_and_headers(given: Topics) -> None:
    given.push("raw", [b"a"], keys=["k"], headers=[{"trace": b"1"}])
    row = given.frame("raw", includeHeaders=True).select("key", "value", "headers").first()
    assert row == (b"k", b"a", [("trace", b"1")])


USERS_TEST = """
def test_counts(jjq_topics):
    t = jjq_topics
    t.push("flights", [("AA",), ("AA",)], schema="carrier string")
    counts = t.stream("flights").groupBy("carrier").count()
    t.run(counts.writeStream.outputMode("update"), into="counts", key="carrier")  # needs the registration
    assert t.frame("counts", latestByKey=True).collect() == [("AA", 2)]
"""


@pytest.mark.exhaustive
def test_fixtures_start_a_registered_session(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["pyspark_jjq.testing.fixtures"]')
    (tmp_path / "test_job.py").write_text(USERS_TEST)
    command = [sys.executable, "-m", "pytest", "-q", "--basetemp=scratch"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_mismatched_push_writes_nothing_and_creates_no_topic(given: Topics) -> None:
    with pytest.raises(SchemaMismatch, match="'flights'"):
        given.push("flights", [{"carrier": "DL"}], schema="carrier int")
    with pytest.raises(InvalidArgument, match="retention"):
        given.push("flights", [{"carrier": "DL"}], retention="1 day")
    for row in ({"carier": "DL"}, {"delay": "long"}, ("DL", 1, 2)):
        with pytest.raises(SchemaMismatch):
            given.push("flights", [row])
    assert [each.name for each in given.store.topics()] == ["flights"]
    given.push("flights", [{"carrier": "DL"}], schema=FLIGHTS)
    assert given.frame("flights").count() == 3


def test_options_and_settings_are_passed_through(given: Topics) -> None:
    given.push("raw", [b"a", b"b"], partitions=2)
    assert given.store.topic("raw").partitions == 2
    assert given.frame("raw", startingOffsets='{"raw":{"0":1,"1":-2}}', columns="value").count() == 1
    query = given.run(given.stream("raw", maxOffsetsPerTrigger=1), into="copy", partitions=3)
    assert given.store.topic("copy").partitions == 3
    assert query.lastProgress is not None
    assert query.lastProgress["batchId"] == 1


def test_query_failure_is_raised(given: Topics) -> None:
    with pytest.raises(StreamingQueryException, match="DIVIDE_BY_ZERO"):
        given.run(given.stream("flights").selectExpr("delay / (delay - 4) AS none"), into="out")


def test_invalid_calls_are_explained(given: Topics) -> None:
    with pytest.raises(InvalidArgument, match="into="):
        given.run(given.stream("flights"))
    with pytest.raises(InvalidArgument, match="partitions"):
        given.run(given.stream("flights").writeStream.format("noop"), name="n", partitions=2)
    with pytest.raises(InvalidArgument, match="'n'"):
        given.repeat_last_batch("n")


def test_temporary_store_is_removed_after_the_block(spark: SparkSession) -> None:
    with topics(spark) as made:
        made.push("t", [b"a"])
        assert made.frame("t").count() == 1
        assert Path(made.path).exists()
    assert not (Path(made.path) / "jjq.json").exists()


def test_import_needs_no_test_package() -> None:
    told = "import sys, pyspark_jjq.testing; print(sorted({'chispa', 'pytest', 'pandas'} & sys.modules.keys()))"
    done = subprocess.run([sys.executable, "-c", told], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == "[]"
