"""Maintenance may die at any write while it builds a snapshot or moves a base."""

import itertools
import time

import pytest

import jjq
from jjq import recovery
from tests.support.cold import maintain
from tests.support.crashes import copy_store, dies
from tests.support.stores import assert_intact
from tests.support.tables import eager_snapshots, files_with, pass_history, snapshot_paths  # noqa: F401
from tests.support.tiers import by_tier


def table(path):
    with jjq.open(path, maintenance=False) as store:
        return store.topic("t").table(metadata=["_offset"]).to_pylist()


def snapshot_names(path):
    with jjq.open(path, maintenance=False) as store:
        return [file.name for file in snapshot_paths(store)]


@pytest.mark.sampled(1)
@pytest.mark.usefixtures("eager_snapshots")
@pytest.mark.parametrize(
    ("compression", "history", "min_steps"),
    [(None, None, 20), ("zstd", None, 18), ("zstd", "1 ms", 8)],  # with a history, a segment is dropped, not sealed
    ids=["full", "bitmap", "base"],
)
def test_the_table_survives_and_nothing_is_left_behind(tmp_path, compression, history, min_steps):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t", schema={"id": int, "text": str}, key="id", compression=compression, sync="none")
        topic.push_many([{"id": n, "text": "SECRET"} for n in range(6)])
        pass_history(store) if history else maintain(store)
        topic.push_many([{"id": n, "text": "new", "_deleted": n == 2} for n in range(7)])
        store.alter_topic("t", history=history)
    time.sleep(0.002)
    expected = table(tmp_path / "store")
    for number in itertools.count(1, by_tier(default=7, full=1)):
        path = copy_store(tmp_path / "store", tmp_path / str(number))

        def work(path=path):
            with jjq.open(path, maintenance=False) as store:
                maintain(store)

        died = dies(work, number, 0.5)
        assert died or snapshot_names(path) != snapshot_names(tmp_path / "store")
        rebuilt = copy_store(path, tmp_path / f"{number}-rebuilt")
        for file in rebuilt.glob("catalog*.db*"):
            file.unlink()
        report = recovery.repair(rebuilt)
        assert (report.lost, report.gone) == ([], []), number
        for each in (path, rebuilt):
            assert table(each) == expected, number
            with jjq.open(each, maintenance=False) as store:
                maintain(store)
                assert (assert_intact(store).unknown, len(snapshot_paths(store))) == ([], 1), number
            assert table(each) == expected, number
        assert not history or files_with(path, b"SECRET") == [], number
        if not died:
            assert number >= min_steps
            return
