"""Fixtures for the tests of released programs and data."""

import pytest


@pytest.fixture
def tuned_spark(monkeypatch):
    """For a test whose programs start the installed version of Spark."""
    from tests.support.spark_tuning import tune_spark  # imported late because it loads PySpark

    tune_spark(monkeypatch)
