"""Maintenance drops records only under the limits that a topic has at that moment."""

import time

import pytest

from jjq.catalog.history import HistoryCatalog


def alter_after_planning(monkeypatch, store, **settings):
    """Changes the topic once a pass has chosen the segments to drop. Returns a list that records the change."""
    floors = HistoryCatalog.floors
    altered = []

    def alter_first(catalog, waits):
        if waits and not altered:
            altered.append(store.alter_topic("t", **settings))
        return floors(catalog, waits)

    monkeypatch.setattr(HistoryCatalog, "floors", alter_first)
    return altered


def fill(store, **settings):
    topic = store.create_topic("t", schema={"n": int}, segment_rows=1, sync="none", **settings)
    for number in range(3):
        topic.push({"n": number})
    time.sleep(0.002)
    return topic


@pytest.mark.parametrize(
    ("limit", "change"),
    [
        ({"retention_segments": 1}, {"retention_segments": None}),
        ({"retention_segments": 1}, {"retention_waits": True}),
        ({"key": "n", "history": "1ms"}, {"history": "1 day"}),
    ],
)
def test_running_pass_does_not_apply_a_removed_limit(reopen, monkeypatch, limit, change):
    store = reopen(maintenance=False)
    topic = fill(store, **limit)
    store.create_subscriber("t", "slow", start="earliest").close()
    altered = alter_after_planning(monkeypatch, store, **change)
    assert store.maintain().errors == []
    assert altered
    assert topic.read().read_all()["n"].to_pylist() == [0, 1, 2]


def test_running_pass_spares_the_replaced_topic_too(reopen, monkeypatch):
    store = reopen(maintenance=False)
    version = fill(store, retention_segments=1).versions(1)[0].version
    store.delete_rows("t", "n = 2")
    altered = alter_after_planning(monkeypatch, store, retention_segments=None)
    store.maintain()
    assert altered
    assert store.topic("t").read(version=version).read_all()["n"].to_pylist() == [0, 1, 2]
