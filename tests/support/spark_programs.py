"""Runs Spark programs in processes of their own."""

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyspark
import pytest

import jjq
from tests.support.brokers import COMMAND
from tests.support.stores import assert_intact

PROGRAMS = Path(__file__).parents[1] / "spark" / "programs"
with_connect = pytest.mark.connect
with_pipelines = pytest.mark.skipif(
    importlib.util.find_spec("yaml") is None, reason="needs Spark's pipelines: pip install 'pyspark[pipelines]'"
)


@pytest.fixture
def store(tmp_path: Path) -> Iterator[jjq.Store]:
    with jjq.open(tmp_path / "store") as opened:
        flights = opened.create_topic("flights", schema=pa.schema([("carrier", pa.string()), ("delay", pa.int32())]))
        flights.push_many([{"carrier": "AA", "delay": 4}, {"carrier": "UA", "delay": 31}])
        yield opened
        assert_intact(opened)


def run(*command: str | Path, where: Path, **environment: str) -> str:
    """Return the program's output, or fail with its errors."""
    packages = Path(pyspark.__file__).parents[1]
    path = "" if packages.is_relative_to(sys.prefix) else str(packages)  # another version of Spark than the locked one
    settings = {"PYSPARK_PYTHON": sys.executable, "SPARK_LOCAL_IP": "127.0.0.1", "PYTHONPATH": path} | environment
    arguments = [str(each) for each in command]
    done = subprocess.run(arguments, cwd=where, env=os.environ | settings, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr[-5000:]
    return done.stdout


def last_line(printed: str) -> Any:
    return json.loads(printed.strip().splitlines()[-1])


def rows(store: jjq.Store, topic: str) -> list[dict[str, Any]]:
    found = store.topic(topic).read(metadata=[]).read_all().to_pylist()
    return sorted(found, key=str)


@pytest.fixture
def catalog_jar(tmp_path: Path) -> Path:
    run(COMMAND, "spark-jar", "catalog.jar", where=tmp_path)
    return tmp_path / "catalog.jar"
