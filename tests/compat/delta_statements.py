"""Runs the same random statements on a topic and a Delta table, and saves the results for test_delta_lake.py."""

import json
import random
import sys
from pathlib import Path

from pyspark.sql import SparkSession

from pyspark_jjq import register_catalog
from pyspark_jjq.adapter.rewrites import AUTO_MERGE
from pyspark_jjq.write.transactions import APP_ID, VERSION

TABLES = {"jjq": "jjq.t", "delta": "default.t"}
DYNAMIC = {"spark.sql.sources.partitionOverwriteMode": "dynamic"}
UPSERT = "WHEN MATCHED THEN UPDATE SET * WHEN NOT MATCHED THEN INSERT *"


def random_rows(draw, count):
    rows = ", ".join(f"({key}, {draw.choice([*range(6), 'NULL'])})" for key in draw.sample(range(10), count))
    return f"SELECT bigint(id) id, bigint(n) n FROM VALUES {rows} v(id, n)"


def statements(draw):
    """By kind: SQL, or a query with the options to save it with; and the session's settings. `{t}` is the table."""
    new, limit = random_rows(draw, 4), draw.randint(1, 4)
    test = draw.choice([f"n < {limit}", f"NOT (n = {limit})", f"n IS NULL OR id > {limit + 4}", f"id IN (0, {limit})"])
    merge, within = f"MERGE INTO {{t}} t USING ({new}) s ON", f"SELECT * FROM ({new}) WHERE {test}"
    return {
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
        "overwrite schema": ((f"SELECT id, string(n) text FROM ({new})", {"overwriteSchema": "true"}), {}),
    }


def execute(spark, system, statement):
    if isinstance(statement, str):
        for sql in statement.format(t=TABLES[system]).split(";"):
            spark.sql(sql)
    else:
        query, options = statement
        spark.sql(query).write.format(system).mode("overwrite").options(**options).saveAsTable(TABLES[system])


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
        statement, settings = statements(draw)[kind]
        step = {"kind": kind, "statement": statement, "before": before, "errors": {}}
        for name, value in settings.items():
            spark.conf.set(name, value)
        for system in TABLES:
            try:
                execute(spark, system, statement)
            except Exception as error:
                step["errors"][system] = str(error)[:2000]
            step[system] = contents(spark, system)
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
    kinds = list(statements(draw))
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
