"""Topics that 0.17.0 renumbered go on with kept offsets, and its drafts can be swapped in."""

import json
import time

import pytest

import jjq
from jjq.access.offset_translation import translate
from tests.compat.harness import V0_17
from tests.support.continued_topics import numbers, stored
from tests.support.dated_rows import dated, day
from tests.support.stores import assert_intact

WRITE = """
import json, sys
from datetime import UTC, datetime
import jjq

def create(name, **settings):
    topic = store.create_topic(name, schema={"n": int}, **settings)
    topic.push_many([{"n": n} for n in range(6)])
    return topic

def dated(days):
    return [{"n": n, "_timestamp": datetime(2020, 1, day, tzinfo=UTC)} for n, day in days.items()]

with jjq.open(sys.argv[1], data=sys.argv[2] or None, maintenance=False) as store:
    saved = {"first_id": create("t").id}
    store.delete_rows("t", "n = 1")
    create("days")
    store.overwrite_topic("days", dated({10: 1, 30: 3}))
    store.overwrite_topic("days", dated({20: 2}), "n = 20")
    for name, settings in {"plain": {}, "keyed": {"key": "n"}}.items():
        create(name, **settings)
        draft = store.draft_topic(name, mode="overwrite")
        draft.push_many([{"n": 7}, {"n": 8}])
        saved[name] = draft.name
    store.draft_topic("t", mode="correct").push({"n": -1})  # as a killed correction leaves it
    create("wide", partitions=2).push({"n": 6}, partition=1)
    store.topic("wide").keep_offsets()
    store.swap_topic(store.draft_topic("wide", schema={"n": int})).push({"n": 7})
    store.create_topic("raw").push_many([json.dumps({"n": n}) for n in range(3)])
    store.create_pipe("raw", "piped", name="p")
    store.run_pipes()
    store.rebuild_pipe("p", wait=False)
    print(json.dumps(saved))
"""


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def released(request, tmp_path):
    location = tmp_path / "store"
    data_url = ""
    if request.param == "shared":
        location = request.getfixturevalue("database").url
        data_url = request.getfixturevalue("bucket").url
    saved = json.loads(V0_17.python("-c", WRITE, location, data_url))
    with jjq.open(location, maintenance=False) as store:
        yield store, saved
    assert_intact(location)


def read(topic, *positions):
    return topic.read(*positions).read_all()["n"].to_pylist()


@pytest.mark.slow
def test_renumbered_topics_keep_their_offsets_from_now_on(released):
    store, saved = released
    assert stored(store) == [(0, 0), (1, 2), (2, 3), (3, 4), (4, 5)]
    store.delete_rows("t", "n = 2")
    topic = store.topic("t")
    topic.push({"n": 6})
    assert stored(store) == [(1, 0), (2, 3), (3, 4), (4, 5), (5, 6)]
    assert read(topic, 5) == [6]
    first_topic = topic.pinned(saved["first_id"]).row
    for offset in range(7):  # in the first topic, each row's offset was its number
        unread_numbers = {n for n in (0, 3, 4, 5, 6) if n >= offset}
        assert unread_numbers <= set(read(topic, translate(topic.row, first_topic, 0, offset).offset))
    assert translate(topic.row, first_topic, 0, 4)[:2] == (3, True)

    days = store.overwrite_topic("days", dated({11: 1}), "n = 11")
    assert stored(store, "days") == [(0, 10), (1, 20), (2, 30), (3, 11)]
    assert [read(days, day(number), day(number + 1)) for number in (1, 2, 3)] == [[10, 11], [20], [30]]


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_drafts_that_start_at_zero_follow_the_old_end(released, monkeypatch):
    store, saved = released
    for name in ("plain", "keyed"):
        store.swap_topic(saved[name])
        assert stored(store, name) == [(6, 7), (7, 8)]
    assert store.topic("keyed").get(8) == {"n": 8}
    store.run_pipes()
    assert store.pipe("p").rebuilt
    assert stored(store, "piped") == [(3, 0), (4, 1), (5, 2)]

    assert [hidden["topic"] for hidden in store.stats()["hidden"] if hidden["kind"] == "draft"] == ["t"]
    if store.context.cluster is None:  # a shared store has the database's clock
        monkeypatch.setattr(time, "time_ns", lambda clock=time.time_ns: clock() + 30 * 86400 * 10**9)
        assert store.maintain().errors == []
        assert store.stats()["hidden"] == []
    assert numbers(store) == [0, 2, 3, 4, 5]


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_partition_that_a_replacement_removed_follows_its_old_end(released):
    store, _ = released
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("wide", partitions=2)
    draft = store.draft_topic("wide", mode="overwrite", partitions=2)
    draft.push_table(store.topic("wide").read().read_all())
    assert store.swap_topic(draft).offsets()[1].start > 0
    assert numbers(store, "wide") == [7]
