"""Each call of `pyspark_jjq.Table` once, for every Spark version and for Spark Connect."""

import pytest
from pyspark.errors import AnalysisException
from pyspark.sql import functions as f

import jjq
from pyspark_jjq import Table


def rows_of(table):
    return sorted(tuple(map(str, row)) for row in table.toDF().collect())


def history_of(table, limit=None):
    return [(row.operation, row.operationMetrics) for row in table.history(limit).collect()]


def merge_metrics(inserted, updated, deleted):
    counts = {"Inserted": inserted, "Updated": updated, "Deleted": deleted}
    metrics = {f"numTargetRows{name}": str(count) for name, count in counts.items()}
    return metrics | {"numOutputRows": str(inserted + updated)}


def use_every_call(spark):
    """The session needs an empty catalog `jjq`."""
    assert not Table.isDeltaTable(spark, "jjq.stock")
    builder = Table.createIfNotExists(spark).tableName("jjq.stock").comment("it's ${x}")
    table = builder.addColumn("id", "INT").addColumn("day", "DATE").execute()
    spark.sql("INSERT INTO jjq.stock VALUES (1, DATE '2027-01-01'), (2, DATE '2027-01-02'), (3, NULL)")
    spark.sql("ALTER TABLE jjq.stock SET TBLPROPERTIES (key 'id')")

    source = spark.sql("VALUES (1, '2027-02-01', 'a'), (2, NULL, 'b'), (4, '2027-02-04', 'c') AS (id, day, note)")
    merge = table.alias("t").merge(source.alias("s"), "t.id = s.id").whenMatchedDelete(f.col("s.day").isNull())
    counts = merge.whenMatchedUpdateAll().whenNotMatchedInsertAll().withSchemaEvolution().execute()
    assert counts.collect() == [(3, 1, 1, 1)]
    assert rows_of(table) == [("1", "2027-02-01", "a"), ("3", "None", "None"), ("4", "2027-02-04", "c")]

    with pytest.raises(AnalysisException, match="UNRESOLVED_COLUMN") as refusal:
        merge.whenMatchedUpdate(set={"note": "t.notes"}).execute()
    assert "$merge$" not in str(refusal.value)

    frame = table.toDF()
    ids = f.transform(f.array(f.lit(0)), lambda zero: zero + frame["id"] * f.col("id") - 6)
    table.update(frame.id == 3, {"day": f.lit("9999-12-31"), "note": f.concat(ids[0].cast("string"), f.lit("!"))})
    with pytest.raises(AnalysisException, match="alias"):
        table.delete(spark.table("jjq.stock").id == 3)
    table.delete("note = 'a'")
    assert rows_of(table) == [("3", "9999-12-31", "3!"), ("4", "2027-02-04", "c")]
    assert history_of(table, 3) == [
        ("DELETE", {"numDeletedRows": "1"}),
        ("UPDATE", {"numUpdatedRows": "1"}),
        ("MERGE", merge_metrics(1, 1, 1)),
    ]

    version = table.history(3).collect()[-1].version
    table.restoreToVersion(version).collect()
    assert table.history(1).collect()[0].version == version + 3  # the restore has run once
    assert len(rows_of(table)) == 3
    assert table.detail().collect()[0].description == "it's ${x}"
    assert table.optimize().executeCompaction().count() == 1

    with pytest.raises(AnalysisException) as refusal:
        table.update("id = 1", {"id": "nothing"})
    assert not isinstance(refusal.value, jjq.CommitConflict)
    _check_conflict(spark)


def _check_conflict(spark):
    """Check the error of a merge whose key another writer changes meanwhile."""
    path = spark.conf.get("spark.sql.catalog.jjq.path")
    spark.sql("CREATE TABLE jjq.raced TBLPROPERTIES (key 'id') AS SELECT 1L id, 0L n")

    def race(number):
        with jjq.open(path) as store:
            store.topic("raced").push({"id": 1, "n": 5})
        return number

    source = spark.range(1, 2).select(f.udf(race, "long").asNondeterministic()("id").alias("id"))
    merge = Table.forName(spark, "jjq.raced").alias("t").merge(source.alias("s"), "t.id = s.id")
    with pytest.raises(jjq.CommitConflict) as conflict:
        merge.whenMatchedUpdate(set={"n": "t.n + 1"}).execute()
    assert isinstance(conflict.value, AnalysisException)
    assert (conflict.value.code, conflict.value.getCondition()) == ("commit_conflict", "PYTHON_DATA_SOURCE_ERROR")
    assert conflict.value.message in str(conflict.value)
