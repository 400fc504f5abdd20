"""Corrections of different rows do not conflict, however long one of them takes."""

import pyarrow as pa
import pytest

import jjq
from jjq.engine.swaps import hidden_topics
from jjq.plans import deletes
from jjq.plans.overwrites import Overwrite
from jjq.plans.provenance import Provenance
from tests.support.continued_topics import after, before_swap, create, numbers, rows
from tests.support.kept_topics import keep_earlier_topics

__all__ = ["before_swap"]


def test_a_delete_follows_a_delete_of_other_rows(store, before_swap):
    create(store)
    before_swap(lambda: store.delete_rows("t", "n = 0"))
    assert store.delete_rows("t", "n = 2") == 1
    assert numbers(store) == [1, 3]
    assert "drafts" not in store.topic("t").describe()


def test_a_repeated_delete_also_removes_the_matches_that_were_appended(store, before_swap):
    topic = create(store, partitions=3)
    topic.push_many(rows(2, 5), partition=2)

    def append_and_delete_others():
        for partition in range(3):
            topic.push_many(rows(2), partition=partition)
        store.delete_rows("t", "n = 0")

    before_swap(append_and_delete_others)
    assert store.delete_rows("t", "n = 2") == 5
    assert numbers(store) == [1, 3, 5]


@pytest.mark.parametrize("where", ["n < 2", "_offset = 2"])
def test_a_delete_conflicts_if_its_condition_now_selects_other_rows(store, before_swap, where):
    create(store)
    before_swap(lambda: store.delete_rows("t", "n = 0"))
    with pytest.raises(jjq.CommitConflict):
        store.delete_rows("t", where)
    assert numbers(store) == [1, 2, 3]


@pytest.fixture
def load_others(store, monkeypatch):
    """Replaces the topic until the present one is due for deletion."""
    keep_earlier_topics(monkeypatch, 0)
    monkeypatch.setattr(hidden_topics, "GRACE_US", 0)
    return lambda: [store.overwrite_topic("t", rows(3), "n = 3") for _ in range(2)]


@pytest.mark.slow
@pytest.mark.parametrize(("n", "expected"), [(0, [1, 2, 3, 0]), (9, [0, 1, 2, 3, 9])])
def test_a_slow_load_keeps_its_topic_until_it_ends(store, load_others, n, expected):
    first = create(store)
    store.overwrite_topic("t", after(load_others, n), f"n = {n}")
    assert numbers(store) == expected
    load_others()
    with pytest.raises(jjq.TopicDeleted):
        store.topic_by_id(first.id)


def test_a_slow_dynamic_overwrite_keeps_its_topic(store, load_others):
    topic, new = create(store), pa.table({"n": [0]})
    plan = Overwrite.of(topic, Provenance(), columns=["n"]).holding(store)
    with store.stage() as stage:
        stage.write(topic, new)
        files = stage.finish()
    load_others()
    plan.commit(store, files, None, [plan.admit(new, ())])
    assert numbers(store) == [1, 2, 3, 0]
    assert "drafts" not in store.topic("t").describe()


@pytest.mark.parametrize("new_rows", [None, [{"n": 1}]])
def test_a_correction_conflicts_if_its_rows_are_emptied_before_it_reads_them(store, monkeypatch, new_rows):
    store.create_topic("t", schema={"n": int}, key="n").push_many([{"n": n} for n in range(3)])
    read = deletes.read_parts
    monkeypatch.setattr(deletes, "read_parts", lambda *given: store.empty_topic("t") or read(*given))
    with pytest.raises(jjq.CommitConflict):
        store.overwrite_topic("t", new_rows, "n > 0") if new_rows else store.delete_rows("t", "n > 0")
