"""Fixtures for pytest. Enable them with `pytest_plugins = ["pyspark_jjq.testing.fixtures"]` in `conftest.py`."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from pyspark_jjq.testing import Topics, session, topics


@pytest.fixture(scope="session")
def jjq_spark() -> Iterator[SparkSession]:
    """A local Spark session with jjq registered, which all tests share."""
    with session() as spark:
        yield spark


@pytest.fixture
def jjq_topics(jjq_spark: SparkSession, tmp_path: Path) -> Iterator[Topics]:
    """A new store, with the helpers to fill it and to run queries."""
    with topics(jjq_spark, tmp_path / "jjq") as helper:
        yield helper
