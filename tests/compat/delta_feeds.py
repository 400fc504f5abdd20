"""Runs the same statements on a keyed topic and a Delta table, and fails unless their change feeds are equal."""

import itertools
from pathlib import Path

from pyspark.errors import PySparkException
from pyspark.sql import SparkSession

from pyspark_jjq import register_catalog

STATEMENTS = [
    "INSERT INTO {t} VALUES (1, 10), (2, 20), (3, 30)",
    "UPDATE {t} SET n = n + 1 WHERE id < 3",
    """MERGE INTO {t} t USING (SELECT * FROM VALUES (1, 0), (3, 33), (4, 40) v(id, n)) s ON t.id = s.id
    WHEN MATCHED AND s.n = 0 THEN DELETE WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *""",
    "DELETE FROM {t} WHERE n > 35",
]
RANGES = [(0, None), (2, 3), (4, 4), (3, 99), (3, 2), (99, None)]


def rows_of(read):
    try:
        frame = read()
        return frame.columns, sorted(map(tuple, frame.drop("_commit_timestamp").collect()))
    except PySparkException:
        return "refused"


def main():
    spark, store = (
        SparkSession.builder.master("local[2]").config("spark.ui.enabled", False).getOrCreate(),
        Path("store"),
    )
    register_catalog(spark, "jjq", path=str(store.absolute()))
    spark.sql("CREATE TABLE jjq.t (id BIGINT, n BIGINT) TBLPROPERTIES (key 'id', partitions 2)")
    spark.sql(
        "CREATE TABLE default.t (id BIGINT, n BIGINT) USING delta TBLPROPERTIES (delta.enableChangeDataFeed true)"
    )
    for statement, table in itertools.product(STATEMENTS, ("jjq.t", "default.t")):
        spark.sql(statement.format(t=table))
    for first, last in RANGES:
        options = {"readChangeFeed": True, "startingVersion": first} | ({"endingVersion": last} if last else {})
        clause = f"SELECT * FROM jjq.t CHANGES FROM VERSION {first}" + (f" TO VERSION {last}" if last else "")
        theirs = rows_of(lambda: spark.read.options(**options).table("default.t"))  # noqa: B023
        ours = rows_of(lambda: spark.read.format("jjq").load(str(store.absolute()), topic="t", **options))  # noqa: B023
        assert ours == theirs == rows_of(lambda: spark.sql(clause)), (first, last, ours, theirs)  # noqa: B023
        assert (ours == "refused") == (first > (last or 4))


if __name__ == "__main__":
    main()
