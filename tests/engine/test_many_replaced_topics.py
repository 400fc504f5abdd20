"""The versions of a table that keeps many replaced topics: which stay listed, and what it costs to find them."""

import contextlib
from datetime import UTC, datetime

import pytest

import jjq
from jjq.catalog import versions
from jjq.config import DAY_US
from jjq.scans.past import locate
from jjq.start import At
from tests.support.locations import location as location
from tests.support.locations import store as store
from tests.support.versions import create, ids, rows, staged


def fill_versions(store, last_number):
    """Lists copies of the newest version, as changes of the topic, up to that number."""
    topic = store.topic("t").row
    with store.context.catalog.driver.write(durable=False) as tx:
        last = versions.find_latest(tx, topic.table_id)._replace(summary=versions.VersionSummary("alter"))
        numbers = range(last.number + 1, last_number + 1)
        tx.run_many("add_version", [versions._values(topic, last._replace(number=n)) for n in numbers])


def old_versions(store):
    return [version.version for version in store.topic("t").versions() if version.version < 100]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("write", ["commit", "alter"])  # a shared store's commit has its own copy of the rule
def test_versions_of_a_correction_stay_as_long_as_its_replaced_topic(store, write):
    def thin_at(number):
        fill_versions(store, number - 1)
        if write == "commit":
            store.commit(staged(store, number))
        else:
            store.alter_topic("t", add_columns={f"c{number}": int})

    create(store, history="30 days")
    for number in (1, 2):
        store.commit(staged(store, number))
    store.delete_rows("t", "id = 1")  # version 3
    moment = datetime.now(UTC)
    for number in (3, 4):
        store.commit(staged(store, number))
    store.delete_rows("t", "id = 2")  # version 6
    thin_at(1200)

    assert old_versions(store) == [6, 5, 3, 2]
    assert [ids(store.topic("t"), version=number) for number in (2, 3, 5, 6)] == [[1, 2], [2], [2, 3, 4], [3, 4]]
    assert ids(store.restore_topic("t", moment)) == [2]
    assert ids(store.restore_topic("t", version=2)) == [1, 2]

    store.erase_replaced("t")
    thin_at(1300)
    assert old_versions(store) == []


@contextlib.contextmanager
def counting_reads(store, monkeypatch):
    """Yields a list of the catalog's queries and of the topics whose logs are opened."""
    calls = []
    driver_class = type(store.context.catalog.driver)
    context_class = type(store.context)

    def counted(function):
        def call(self, name, /, *arguments, **values):
            calls.append(name)
            return function(self, name, *arguments, **values)

        return call

    with monkeypatch.context() as patch:
        patch.setattr(driver_class, "rows", counted(driver_class.rows))
        patch.setattr(context_class, "reader", counted(context_class.reader))
        yield calls


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_finding_versions_costs_the_same_with_more_replaced_topics(store, location, monkeypatch):
    def costs_after(deleted_ids):
        for number in deleted_ids:
            store.delete_rows("t", f"id = {number}")
        costs = {}
        for name, look_back in {
            "list": lambda topic: topic.versions(),
            "version": lambda topic: ids(topic, version=1),
            "time": lambda topic: locate(topic, time).require("read"),
            "point": lambda topic: locate(topic, point).require("read"),
        }.items():
            with jjq.open(location, maintenance=False) as fresh_store:
                topic = fresh_store.topic("t")
                with counting_reads(fresh_store, monkeypatch) as calls:
                    look_back(topic)
            assert "hidden_topics" not in calls, name  # that query's size grows with the number of topics
            costs[name] = len(calls)
        return costs

    first_topic = create(store, history="30 days")
    first_topic.push_many(rows(*range(20)))
    point = jjq.ReadPoint.of(first_topic)
    time = At(store.backend.now_us())
    assert costs_after(range(2)) == costs_after(range(2, 10))


def test_revert_undoes_a_load_within_the_history(store, monkeypatch):
    create(store, history="30 days").push_many(rows(1, 2))
    store.delete_rows("t", "id = 1")
    store.overwrite_topic("t", rows(3), where="day = 3")
    now_us = store.context.now_us
    monkeypatch.setattr(store.context, "now_us", lambda: now_us() + 2 * DAY_US)
    assert ids(store.revert_topic("t")) == [2]
