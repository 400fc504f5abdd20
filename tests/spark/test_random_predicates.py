"""The option `where` selects the same rows as `.where()` for random predicates, or refuses them."""

import random

import pytest
from pyspark.errors import PySparkException

import jjq
from tests.support import predicates
from tests.support.random_predicates import (
    ROWS,
    predicate,
)
from tests.support.tiers import by_tier

pytestmark = pytest.mark.spark


def test_random_predicates_select_the_same_rows_as_spark(spark, store):
    predicates.create_topic(store, ROWS)
    frame = spark.createDataFrame(ROWS)  # a local relation, which Spark filters without a job
    rng, count = random.Random(7), by_tier(default=100, full=3000)
    compared, different = 0, {}
    for text in (predicate(rng) for _ in range(count)):
        try:
            ours = predicates.selected(store, text)
            theirs = [row.id for row in frame.where(text).select("id").collect()]
        except jjq.InvalidArgument, PySparkException:
            continue
        compared += 1
        if ours != theirs:
            different[text] = ours, theirs
    assert different == {}
    assert compared > count * 0.4
