"""Spark's corrections of a table without a key keep the segments that they do not change."""

import pytest

from tests.support.kept_segments import ROWS, checksums, contents, load
from tests.support.spark_catalog import store  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.spark

STATEMENTS = {  # with the values of n that the day then has
    "DELETE FROM jjq.t WHERE day = 1 AND n > 0": [0],
    "DELETE FROM jjq.t WHERE day = 1 AND n % 1000 > 0": [0],
    "UPDATE jjq.t SET n = -1 WHERE day = 1 AND n = 0": [-1, *range(1, ROWS)],
    "MERGE INTO jjq.t USING (VALUES (1, 0) s(day, n)) s ON t.day = s.day AND t.n > s.n WHEN MATCHED THEN DELETE": [0],
    "INSERT INTO jjq.t REPLACE WHERE day = 1 VALUES (1, 7)": [7],
}


@pytest.mark.parametrize("statement", STATEMENTS)
def test_a_statement_keeps_the_other_days(spark, store, statement):
    load(store, 3)
    first, _, last = checksums(store)
    spark.sql(statement)
    assert {first, last} < set(checksums(store))
    rows = contents(store).to_pylist()
    assert [row["n"] for row in rows if row["day"] == 1] == STATEMENTS[statement]
    assert len(rows) == 2 * ROWS + len(STATEMENTS[statement])
