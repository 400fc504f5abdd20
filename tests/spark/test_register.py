"""`register` outside the shared session: on a cluster, on Spark Connect and without a compiler."""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pyspark
import pytest

import pyspark_jjq
from jjq import JjqError
from pyspark_jjq import registration
from pyspark_jjq.adapter import jar
from tests.support.brokers import COMMAND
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


def test_register_warns_only_if_the_jar_in_use_has_other_sources(spark, store, tmp_path, monkeypatch, caplog):
    for _ in range(2):
        pyspark_jjq.register_catalog(spark.newSession(), path=store.location)
    assert caplog.records == []
    installed = jar._jar_with("jjq/spark/Catalog.class", spark._jvm)
    zipfile.ZipFile(newer := tmp_path / "newer.jar", "w").close()
    monkeypatch.setattr(jar, "_digest", lambda _: "newer")
    monkeypatch.setattr(registration, "cached_jar", lambda *_: newer)
    pyspark_jjq.register_catalog(spark.newSession(), path=store.location)
    assert [(record.levelname, record.args) for record in caplog.records] == [("WARNING", (installed,))]


COUNTS_FLIGHTS = """
import sys, pyspark.sql, pyspark_jjq
spark = pyspark.sql.SparkSession.builder.master("local[1]").config("spark.ui.enabled", False).getOrCreate()
pyspark_jjq.register_catalog(spark, path=sys.argv[1])
assert spark.table("jjq.flights").count() == 2
spark.stop()
"""


@pytest.mark.exhaustive
def test_both_compilers_work_beside_an_outdated_jar_and_the_command_replaces_it(store, catalog_jar, tmp_path):
    (jars := tmp_path / "home" / "jars").mkdir(parents=True)
    for name in ("bin", "python"):
        jars.with_name(name).symlink_to(Path(pyspark.__file__).with_name(name))
    for library in Path(pyspark.__file__).with_name("jars").iterdir():
        (jars / library.name).symlink_to(library)
    with zipfile.ZipFile(catalog_jar) as current, zipfile.ZipFile(installed := jars / "old.jar", "w") as outdated:
        for name in current.namelist():
            if name.endswith((".class", "release")):
                outdated.writestr(name, current.read(name))
    env = os.environ | {"SPARK_HOME": str(jars.parent), "XDG_CACHE_HOME": str(tmp_path), "SPARK_LOCAL_IP": "127.0.0.1"}

    def log_of(*command):
        done = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr[-5000:]
        return done.stderr

    assert str(installed) in log_of(sys.executable, "-c", COUNTS_FLIGHTS, store.path)
    log_of(COMMAND, "spark-jar", installed)
    assert str(installed) not in log_of(sys.executable, "-c", COUNTS_FLIGHTS, store.path)


def test_register_only_warns_if_the_adapter_cannot_be_compiled(spark, store, monkeypatch, caplog):
    def fail(*_):
        raise JjqError("cannot compile\nwith details")

    monkeypatch.setattr(registration, "cached_jar", fail)
    session = spark.newSession()
    session.conf.set("spark.jjq.formatAdapter", True)
    pyspark_jjq.register(session)
    assert (len(caplog.text.splitlines()), "cannot compile" in caplog.text) == (1, True)
    assert session.read.format("jjq").load(store.location, topic="flights").count() == 2
    with pytest.raises(JjqError):
        pyspark_jjq.register_catalog(session, path=store.location)
