"""Generates MERGE statements, and runs them with and without the source's keys."""

import contextlib
import random
import re
from collections import Counter
from datetime import date

import pyarrow as pa
from py4j.protocol import Py4JJavaError
from pyspark.errors import PySparkException

from tests.support.spark_catalog import UPSERT

SETTING = "spark.jjq.mergeByKeys"
ADAPTIVE = "spark.sql.adaptive.enabled"
SCHEMA = pa.schema({"id": pa.int32(), "region": pa.string(), "day": pa.date32(), "total": pa.int64()})
REGIONS = ["north", "North", "süd", ""]
CONDITIONS = {
    "id": [
        "t.id = s.id",
        "s.id = t.ID",
        "t.id <=> s.id",
        "t.id = CAST(s.id AS TINYINT)",
        "t.id = CAST(s.id AS BIGINT)",
        "t.id <=> IF(s.id = 3, 4294967299, s.id)",
        "abs(s.id) = t.id",
        "t.id = CAST(s.id AS STRING)",
        "t.id + 0 = s.id",
    ],
    "region": ["t.region = s.region", "s.region <=> t.region", "t.region = trim(s.region)"],
    "day": ["t.day = s.day", "t.day <=> s.day", "t.day = CAST(s.day AS TIMESTAMP)"],
}
FURTHER_CONDITIONS = ["t.total > 20", "s.total > 20", "t.total <> s.total", "(t.total = s.total OR t.id > 2)"]
INSERT_ONLY = "WHEN NOT MATCHED THEN INSERT *"
CLAUSES = [
    UPSERT,
    "WHEN MATCHED AND s.total > t.total THEN UPDATE SET total = s.total WHEN NOT MATCHED THEN INSERT *",
    "WHEN MATCHED THEN UPDATE SET total = t.total + s.total",
    "WHEN MATCHED AND s.total < 30 THEN DELETE WHEN MATCHED THEN UPDATE SET total = s.total",
    "WHEN MATCHED THEN DELETE",
    INSERT_ONLY,
    "WHEN NOT MATCHED AND s.total > 50 THEN INSERT * WHEN NOT MATCHED AND s.id > 5 THEN INSERT *",
    "WHEN MATCHED THEN UPDATE SET total = 1 WHEN NOT MATCHED BY SOURCE THEN UPDATE SET total = t.total + 1",
]
SOURCES = [
    "SELECT * FROM {0}",
    "SELECT * FROM {0} WHERE id IS NOT NULL AND region IS NOT NULL",
    "SELECT id, max(region) AS region, max(day) AS day, sum(total) AS total FROM {0} GROUP BY id",
    "SELECT * FROM {0} WHERE total < 50 UNION ALL SELECT * FROM {0} WHERE total > 60",
    "SELECT * FROM {0} WHERE total > (SELECT min(total) FROM {0})",
    "SELECT * FROM {0} WHERE total > 1000",
]
_REFUSALS = re.compile("CARDINALITY|NOT_NULL|InvalidArgument|SchemaMismatch|cannot change the key")
_SHARED_STEP = "WITH step AS (SELECT /*+ REPARTITION(2) */ id, region, day, traced(total) AS total FROM {0})"
_FAILING_SUMS = "SELECT id, max(region) AS region, max(day) AS day, 100 DIV sum(id + 1) AS total FROM {0}"
# Each of these calls the UDF of `Trace`, so that a test sees how often its steps run.
TRACED_SOURCES = {
    "udf_filter": "SELECT * FROM {0} WHERE traced(id) % 5 > 0",
    "subquery_under_or": "SELECT * FROM {0} WHERE id < 9 OR id IN (SELECT traced(id) FROM {0})",
    "merged_subqueries": "SELECT * FROM {0} WHERE id BETWEEN (SELECT min(id) FROM {0}) AND (SELECT max(id) FROM {0}) "
    "AND traced(id) >= 0",
    "union": f"{_SHARED_STEP} SELECT * FROM step UNION ALL SELECT id + 30, region, day, total FROM step",
    "self_join": "WITH sums AS (SELECT id, max(region) AS region, max(day) AS day, sum(traced(total)) AS total "
    "FROM {0} GROUP BY id) SELECT a.id, b.region, a.day, a.total + b.total AS total FROM sums a JOIN sums b USING (id)",
    # The table has the row with this ID, so a MERGE by the ID that only inserts never needs its failing value.
    "skipped_error": "SELECT id, IF(id = -1, raise_error('known'), region) AS region, day, traced(total) AS total FROM {0}",
    "skipped_error_in_union": "SELECT id + 30 AS id, upper(region) AS region, day, id * total AS total FROM {0} UNION ALL "
    "SELECT id, IF(id = -1, raise_error('known'), region), day, traced(total) + 1 FROM {0} UNION ALL "
    "SELECT id + 60, 'west', day + 1, total FROM {0}",
    "skipped_error_in_aggregate": f"{_FAILING_SUMS} WHERE traced(id) < 99 GROUP BY id",
    "skipped_error_in_union_of_sums": f"{_FAILING_SUMS} WHERE traced(total) >= 0 GROUP BY id UNION ALL "
    "SELECT id + 40, region, day, total FROM {0}",
    "skipped_error_after_subquery": f"{_FAILING_SUMS} WHERE id IN (SELECT id FROM {{0}}) AND traced(id) < 99 GROUP BY id",
    "skipped_error_with_subquery": "SELECT id, region, day, (SELECT max(total) FROM {0}) DIV (id + 1) AS total "
    "FROM {0} WHERE traced(id) < 99",
    # Each row's total comes from 10 KB of text that cannot be compressed.
    "wide_input": "SELECT id, region, day, traced(total) + length(body) AS total FROM (SELECT /*+ COALESCE(1) */ *, "
    "concat_ws('', transform(sequence(1, 80), n -> sha2(concat(id, '-', n), 512))) AS body FROM {0})",
    "union_of_unlike_types": "SELECT id, region, day, pair.a + traced(total) AS total FROM "
    "(SELECT *, named_struct('a', total) AS pair FROM {0} UNION ALL "
    "SELECT CAST(id + 30 AS SMALLINT), region, day, CAST(total AS INT), named_struct('b', id + 1L) FROM {0})",
    "udf_after_union": "SELECT id, region, day, traced(total) AS total FROM "
    "(SELECT * FROM {0} WHERE id < 15 UNION ALL SELECT id, region, day, total + 100 FROM {0} WHERE id >= 15)",
}
# The UDF `is_short` is not traced, because the rows that reach a UDF in ON depend on the join's method.
UDF_CONDITIONS = ["is_short(t.region)", "is_short(s.region)", "is_short(t.region) AND NOT is_short(string(s.total))"]


