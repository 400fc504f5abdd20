"""Runs the same random statements on a topic and a Delta table, and saves the results for test_delta_lake.py."""

import json
import random
import sys
from pathlib import Path

from delta.tables import DeltaTable
from pyspark.sql import SparkSession
from pyspark.sql import functions as f

from pyspark_jjq import Table, register_catalog
from pyspark_jjq.auto_merge import AUTO_MERGE
from pyspark_jjq.write.transactions import APP_ID, VERSION

TABLES = {"jjq": "jjq.t", "delta": "default.t"}
CLASSES = {"jjq": Table, "delta": DeltaTable}
DYNAMIC = {"spark.sql.sources.partitionOverwriteMode": "dynamic"}
UPSERT = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"


def random_rows(draw, count):
    rows = ", ".join(f"({key}, {draw.choice([*range(6), 'NULL'])})" for key in draw.sample(range(10), count))
    return f"SELECT bigint(id) id, bigint(n) n FROM VALUES {rows} v(id, n)"


def calls(spark, new, test, limit):
    """By kind: a function of a table of either class, and the session's settings."""

    def merge(table, query=new):
        return table.alias("t").merge(spark.sql(query).alias("s"), "t.id = s.id")

    def upsert(table, query):
        return merge(table, query).whenMatchedUpdateAll().whenNotMatchedInsertAll()

    def merge_with_every_clause(table):
        builder = merge(table).whenMatchedDelete(f.col("s.n") < limit).whenMatchedUpdate(set={"n": "t.n + s.n"})
        builder = builder.whenNotMatchedInsert("s.n IS NOT NULL", {"id": "s.id", "n": f.lit(limit)})
        builder = builder.whenNotMatchedBySourceDelete("t.n = 0")
        return builder.whenNotMatchedBySourceUpdate(f"t.n > {limit}", {"t.n": "0"}).execute()

    def merge_by_frame_columns(table):
        source = spark.sql(new)
        target = table.toDF()
        builder = table.merge(source, target.id == source.id)
        return builder.whenMatchedUpdate(target.n < source.n, {"n": source.n - target.n}).execute()

    def delete_and_restore(table):
        version = table.history(1).first().version
        table.delete("id >= 0")
        table.restoreToVersion(version)

    def merge_other_fields(table):
        upsert(table, f"SELECT id, n, named_struct('a', n, 'b', id) box FROM ({new})").withSchemaEvolution().execute()
        other_fields = f"SELECT id + 1 id, n, if(n > 1, named_struct('a', string(id), 'c', n), NULL) box FROM ({new})"
        wider_table = type(table).forName(spark, table.detail().first().name)  # Delta Lake's object has the old columns
        return upsert(wider_table, other_fields).withSchemaEvolution().execute()

    as_text = f"SELECT id, string(n) n FROM ({new})"
    with_extra = f"SELECT id, 1 extra FROM ({new})"
    return {
        "merge call": (merge_with_every_clause, {}),
        "merge call by frame columns": (merge_by_frame_columns, {}),
        "merge call with text": (lambda table: upsert(table, as_text).execute(), {}),
        "merge call inserts": (lambda table: merge(table).whenNotMatchedInsertAll().execute(), {}),
        "merge call deletes twice": (
            lambda table: merge(table, f"{new} UNION ALL {new}").whenMatchedDelete().execute(),
            {},
        ),
        "merge call with evolution": (lambda table: upsert(table, with_extra).withSchemaEvolution().execute(), {}),
        "merge call with auto merge": (lambda table: upsert(table, with_extra).execute(), {AUTO_MERGE: "true"}),
        "merge call with other fields": (merge_other_fields, {}),
        "update call": (lambda table: table.update(test, {"n": f"'{limit}'"}), {}),
        "update call with columns": (lambda table: table.update(f.expr(test), {"n": f.col("n") * 2}), {}),
        "delete call": (lambda table: table.delete(test), {}),
        "delete call with a column": (lambda table: table.delete(f.expr(test)), {}),
        "restore call": (delete_and_restore, {}),
    }


