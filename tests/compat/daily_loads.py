"""Loads of a partitioned table, and the IDs that each leaves. As a program, it checks these results on Delta Lake."""

from pyspark.sql import SparkSession

from pyspark_jjq.write.partition_columns import SESSION_MODE


def check_loads(spark, table, provider):
    def rows(*values):
        return spark.sql(f"SELECT id, date(day) day, city FROM VALUES {', '.join(values)} v(id, day, city)").coalesce(1)

    def overwriting(*values):
        return rows(*values).write.format(provider).mode("overwrite")

    def expect(*ids):
        assert (found := sorted(row.id for row in spark.table(table).collect())) == list(ids), found

    first = "(1, '2024-05-01', 'a')", "(2, '2024-05-01', 'b')", "(3, '2024-05-02', 'a')", "(4, NULL, 'a')"
    overwriting(*first).partitionBy("day", "city").saveAsTable(table)
    rows("(5, '2024-05-01', 'a')", "(6, '2024-05-02', 'b')", "(7, NULL, 'a')").writeTo(table).overwritePartitions()
    expect(2, 3, 5, 6, 7)
    spark.sql(f"INSERT OVERWRITE {table} PARTITION (day = '2024-05-01') VALUES (8, 'a')")
    expect(3, 6, 7, 8)
    overwriting("(9, '2024-05-03', 'a')").option("partitionOverwriteMode", "dynamic").saveAsTable(table)
    overwriting("(10, '2024-05-01', 'a')").option("partitionOverwriteMode", "dynamic").insertInto(table)
    expect(3, 6, 7, 9, 10)
    spark.conf.set(SESSION_MODE, "dynamic")
    try:
        spark.sql(f"INSERT OVERWRITE {table} PARTITION (day = '2024-05-02', city) VALUES (11, 'a')")
        overwriting("(12, '2024-05-03', 'a')").partitionBy("day", "city").saveAsTable(table)
        expect(6, 7, 10, 11, 12)
        overwriting("(13, '2024-05-02', 'a')").option("replaceWhere", "day = '2024-05-02'").saveAsTable(table)
        expect(7, 10, 12, 13)
        overwriting("(14, '2024-05-02', 'a')").option("partitionOverwriteMode", "static").saveAsTable(table)
        expect(14)
    finally:
        spark.conf.unset(SESSION_MODE)
    assert [column.name for column in spark.catalog.listColumns(table) if column.isPartition] == ["day", "city"]


def delta_session():
    config = {
        "spark.ui.enabled": False,
        "spark.ui.showConsoleProgress": False,
        "spark.sql.codegen.wholeStage": False,
        "spark.sql.shuffle.partitions": 1,
        "spark.databricks.delta.snapshotPartitions": 1,
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    }
    return SparkSession.builder.master("local[1]").config(map=config).getOrCreate()


if __name__ == "__main__":
    with delta_session() as session:
        check_loads(session, "default.t", "delta")
