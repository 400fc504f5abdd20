"""The preconditions of `ChangeRows` and `Swap`, and batches that count for each table."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.plans import inserts
from jjq.plans.corrections import Correction
from jjq.plans.overwrites import plan_overwrite
from jjq.plans.plan import Append, ChangeRows, WriterBatch, plan_append
from tests.support.write_plans import create, failed_precondition, load, start, table


@pytest.mark.slow
@pytest.mark.parametrize("day", [None, 2])
def test_of_overlapping_overwrites_only_one_commits(store, day):
    topic = create(store)
    commits = [load(store, day, (n, 2)) for n in range(4)]
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(failed_precondition, commits))
    assert results.count("no_overlapping_overwrite") == 3
    assert table(topic) == [(results.index(None), 2)]


@pytest.mark.slow
def test_appends_and_disjoint_overwrites_do_not_conflict(store):
    topic = create(store)
    commits = [load(store, n, (n, n)) for n in range(1, 5)]
    topic.push_many([{"id": 10 + n, "day": n} for n in range(1, 5)])
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(failed_precondition, commits)) == [None] * 4
    assert table(topic) == [(base + n, n) for base in (0, 10) for n in range(1, 5)]


@pytest.mark.exhaustive
def test_an_overlap_is_found_behind_many_other_overwrites(store):
    create(store)
    commits = load(store, 1, (100, 1)), load(store, 99, (99, 99))
    for n in range(1, 20):
        load(store, n, (n, n))()
    assert list(map(failed_precondition, commits)) == ["no_overlapping_overwrite", None]


@pytest.mark.slow
def test_a_swap_names_the_precondition_that_failed(store):
    topic = create(store, key=None)
    for name, change in {
        "no_new_records": lambda: topic.push_many([{"id": 1}, {"id": 2}], partition=0),
        "not_trimmed": lambda: topic.trim({0: 1}),
        "same_definition": lambda: store.alter_topic("t", add_columns={"age": int}),
        "same_topic": lambda: load(store, None, (7, 7))(),
    }.items():
        commit = load(store, None, (9, 9))
        change()
        assert failed_precondition(commit) == name
    assert table(store.topic("t")) == [(7, 7)]


@pytest.mark.slow
@pytest.mark.parametrize("lookup_keys", [0, 10])
def test_an_insert_needs_a_free_key_unless_it_is_a_repeat(store, monkeypatch, lookup_keys):
    monkeypatch.setattr(inserts, "_LOOKUP_KEYS", lookup_keys)
    topic = create(store)

    def merge(number, *pairs):
        plan = ChangeRows(jjq.ReadPoint.of(topic), checks_inserts=True)
        return start(store, plan, pairs, batch=WriterBatch("w", number))

    assert [merge(0, (1, 0), (1, 1), (2, 1))().duplicate for _ in range(2)] == [False, True]
    with pytest.raises(jjq.InvalidArgument):
        merge(1, (3, 2), (1, 2))()
    merge(1, (1, None), (1, 3))()
    late = merge(2, (4, 4))
    topic.push({"id": 4, "day": 0})
    assert failed_precondition(late) == "keys_unchanged"
    assert table(topic) == [(1, 3), (2, 1), (4, 0)]
    topic.delete(2)
    merge(2, (2, 5))()  # a deleted key is free again
    assert table(topic) == [(1, 3), (2, 5), (4, 0)]


def test_an_append_only_topic_takes_only_new_keys(store):
    topic = create(store, properties={"delta.appendOnly": "TRUE"})
    start(store, plan_append(topic), [(1, 1)])()
    for change in ((1, 2), (1, None)):
        with pytest.raises(jjq.InvalidArgument):
            start(store, plan_append(topic), [change])()
    with pytest.raises(jjq.InvalidArgument):
        plan_overwrite(store, topic)
    assert table(topic) == [(1, 1)]


def is_skipped(store, name, version, *ids, writer=None):
    batch = WriterBatch(writer or f"app:table:{name}", version, rows_may_differ=True)
    return start(store, Append(), [(n, version) for n in ids], name, batch)().duplicate


def test_an_application_counts_its_batches_for_each_table(store):
    for name, ids in (("a", []), ("b", [1]), ("c", [2])):
        create(store, name, key=None)
        assert [is_skipped(store, name, 700, *ids) for _ in range(2)] == [False, True]
        store.rename_topic(name, name * 2)
        assert is_skipped(store, name * 2, 700, 9)
    create(store, "d")
    assert not is_skipped(store, "d", 1, 3)
    assert [is_skipped(store, "bb", 900), is_skipped(store, "bb", 900, 9)] == [False, True]
    assert store.reset_writer("app")
    assert store.writers() == []


def test_batches_that_were_counted_across_tables_still_count(store):
    for version, name in enumerate("ab"):
        create(store, name, key=None)
        is_skipped(store, name, version, 1, writer="app")
    writes = [("a", 0), ("b", 1), ("a", 1), ("a", 2), ("b", 2)]
    assert [is_skipped(store, *each, 1) for each in writes] == [True, True, False, False, False]
    assert all(is_skipped(store, *each, 1) for each in writes)


def test_a_job_that_loads_and_corrects_a_table_can_be_repeated(store):
    def delete(version, where):
        correction = Correction(store, store.topic("t"))
        correction.delete(correction.parse(where), batch=WriterBatch("app:table:t", version, rows_may_differ=True))

    create(store, key=None)
    for _ in range(2):
        is_skipped(store, "t", 0, 1, 2)
        delete(1, "id = 3")
        delete(2, "id = 1")
        is_skipped(store, "t", 3, 3)
        assert table(store.topic("t")) == [(2, 0), (3, 3)]


def test_a_new_application_can_write_several_tables_at_once(store):
    topics = [create(store, name, key=None) for name in "abcd"]
    commits = [start(store, Append(), [(1, 1)], name, WriterBatch(f"app:table:{name}", 1)) for name in "abcd"]
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(lambda commit: commit(), commits))
    assert all(is_skipped(store, name, 1, 2) for name in "abcd")
    assert list(map(table, topics)) == [[(1, 1)]] * 4


@pytest.mark.slow
def test_an_applications_batches_outlast_corrections_and_a_rename_but_not_their_table(store):
    for name in "ab":
        create(store, name, key=None)
        for version in (1, 2):
            assert not is_skipped(store, name, version, 1, 2)
            store.delete_rows(name, "id = 1")
        renamed = store.rename_topic(name, name * 2)
        assert is_skipped(store, name * 2, 2, 1, 2)
        assert table(renamed) == [(2, 1), (2, 2)]
        create(store, name, key=None)
        assert [is_skipped(store, name, 2, 1) for _ in range(2)] == [False, True]
