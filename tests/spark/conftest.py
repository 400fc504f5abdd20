"""One Spark session for all tests in this directory. Starting it takes seconds, and a process can have only one."""

import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from pyspark import SparkContext
from pyspark.sql import SparkSession

import pyspark_jjq
from tests.support.adapter import ADAPTER_SETTING, SHARED_SETTINGS, USES_ADAPTER
from tests.support.connector_stores import close_stores
from tests.support.spark_tuning import tune_spark


@pytest.fixture(scope="session", autouse=True)
def spark_home() -> Iterator[Path]:
    """Set the Spark home and JVM options for every Spark that the tests start, including in child programs."""
    with pytest.MonkeyPatch.context() as patch:
        yield tune_spark(patch)


@pytest.fixture(autouse=True)
def _connect_on_loopback(request: pytest.FixtureRequest, spark_home: Path) -> None:
    """By default, Spark Connect listens on every interface."""
    if request.node.get_closest_marker("connect"):
        options = f"{os.environ['SPARK_SUBMIT_OPTS']} -Dspark.connect.grpc.binding.address=127.0.0.1"
        request.getfixturevalue("monkeypatch").setenv("SPARK_SUBMIT_OPTS", options)


@pytest.fixture(scope="package")
def spark(tmp_path_factory: pytest.TempPathFactory, spark_home: Path) -> Iterator[SparkSession]:
    """A local Spark on two cores. Its Python workers use this interpreter, so they see the installed packages."""
    scratch = tmp_path_factory.mktemp("spark")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        patch.setenv("PYSPARK_DRIVER_PYTHON", sys.executable)
        # Otherwise Spark looks up this machine's host name, which hangs or gives a wrong answer on some machines.
        patch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
        session = (
            SparkSession.builder.config(map=SHARED_SETTINGS)
            .appName("jjq-tests")
            .config("spark.driver.memory", "2g")
            .config("spark.driver.bindAddress", "127.0.0.1")
            .config("spark.ui.enabled", "false")
            .config("spark.ui.showConsoleProgress", "false")
            .config("spark.sql.warehouse.dir", str(scratch / "warehouse"))
            .config("spark.local.dir", str(scratch / "local"))
            .config("spark.sql.execution.pyspark.udf.faulthandler.enabled", "true")
            .config(ADAPTER_SETTING, USES_ADAPTER)
            .getOrCreate()
        )
        session.sparkContext.setLogLevel("ERROR")
        pyspark_jjq.register(session)
        yield session
        for query in session.streams.active:
            query.stop()
        gateway: Any = SparkContext._gateway
        session.stop()
        close_stores()
        # Also stop the JVM and the threads that talk to it, because later tests in this process may fork.
        gateway.shutdown()
        gateway.proc.stdin.close()
        gateway.proc.wait()
        SparkContext._gateway = SparkContext._jvm = None
