"""The change feed equals Delta Lake's. The first run downloads that."""

import subprocess
import sys

import pytest

from tests.bench.delta import delta_environment
from tests.bench.run import CACHE

pytestmark = [pytest.mark.exhaustive, pytest.mark.spark, pytest.mark.timeout(1800)]


def test_statements_give_delta_lake_s_changes_and_versions(tmp_path):
    environment = delta_environment(CACHE) | {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1"}
    command = [sys.executable, "-m", "tests.compat.delta_feeds"]
    assert subprocess.run(command, check=False, cwd=tmp_path, env=environment).returncode == 0
