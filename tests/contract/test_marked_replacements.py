"""The rows that replace all of a marked topic's follow its old end, so no saved offset skips a record."""

import json
import time
from datetime import UTC, datetime

import pytest

import jjq
from jjq import recovery
from tests.support.continued_topics import create, numbers, rows, stored
from tests.support.stores import assert_intact


def swap(store, **definition):
    draft = store.draft_topic("t", schema={"n": int}, **definition)
    draft.push_many(rows(7, 8))
    return store.swap_topic(draft)


REPLACEMENTS = {
    "overwrite": (lambda store: store.overwrite_topic("t", rows(7, 8)), 4, [7, 8]),
    "delete": (lambda store: store.delete_rows("t", "true"), 4, []),
    "swap": (swap, 4, [7, 8]),
    "restore": (lambda store: store.restore_topic("t", {0: 2}), 4, [0, 1]),
    "revert": (lambda store: (swap(store), store.revert_topic("t")), 6, [0, 1, 2, 3]),
    "two reverts": (lambda store: (swap(store), store.revert_topic("t"), store.revert_topic("t")), 10, [7, 8]),
    "reverted delete": (lambda store: (store.delete_rows("t", "n = 2"), store.revert_topic("t")), 4, [0, 1, 2, 3]),
}


@pytest.mark.parametrize("kind", REPLACEMENTS)
def test_every_earlier_offset_gives_the_new_rows_and_later_pushes(store, kind):
    create(store).keep_offsets()
    replace, start, expected = REPLACEMENTS[kind]
    replace(store)
    version = (topic := store.topic("t")).versions()[0].version
    topic.push_many(rows(20, 21))
    assert stored(store) == list(enumerate([*expected, 20, 21], start))
    assert topic.read(version=version).read_all()["n"].to_pylist() == expected
    store.delete_rows("t", "n = 20")
    for offset in range(start + 1):
        assert store.topic("t").read(offset).read_all()["n"].to_pylist() == [*expected, 21]


def test_a_replacement_can_be_restored_to_a_time(store):
    create(store).keep_offsets()
    topic, then = swap(store, partitions=2), datetime.now(UTC)
    topic.push_many(rows(9))
    store.restore_topic("t", then)
    assert numbers(store) == [7, 8]


@pytest.mark.parametrize("settings", [{}, {"history": "1h"}])
def test_a_keyed_replacement_is_a_complete_table(store, settings):
    create(store, key="n").keep_offsets()
    topic = swap(store, key="n", **settings)
    store.maintain()
    assert stored(store) == [(4, 7), (5, 8)]
    assert topic.table()["n"].to_pylist() == topic.change_feed().read_all()["n"].to_pylist() == [7, 8]
    assert topic.get_many([0, 7])["n"].to_pylist() == [7]
    assert store.revert_topic("t").table()["n"].to_pylist() == [0, 1, 2, 3]


def test_a_replacement_conflicts_with_the_first_mark_and_can_be_repeated(store):
    topic, draft = create(store), store.draft_topic("t", mode="overwrite")
    topic.keep_offsets()
    with pytest.raises(jjq.CommitConflict) as raised:
        store.swap_topic(draft)
    assert raised.value.details["precondition"] == "same_readers"
    swap(store)
    assert stored(store) == [(4, 7), (5, 8)]


@pytest.mark.embedded
@pytest.mark.parametrize("kind", ["overwrite", "delete"])
def test_a_rebuilt_catalog_keeps_the_first_offset(directory, backend, kind):
    replace, start, expected = REPLACEMENTS[kind]
    with jjq.open(directory, maintenance=False) as store:
        create(store).keep_offsets()
        replace(store)
    for path in directory.glob("catalog*"):
        path.unlink()
    recovery.repair(directory)
    with jjq.open(directory, maintenance=False) as store:
        store.topic("t").push_many(rows(20))
        assert stored(store) == list(enumerate([*expected, 20], start))
        assert_intact(store)


@pytest.mark.embedded
@pytest.mark.parametrize("key", [None, "n"])
def test_a_rebuilt_table_follows_the_old_end(store, key):
    (raw := store.create_topic("raw")).push(b"old")
    raw.keep_offsets()
    (draft := store.draft_topic("raw")).push_many([*map(json.dumps, rows(0, 1)), "no JSON"])
    store.swap_topic(draft)
    store.create_pipe("raw", "t", name="p", key=key, dead_letter="dead", on_error="dead_letter")
    store.run_pipes()
    for name in ("t", "dead"):
        store.topic(name).keep_offsets()
    for start in (2, 4):
        store.rebuild_pipe("p")
        store.run_pipes()
        assert stored(store) == [(start, 0), (start + 1, 1)]
        assert store.topic("dead").read().read_all()["_offset"].to_pylist() == [start // 2]


@pytest.mark.embedded
@pytest.mark.parametrize("deletes", [False, True])
def test_a_revert_needs_force_to_forget_the_sequence_of_a_delete(store, monkeypatch, caplog, deletes):
    topic = store.create_topic("t", schema={"n": int, "v": int}, key="n", sequence_by="v", history="1h", partitions=2)
    topic.keep_offsets()
    topic.push_many([{"n": 1, "v": 5}, {"n": 2, "v": 5}])
    (topic.delete if deletes else topic.push)({"n": 2, "v": 9})
    for _ in range(3):
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + 3 * 3600 * 10**9)
        store.maintain()
    assert sum(each.start for each in topic.offsets()) == 3
    swap(store, key="n", history="1h")
    if deletes:
        with pytest.raises(jjq.CommitConflict) as raised:
            store.revert_topic("t")
        assert (raised.value.details["forgotten_deletes"], numbers(store)) == (1, [7, 8])
    caplog.clear()
    assert sorted(store.revert_topic("t", force=deletes).table()["n"].to_pylist()) == ([1] if deletes else [1, 2])
    assert [each.levelname for each in caplog.records].count("WARNING") == deletes
