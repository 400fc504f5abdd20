"""A stream with skipChangeCommits, and the versions that it passes. As a program, it checks the results on Delta Lake."""

from pathlib import Path

from tests.compat.daily_loads import delta_session


def check_skipping(spark, table, provider, checkpoint):
    def streamed():
        found = []
        writer = spark.readStream.option("skipChangeCommits", True).table(table).writeStream.trigger(availableNow=True)
        writer = writer.foreachBatch(lambda rows, _: found.extend(row.id for row in rows.collect()))
        writer.start(checkpointLocation=str(checkpoint)).awaitTermination()
        return sorted(found)

    def load(values):
        spark.sql(f"SELECT * FROM VALUES {values} v(id, day)").coalesce(1).writeTo(table).overwritePartitions()

    spark.sql(f"CREATE TABLE {table} (id INT, day INT) USING {provider} PARTITIONED BY (day)")
    assert streamed() == []
    spark.sql(f"INSERT OVERWRITE {table} VALUES (1, 1)")
    load("(2, 2)")
    load("(3, 2), (4, 3)")
    load("(5, 4)")
    assert (found := streamed()) == [1, 2, 5], found
    assert sorted(row.id for row in spark.read.option("versionAsOf", 2).table(table).collect()) == [1, 2]


if __name__ == "__main__":
    with delta_session() as session:
        check_skipping(session, "default.t", "delta", Path("checkpoint").absolute())
