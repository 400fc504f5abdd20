"""The checks of overwrites, for a shared application."""

import jjq
import pyspark_jjq
from tests.compat.daily_loads import check_loads
from tests.support.spark_catalog import PEOPLE
from tests.support.stream_overwrites import Streams


def check_overwrites(spark, folder, checks):
    """Return the checks that have passed."""
    spark.conf.set("spark.sql.shuffle.partitions", 1)
    passed_checks = []
    with jjq.open(folder / "store", maintenance=False) as store:
        store.create_topic("log", schema=PEOPLE.schema).push_table(PEOPLE)
        pyspark_jjq.register_catalog(spark, path=store.location)
        check_loads(spark, "jjq.visits", "jjq")
        for check in checks:
            check(Streams(spark, store, folder))
            passed_checks.append(check)
    return passed_checks
