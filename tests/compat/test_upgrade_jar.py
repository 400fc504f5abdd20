"""The jar of another release is refused before it writes, and works once it is written again."""

import sys
from pathlib import Path

import pytest

import jjq
from tests.compat.harness import V0_17
from tests.support.brokers import COMMAND
from tests.support.spark_programs import last_line, rows, run, store

__all__ = ["store"]

pytestmark = [
    pytest.mark.spark,
    pytest.mark.exhaustive,
    pytest.mark.usefixtures("tuned_spark"),
    pytest.mark.timeout(600),
]

# Prints the error of each way to use jjq, or null.
JOB = """
import json, sys, pyspark.sql, pyspark_jjq
path, jar = sys.argv[1:]
settings = {
    "spark.ui.enabled": False,
    "spark.driver.extraClassPath": jar,
    "spark.sql.catalog.configured": "jjq.spark.Catalog",
    "spark.sql.catalog.configured.path": path,
}
spark = pyspark.sql.SparkSession.builder.master("local[1]").config(map=settings).getOrCreate()

def error_of(action):
    try:
        action()
    except Exception as error:
        return str(error)

actions = {
    "read": lambda: spark.read.format("jjq").load(path, topic="flights").schema,
    "write": lambda: spark.range(1).write.format("jjq").mode("append").save(path, topic="numbers"),
    "sql": lambda: spark.sql("DELETE FROM configured.flights WHERE delay > 10"),
    "register": lambda: pyspark_jjq.register(spark),
    "register_catalog": lambda: pyspark_jjq.register_catalog(spark, path=path),
}
print(json.dumps({name: error_of(action) for name, action in actions.items()}))
spark.stop()
"""


def test_jar_of_another_release_is_refused_until_it_is_written_again(store: jjq.Store, tmp_path: Path) -> None:
    jar = tmp_path / "jjq.jar"
    V0_17.python("-m", "pyspark_jjq.adapter.jar", str(jar))
    errors = last_line(run(sys.executable, "-c", JOB, store.path, jar, where=tmp_path))
    for name, error in errors.items():
        assert "0.17.0" in str(error), name
        assert jjq.__version__ in error, name
    assert str(jar) in errors["register"]
    assert [topic.name for topic in store.topics()] == ["flights"]
    assert len(rows(store, "flights")) == 2

    run(COMMAND, "spark-jar", jar, where=tmp_path)
    errors = last_line(run(sys.executable, "-c", JOB, store.path, jar, where=tmp_path))
    assert errors == dict.fromkeys(errors)
    assert rows(store, "numbers") == [{"id": 0}]
    assert rows(store, "flights") == [{"carrier": "AA", "delay": 4}]
