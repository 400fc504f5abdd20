"""Runs functions in another process that keeps one Spark session, so that many checkpoints can share a JVM."""

import contextlib
import multiprocessing
import os
import pkgutil
import sys
import tempfile
import traceback
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

lazy from pyspark.sql import SparkSession

from tests.compat.harness import environment
lazy import pyspark_jjq

SETTINGS = {
    "spark.ui.enabled": "false",
    "spark.sql.shuffle.partitions": "1",
    "spark.driver.extraJavaOptions": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
}


class SparkProcess:
    def __init__(self, executor: ProcessPoolExecutor) -> None:
        self._executor = executor

    def call(self, function: str, *arguments: Any) -> Any:
        """Call `MODULE:FUNCTION` with the session and the arguments, and return its result."""
        return self._executor.submit(_call, function, *arguments).result()

    def run(self, job: str, directory: Path) -> str | None:
        """Run a job of `probes/query.py` on the store and checkpoint in a directory. Return the error that it expects."""
        return self.call("tests.compat.probes.query:run", job, directory)


@contextlib.contextmanager
def spark_process() -> Iterator[SparkProcess]:
    """Start a process with the current environment. Its first call starts Spark."""
    variables = environment(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch:
        context = multiprocessing.get_context("spawn")
        executor = ProcessPoolExecutor(1, context, initializer=_prepare, initargs=(variables, scratch))
        try:
            yield SparkProcess(executor)
            executor.submit(_stop).result(60)
            executor.shutdown()
        except BaseException:
            executor.kill_workers()  # The JVM ends with its parent.
            raise


def call_in_new_spark(function: str, *arguments: Any) -> Any:
    with spark_process() as spark:
        return spark.call(function, *arguments)


def with_catalog(spark: SparkSession, location: str) -> SparkSession:
    """Return a new session whose catalog `jjq` has a store. Spark keeps a session's catalog once it is loaded."""
    session = spark.newSession()
    pyspark_jjq.register_catalog(session, "jjq", **{"url" if "://" in location else "path": location})
    return session


def _prepare(variables: dict[str, str], directory: str) -> None:
    os.environ.clear()
    os.environ.update(variables)
    os.chdir(directory)  # Spark leaves files in its working directory.


def _session() -> SparkSession:
    return SparkSession.builder.master("local[1]").config(map=SETTINGS).getOrCreate()


def _call(function: str, *arguments: Any) -> Any:
    try:
        return pkgutil.resolve_name(function)(_session(), *arguments)
    except Exception:
        raise AssertionError(traceback.format_exc()[-8000:]) from None


def _stop() -> None:
    if session := SparkSession.getActiveSession():
        session.stop()
