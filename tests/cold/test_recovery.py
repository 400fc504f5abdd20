"""Repair, restore and crashes with a cold store."""

import itertools
import os
import shutil

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.storage.bucket.object_store import ObjectStore
from tests.support.cold import (
    add_segments,
    damage,
    data_keys,
    evict_everything,
    history,
    key_of,
    maintain,
    numbered,
    values,
)
from tests.support.crashes import DIED, dies
from tests.support.stores import assert_intact, flip, tables
from tests.support.tiers import by_tier

pytestmark = pytest.mark.slow


def fill(store):
    """Evicts two schema versions, a committed file, an empty partition and a large object."""
    typed = store.create_topic("typed", partitions=2, schema=pa.schema([("n", pa.int64())]), compression="zstd")
    typed.push_table(pa.table({"n": [1, 2]}), partition=0, writer_id="loader", batch_id=1)
    store.alter_topic("typed", add_columns=pa.schema([("s", pa.string())])).push({"n": 3, "s": "x"}, partition=0)
    store.create_topic("files").push_file(b"large")
    evict_everything(store)
    return tables(store)


def check(store, expected):
    assert maintain(store).archived == 0
    assert tables(store) == expected
    with store.open_object(store.create_subscriber("files", start="earliest").pop()) as file:
        assert file.read() == b"large"
    assert assert_intact(store).unknown == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("lost", ["nothing", "catalog.db*", "catalog*.db*", "jjq.json"])
def test_repair_keeps_evicted_history_even_during_an_outage(store, topic, bucket_proxy, lost):
    expected = fill(store)
    store.close()
    for path in store.path.glob(lost):
        path.unlink()
    with bucket_proxy.outage():
        report = recovery.repair(store.path)
    assert (report.lost, report.gone, bool(report.rebuilt)) == ([], [], lost.startswith("catalog"))
    with jjq.open(store.path) as repaired:
        check(repaired, expected)


def test_rebuilt_catalog_still_deletes_dead_objects(store, topic, bucket):
    topic.empty()
    (store.path / "catalog.backup.db").unlink()
    assert store.maintain().backup
    store.close()
    (store.path / "catalog.db").unlink()
    recovery.repair(store.path)
    with jjq.open(store.path) as repaired:
        assert (maintain(repaired).cold_deleted, data_keys(bucket)) == (3, [])


def test_repair_keeps_whichever_copy_is_intact(store, bucket):
    topic = history(store, local_retention_bytes=None)
    maintain(store)
    first, second, _ = topic.segments()[:3]
    flip(store.path / first.path, 2000)
    damage(bucket, key_of(bucket, second))
    assert [each.path for each in store.verify().problems] == [first.path, second.cold_path]
    store.close()
    assert recovery.repair(store.path).lost == []
    with jjq.open(store.path) as repaired:
        assert maintain(repaired).archived == 1
        assert values(repaired.topic("t")) == numbered(0, 30)
        assert_intact(repaired)


def test_repair_salvages_a_damaged_object_and_reports_a_missing_one(store, topic, bucket):
    damage(bucket, key_of(bucket, topic.segments()[0]), b"jjq-batches")
    bucket.delete(key_of(bucket, topic.segments()[1]))
    assert [each.code for each in store.verify().problems] == ["damaged", "missing"]
    store.close()
    report = recovery.repair(store.path)
    assert (report.saved, [(each.start, each.end) for each in report.lost]) == (10, [(10, 20)])
    with jjq.open(store.path) as repaired:
        maintain(repaired)
        assert values(repaired.topic("t"), on_data_loss="skip") == numbered(0, 10) + numbered(20, 35)
        assert assert_intact(repaired).unknown == []


def test_restore_after_the_disk_is_lost(store, topic, url):
    expected = fill(store)
    topic.push(b"never archived")
    store.close()
    shutil.rmtree(store.path)
    report = recovery.restore(url, store.path, adopt=True)
    ends = [(each.topic, each.partition, each.end) for each in report.partitions]
    assert ends == [("files", 0, 1), ("t", 0, 35), ("typed", 0, 3), ("typed", 1, 0)]
    with jjq.open(store.path) as restored:
        check(restored, expected)
        again = restored.topic("t")
        assert (restored.id, again.id, again.push(b"new").offset) == (store.id, topic.id, 35)
        with pytest.raises(jjq.DataLoss):  # as for a checkpoint that had seen the lost record
            again.plan(0, 35, 36, 0)


