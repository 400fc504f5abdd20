"""A `history` keeps every replaced topic, and maintenance passes over those that need nothing."""

import contextlib
import json
import shutil
import sqlite3

import pytest

import jjq
from jjq import recovery
from jjq.catalog.statements import QUERIES
from jjq.config import DAY_US, GRACE_US
from jjq.engine.swaps import hidden_topics
from jjq.migration import migrate
from tests.compat.harness import run_cli
from tests.support.kept_topics import ROWS, correct, create, kept_ids, maintain
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def replaced_at(store, topic_id):
    return store.context.topic_row(topic_id).tenure.swapped_at


def dormant_ids(store):
    return store.context.catalog.dormant.ids()


def local_files(store, topic_ids):
    return [path for key in topic_ids for path in (store.context.storage.path / "topics" / key).glob("*/*.arrow")]


def record_counts(store, name="t"):
    return [store.topic(name).pinned(topic_id).count() for topic_id in kept_ids(store, name)]


def test_each_topic_stays_for_the_history_and_then_for_the_grace_period(store):
    create(store)
    ids = correct(store, 8)
    maintain(store, now=replaced_at(store, ids[0]) + 7 * DAY_US - 1, grace_us=0)
    assert (kept_ids(store), dormant_ids(store)) == (ids, set(ids[:-1]))
    assert record_counts(store) == list(range(ROWS, ROWS - 8, -1))
    maintain(store, now=replaced_at(store, ids[5]) + 7 * DAY_US)
    assert kept_ids(store) == ids[6:]

    planned_read = store.topic("t").pinned(ids[-1])
    store.alter_topic("t", history="1 us")
    maintain(store)
    assert (kept_ids(store), planned_read.count()) == ([], ROWS - 7)
    maintain(store, now=store.context.now_us() + GRACE_US)
    assert [row.name for row in store.context.catalog.topics()] == ["t"]
    maintain(store, grace_us=0)
    assert len(list((store.context.storage.path / "links").rglob("*.json"))) == 1  # that of the current topic
    assert_intact(store)


@pytest.mark.core
def test_current_history_applies_to_topics_that_are_already_replaced(store):
    create(store, history="2 days")
    ids = correct(store, 6)
    maintain(store)
    store.alter_topic("t", history="30 days")
    maintain(store, now=store.context.now_us() + 29 * DAY_US)
    assert kept_ids(store) == ids
    store.alter_topic("t", history=None)
    maintain(store)
    assert kept_ids(store) == ids
    maintain(store, now=store.context.now_us() + DAY_US)
    assert kept_ids(store) == []


def test_swaps_delete_expired_topics_without_maintenance(store, monkeypatch):
    monkeypatch.setattr(hidden_topics, "GRACE_US", 0)
    create(store, history="1 us")
    correct(store, 6)
    assert len(store.context.catalog.topics()) == 2


def test_retention_leaves_replaced_topics_alone(store):
    create(store, retention="1 hour")
    correct(store, 4)
    maintain(store, now=store.context.now_us() + 2 * DAY_US)
    assert (store.topic("t").count(), record_counts(store)) == (0, [ROWS, ROWS - 1, ROWS - 2, ROWS - 3])


def test_reports_count_the_older_topics(store):
    create(store)
    ids = correct(store, 9)
    maintain(store)
    description = store.topic("t").describe()
    listed = [description["replaced"], *description["replaced_earlier"]]
    assert [(entry["id"], entry["kept_until"] - entry["at"]) for entry in listed] == [
        (topic_id, 7 * DAY_US) for topic_id in ids[:-4:-1]
    ]
    oldest_at = replaced_at(store, ids[0])
    assert description["replaced_older"] == {"count": 6, "at": oldest_at, "kept_until": oldest_at + 7 * DAY_US}
    older, *newest = store.stats()["hidden"]
    assert (older["kind"], older["count"], older["at"]) == ("older", 6, oldest_at)
    assert [entry["id"] for entry in newest] == ids[-3:]
    assert older["bytes"] == sum(path.stat().st_size for path in local_files(store, ids[:6]))
    assert "6 older" in run_cli(["stats", "--store", store.location]).stdout
    assert json.loads(run_cli(["stats", "--json", "--store", store.location]).stdout)["hidden"][0]["count"] == 6


@pytest.mark.parametrize("saves_files", [True, False])
def test_rename_and_repair_keep_every_topic(store, monkeypatch, saves_files):
    create(store)
    ids = correct(store, 6)
    maintain(store)
    if not saves_files:  # as if the process had died after the transaction
        monkeypatch.setattr(store.context.storage.topics, "save_copy", lambda _: None)
    renamed_topic = store.rename_topic("t", "u")
    assert (kept_ids(store, "u"), len(renamed_topic.row.tenure.names)) == (ids, 2)
    path = store.context.storage.path
    store.close()
    for file in path.glob("catalog.*"):
        file.unlink()
    recovery.repair(path)
    with jjq.open(path, maintenance=False) as repaired:
        maintain(repaired, now=repaired.context.now_us() + 6 * DAY_US)
        assert (kept_ids(repaired, "u"), dormant_ids(repaired)) == (ids, set(ids[:-1]))
        assert record_counts(repaired, "u") == list(range(ROWS, ROWS - 6, -1))
        maintain(repaired, now=repaired.context.now_us() + 7 * DAY_US)
        assert kept_ids(repaired, "u") == []


