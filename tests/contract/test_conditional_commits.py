"""A commit with `read_at` fails if one of its keys has changed, and only then."""

import contextlib
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pyarrow as pa
import pytest

import jjq
from jjq.engine import conditions
from jjq.engine.write import staging
from tests.support.shared import wait_until


def create(store, **settings):
    topic = store.create_topic("t", schema={"id": int, "n": int}, key="id", **{"partitions": 2} | settings)
    topic.push_many([{"id": each, "n": 5} for each in range(4)])
    return topic


def staged(store, rows, inline_bytes=0, **columns):
    with store.stage(inline_bytes=inline_bytes) as stage:
        stage.write("t", pa.table({"id": list(rows), "n": list(rows.values())} | columns), merge_schema=True)
        return stage.finish()


def table(topic):
    return {row["id"]: row["n"] for row in topic.table().to_pylist()}


def move_to_base(store):
    topic = store.alter_topic("t", history="1s")
    wait_until(lambda: store.maintain() and all(each.start == each.end for each in topic.offsets()))


@pytest.mark.slow
@pytest.mark.parametrize("inline_bytes", [0, 1 << 20])
def test_only_a_change_of_a_staged_key_conflicts(store, inline_bytes):
    topic = create(store)
    point = jjq.ReadPoint.from_json(jjq.ReadPoint.of(topic).to_json())
    topic.push_many([{"id": 0, "n": 6}, {"id": 9, "n": 6}])
    topic.delete(1)
    for changed in (0, 1, 9):
        with pytest.raises(jjq.CommitConflict):
            store.commit(staged(store, {2: 7, 3: 7, changed: 7}, inline_bytes, extra=[1] * 3), "w", 1, read_at=[point])
    assert (table(topic), store.writers()) == ({0: 6, 2: 5, 3: 5, 9: 6}, [])
    assert "extra" not in store.topic("t").schema.names
    store.commit(staged(store, {2: 8, 3: 8}, inline_bytes), read_at=[point])
    assert table(topic) == {0: 6, 2: 8, 3: 8, 9: 6}


@pytest.mark.parametrize("as_file", [False, True])
@pytest.mark.parametrize("key", [0, 1])
def test_a_write_just_before_every_lock_is_compared_and_cannot_starve_the_commit(store, monkeypatch, key, as_file):
    topic, commit = create(store, partitions=1), staging.commit
    point = jjq.ReadPoint.of(topic)
    topic.push({"id": 3, "n": 6})

    def write_first(context, request, also=None, scope=None, check=None, changes=None, **options):
        if check is not None:
            store.commit(staged(store, {key: 6})) if as_file else topic.push({"id": key, "n": 6})
        return commit(context, request, also, scope, check, changes, **options)

    monkeypatch.setattr(staging, "commit", write_first)
    with pytest.raises(jjq.CommitConflict) if key == 0 else contextlib.nullcontext():
        store.commit(staged(store, {0: 7}), read_at=[point])
    assert table(topic) == {0: 7, 1: 5, 2: 5, 3: 6} | {key: 6}


@pytest.mark.slow
def test_concurrent_increments_are_never_lost(store):
    topic = create(store)

    def increment(_):
        own = store.topic("t")
        while True:
            point = jjq.ReadPoint.of(own)
            with contextlib.suppress(jjq.CommitConflict):
                return store.commit(staged(store, {0: own.get(0)["n"] + 1}, 1 << 20), read_at=[point])

    with ThreadPoolExecutor(3) as pool:
        list(pool.map(increment, range(12)))
    assert topic.get(0)["n"] == 17


def test_a_repeated_commit_does_not_conflict_with_itself(store):
    topic = create(store)
    point, files = jjq.ReadPoint.of(topic), staged(store, {0: 6})
    assert [store.commit(files, "w", 1, read_at=[point]).duplicate for _ in range(2)] == [False, True]
    with pytest.raises(jjq.JjqError) as raised:
        store.commit(files, read_at=[point])
    assert not isinstance(raised.value, jjq.CommitConflict)  # whose advice would apply the change twice
    assert table(topic)[0] == 6


def test_a_point_ends_with_a_lineage_an_emptying_or_its_topic(store):
    topic = create(store, partitions=1)
    point = jjq.ReadPoint.of(topic)
    with pytest.raises(jjq.CommitConflict):
        store.commit(staged(store, {0: 6}), read_at=[replace(point, places=((4, 9),))])
    topic.empty()
    with pytest.raises(jjq.CommitConflict):
        store.commit(staged(store, {0: 6}), read_at=[point])
    store.commit(staged(store, {1: 6}), read_at=[jjq.ReadPoint.of(topic)])
    assert table(topic) == {1: 6}
    store.delete_topic("t")
    create(store)
    with pytest.raises(jjq.TopicDeleted):
        store.commit(staged(store, {0: 6}), read_at=[point])


@pytest.mark.slow
@pytest.mark.parametrize("in_base", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_change_that_would_lose_is_refused(store, monkeypatch, in_base):
    topic = create(store, sequence_by="n")
    before_delete = jjq.ReadPoint.of(topic)
    topic.delete({"id": 1, "n": 8})
    if in_base:
        move_to_base(store)
    with pytest.raises(jjq.CommitConflict):
        store.commit(staged(store, {1: 6}), read_at=[before_delete])
    for lookup_keys in (100, 0):
        monkeypatch.setattr(conditions, "_LOOKUP_KEYS", lookup_keys)
        for stale in ({0: 4}, {1: 7}):
            with pytest.raises(jjq.StaleChange):
                store.commit(staged(store, {9: 1, 2: 6} | stale), read_at=[jjq.ReadPoint.of(topic)])
    store.commit(staged(store, {0: 5, 1: 8, 9: 1}, _deleted=[True, False, False]), read_at=[jjq.ReadPoint.of(topic)])
    assert table(topic) == {1: 8, 2: 5, 3: 5, 9: 1}


def test_unusable_points_are_refused(store):
    point, plain = jjq.ReadPoint.of(create(store)), jjq.ReadPoint.of(store.create_topic("plain"))
    for wrong in ([plain], [point, point], [replace(point, places=())], [{0: 1}], point):
        with pytest.raises(jjq.InvalidArgument):
            store.commit(staged(store, {0: 6}), read_at=wrong)
    for text in ("", "[]", '[1, "t", [], 0]', point.to_json().replace("[[", "[[-1, 0], [")):
        with pytest.raises(jjq.InvalidArgument):
            jjq.ReadPoint.from_json(text)
