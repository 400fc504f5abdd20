"""A release's streams continue across corrections, also if they failed in one."""

import pytest

import jjq
from tests.compat.harness import V0_18, run_python, since
from tests.support.stores import assert_intact

CHANGES = [*(("insert", number) for number in range(9)), *(("delete", number) for number in (1, 2, 4))]


@pytest.mark.spark
@pytest.mark.usefixtures("tuned_spark")
@pytest.mark.parametrize("release", since(V0_18), ids=str)
def test_streams_get_each_change_once(release, tmp_path):
    release.unpack("corrected_checkpoints", tmp_path)
    jobs = {"from_version": "from_version"} | dict.fromkeys(
        ["before_correction", "in_correction"], "across_corrections"
    )
    for name in jobs:
        with jjq.open(tmp_path / name / "store", maintenance=False) as store:
            store.delete_rows("source", "number = 4")
            store.topic("source").push({"number": 8})
    run_python("-m", "tests.compat.probes.query", *(f"{job}={tmp_path / name}" for name, job in jobs.items()))
    for name in jobs:
        with jjq.open(tmp_path / name / "store", maintenance=False) as store:
            rows = store.topic("sink").read().read_all().to_pylist()
            assert_intact(store)
        if name == "from_version":
            assert sorted(row["number"] for row in rows) == [4, 5, 6, 7, 8]
        else:
            assert sorted((row["change"], row["number"]) for row in rows) == sorted(CHANGES)
