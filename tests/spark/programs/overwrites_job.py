"""Runs the checks of overwrites on Spark Connect. Arguments: the adapter's jar."""

import sys
from pathlib import Path

from pyspark.sql import SparkSession

import jjq
import pyspark_jjq
from tests.compat.daily_loads import check_loads
from tests.support.spark_catalog import PEOPLE
from tests.support.stream_overwrites import CHECKS, Streams

settings = {
    "spark.jars": sys.argv[1],
    "spark.ui.enabled": False,
    "spark.sql.shuffle.partitions": 1,
}
spark = SparkSession.builder.config(map=settings).remote("local[2]").getOrCreate()
with jjq.open(Path.cwd() / "store", maintenance=False) as store:
    store.create_topic("log", schema=PEOPLE.schema).push_table(PEOPLE)
    pyspark_jjq.register_catalog(spark, path=store.location)
    check_loads(spark, "jjq.visits", "jjq")
    for check in CHECKS:
        check(Streams(spark, store, Path.cwd()))
        print(check.__name__)
spark.stop()
