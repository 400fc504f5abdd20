"""A table in Spark's catalog, and the rows, plans and errors of statements."""

from collections.abc import Iterator
from pathlib import Path

import pyarrow as pa
import pytest
from pyspark.sql import SparkSession

import jjq
from pyspark_jjq import register_catalog
from tests.support.cluster import wait_until
from tests.support.stores import assert_intact

PEOPLE = pa.table({"id": [1, 2, 3], "name": ["Ann", "Bob", "Cy"]})
ANN, BOB, CY = (1, "Ann"), (2, "Bob"), (3, "Cy")
UPSERT = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"


def rows(spark: SparkSession, query: str) -> list[tuple]:
    return sorted(map(tuple, spark.sql(query).collect()), key=repr)


def plan(frame) -> str:
    return frame._jdf.queryExecution().executedPlan().toString()


@pytest.fixture
def store(spark: SparkSession, tmp_path: Path) -> Iterator[jjq.Store]:
    """The store of the catalog `jjq`, with the same rows in the keyed `users` and in `log`."""
    with jjq.open(tmp_path / "store") as opened:
        opened.create_topic("users", schema=PEOPLE.schema, key="id", partitions=2).push_table(PEOPLE)
        opened.create_topic("log", schema=PEOPLE.schema, compression="lz4").push_table(PEOPLE)
        register_catalog(spark, path=tmp_path / "store")
        yield opened
        spark.catalog.clearCache()
        assert_intact(opened)


def stored(store: jjq.Store, name: str = "users") -> list[tuple]:
    topic = store.topic(name)
    return sorted(tuple(row.values()) for row in topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist())


def await_rows(query, store, count):
    wait_until(lambda: query.awaitTermination(0.1) or sum(each.end for each in store.topic("out").offsets()) >= count)


def refused(spark, statement, error="InvalidArgument"):
    with pytest.raises(Exception, match=error):
        spark.sql(statement)
