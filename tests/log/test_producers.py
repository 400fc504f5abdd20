"""A directory's work for idempotent producers does not grow with those that have come and gone."""

import contextlib
import sqlite3

import pytest

import jjq
from jjq.catalog.statements import QUERIES
from jjq.format.requests import Append
from jjq.format.sequences import ProducerSequence
from jjq.server.operations.internals import internals
from tests.support.stores import roll


def append(store, producers, sequence):
    requests = [Append(1, [None], [b"x"], sequenced=ProducerSequence(each, 0, sequence)) for each in producers]
    internals(store).append(store.topic("t"), [(0, each) for each in requests])
    return [each.refusal or each.offset for each in requests]


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path, maintenance=False) as opened:
        opened.create_topic("t", sync="none")
        yield opened


def test_a_roll_reads_only_the_producers_that_write_again(store, monkeypatch):
    append(store, range(300), 0)
    roll(store, "t")
    driver, fetched = type(store.context.catalog.driver), []
    rows = driver.rows

    def counting(self, name, /, **values):
        found = rows(self, name, **values)
        fetched.extend(found if name == "producer_batches" else ())
        return found

    monkeypatch.setattr(driver, "rows", counting)
    assert append(store, [7], 1) == [300]
    roll(store, "t")
    assert append(store, [7, 299], 0) == [7, 299]
    assert len(fetched) == 1 + 2 + 1


def test_expiry_does_not_scan_the_batches(store):
    with contextlib.closing(sqlite3.connect(store.path / "catalog.db")) as catalog:
        plan = catalog.execute(f"EXPLAIN QUERY PLAN {QUERIES['drop_old_producer_batches']}", {"before": 0}).fetchall()
    assert [step[3].split()[0] for step in plan] == ["SEARCH"]


@pytest.mark.slow
def test_expiry_does_not_scan_the_batches_of_a_shared_store(shared):
    shared.sql("INSERT INTO producer_batches SELECT 't', 0, n, 0, 0, 1, n, n, n FROM generate_series(1, 5000) n")
    shared.sql("ANALYZE producer_batches")
    plan = shared.sql(f"EXPLAIN {QUERIES['drop_old_producer_batches'].replace(':before', '10')}")
    assert "producer_batches_by_age" in str(plan)
