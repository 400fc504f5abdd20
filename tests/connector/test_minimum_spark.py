"""Spark 3 gets an error that names the needed version and the Kafka port."""

import os
import subprocess
import sys

import pytest

import jjq
import pyspark_jjq
from tests.support.installs import pyspark


def test_register_refuses_spark_3_before_it_uses_the_session(monkeypatch):
    monkeypatch.setattr("pyspark.__version__", "3.5.0")
    with pytest.raises(jjq.InvalidArgument, match=r"4\.0.*3\.5\.0.*--kafka-port"):
        pyspark_jjq.register(None)


@pytest.mark.exhaustive
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    "program",
    [
        "pyspark_jjq.register(None)",
        "pyspark_jjq.register_catalog(None, path='store')",
        "pyspark_jjq.decode(None)",
        "pyspark_jjq.write_batches(path='store', topic='t')",
        "import pyspark_jjq.jobs",
        "from pyspark_jjq.adapter.jar import write_jar; write_jar(None)",
    ],
)
def test_no_import_fails_before_the_error_on_spark_3(program, tmp_path):
    environment = os.environ | {"PYTHONPATH": str(pyspark("3.5.0"))}
    command = [sys.executable, "-c", f"import pyspark_jjq; {program}"]
    process = subprocess.run(command, env=environment, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "--kafka-port" in process.stderr.splitlines()[-1]
