"""Lookups index the records after a snapshot in memory, so that their cost does not follow the length of that tail."""

import math
import random

import pyarrow as pa
import pytest

from jjq.engine.snapshots import lookups, tail_index
from jjq.engine.snapshots.copies import demand
from jjq.model import TablePart, TableRead


@pytest.fixture
def scanned(monkeypatch):
    """The number of records in each scan of a tail's keys. Lookups never earn a copy of the table."""
    monkeypatch.setattr(demand, "MIN_KEYS", math.inf)
    counts, changes_in = [], lookups.latest.changes_in

    def counting(topic, slices, *arguments):
        counts.append(sum(each.end - each.start for each in slices))
        return changes_in(topic, slices, *arguments)

    monkeypatch.setattr(lookups.latest, "changes_in", counting)
    return counts


def create(store, name="t", **settings):
    return store.create_topic(name, schema={"id": int, "n": int, "step": int}, key="id", sync="none", **settings)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}], ids=str)
@pytest.mark.slow
def test_lookups_match_a_dictionary_and_scan_each_record_once(store, scanned, settings):
    topic, chance, table = create(store, **settings), random.Random(0), {}
    sizes = [2000, *chance.choices([1, 1, 1, 3, 40], k=40)]
    for step, size in enumerate(sizes):
        rows = [{"id": chance.randrange(max(size, 9)), "n": chance.randrange(4), "step": step} for _ in range(size)]
        topic.push_many(rows)
        for row in rows:
            if not settings or row["n"] >= table.get(row["id"], row)["n"]:
                table[row["id"]] = row
        for keys in ([rows[0]["id"]], [-1, chance.randrange(2000), 9999], range(50)):
            assert topic.get_many(list(keys)).to_pylist() == [table[each] for each in keys if each in table]
    assert scanned == sizes


@pytest.mark.slow
def test_a_long_tail_is_scanned_once(store, scanned):
    topic = create(store)
    topic.push_table(pa.table({"id": range(600_000)}))
    assert [topic.get(each)["id"] for each in (0, 599_999, 77)] == [0, 599_999, 77]
    assert scanned == [600_000]


def test_a_lookup_at_an_earlier_end_uses_the_index_only_for_unchanged_keys(store, scanned):
    topic = create(store)
    topic.push_many([{"id": 1, "n": 1}, {"id": 2, "n": 2}, {"id": 2, "n": 3}])
    assert topic.get(2)["n"] == 3

    def before_last_change(key):
        part = TablePart(0, 0, 2, topic.offsets()[0].lineage, (), None, (key,))
        [rows] = topic.read_table(TableRead([part], topic.select(["n"]), (), False))
        return rows["n"].to_pylist()

    assert (before_last_change(b"1"), scanned) == ([1], [3])
    assert (before_last_change(b"2"), topic.get(2)["n"], scanned) == ([2], 3, [3, 2])


@pytest.mark.slow
def test_without_room_a_topic_keeps_some_indexes_and_displaces_other_topics(store, scanned, monkeypatch):
    monkeypatch.setattr(tail_index, "MAX_BYTES", 15_000)  # for one of these partitions
    keys, topics = list(range(1000)), [create(store, name, partitions=2) for name in "ab"]
    for topic in topics:
        topic.push_table(pa.table({"id": keys}))
    for topic in topics * 2:
        for scans in (2, 1):
            scanned.clear()
            assert (topic.get_many(keys)["id"].to_pylist(), len(scanned)) == (keys, scans)
