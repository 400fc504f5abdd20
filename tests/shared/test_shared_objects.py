"""The topics of a table share objects, which stay until the last of their rows has been dead for the grace period."""

import pytest

import jjq
from jjq import recovery
from jjq.base.activity import BUCKET
from jjq.config import DAY_US
from jjq.engine.snapshots.caching import cache_on_disk
from jjq.engine.swaps import continuation
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.storage.bucket import packs
from jjq.storage.bucket.object_store import ObjectStore
from jjq.storage.disk_cache import DISK
from tests.support.bucket_check import assert_collected, object_sizes, upload_rows
from tests.support.cold import maintain, maintain_at
from tests.support.costs import counting
from tests.support.kept_segments import ROWS, add_segment, contents, day, load
from tests.support.shared import local_shared
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


@pytest.fixture
def local(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path / "data") as shared:
        yield shared


@pytest.fixture
def store(local):
    return local.open()


def segments(store):
    return store.context.catalog.segments(store.topic("t").id, 0)[1]


def request_count():
    return sum(activity.totals["count"] for activity in BUCKET.values())


def load_packs(store, days):
    """Loads one pack for each day. Each of its two members is too large to be merged."""
    store.create_topic("t", schema=day(0).schema, partitions=2, segment_bytes=16384, compression=None)
    for number in range(days):
        with store.stage() as stage:
            stage.write("t", day(number), partition=0)
            stage.write("t", day(number, ROWS), partition=1)
            store.commit(stage.finish())
    maintain(store)
    assert len(object_sizes(store)) == days


@pytest.mark.sampled(1)
@pytest.mark.parametrize("load_days", [load, load_packs])
def test_correction_adds_only_its_changes_and_costs_the_same_with_more_segments(store, load_days):
    costs = []
    for days in 20, 20, 50:  # the first round fills caches
        load_days(store, days)
        costs.append([])
        for number in range(3):
            old_objects = object_sizes(store)
            earlier_requests = request_count()
            with counting() as counted:
                store.delete_rows("t", f"day = {number} AND n = 7")
            costs[-1].append((request_count() - earlier_requests, counted.round_trips))
            maintain(store)
            added_bytes = sum(size for key, size in object_sizes(store).items() if key not in old_objects)
            assert 0 < added_bytes <= max(old_objects.values())
        assert_intact(store)
        store.delete_topic("t")
        maintain(store)
        assert (object_sizes(store), upload_rows(store)) == ({}, set())
    assert costs[2] == costs[1]


@pytest.mark.parametrize("undo", ["revert", "restore"])
def test_revert_and_restore_add_no_object(store, undo):
    load(store, 4)
    rows = contents(store)["n"].to_pylist()
    version = max(version.version for version in store.topic("t").versions())
    store.delete_rows("t", "day = 1 AND n = 7")
    old_objects = object_sizes(store)
    if undo == "revert":
        store.revert_topic("t")
    else:
        store.restore_topic("t", version=version)
    assert object_sizes(store) == old_objects
    store.erase_replaced("t")
    maintain(store)
    assert contents(store)["n"].to_pylist() == rows
    assert_collected(store)


def test_object_stays_for_the_grace_period_of_its_last_row(store, local):
    load(store, 2)
    store.delete_rows("t", "day = 0")
    (key,) = [segment.key for segment in segments(store)]
    store.erase_replaced("t")
    local.sql("UPDATE uploads SET changed_at = 0 WHERE state = 'dead'")
    store.delete_topic("t")
    store.maintain()
    assert list(object_sizes(store)) == [packs.object_of(key)]
    maintain_at(local.url, store.context.now_us() + 2 * DAY_US)
    assert (object_sizes(store), upload_rows(store)) == ({}, set())


def test_dead_rows_and_keys_do_not_grow_with_corrections(store):
    load(store, 3)
    for n in range(5):
        store.delete_rows("t", f"day = 0 AND n = {n}")
    store.erase_replaced("t")
    maintain(store)
    assert {row.key for row in upload_rows(store)} == {segment.key for segment in segments(store)}
    assert [segment.key.count("@") for segment in segments(store)] == [0, 1, 1]
    assert contents(store).num_rows == 3 * ROWS - 5


def test_sizes_count_a_shared_object_once(store):
    def usage():
        bucket = store.context.storage.usage().bucket
        assert sum(bucket) == sum(object_sizes(store).values())
        return bucket.records_bytes, bucket.replaced_bytes, bucket.obsolete_bytes

    load(store, 4)
    size = segments(store)[0].length
    store.delete_rows("t", "day = 0")
    store.delete_rows("t", "day = 1")
    assert usage() == (2 * size, 2 * size, 0)
    hidden_topics = store.stats()["hidden"]
    assert sorted(topic["bytes"] for topic in hidden_topics) == [3 * size, 4 * size]
    assert sum(topic["shared_bytes"] for topic in hidden_topics) == 5 * size
    store.erase_replaced("t")
    assert usage() == (2 * size, 0, 2 * size)
    store.delete_topic("t")
    assert usage() == (0, 0, 4 * size)


