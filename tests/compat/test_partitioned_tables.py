"""A release's tables keep their partition columns and periods."""

import pytest

import jjq
from pyspark_jjq.write.partition_columns import partition_columns
from tests.compat.cases import releases_since
from tests.compat.harness import V0_14
from tests.support.stores import assert_intact

pytestmark = pytest.mark.parametrize("release", releases_since(V0_14))


def numbers(store, name):
    return sorted(store.topic(name).read().read_all()["number"].to_pylist())


def test_tables_keep_their_partition_columns(release, tmp_path):
    location = release.unpack("partitioned_checkpoint", tmp_path) / "store"
    with jjq.open(location, maintenance=False) as store:
        assert partition_columns(store.topic("sink")) == [("day", None)]
        assert partition_columns(store.topic("by_time")) == [("ts", "day")]
        assert numbers(store, "by_time") == list(range(8))
    assert_intact(location)


@pytest.mark.spark
@pytest.mark.exhaustive
def test_backfill_replaces_one_day_and_the_stream_continues(registered_spark, release, tmp_path):
    directory = release.unpack("partitioned_checkpoint", tmp_path / "job")
    registered_spark.run("backfills", directory)
    registered_spark.run("partitioned", directory)
    with jjq.open(directory / "store", maintenance=False) as store:
        assert numbers(store, "sink") == [0, 1, 3, 4, 5, 6, 7, 8, 9]
        assert numbers(store, "by_time") == [0, 1, 3, 4, 5, 6, 7]
