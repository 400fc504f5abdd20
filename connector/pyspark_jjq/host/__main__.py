"""`python -m pyspark_jjq.host JAR_RELEASE SPARK_VERSION SPARK_PATH`, which Host.java runs."""

import faulthandler
import importlib.util
import logging
import os
import signal
import sys
from pathlib import Path

from jjq.base.imports import hide_lazy_imports
from pyspark_jjq.adapter.release import JAR_RELEASE_VARIABLE, UNNAMED_RELEASE
lazy from pyspark_jjq.host.processes import run_host

__dir__ = hide_lazy_imports(globals())


def _has_pyspark(version: str) -> bool:
    spec = importlib.util.find_spec("pyspark")
    file = Path(spec.origin).with_name("version.py") if spec and spec.origin else None
    if file is None or not file.is_file():  # best effort: the JVM's own copy of pyspark is used instead
        return False
    return version in file.read_text().replace("'", '"').split('"')


def main(jar_release: str, spark_version: str, spark_path: str) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # Ctrl+C in a shell or notebook reaches the whole process group
    faulthandler.enable()
    logging.basicConfig(format="%(levelname)s %(name)s: %(message)s")  # the lines go into Spark's log
    # The children refuse another release. If the host exited instead, the format would go on without the adapter.
    os.environ[JAR_RELEASE_VARIABLE] = UNNAMED_RELEASE if jar_release.isdecimal() else jar_release
    if not _has_pyspark(spark_version):  # Spark's own copy is a zip file, which Python compiles at every start
        sys.path[:0] = filter(None, spark_path.split(os.pathsep))
    run_host()  # imports PySpark


if __name__ == "__main__":
    main(*sys.argv[1:4])
