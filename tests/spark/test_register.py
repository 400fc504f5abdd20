"""`register` outside the shared session: on a cluster, on Spark Connect and without a compiler."""

import os
import sys

import pytest

import pyspark_jjq
from jjq import JjqError
from pyspark_jjq.adapter import jar
from tests.support.spark_programs import PROGRAMS, catalog_jar, rows, run, store, with_connect  # noqa: F401

# ruff: noqa: F811

pytestmark = pytest.mark.timeout(600)


def check_results(store):
    assert rows(store, "copy") == rows(store, "flights")
    assert [(row["carrier"], row["count"]) for row in rows(store, "counts")] == [("AA", 1), ("UA", 2)]


@pytest.mark.exhaustive
def test_streams_on_a_cluster_continue_across_register(store, spark_home, tmp_path):
    settings = ("spark.ui.enabled=false", f"spark.executor.extraJavaOptions={os.environ['SPARK_SUBMIT_OPTS']}")
    cluster = ("--master", "local-cluster[1,2,1024]", *(word for each in settings for word in ("--conf", each)))
    run(spark_home / "bin" / "spark-submit", *cluster, PROGRAMS / "register_job.py", store.path, where=tmp_path)
    check_results(store)


@with_connect
@pytest.mark.exhaustive
def test_the_format_uses_the_jar_of_a_spark_connect_server(store, catalog_jar, tmp_path):
    root = os.pathsep.join([str(PROGRAMS.parents[2]), os.environ.get("PYTHONPATH", "")])
    run(sys.executable, PROGRAMS / "register_job.py", store.path, catalog_jar, where=tmp_path, PYTHONPATH=root)
    check_results(store)


def test_a_jar_on_the_class_path_is_not_compiled_again(spark, store, tmp_path, monkeypatch):
    pyspark_jjq.register_catalog(spark.newSession(), path=store.location)
    installed = jar.cached_jar(spark.version)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.delattr(jar, "_compile_in_driver")
    copy = jar.cached_jar(spark.version, spark.sparkContext._gateway)
    assert (copy.is_relative_to(tmp_path), copy.read_bytes()) == (True, installed.read_bytes())


def test_register_only_warns_if_the_adapter_cannot_be_compiled(spark, store, monkeypatch, caplog):
    def fail(*_):
        raise JjqError("cannot compile\nwith details")

    monkeypatch.setattr(jar, "cached_jar", fail)
    session = spark.newSession()
    session.conf.set("spark.jjq.formatAdapter", True)
    pyspark_jjq.register(session)
    assert (len(caplog.text.splitlines()), "cannot compile" in caplog.text) == (1, True)
    assert session.read.format("jjq").load(store.location, topic="flights").count() == 2
    with pytest.raises(JjqError):
        pyspark_jjq.register_catalog(session, path=store.location)