def test_migration_keeps_every_topic(store, database, tmp_path):
    create(store)
    ids = correct(store, 6)
    maintain(store)
    store.close()
    migrate(tmp_path / "store", database.url, data=tmp_path / "data")
    with jjq.open(database.url, maintenance=False) as shared:
        ids += correct(shared, 1)
        maintain(shared, now=shared.context.now_us() + 6 * DAY_US)
        assert (kept_ids(shared), dormant_ids(shared)) == (ids, set(ids[:-1]))
        assert shared.topic("t").describe()["replaced_older"]["count"] == 4
        shared.rename_topic("t", "u")
        assert record_counts(shared, "u") == list(range(ROWS, ROWS - 7, -1))
        maintain(shared, now=shared.context.now_us() + 7 * DAY_US)
        assert kept_ids(shared, "u") == []


def restored_counts(tmp_path, name="t"):
    """Returns the sizes of the replaced topics that the cold store alone has."""
    shutil.rmtree(tmp_path / "restored", ignore_errors=True)
    recovery.restore(tmp_path / "cold", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert_intact(restored)
        return record_counts(restored, name)


def test_dormant_topics_reach_and_leave_a_later_cold_store(store, tmp_path):
    create(store)
    ids = correct(store, 5)
    maintain(store)
    store.set_cold_store(tmp_path / "cold")
    maintain(store)
    maintain(store, grace_us=0)
    assert (dormant_ids(store), restored_counts(tmp_path)) == (set(ids[:-1]), list(range(ROWS, ROWS - 5, -1)))
    store.rename_topic("t", "u")
    maintain(store, now=replaced_at(store, ids[1]) + 7 * DAY_US, grace_us=0)
    assert restored_counts(tmp_path, "u") == [ROWS - 2, ROWS - 3, ROWS - 4]
    store.erase_replaced("u")
    maintain(store, grace_us=0)
    assert restored_counts(tmp_path, "u") == []


def test_dormant_topics_are_evicted_when_the_current_local_retention_ends(store, tmp_path):
    store.set_cold_store(tmp_path / "cold")
    create(store)
    ids = correct(store, 5)
    maintain(store)
    store.alter_topic("t", local_retention="2 days")
    maintain(store, now=store.context.now_us() + DAY_US)
    assert (dormant_ids(store), len(local_files(store, ids))) == (set(ids[:-1]), 5)
    maintain(store, now=store.context.now_us() + 3 * DAY_US)
    assert (dormant_ids(store), local_files(store, ids)) == (set(ids[:-1]), [])
    assert record_counts(store) == list(range(ROWS, ROWS - 5, -1))


def test_topics_stay_awake_until_the_cold_store_has_them(store, tmp_path, monkeypatch):
    store.set_cold_store(tmp_path / "cold")
    create(store)
    ids = correct(store, 4)
    with monkeypatch.context() as patch:
        patch.setattr(store.context.cold, "ownership_problem", lambda: "another store owns the bucket")
        assert store.maintain().errors
    assert dormant_ids(store) == set()
    maintain(store)
    assert dormant_ids(store) == set(ids[:-1])


def test_redacted_files_of_dormant_topics_are_archived_again(store, tmp_path):
    store.set_cold_store(tmp_path / "cold")
    create(store, compression=None)
    correct(store, 4)
    maintain(store)
    store.redact("t", "id = 7", columns=["text"])
    maintain(store, grace_us=0)
    assert restored_counts(tmp_path) == list(range(ROWS, ROWS - 4, -1))
    contents = b"".join(path.read_bytes() for path in (tmp_path / "cold").rglob("*") if path.is_file())
    assert (b"secret-7-" in contents, b"secret-8-" in contents) == (False, True)


@pytest.mark.core
@pytest.mark.parametrize("query", ["oldest_earlier_topics", "newest_hidden_topics", "names_with_earlier_topics"])
def test_ends_of_the_history_are_found_by_an_index(store, query):
    with contextlib.closing(sqlite3.connect(store.context.storage.path / "catalog.db")) as catalog:
        plan = [row[3] for row in catalog.execute(f"EXPLAIN QUERY PLAN {QUERIES[query]}", {"name": "t", "count": 2})]
    assert any("INDEX earlier_topics" in step for step in plan)
    assert sum("TEMP B-TREE" in step for step in plan) == (query == "newest_hidden_topics")  # it sorts its few results
