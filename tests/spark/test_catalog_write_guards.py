"""Writes on a real Spark: the settings of `toTable`, lost attempts, and the remedies of refused writes."""

import pytest
from pyspark.sql import functions as f

from pyspark_jjq import Table
from pyspark_jjq.versions import SPARK
from tests.support.cluster import wait_until
from tests.support.lost_attempts import count_uncommitted_files
from tests.support.spark_catalog import ANN, BOB, CY, refused, store, stored

__all__ = ["store"]
pytestmark = pytest.mark.spark


@pytest.mark.core
def test_to_table_applies_retention_to_the_table_that_it_creates(spark, store, tmp_path):
    writer = spark.readStream.table("jjq.log").writeStream.trigger(availableNow=True)
    writer = writer.options(retention="2 days", userMetadata="copy")
    writer.toTable("jjq.out", checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    config = store.topic("out").config
    assert (config.retention_us, config.properties) == (2 * 86_400_000_000, ())
    assert stored(store, "out") == [ANN, BOB, CY]
    assert Table.forName(spark, "jjq.out").history(1).first().userMetadata == "copy"


def test_failed_write_leaves_no_staged_file(spark, store):
    name = "IF(id = 39999, raise_error('broken'), repeat('x', 500))"
    with pytest.raises(Exception, match="broken"):
        spark.range(0, 40_000, 1, 2).selectExpr("id", f"{name} AS name").writeTo("jjq.log").append()
    wait_until(lambda: count_uncommitted_files(store.path) == 0)  # Spark does not wait for the task that it kills
    assert stored(store, "log") == [ANN, BOB, CY]


def test_merge_into_with_evolution_drops_no_column(spark, store):
    def merge(number):
        source = spark.sql(f"SELECT {number}L id, 'Di' name, 30 age").alias("s")
        return source.mergeInto("jjq.users", f.expr("users.id = s.id")).whenNotMatched().insertAll()

    if SPARK < (4, 3):
        with pytest.raises(Exception, match="InvalidArgument"):
            merge(4).withSchemaEvolution().merge()
    merge(4).merge()
    assert stored(store) == [ANN, BOB, CY, (4, "Di")]
    if SPARK < (4, 3):
        spark.sql("ALTER TABLE jjq.users ADD COLUMN age INT")
    merge(5).withSchemaEvolution().merge()
    assert stored(store)[-1] == (5, "Di", 30)


@pytest.mark.parametrize(
    ("values", "normalised_key"),
    [
        ("'Ann' COLLATE UTF8_LCASE, 'ann' COLLATE UTF8_LCASE", "lower(name) COLLATE UTF8_BINARY"),
        ("""parse_json('{"a": 1, "b": 2}'), parse_json('{"b": 2, "a": 1}')""", "to_json(name)"),
    ],
    ids=["collation", "variant"],
)
def test_advised_key_replaces_an_inexact_one(spark, store, values, normalised_key):
    source = f"(SELECT explode(array({values})) AS name)"
    refused(spark, f"CREATE TABLE jjq.t TBLPROPERTIES (key 'name') AS SELECT * FROM {source}", "SchemaMismatch")
    spark.sql(f"CREATE TABLE jjq.t TBLPROPERTIES (key 'name') AS SELECT {normalised_key} AS name FROM {source}")
    assert len(stored(store, "t")) == 1