def statements(spark, draw):
    """By kind: SQL, a call, or a query with the options to save it with; and the session's settings. `{t}` is the table."""
    new, limit = random_rows(draw, 4), draw.randint(1, 4)
    test = draw.choice([f"n < {limit}", f"NOT (n = {limit})", f"n IS NULL OR id > {limit + 4}", f"id IN (0, {limit})"])
    merge, within = f"MERGE INTO {{t}} t USING ({new}) s ON", f"SELECT * FROM ({new}) WHERE {test}"
    return calls(spark, new, test, limit) | {
        "insert": (f"INSERT INTO {{t}} {new}", {}),
        "delete": (f"DELETE FROM {{t}} WHERE {test}", {}),
        "delete by expression": ("DELETE FROM {t} WHERE (id + n) % 2 = 0", {}),
        "update": (f"UPDATE {{t}} SET n = n + 1 WHERE {test}", {}),
        "update key": (f"UPDATE {{t}} SET id = id + 10 WHERE {test}", {}),
        "merge": (
            (
                f"{merge} t.id = s.id WHEN MATCHED AND s.n < {limit} THEN DELETE {UPSERT} "
                f"WHEN NOT MATCHED BY SOURCE AND t.n > {limit} THEN UPDATE SET n = 0"
            ),
            {},
        ),
        "merge by value": (f"{merge} t.id = s.id AND t.n < {limit} {UPSERT}", {}),
        "merge with two matches": (
            f"MERGE INTO {{t}} t USING (SELECT id, id n FROM {{t}} UNION ALL SELECT id, 0 FROM {{t}}) s ON t.id = s.id {UPSERT}",
            {},
        ),
        "merge deletes with two matches": (
            f"MERGE INTO {{t}} t USING ({new} UNION ALL {new}) s ON t.id = s.id WHEN MATCHED THEN DELETE",
            {},
        ),
        "merge inserts": (f"{merge} t.id = s.id WHEN NOT MATCHED THEN INSERT *", {}),
        "auto merge": (
            f"MERGE INTO {{t}} t USING (SELECT *, 1 extra FROM ({new})) s ON t.id = s.id {UPSERT}",
            {AUTO_MERGE: "true"},
        ),
        "overwrite": (f"INSERT OVERWRITE {{t}} SELECT id + 1, n FROM {{t}} WHERE {test}", {}),
        "dynamic overwrite": (f"INSERT OVERWRITE {{t}} {within}", DYNAMIC),
        "dynamic save": ((within, {}), DYNAMIC),
        "dynamic save fewer columns": ((f"SELECT id FROM ({new})", {}), DYNAMIC),
        "dynamic overwrite schema": ((new, {"overwriteSchema": "true"}), DYNAMIC),
        "replace where": (f"INSERT INTO {{t}} REPLACE WHERE {test} {within}", {}),
        "replace where, any rows": (f"INSERT INTO {{t}} REPLACE WHERE {test} {new}", {}),
        "replace where option": ((within, {"replaceWhere": test}), {}),
        "delete all": ("DELETE FROM {t}", {}),
        "repeated insert": (
            "; ".join(f"INSERT INTO {{t}} VALUES ({n}, 0)" for n in (30, 31)),
            {APP_ID: "a", VERSION: "1"},
        ),
        "repeated delete": (
            f"DELETE FROM {{t}} WHERE {test}; DELETE FROM {{t}} WHERE id > 0",
            {APP_ID: "b", VERSION: "1"},
        ),
        "save": ((new, {}), {}),
        "save fewer columns": ((f"SELECT id FROM ({new})", {}), {}),
        "save merging columns": ((f"SELECT id, 1 extra FROM ({new})", {"mergeSchema": "true"}), {}),
        "overwrite schema": ((f"SELECT id, string(n) text FROM ({new})", {"overwriteSchema": "true"}), {}),
    }


def execute(spark, system, statement):
    """Run a statement, and return the counts of a merge's `execute`."""
    if callable(statement):
        counts = statement(CLASSES[system].forName(spark, TABLES[system]))
        return counts and counts.first().asDict()
    if isinstance(statement, str):
        for sql in statement.format(t=TABLES[system]).split(";"):
            spark.sql(sql)
    else:
        query, options = statement
        spark.sql(query).write.format(system).mode("overwrite").options(**options).saveAsTable(TABLES[system])
    return None


def last_version(spark, system):
    history = CLASSES[system].forName(spark, TABLES[system]).history(1)
    row = history.first()
    return {
        "columns": history.dtypes,
        "version": row.version,
        "operation": row.operation,
        "metrics": row.operationMetrics,
    }


def contents(spark, system):
    frame = spark.table(TABLES[system])
    return {"columns": frame.dtypes, "rows": sorted(map(list, frame.collect()), key=lambda row: (row[0], str(row)))}


def run(spark, layout, kinds, draw):
    before = None
    for kind in kinds:
        if before is None:
            rows, key = random_rows(draw, 6), ", key 'id'" if layout == "keyed" else ""
            clause = "PARTITIONED BY (n)" if layout == "partitioned" else ""
            rows += "" if key else f" UNION ALL ({rows} ORDER BY id LIMIT 3)"
            spark.sql(f"CREATE OR REPLACE TABLE jjq.t {clause} TBLPROPERTIES (partitions 2{key}) AS {rows}")
            spark.sql(f"CREATE OR REPLACE TABLE default.t USING delta {clause} AS {rows}")
            before = contents(spark, "jjq")
        statement, settings = statements(spark, draw)[kind]
        step = {"kind": kind, "statement": str(statement), "before": before, "errors": {}, "counts": {}, "history": {}}
        for name, value in settings.items():
            spark.conf.set(name, value)
        for system in TABLES:
            old_version = last_version(spark, system)["version"]
            try:
                step["counts"][system] = execute(spark, system, statement)
            except Exception as error:
                step["errors"][system] = str(error)[:2000]
            step[system] = contents(spark, system)
            version = last_version(spark, system)
            step["history"][system] = version if version.pop("version") != old_version else None
        for name in settings:
            spark.conf.unset(name)
        after = step["jjq"]
        can_continue = after == step["delta"] and after["columns"] == before["columns"] and len(after["rows"]) > 2
        can_continue &= "overwrite schema" not in kind  # Delta Lake's table has lost its partitioning
        before = after if can_continue else None
        yield step


if __name__ == "__main__":
    layout, half, seed = json.loads(sys.argv[1])
    draw = random.Random(f"{seed} {layout}")
    kinds = list(statements(None, draw))
    draw.shuffle(kinds)
    config = {
        "spark.ui.enabled": False,
        "spark.ui.showConsoleProgress": False,
        "spark.sql.codegen.wholeStage": False,
        "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    }
    with SparkSession.builder.master("local[1]").config(map=config).getOrCreate() as session:
        register_catalog(session, path=Path("store").resolve())
        Path("steps.json").write_text(json.dumps(list(run(session, layout, kinds[half::2], draw))))