def test_vacuum_deletes_an_object_that_a_forgotten_topic_uploaded(store, monkeypatch):
    monkeypatch.setattr(continuation, "_EARLIER_IDS", 1)
    load(store, 3)
    oldest_keys = [segment.key for segment in segments(store)]
    for n in range(3):
        store.delete_rows("t", f"day = 0 AND n = {n}")
    store.erase_replaced("t")
    maintain(store)
    store.context.catalog.driver.run("drop_versions", durable=False, origin=store.topic("t").row.table_id)
    store.delete_rows("t", "day = 1")
    store.vacuum("t", 0)
    assert [key in object_sizes(store) for key in oldest_keys] == [False, False, True]
    assert_intact(store)


def test_trimmed_member_stays_with_the_replaced_topic_and_then_leaves_the_bucket(store):
    load_packs(store, 2)
    pack = packs.object_of(segments(store)[0].key)
    store.delete_rows("t", "day = 1 AND n = 7")
    store.topic("t").trim({0: segments(store)[0].end})
    old_objects = object_sizes(store)
    maintain(store)
    assert object_sizes(store) == old_objects
    store.erase_replaced("t")
    maintain(store)
    assert pack not in object_sizes(store)
    assert contents(store).num_rows == 3 * ROWS - 1
    assert_collected(store)
    assert_intact(store)


def test_member_is_unpacked_once_for_all_topics(store):
    load_packs(store, 2)
    member = segments(store)[0]
    for n in range(2):
        store.delete_rows("t", f"day = 1 AND n = {n}")
    for topic in store.context.catalog.topics():
        first_segment = store.context.catalog.segments(topic.id, 0)[1][0]
        store.context.catalog.advance_start(topic.id, 0, first_segment.end, [], 0)
    old_objects = object_sizes(store)
    assert maintain(store).bytes_written >= member.length
    new_objects = object_sizes(store).keys() - old_objects.keys()
    assert len(new_objects) == 1
    assert packs.object_of(member.key) not in object_sizes(store)
    assert sum(packs.object_of(row.key) in new_objects for row in upload_rows(store)) == 3
    assert_collected(store)
    assert_intact(store)


def test_verify_and_repair_read_an_intact_shared_object_once(store, local, monkeypatch):
    load(store, 3)
    store.delete_rows("t", "day = 0 AND n = 7")
    opened_keys = []
    open_object = ObjectStore.open
    monkeypatch.setattr(ObjectStore, "open", lambda self, key: opened_keys.append(key) or open_object(self, key))
    for check in store.verify, lambda: recovery.repair(local.url):
        opened_keys.clear()
        check()
        data_keys = [packs.object_of(key) for key in opened_keys if key.startswith("data/")]
        assert sorted(data_keys) == sorted(object_sizes(store))


def test_lost_shared_object_is_reported_and_repaired_in_every_topic(store, local):
    load(store, 3)
    store.delete_rows("t", "day = 0 AND n = 7")
    store.context.cold.objects().delete(packs.object_of(segments(store)[1].key))
    assert [problem.code for problem in store.verify().problems] == ["missing", "missing"]
    assert [lost.end - lost.start for lost in recovery.repair(local.url).lost] == [ROWS, ROWS]
    maintain(store)
    assert store.verify().ok
    assert_collected(store)


def test_disk_cache_serves_every_alias_of_a_file(store):
    load(store, 2)
    original = segments(store)[1]
    store.delete_rows("t", "day = 0")
    (alias,) = segments(store)
    objects = store.context.cold.objects()
    cache_on_disk(store.context, alias)
    data = DISK.read(objects.open(alias.key), 0, alias.length)
    file = objects.open(original.key)
    earlier_requests = request_count()
    assert DISK.read(file, 0, original.length) == data
    assert request_count() == earlier_requests


def test_client_of_a_broker_reads_shared_objects_by_their_own_keys(store, tmp_path):
    load_packs(store, 2)
    add_segment(store, day(2), partition=0)
    store.delete_rows("t", "day = 0")
    start, end = segments(store)[0].base, segments(store)[-1].end
    settings = ServerSettings(store=tmp_path, flight_port=0)
    server = FlightServer(store, settings, Guard(settings))
    try:
        with jjq.connect(f"jjq://127.0.0.1:{server.start()}") as client:
            planned_keys = [log_slice.segment.key for log_slice in client.topic("t").plan(0, start, end)]
            assert contents(client) == contents(store)
    finally:
        server.stop(30)
    assert planned_keys == [packs.file_of(segment.key) for segment in segments(store)]
    assert ["@" in segment.key for segment in segments(store)] == [True, True]
