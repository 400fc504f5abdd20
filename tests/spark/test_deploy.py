"""Spark outside an in-process session: a cluster with executors, Spark Connect, and pipelines.

Each runs as a separate program, because a process can have only one Spark.
"""

import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

import jjq
from tests.support.cluster import wait_until
from tests.support.ports import free_port
from tests.support.spark_programs import (
    PROGRAMS,
    catalog_jar,
    last_line,
    rows,
    run,
    store,
    with_connect,
    with_pipelines,
)

__all__ = ["catalog_jar", "store"]

pytestmark = [pytest.mark.soak, pytest.mark.timeout(600)]


def test_spark_submit_to_a_cluster_of_two_executors(store: jjq.Store, spark_home: Path, tmp_path: Path) -> None:
    store.create_topic("in", partitions=2).push_many([b"%03d" % i for i in range(400)])
    confs = {
        "spark.ui.enabled": "false",
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.executor.memory": "512m",
        "spark.executor.extraJavaOptions": os.environ["SPARK_SUBMIT_OPTS"],  # the variable applies only to the driver
        "spark.scheduler.minRegisteredResourcesRatio": "1.0",
        "spark.scheduler.maxRegisteredResourcesWaitingTime": "300s",
        "spark.locality.wait": "0s",
    }
    printed = run(
        spark_home / "bin" / "spark-submit",
        "--master",
        "local-cluster[2,1,1024]",
        *(part for name, value in confs.items() for part in ("--conf", f"{name}={value}")),
        PROGRAMS / "cluster_job.py",
        store.path,
        tmp_path / "checkpoint",
        where=tmp_path,
    )
    told = last_line(printed)
    assert told["master"] == "local-cluster[2,1,1024]"
    assert told["executors"] == 2
    assert rows(store, "out") == [{"value": b"%03d" % i} for i in range(400)]


@with_connect
def test_a_spark_connect_client_reads_and_writes(store: jjq.Store, tmp_path: Path) -> None:
    told = last_line(run(sys.executable, PROGRAMS / "connect_job.py", store.path, where=tmp_path))
    assert told.pop("client") == "pyspark.sql.connect.session"
    assert "TopicNotFound" in told.pop("error")
    assert told == {"schema": "struct<carrier:string,delay:int>", "rows": [["AA", 4], ["UA", 31]], "table": 2}
    assert rows(store, "late") == [{"carrier": "UA", "delay": 31}]
    assert rows(store, "copy") == rows(store, "flights")
    assert rows(store, "counts") == [{"carrier": "AA", "count": 1}, {"carrier": "UA", "count": 1}]


@with_connect
def test_write_batches_tells_queries_apart_on_spark_connect(store: jjq.Store, tmp_path: Path) -> None:
    job = PROGRAMS / "connect_batches_job.py"
    queries = last_line(run(sys.executable, job, store.path, tmp_path / "checkpoints", where=tmp_path))
    assert rows(store, "copies") == sorted(rows(store, "flights") * 2, key=str)
    assert sorted(each.query_id for each in store.writers()) == sorted(queries)


@with_connect
@with_pipelines
def test_a_declarative_pipeline_reads_one_topic_and_writes_another_once(
    store: jjq.Store, spark_home: Path, tmp_path: Path
) -> None:
    spec = tmp_path / "spark-pipeline.yml"
    spec.write_text(
        f"name: flights\nstorage: {(tmp_path / 'storage').as_uri()}\n"
        f"libraries:\n  - glob:\n      include: definitions.py\n"
        f"configuration:\n  jjq.store: {store.path}\n  spark.sql.shuffle.partitions: '2'\n"
    )
    (tmp_path / "definitions.py").symlink_to(PROGRAMS / "pipeline.py")
    for expected in ([31], [31, 40]):
        command = (spark_home / "bin" / "spark-pipelines", "run", "--spec", spec, "--conf", "spark.ui.enabled=false")
        run(*command, where=tmp_path)
        assert [row["delay"] for row in rows(store, "late")] == expected
        store.topic("flights").push({"carrier": "UA", "delay": 40})


def test_executors_get_the_catalog_jar(store: jjq.Store, spark_home: Path, tmp_path: Path) -> None:
    settings = ("spark.ui.enabled=false", f"spark.executor.extraJavaOptions={os.environ['SPARK_SUBMIT_OPTS']}")
    cluster = ("--master", "local-cluster[1,2,1024]", *(word for each in settings for word in ("--conf", each)))
    job = (PROGRAMS / "catalog_job.py", store.path)
    run(spark_home / "bin" / "spark-submit", *cluster, *job, where=tmp_path, XDG_CACHE_HOME=str(tmp_path / "a b"))
    assert rows(store, "copy") == [{"carrier": "UA", "delay": 31}]


@with_connect
def test_the_catalog_works_on_spark_connect(store: jjq.Store, catalog_jar: Path, tmp_path: Path) -> None:
    run(sys.executable, PROGRAMS / "catalog_job.py", store.path, catalog_jar, where=tmp_path)
    assert rows(store, "copy") == [{"carrier": "UA", "delay": 31}]


def test_spark_sql_uses_the_catalog_jar(store: jjq.Store, catalog_jar: Path, spark_home: Path, tmp_path: Path) -> None:
    settings = ("spark.sql.catalog.jjq=jjq.spark.Catalog", f"spark.sql.catalog.jjq.path={store.path}")
    flags = (
        "--jars",
        catalog_jar,
        *(word for each in (*settings, "spark.ui.enabled=false") for word in ("--conf", each)),
    )
    query = "SELECT carrier FROM jjq.flights WHERE delay > 15"
    assert run(spark_home / "bin" / "spark-sql", *flags, "-e", query, where=tmp_path).split()[-1] == "UA"


def test_a_thrift_server_keeps_the_catalog_after_a_client_leaves(
    store: jjq.Store, catalog_jar: Path, spark_home: Path, tmp_path: Path
) -> None:
    port, command = free_port(), [spark_home / "bin" / "spark-submit", "--master", "local[2]"]
    command += ["--jars", catalog_jar, "--driver-class-path", catalog_jar]
    for each in ("ui.enabled=false", "sql.catalog.jjq=jjq.spark.Catalog", f"sql.catalog.jjq.path={store.path}"):
        command += ["--conf", f"spark.{each}"]
    command += ["--class", "org.apache.spark.sql.hive.thriftserver.HiveThriftServer2"]
    for each in (f"port={port}", "bind.host=127.0.0.1"):
        command += ["--hiveconf", f"hive.server2.thrift.{each}"]

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    environment = os.environ | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    client = (spark_home / "bin" / "beeline", "-u", f"jdbc:hive2://127.0.0.1:{port}", "-n", "analyst", "-e")
    with subprocess.Popen(command, cwd=tmp_path, env=environment) as server:
        try:
            wait_until(is_listening)
            for statement in ("SELECT 1", "CREATE TABLE jjq.copy AS SELECT * FROM jjq.flights"):
                run(*client, statement, where=tmp_path)
        finally:
            server.terminate()
    assert rows(store, "copy") == rows(store, "flights")
