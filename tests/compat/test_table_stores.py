"""Bases, commit times and pipes that a release stored are continued, in both kinds of store."""

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from tests.compat.cases import releases_since
from tests.compat.harness import V0_4
from tests.support.stores import assert_intact


@pytest.fixture(params=releases_since(V0_4))
def release(request):
    return request.param


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def store(request, release, tmp_path):
    if request.param == "directory":
        location = release.unpack("table_store", tmp_path) / "store"
    else:
        location = release.restore(
            "table_shared_store", tmp_path, *map(request.getfixturevalue, ("database", "bucket"))
        )
    with jjq.open(location, maintenance=False) as opened:
        yield opened
    assert_intact(location)


def pairs(table, *columns):
    return sorted(zip(*(table[name].to_pylist() for name in columns), strict=True))


def assert_bases_continue(store):
    keyed, compact = store.topic("based"), store.topic("compact")
    assert [sum(each.start for each in topic.offsets()) for topic in (keyed, compact)] == [5, 5]
    keyed.push_many([{"id": 2, "version": 4}, {"id": 3, "version": 7}])
    for _ in range(2):  # before and after maintenance
        assert pairs(keyed.table(), "id", "version") == [(0, 6), (2, 5), (3, 7), (4, 5)]
        assert (keyed.get(4), keyed.get(1)) == ({"id": 4, "version": 5}, None)
        assert pairs(compact.table(), "_key", "value") == [(b"0", b"new"), *((b"%d" % n, b"old") for n in (2, 3, 4))]
        assert store.maintain(grace_us=0).errors == []


@pytest.mark.slow
def test_bases_continue(store):
    assert_bases_continue(store)


def test_bases_continue_after_a_rebuild_of_the_catalog(release, tmp_path):
    path = release.unpack("table_store", tmp_path) / "store"
    for file in path.glob("catalog*.db*"):
        file.unlink()
    recovery.repair(path)
    with jjq.open(path, maintenance=False) as store:
        assert_bases_continue(store)


@pytest.mark.slow
@pytest.mark.sampled(2, each="release")
def test_past_tables_follow_the_recorded_commit_times(store, tmp_path):
    topic = store.topic("timed")
    assert topic.table(end=(tmp_path / "before-commit").read_text())["id"].to_pylist() == [0]
    assert sorted(topic.table()["id"].to_pylist()) == [0, 1, 2, 3]


@pytest.mark.slow
@pytest.mark.sampled(2, each="release")
def test_pipes_continue_from_their_positions_with_their_types(store):
    assert [(each.name, each.state, each.dead) for each in store.pipes()] == [
        ("current", "stopped", 0),
        ("log", "running", 1),
    ]
    store.resume_pipe("current", skip=True)
    assert [(each.state, each.dead) for each in store.run_pipes()] == [("running", 1)] * 2
    log = store.topic("log").read().read_all()
    assert pairs(log, "_source_offset", "id", "count") == [(0, 1, 0), (1, 2, 0), (3, 1, 7)]
    assert (log["count"].type, log["tags"].to_pylist()) == (pa.int64(), [[], [], ["a"]])
    assert pairs(store.topic("current").table(), "id", "count") == [(1, 7), (2, 0)]
    assert store.topic("log.dead").read().read_all()["value"].to_pylist() == [b"not JSON"]
