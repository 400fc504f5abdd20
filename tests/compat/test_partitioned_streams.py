"""A release's `format("jjq")` streams continue, and dynamic overwrites of their tables follow their `partitionBy`."""

import pytest

import jjq
from pyspark_jjq.write.partition_columns import partition_columns
from pyspark_jjq.write.stream_targets import find_stream_partitioning
from tests.compat.cases import releases_since
from tests.compat.harness import V0_16, V0_17
from tests.support.stores import assert_intact

since_0_16 = pytest.mark.parametrize("release", releases_since(V0_16))
since_0_17 = pytest.mark.parametrize("release", releases_since(V0_17))


def read_numbers(directory):
    assert_intact(directory / "store")
    with jjq.open(directory / "store", maintenance=False) as store:
        return sorted(store.topic("sink").read().read_all()["number"].to_pylist())


def forget_last_commit(directory):
    """Make Spark repeat the last micro-batch, which is already in the table, as it would after a crash."""
    (directory / "checkpoint/commits/1").unlink()


@since_0_16
@pytest.mark.parametrize("stream", ["by_day", "unpartitioned", "unregistered"])
def test_table_has_the_streams_rows(release, tmp_path, stream):
    assert read_numbers(release.unpack("partition_by_checkpoints", tmp_path) / stream) == list(range(8))


@since_0_16
@pytest.mark.spark
@pytest.mark.sampled(2, each="stream")
@pytest.mark.parametrize(
    ("stream", "backfilled_first", "resumed_first"),
    [
        pytest.param("by_day", [0, 1, 3, 4, 5, 6, 7, 8, 9], [0, 1, 3, 4, 5, 6, 7, 8, 9], id="by_day"),
        # Without partition columns, a dynamic overwrite replaces all rows.
        pytest.param("unpartitioned", [3, 8, 9], [3], id="unpartitioned"),
    ],
)
def test_stream_resumes_before_and_after_a_backfill(
    registered_spark, release, tmp_path, stream, backfilled_first, resumed_first
):
    copies = [release.unpack("partition_by_checkpoints", tmp_path / name) / stream for name in ("a", "b", "c")]
    only_resumed, backfilled_then_resumed, resumed_then_backfilled = copies
    forget_last_commit(only_resumed)
    registered_spark.run(stream, only_resumed)
    registered_spark.run("backfill", backfilled_then_resumed)
    registered_spark.run(stream, backfilled_then_resumed)
    registered_spark.run(stream, resumed_then_backfilled)
    registered_spark.run("backfill", resumed_then_backfilled)
    assert read_numbers(only_resumed) == list(range(10))
    assert read_numbers(backfilled_then_resumed) == backfilled_first
    assert read_numbers(resumed_then_backfilled) == resumed_first


@since_0_16
@pytest.mark.spark
@pytest.mark.sampled(1)
def test_backfill_is_refused_until_a_stream_without_register_has_resumed_with_it(registered_spark, release, tmp_path):
    refused, resumed = (release.unpack("partition_by_checkpoints", tmp_path / name) / "unregistered" for name in "ab")
    forget_last_commit(resumed)
    assert "InvalidArgument" in registered_spark.run("refused_backfill", refused)
    registered_spark.run("by_day", resumed)
    registered_spark.run("backfill", resumed)
    assert read_numbers(refused) == list(range(8))
    assert read_numbers(resumed) == [0, 1, 3, 4, 5, 6, 7, 8, 9]


@since_0_17
def test_stream_keeps_a_partition_column_that_its_table_lacks(release, tmp_path):
    directory = release.unpack("further_column_checkpoint", tmp_path)
    assert read_numbers(directory) == list(range(8))
    with jjq.open(directory / "store", maintenance=False) as store:
        table = store.topic("sink")
        assert partition_columns(table) == [("day", None)]
        assert find_stream_partitioning(store, table) == ([("day", None), ("ts", None)], False)


@since_0_17
@pytest.mark.spark
@pytest.mark.sampled(1)
def test_backfill_must_name_the_streams_further_column(registered_spark, release, tmp_path):
    directory = release.unpack("further_column_checkpoint", tmp_path / "job")
    forget_last_commit(directory)
    assert "InvalidArgument" in registered_spark.run("refused_backfill", directory)
    registered_spark.run("named_backfill", directory)
    registered_spark.run("further_column", directory)
    assert read_numbers(directory) == [0, 1, 2, 4, 5, 6, 7, 8, 9, 30]
