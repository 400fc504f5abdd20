"""A Spark home and JVM options with which the tests' short Spark sessions start and run faster."""

import contextlib
import fcntl
import os
import subprocess
import sys
import tempfile
import zlib
from pathlib import Path

import pyspark
import pytest

from spark_jobs import submit
from tests.support.tiers import is_quick

# In a JVM that lives for minutes on two cores, the second compiler and a parallel collector cost more than they save.
# The first compiler's frames are large, so Spark's own recursion over a long filter needs more than the default stack.
# With one compiler, the default code cache is too small for Spark, and the JVM keeps compiling the same methods.
# Below `MetaspaceSize`, loading classes causes no full collections.
JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC -Xss4m -XX:ReservedCodeCacheSize=240m -XX:MetaspaceSize=256m"
LOADS_CLASSES = """
from pyspark.sql import SparkSession, functions as F

settings = {"spark.ui.enabled": False, "spark.sql.shuffle.partitions": 2}
spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
spark.createDataFrame([(1, "a")], "number int, word string").groupBy("word").agg(F.sum("number")).orderBy("word").collect()
spark.stop()
"""


def tune_spark(patch: pytest.MonkeyPatch) -> Path:
    """Set the variables for the installed version of Spark, which child programs inherit. Return its home."""
    home = submit.spark_home()
    patch.setenv("SPARK_HOME", str(home))
    patch.setenv("SPARK_LAUNCHER_OPTS", JVM)  # for the launcher JVM, which only builds the real command
    patch.setenv("SPARK_SUBMIT_OPTS", f"{JVM} -XX:SharedArchiveFile={_classes(home)}")
    return home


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
