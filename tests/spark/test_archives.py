"""The deployment guide's recipe for --archives. tests/compat/test_spark_versions.py repeats it on older versions."""

import os
import shutil
import sys
from pathlib import Path

import pytest
from pyspark.find_spark_home import _find_spark_home

import jjq
from pyspark_jjq.versions import SPARK
from tests.support.spark_programs import PROGRAMS, last_line, run

pytestmark = [pytest.mark.exhaustive, pytest.mark.spark, pytest.mark.timeout(900)]
JVM = "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC"


def write_interpreter(path, first_line=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f'#!/bin/sh\n{first_line}\nexec "{sys.executable}" "$@"\n')
    path.chmod(0o755)


@pytest.mark.parametrize(
    ("master", "driver"),
    [
        pytest.param("local-cluster[1,1,1024]", "", id="cluster"),
        pytest.param("local[1,4]", 'case "$1" in -*) exit 1;; esac', id="notebook"),  # like jupyter, it runs no modules
    ],
)
def test_tasks_run_the_shipped_python_and_report_a_bad_row(tmp_path, master, driver):
    write_interpreter(tmp_path / "driver-python", driver)  # executors have another working directory
    write_interpreter(tmp_path / "environment" / "bin" / "python")
    archive = shutil.make_archive(str(tmp_path / "packed"), "gztar", tmp_path / "environment")
    command = [Path(_find_spark_home(), "bin", "spark-submit"), "--master", master]
    command += ["--archives", f"{archive}#environment", "--conf", "spark.ui.enabled=false"]
    command += ["--conf", f"spark.executor.extraJavaOptions={JVM}", "--driver-java-options", JVM]
    variables = {"PYSPARK_DRIVER_PYTHON": "./driver-python", "PYSPARK_PYTHON": "./environment/bin/python"}
    variables |= {"SPARK_HOME": _find_spark_home(), "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t", schema={"text": str}).push_many([{"text": "1"}, {"text": "bad"}])
        rows, error = last_line(run(*command, PROGRAMS / "archive_job.py", store.path, where=tmp_path, **variables))
        assert rows == [["1"], ["bad"]]
        if SPARK >= (4, 2):
            assert "CAST_INVALID_INPUT" in error
            assert set(store.topic("numbers").read().read_all()["n"].to_pylist()) == {1}
