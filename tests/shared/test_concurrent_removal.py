"""Maintenance and repair continue when another process removes the records that they are working on."""

import pytest

import jjq
from jjq import recovery
from tests.support.shared import Shared


@pytest.fixture
def shared(shared_database):
    return Shared(shared_database, None)


@pytest.fixture
def store(shared, tmp_path):
    """The topics `a` and `b`, each with rolled segments in two partitions."""
    with jjq.open(shared.url, data=tmp_path / "data", maintenance=False) as opened:
        for name in "ab":
            topic = opened.create_topic(name, partitions=2, segment_rows=1)
            for partition in (0, 1, 0, 1):
                topic.push(b"x", partition=partition)
        yield opened


def once(action):
    """A progress callback that acts on its first call."""
    pending = [action]
    return lambda *_: pending and pending.pop()()


@pytest.mark.sampled(1)
@pytest.mark.parametrize("remove", [jjq.Store.empty_topic, jjq.Store.delete_topic])
def test_compaction_reports_no_error_for_removed_records(store, remove):
    report = store.maintain(once(lambda: [remove(store, name) for name in "ab"]))
    assert (report.errors, report.compacted) == ([], 0)
    assert store.verify().ok


def test_compaction_reports_missing_rows_of_a_segment_that_still_exists(store, shared):
    lost = store.topic("a").segments(0)[0].id
    shared.sql(f"DELETE FROM batches WHERE segment = '{lost}'")
    [error] = store.maintain().errors
    assert lost in error


def test_repair_continues_after_a_deleted_topic(store, shared):
    lost = store.topic("b").segments(1)[0].id
    shared.sql(f"DELETE FROM batches WHERE segment = '{lost}'")
    report = recovery.repair(shared.url, once(lambda: store.delete_topic("a")))
    assert [(each.topic, each.partition, each.start, each.end) for each in report.lost] == [("b", 1, 0, 1)]
