"""Random queries give the same rows through the catalog as on a plain read, which gets no columns or filters."""

import random

import pyarrow as pa
import pytest
from pyspark.errors import PySparkException

import jjq
from pyspark_jjq import register_catalog
from tests.support import predicates
from tests.support.cold import maintain
from tests.support.random_predicates import ROWS, predicate
from tests.support.tables import eager_snapshots  # noqa: F401
from tests.support.tiers import by_tier

pytestmark = [pytest.mark.spark, pytest.mark.timeout(1800)]

OTHERS = [
    "`the text` LIKE 'it%'",
    "`the text` NOT LIKE '%s'",
    "`the text` LIKE '%\\'%'",
    "`the text` < CAST(X'ff' AS STRING)",
    "`the text` COLLATE UTF8_LCASE = 'IT\\'S'",
    "day > DATE '1582-10-10'",
    "day < DATE '+12000-01-01'",
    "at > TIMESTAMP '0001-01-01 00:00:00+10:00'",
    "id % 2 = 0",
    "coalesce(ok, true)",
    "place IS NULL",
    "_offset >= 3",
    "_timestamp < TIMESTAMP '2020-01-01'",
    *predicates.SELECTED,
]
SELECTIONS = ["id", "`the text`, _offset", "place.lat, d", "count(*)", "max(price), count(raw)", "*"]
AT_ONCE = 5  # queries in one statement, which saves time and also shows that its scans do not mix


def condition(rng, depth=0):
    if depth < 2 and rng.random() < 0.4:
        left, right = condition(rng, depth + 1), condition(rng, depth + 1)
        return f"{rng.choice(['', 'NOT '])}(({left}) {rng.choice(['AND', 'OR'])} ({right}))"
    return rng.choice(OTHERS) if rng.random() < 0.5 else predicate(rng)


@pytest.mark.usefixtures("eager_snapshots")
def test_random_queries_match_a_plain_read(spark, tmp_path):
    with jjq.open(tmp_path / "store") as store:
        predicates.create_topic(store, ROWS)
        keyed = store.create_topic("keyed", schema=ROWS.schema, key="id", partitions=2)
        older = ROWS.set_column(0, "id", pa.array([4, 3, 0, 1, 2]))  # filters must not uncover these rows
        for batch, rows in enumerate((older, ROWS.slice(0, 2), ROWS.slice(2))):
            keyed.push_table(rows, writer_id="keyed", batch_id=batch)
            if batch == 1:
                maintain(store)
                assert keyed.table_snapshots()
        keyed.delete({"id": 1})
    register_catalog(spark, path=tmp_path / "store")
    plain = spark.read.format("jjq").option("path", str(tmp_path / "store")).option("metadata", "_offset,_timestamp")
    for name, table, latest in (("log", "t", False), ("rows", "keyed", True), ("changes", "keyed", False)):
        frame = plain.options(topic=table, latestByKey=latest).load()
        spark.createDataFrame(frame.toArrow(), frame.schema).createOrReplaceTempView(f"plain_{name}")
    tables = {"plain_log": "jjq.t", "plain_rows": "jjq.keyed", "plain_changes": "jjq.changes.keyed"}
    every = ", ".join(f"`{name}`" for name in ROWS.column_names)

    def results(queries):
        numbered = (f"SELECT {n}, string(struct(*)) FROM ({query})" for n, query in enumerate(queries))
        return sorted(map(tuple, spark.sql(" UNION ALL ".join(numbered)).collect()))

    rng = random.Random(11)
    for _ in range(by_tier(default=1, full=20)):
        ours, theirs = [], []
        while len(ours) < AT_ONCE:
            view, where, selection = rng.choice(list(tables)), condition(rng), rng.choice(SELECTIONS)
            try:
                spark.sql(f"SELECT {where} FROM {view}").collect()  # a local relation needs no job
            except PySparkException:
                continue
            selection = every if selection == "*" else selection
            ours.append(f"SELECT {selection} FROM {tables[view]} WHERE {where}")
            theirs.append(f"SELECT {selection} FROM {view} WHERE {where}")
        assert results(ours) == results(theirs), ours
