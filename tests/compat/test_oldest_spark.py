"""The tour of Spark's features passes on the oldest Spark. The first run needs a package index."""

import pytest

from tests.support.installs import python


@pytest.mark.spark
@pytest.mark.timeout(1800)
def test_each_feature_works_on_the_oldest_spark() -> None:
    output = python("-m", "tests.compat.on_spark", "4.0.0", "-q", "tests/spark/test_tour.py")
    assert "Spark 4.0.0" in output
    assert "1 passed" in output
