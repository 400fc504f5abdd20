"""Fixtures for the tests of released programs and data."""

import contextlib

import pytest

from tests.compat.spark_process import spark_process
lazy from tests.support.spark_tuning import tune_spark


@pytest.fixture
def tuned_spark(monkeypatch):
    """For a test whose programs start the installed version of Spark."""
    tune_spark(monkeypatch)


@contextlib.contextmanager
def _tuned_spark_process():
    with contextlib.ExitStack() as stack:
        with pytest.MonkeyPatch.context() as patch:
            tune_spark(patch)
            spark = stack.enter_context(spark_process())
        yield spark


@pytest.fixture(scope="package")
def plain_spark():
    """A Spark without the adapter. Its jobs must not call `register` or `register_catalog`, which last for the JVM."""
    with _tuned_spark_process() as spark:
        yield spark


@pytest.fixture(scope="package")
def registered_spark():
    """A Spark in which `format("jjq")` runs through the adapter."""
    with _tuned_spark_process() as spark:
        spark.call("pyspark_jjq:register")
        yield spark