def test_restore_ignores_objects_that_await_deletion(store, url, tmp_path):
    merged, _, _ = history(store, "merged", 0, segment_bytes=1 << 20), history(store), history(store, "deleted")
    for _ in range(9):
        add_segments(store, merged, 1)
        store.maintain()
    store.delete_topic("deleted")
    store.alter_topic("t", retention_segments=1)
    store.maintain()
    assert recovery.restore(url, tmp_path / "trial").lost == []
    maintain(store)  # still the owner
    with jjq.open(tmp_path / "trial") as trial:
        assert {each.name: values(each) for each in trial.topics()} == {
            "merged": numbered(0, 90),
            "t": numbered(20, 30),
        }


def test_second_restore_ignores_records_whose_offsets_were_reused(store, topic, url, tmp_path):
    recovery.restore(url, tmp_path / "second")
    evict_everything(store)
    with jjq.open(tmp_path / "second") as second:
        second.set_cold_store(url, adopt=True)
        second.topic("t").push(b"new")
        evict_everything(second)
    recovery.restore(url, tmp_path / "third")
    with jjq.open(tmp_path / "third") as third:
        assert values(third.topic("t")) == [*numbered(0, 30), b"new"]


def test_restore_reports_gaps_and_refuses_unclear_requests(store, topic, bucket, url, tmp_path):
    with pytest.raises(jjq.InvalidArgument):
        recovery.restore(url, store.path)
    with pytest.raises(jjq.StoreNotFound):
        recovery.restore(url.replace("?", "-other?"), tmp_path / "new")
    with jjq.open(tmp_path / "other") as other:
        other.set_cold_store(url)
    with pytest.raises(jjq.InvalidArgument, match=store.id):
        recovery.restore(url, tmp_path / "new")
    damage(bucket, key_of(bucket, topic.segments()[1]) + ".json", b"length")
    report = recovery.restore(url.replace("?", f"/{store.id}?"), tmp_path / "new")
    assert ([(each.start, each.end) for each in report.lost], len(report.skipped)) == ([(10, 20)], 1)
    assert recovery.restore(url.replace("?", f"/{other.id}?"), tmp_path / "empty", adopt=True).partitions == []


def exit_before_request(number):
    counter, request = itertools.count(1), ObjectStore.request
    ObjectStore.request = lambda *given: os._exit(DIED) if next(counter) == number else request(*given)


@pytest.mark.crash
@pytest.mark.parametrize("step", ["disk change", "request"])
@pytest.mark.sampled(1)
def test_kill_at_every_step_of_upload_eviction_and_deletion(minio, tmp_path, step):
    for number in itertools.count(1, by_tier(default=7, full=1)):
        path, bucket = tmp_path / str(number), minio.new_bucket()
        with jjq.open(path) as store:
            store.set_cold_store(bucket.url)
            topic = history(store, segments=2, retention_segments=2)
            maintain(store)
            topic.push_table(pa.table({"value": numbered(20, 30)}), writer_id="writer", batch_id=1)
            store.create_topic("files", local_retention_bytes=0).push_file(b"large")

        def act(path=path, number=number):
            if step == "request":
                exit_before_request(number)
            with jjq.open(path) as store:
                maintain(store)

        died = dies(act, number if step == "disk change" else 1 << 62)
        assert recovery.restore(bucket.url, tmp_path / f"restored-{number}").lost == []
        assert_intact(tmp_path / f"restored-{number}")
        with jjq.open(path) as store:
            assert values(store.topic("t"), start=10) == numbered(10, 30)
            assert_intact(store)
            maintain(store)
            check(store, tables(store))
            assert len(data_keys(bucket)) == 3
            assert not any(each.local for each in store.topic("t").segments())
        if not died:
            break
    assert number > 15
