"""One Spark session for all tests in this directory. Starting it takes seconds, and a process can have only one."""

import contextlib
import fcntl
import os
import subprocess
import sys
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyspark
import pytest
from pyspark import SparkContext
from pyspark.sql import SparkSession

import pyspark_jjq
from spark_jobs import submit
from tests.support.adapter import ADAPTER_SETTING, SHARED_SETTINGS, USES_ADAPTER
from tests.support.connector_stores import close_stores
from tests.support.tiers import is_quick

# In a JVM that lives for minutes on two cores, the second compiler and a parallel collector cost more than they save.
# The first compiler's frames are large, so Spark's own recursion over a long filter needs more than the default stack.
JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xss4m"
LOADS_CLASSES = """
from pyspark.sql import SparkSession, functions as F

settings = {"spark.ui.enabled": False, "spark.sql.shuffle.partitions": 2}
spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
spark.createDataFrame([(1, "a")], "number int, word string").groupBy("word").agg(F.sum("number")).orderBy("word").collect()
spark.stop()
"""


@pytest.fixture(scope="session", autouse=True)
def spark_home() -> Iterator[Path]:
    """Set the Spark home and JVM options for every Spark that the tests start, including in child programs."""
    home = submit.spark_home()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SPARK_HOME", str(home))
        patch.setenv("SPARK_LAUNCHER_OPTS", JVM)  # for the launcher JVM, which only builds the real command
        patch.setenv("SPARK_SUBMIT_OPTS", f"{JVM} -XX:SharedArchiveFile={_classes(home)}")
        yield home


def _classes(spark_home: Path) -> Path:
    """The JVM's class data archive, which halves Spark's startup time. It is built once per Java and Spark version. The
    JVM ignores a missing archive silently, and one for another class path with a line on stdout.
    """
    java = Path(os.environ.get("JAVA_HOME", ""), "release")
    made_of = java.read_bytes() if java.exists() else b""
    made_of += f"{pyspark.__version__} {Path(pyspark.__file__).stat().st_mtime_ns}".encode()
    archive = spark_home / f"classes-{zlib.crc32(made_of):08x}.jsa"
    if sys.prefix == sys.base_prefix:  # never add files to the installed Spark
        return archive
    if is_quick():  # it starts Spark once, so building the archive would cost more than it saves
        return archive
    with (spark_home / "classes.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another test run may be building it
        if not archive.exists():
            for other in spark_home.glob("classes-*.jsa"):
                other.unlink()
            new = archive.with_suffix(".new")
            new.unlink(missing_ok=True)
            options = {"SPARK_SUBMIT_OPTS": f"{JVM} -XX:ArchiveClassesAtExit={new}"}
            with tempfile.TemporaryDirectory() as scratch, contextlib.suppress(subprocess.TimeoutExpired):
                # The JVM writes the archive on exit, after the program ends. Capturing its output waits for that.
                subprocess.run(
                    (sys.executable, "-c", LOADS_CLASSES),
                    env=os.environ | submit.spark_environment() | options,
                    cwd=scratch,
                    capture_output=True,
                    timeout=300,
                    check=False,
                )
            if new.exists():  # without an archive the JVM only starts more slowly
                new.replace(archive)
    return archive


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
