"""Stored views. tests/compat/test_spark_versions.py repeats these on older versions."""

import pytest

from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from pyspark_jjq import register_catalog
from pyspark_jjq.versions import SPARK
from tests.support.brokers import serving
from tests.support.spark_catalog import ANN, BOB, CY, refused, store, stored  # noqa: F401

# ruff: noqa: F811
pytestmark = pytest.mark.spark
with_views = pytest.mark.skipif(SPARK < (4, 2), reason="views need Spark 4.2")


def rows(spark, sql):
    return sorted(map(tuple, spark.sql(sql).collect()))


@pytest.mark.exhaustive
@pytest.mark.skipif(SPARK >= (4, 2), reason="this Spark has views")
def test_an_older_spark_refuses_views(spark, store):
    refused(spark, "CREATE VIEW jjq.topics.v AS SELECT 1 AS n", "does not support views")
    store.backend.views().put("v", {}, "create")
    refused(spark, "SELECT * FROM jjq.topics.v")


@with_views
def test_a_view_follows_its_tables_and_can_be_changed(spark, store):
    spark.sql("CREATE VIEW jjq.s.v (n COMMENT 'the ID') COMMENT 'some' AS SELECT id FROM jjq.log WHERE id > 1")
    spark.sql("CREATE VIEW IF NOT EXISTS jjq.s.V AS SELECT 0 AS n")
    spark.sql("CACHE TABLE jjq.s.v")
    spark.sql("DELETE FROM jjq.log WHERE id = 3")
    assert rows(spark, "SELECT n FROM jjq.s.v") == [(2,)]
    spark.sql("ALTER VIEW jjq.s.v SET TBLPROPERTIES (team 'a')")
    spark.sql("ALTER VIEW jjq.s.v RENAME TO jjq.s.w")
    assert all(text in rows(spark, "SHOW CREATE TABLE jjq.s.w")[0][0] for text in ("the ID", "some", "team"))
    spark.sql("ALTER VIEW jjq.s.w AS SELECT * FROM jjq.users")
    assert rows(spark, "TABLE jjq.S.W") == [ANN, BOB, CY]
    assert rows(spark, "SHOW VIEWS IN jjq.s") == rows(spark, "SHOW TABLES IN jjq.s") == [("s", "w", False)]
    assert "Type: VIEW" in rows(spark, "SHOW TABLE EXTENDED IN jjq.s LIKE '*'")[0][3]
    refused(spark, "DROP SCHEMA jjq.s")
    spark.sql("DROP SCHEMA jjq.s CASCADE")
    assert store.backend.views().names() == []


@with_views
def test_a_statement_for_the_other_kind_of_relation_changes_nothing(spark, store):
    spark.sql("CREATE OR REPLACE VIEW jjq.topics.v AS SELECT * FROM jjq.log")
    before = store.offsets()
    for statement in (
        "CREATE OR REPLACE VIEW jjq.topics.LOG AS SELECT 1 AS n",
        "CREATE OR REPLACE VIEW jjq.topics.v AS SELECT * FROM jjq.topics.v",
        "CREATE OR REPLACE TABLE jjq.topics.V AS SELECT 1 AS n",
        "CREATE TABLE jjq.topics.V (n INT)",
        "ALTER VIEW jjq.topics.v RENAME TO log",
        "ALTER TABLE jjq.log RENAME TO V",
        "CREATE VIEW jjq.w AS SELECT 1 AS n",
        "SELECT * FROM jjq.v",
        "DROP VIEW jjq.log",
        "DROP TABLE jjq.topics.v",
        "DELETE FROM jjq.topics.v",
        "SELECT * FROM jjq.`v$feed`",
        "SELECT * FROM jjq.topics.v TIMESTAMP AS OF now()",
    ):
        refused(spark, statement, "InvalidArgument|ALREADY_EXISTS|WRONG_COMMAND|EXPECT_|RECURSIVE_VIEW")
    assert (store.offsets(), rows(spark, "TABLE jjq.topics.v")) == (before, [ANN, BOB, CY])
    assert [spark.catalog.tableExists(f"jjq.topics.{name}") for name in ("v", "w")] == [True, False]
    for _ in range(2):
        spark.sql("DROP VIEW IF EXISTS jjq.topics.v")
    spark.sql("CREATE TABLE jjq.topics.v (n INT)")


@with_views
def test_a_view_keeps_no_token_and_gives_no_right_to_its_tables(spark, store):
    tokens, owner, reader = TokenFile(tokens_in(store.path)), spark.newSession(), spark.newSession()
    admin, limited = tokens.create("owner", admin=("*",))[0], tokens.create("reader", read=("of_*", "log"))[0]
    with serving(store.path, "--no-http") as broker:
        register_catalog(owner, "first", broker=broker.flight, token=admin)
        register_catalog(reader, "second", broker=broker.flight, token=limited)
        owner.sql("USE first")
        for view, table in (("of_log", "log"), ("of_users", "users"), ("private", "log")):
            owner.sql(f"CREATE VIEW {view} AS SELECT * FROM {table}")
        assert rows(reader, "TABLE second.topics.of_log") == [ANN, BOB, CY]
        assert [row[1] for row in rows(reader, "SHOW VIEWS IN second")] == ["of_log", "of_users"]
        for statement in (
            "TABLE second.topics.of_users",
            "TABLE second.topics.private",
            "DROP VIEW second.topics.of_log",
        ):
            refused(reader, statement, "Forbidden")
    assert admin not in str(store.backend.views().get("of_log"))
