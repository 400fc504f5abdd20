"""A release's streams continue across corrections, also if they failed in one."""

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_18
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.spark, pytest.mark.parametrize("release", releases_since(V0_18))]


def continue_after_another_correction(spark, job, directory):
    """Delete the number 4, append 8, run a job, and return the rows that it has copied."""
    with jjq.open(directory / "store", maintenance=False) as store:
        store.delete_rows("source", "number = 4")
        store.topic("source").push({"number": 8})
        spark.run(job, directory)
        assert_intact(store)
        return store.topic("sink").read().read_all().to_pylist()


def test_stream_from_a_version_gets_each_later_row_once(plain_spark, release, tmp_path):
    directory = release.unpack("corrected_checkpoints", tmp_path) / "from_version"
    rows = continue_after_another_correction(plain_spark, "from_version", directory)
    assert sorted(row["number"] for row in rows) == [4, 5, 6, 7, 8]


@pytest.mark.parametrize("failure", ["before_correction", "in_correction"])
def test_feed_gets_each_change_once(plain_spark, release, tmp_path, failure):
    directory = release.unpack("corrected_checkpoints", tmp_path) / failure
    rows = continue_after_another_correction(plain_spark, "across_corrections", directory)
    deletes = [("delete", number) for number in (1, 2, 4)]
    inserts = [("insert", number) for number in range(9)]
    assert sorted((row["change"], row["number"]) for row in rows) == deletes + inserts
