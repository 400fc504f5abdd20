"""Versions in Spark SQL, and the queries and streams that run beside replacements."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
import pyspark_jjq
from tests.compat.skipped_changes import check_skipping

pytestmark = pytest.mark.spark


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


@pytest.fixture
def session(spark, store):
    created = spark.newSession()
    created.conf.set("spark.sql.shuffle.partitions", "1")
    pyspark_jjq.register_catalog(created, "jjq", path=str(store.path))
    return created


def test_stream_skips_the_same_changes_as_in_delta_lake(session, tmp_path):
    check_skipping(session, "jjq.t", "jjq", tmp_path / "checkpoint")


def test_statement_is_listed_and_undone_by_its_version(session, store):
    store.create_topic("t", schema={"id": int}).push_many([{"id": 1}, {"id": 2}])
    session.sql("UPDATE jjq.t SET id = 3 WHERE id = 2")
    session.sql("INSERT OVERWRITE jjq.t SELECT * FROM jjq.t VERSION AS OF 1")
    listed = session.sql("SELECT * FROM jjq.`t$versions` WHERE version > 1").collect()
    assert [row[2:] for row in listed] == [("overwrite", 2, 2, None, True), ("update", 1, 1, None, True)]
    assert session.table("jjq.`t$versions`").count() == 4
    assert session.sql("SELECT id FROM jjq.t VERSION AS OF 2 EXCEPT SELECT id FROM jjq.t").collect() == [(3,)]


def test_query_sees_one_version_while_the_table_is_replaced(session, store):
    store.create_topic("t", schema={"n": int}).push({"n": 0})
    stop = threading.Event()

    def overwrite():
        count = 0
        while not stop.wait(0.1):
            store.overwrite_topic("t", [{"n": (count := count + 1)}])

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(overwrite)
        try:
            for _ in range(2):
                assert session.sql("SELECT a.n - b.n FROM jjq.t a, jjq.t b WHERE b.n >= 0").collect() == [(0,)]
        finally:
            stop.set()
        writer.result()
