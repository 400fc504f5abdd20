"""Spark applications that several tests share, for what the package's local session cannot show.

A process can have only one Spark, so each application has a process of its own. A test sends it a scenario: a function
of `tests.spark.programs` whose first argument is a new session.
"""

import contextlib
import multiprocessing
import os
import secrets
import sys
import traceback
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from pyspark.sql import SparkSession

from tests.support.adapter import SHARED_SETTINGS
from tests.support.brokers import COMMAND
from tests.support.cluster import wait_until
from tests.support.ports import free_port
from tests.support.spark_programs import PROGRAMS, run

ROOT = PROGRAMS.parents[2]
CONNECT_PORT = "spark.connect.grpc.binding.port"
EXECUTOR = "CoarseGrainedExecutorBackend"  # in the command line of an executor


class Application:
    def __init__(self, process: ProcessPoolExecutor, folder: Path) -> None:
        self._process = process
        self.folder = folder

    def run(self, scenario: Callable[..., Any], *arguments: Any) -> Any:
        """Return the scenario's result, or fail with its traceback."""
        return self._process.submit(_run_scenario, scenario, arguments).result()


def connect_application(folder: Path) -> contextlib.AbstractContextManager[Application]:
    """A Spark Connect server on a port of its own. Its scenarios get a client's session."""
    settings = {
        "spark.plugins": "org.apache.spark.sql.connect.SparkConnectPlugin",
        "spark.connect.grpc.binding.address": "127.0.0.1",
        CONNECT_PORT: free_port(),
        "spark.sql.artifact.isolation.alwaysApplyClassloader": "true",  # as in `remote("local")`
    }
    return _application(folder, settings)


def cluster_application(folder: Path) -> contextlib.AbstractContextManager[Application]:
    """A driver and two executor processes, whose temporary directory differs from the driver's."""
    (folder / "executors").mkdir()
    settings = {
        "spark.master": "local-cluster[2,1,1024]",
        "spark.executor.extraJavaOptions": os.environ["SPARK_SUBMIT_OPTS"],
        "spark.executorEnv.TMPDIR": str(folder / "executors"),
    }
    return _application(folder, settings)


@contextlib.contextmanager
def _application(folder: Path, settings: dict[str, Any]) -> Iterator[Application]:
    """Start Spark with the adapter's jar. Its Python processes run in `folder`, and can import from there."""
    run(COMMAND, "spark-jar", "catalog.jar", where=folder)
    common_settings = {
        "spark.jars": str(folder / "catalog.jar"),
        "spark.driver.bindAddress": "127.0.0.1",
        "spark.ui.enabled": "false",
        "spark.ui.showConsoleProgress": "false",
    }
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
        try:
            process.submit(_start_spark, folder, SHARED_SETTINGS | common_settings | settings).result()
            yield Application(process, folder)
            process.submit(_stop_spark).result(timeout=60)
        finally:
            process.kill_workers()  # a scenario may hang. The JVM exits when its input closes


def _start_spark(folder: Path, settings: dict[str, Any]) -> None:
    paths = [str(folder), str(ROOT), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ.update(PYSPARK_PYTHON=sys.executable, SPARK_LOCAL_IP="127.0.0.1", PYTHONPATH=os.pathsep.join(paths))
    if CONNECT_PORT in settings:
        os.environ["SPARK_CONNECT_AUTHENTICATE_TOKEN"] = secrets.token_hex()  # for both the server and its clients
    os.chdir(folder)
    SparkSession.builder.config(map=settings).getOrCreate()


def driver_session() -> SparkSession:
    """Return the application's first session. On Spark Connect, that is the server's."""
    return SparkSession._instantiatedSession


def _stop_spark() -> None:
    driver_session().stop()


@contextlib.contextmanager
def _new_session() -> Iterator[SparkSession]:
    driver = driver_session()
    if port := driver.conf.get(CONNECT_PORT, None):
        client = SparkSession.builder.remote(f"sc://localhost:{port}").create()
        try:
            yield client
        finally:
            client.stop()
    else:
        wait_until(lambda: driver._jsc.sc().getExecutorIds().size() == 2)  # an earlier scenario may have killed them
        yield driver.newSession()


def _run_scenario(scenario: Callable[..., Any], arguments: tuple[Any, ...]) -> Any:
    try:
        with _new_session() as session:
            return scenario(session, *arguments)
    except BaseException:
        raise AssertionError(traceback.format_exc()) from None  # not all errors of Spark and pytest can be pickled