class Trace:
    """Registers the UDF `traced`, which returns its argument and records the call."""

    def __init__(self, spark, directory):
        self._path = path = directory / "calls"
        path.touch()

        def record(number):
            with path.open("a") as file:
                file.write(f"{number}\n")
            return number

        spark.udf.register("traced", record, "long")
        spark.udf.register("is_short", lambda text: len((text or "").strip()) < 2, "boolean")

    def take(self) -> Counter:
        """Return how often the UDF has got each value since the last call."""
        calls = Counter(self._path.read_text().split())
        self._path.write_text("")
        return calls


def random_rows(generator: random.Random, count: int, not_null=()) -> pa.Table:
    rows = []
    for _ in range(count):
        row = {
            "id": generator.randrange(30),
            "region": generator.choice(REGIONS),
            "day": date(2026, 1, generator.randint(1, 2)),
            "total": generator.randrange(100),
        }
        for name in row:
            if name not in not_null and generator.random() < 0.1:
                row[name] = None
        rows.append(row)
    return pa.Table.from_pylist(rows, SCHEMA)


def random_merge(
    generator: random.Random, key: list[str] | None, source_table: str, sources=SOURCES, clauses=CLAUSES, terms=()
) -> str:
    """Return a statement with a placeholder for its target."""
    names = key
    if key is None or generator.random() < 0.25:
        names = generator.choice([["id"], ["id", "day"], ["region", "id", "day"]])
    terms = [*terms, *(generator.choice(CONDITIONS[name]) for name in names)]
    if generator.random() < 0.25:
        terms.append(generator.choice(FURTHER_CONDITIONS))
    source = generator.choice(sources).format(source_table)
    return f"MERGE INTO {{}} t USING ({source}) s ON {' AND '.join(terms)} {generator.choice(clauses)}"


@contextlib.contextmanager
def with_setting(spark, name: str, value):
    spark.conf.set(name, value)
    try:
        yield
    finally:
        spark.conf.unset(name)


def shuffled_bytes(spark) -> int:
    """Return how much the application has written to shuffles so far."""
    context = spark.sparkContext._jsc.sc()
    context.listenerBus().waitUntilEmpty()
    executors = spark._jvm.scala.jdk.javaapi.CollectionConverters.asJava(context.statusStore().executorList(True))
    return sum(executor.totalShuffleWrite() for executor in executors)


def method_in(plan_text: str) -> str | None:
    """Return how a plan reads its MERGE's target, if it says so."""
    match = re.search("MergeRead: (lookup or filter|lookup|filter|full scan)", plan_text)
    return match[1] if match else None


def outcome(spark, store, statement, name):
    """Return how the statement read the table, and its error and the rows afterwards."""
    method = error_name = None
    try:
        method = run_merge(spark, statement.format(f"jjq.{name}"))
    except (PySparkException, Py4JJavaError) as error:
        # With several faulty rows, the order of the rows decides which of these is raised.
        if not _REFUSALS.search(str(error)):
            raise
        error_name = "refused"
    topic = store.topic(name)
    return method, (error_name, sorted(topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist(), key=repr))


def run_merge(spark, statement: str) -> str | None:
    """Run a statement, and return how it read its target."""
    command = spark.sql(statement)._jdf.queryExecution().commandExecuted()
    return method_in(command.commandPhysicalPlan().toString())
