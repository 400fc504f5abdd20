"""A correction copies the unchanged evicted segments within the bucket."""

import shutil

import pytest

import jjq
from jjq import recovery
from jjq.base.clock import MINUTE_US, now_us
from jjq.directory import copier, layout
from jjq.directory.archive import archiver
from jjq.storage.bucket.object_client import ObjectClient
from jjq.storage.bucket.object_store import ObjectStore
from jjq.system import files
from tests.support.cold import data_keys, maintain
from tests.support.kept_segments import contents, load
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow
DAYS = 12


@pytest.fixture
def evicted(store):
    load(store, DAYS)
    store.alter_topic("t", local_retention_bytes=0)
    assert maintain(store).evicted == DAYS
    return store.topic("t")


def days(store):
    return contents(store)["day"].unique().to_pylist()


def test_evicted_segments_are_not_downloaded(store, evicted, bucket, bucket_proxy):
    size, downloaded = evicted.segments()[0].bytes, bucket_proxy.downloaded
    store.delete_rows("t", "day = 0")
    assert bucket_proxy.downloaded - downloaded < DAYS * size / 2
    assert [segment.local for segment in store.topic("t").segments()] == [False] * (DAYS - 1)
    store.erase_replaced("t")
    assert maintain(store).archived == 0
    maintain(store)
    assert len(data_keys(bucket)) == DAYS - 1
    assert days(store) == list(range(1, DAYS))
    assert_intact(store)


def test_a_restore_from_the_bucket_and_a_rebuilt_catalog_find_the_copies(store, evicted, url, tmp_path):
    store.delete_rows("t", "day = 0 OR (day = 5 AND n = 0)")
    expected = contents(store)
    recovery.restore(url, tmp_path / "early")  # the swap is not archived yet
    maintain(store)
    recovery.restore(url, tmp_path / "late")
    store.close()
    for file in (tmp_path / "store").glob("catalog*.db*"):
        file.unlink()
    assert recovery.repair(tmp_path / "store").lost == []
    for name in "early", "late", "store":
        with jjq.open(tmp_path / name, maintenance=False) as opened:
            assert [topic.name for topic in opened.topics()] == ["t"]
            assert days(opened) == list(range(DAYS)) if name == "early" else contents(opened) == expected
            assert_intact(opened)


def test_maintenance_during_the_copy_does_not_abort_it(store, evicted, monkeypatch):
    copy_many = ObjectStore.copy_many
    monkeypatch.setattr(ObjectStore, "copy_many", lambda *arguments: (copy_many(*arguments), maintain(store))[0])
    store.delete_rows("t", "day = 0")
    assert not any(segment.local for segment in store.topic("t").segments())
    assert days(store) == list(range(1, DAYS))


def test_segments_are_rewritten_if_the_bucket_refuses_to_copy(store, evicted, bucket, monkeypatch):
    copy = ObjectClient.copy

    def copy_and_fail(*arguments):
        copy(*arguments)
        raise OSError("not implemented")

    monkeypatch.setattr(ObjectClient, "copy", copy_and_fail)
    store.delete_rows("t", "day = 0")
    store.erase_replaced("t")
    maintain(store)
    maintain(store)
    assert days(store) == list(range(1, DAYS))
    assert len(data_keys(bucket)) == len(store.topic("t").segments())


def test_a_copy_of_the_store_leaves_the_bucket_unchanged(store, evicted, url, bucket, tmp_path):
    recovery.restore(url, tmp_path / "copy")
    before = bucket.sizes()
    with jjq.open(tmp_path / "copy", maintenance=False) as copy:
        copy.delete_rows("t", "day = 0")
        assert days(copy) == list(range(1, DAYS))
    assert bucket.sizes() == before


@pytest.mark.parametrize("service", ["file", "azurite"])
def test_other_services_copy_segments_too(tmp_path, service, request):
    url = (tmp_path / "cold").as_uri() if service == "file" else request.getfixturevalue(service).new_bucket().url
    with jjq.open(tmp_path / "other", maintenance=False) as store:
        store.set_cold_store(url)
        load(store, 3, local_retention_bytes=0)
        store.delete_rows("t", "day = 1")
        assert [segment.local for segment in store.topic("t").segments()] == [False, False]
        assert days(store) == [0, 2]
        assert_intact(store)


def test_an_outdated_catalog_does_not_abort_the_copies_that_were_committed(store, evicted, tmp_path, monkeypatch):
    root, copy_many = tmp_path / "store", ObjectStore.copy_many

    def copy_and_save_catalog(*arguments):
        refused = copy_many(*arguments)
        (root / layout.BACKUP).unlink()
        maintain(store)
        return refused

    monkeypatch.setattr(copier, "_COPY_US", 2 * MINUTE_US)
    monkeypatch.setattr(ObjectStore, "copy_many", copy_and_save_catalog)
    store.delete_rows("t", "day = 0")
    store.close()
    for file in root.glob(f"{layout.CATALOG}-*"):
        file.unlink()
    shutil.copy(root / layout.BACKUP, root / layout.CATALOG)
    with monkeypatch.context() as patch, jjq.open(root, maintenance=False) as outdated:
        patch.setattr(archiver, "now_us", lambda: now_us() + 3 * MINUTE_US)
        assert outdated.maintain(grace_us=0).errors
    assert recovery.repair(root).lost == []
    with jjq.open(root, maintenance=False) as repaired:
        assert days(repaired) == list(range(1, DAYS))


def test_copies_that_arrive_after_they_expired_are_deleted(store, evicted, bucket, monkeypatch):
    before, copy_many = data_keys(bucket), ObjectStore.copy_many
    monkeypatch.setattr(copier, "_COPY_US", 0)
    monkeypatch.setattr(ObjectStore, "copy_many", lambda *arguments: (maintain(store), copy_many(*arguments))[1])
    with pytest.raises(jjq.StagedFileMissing):
        store.delete_rows("t", "day = 0")
    maintain(store)
    assert (data_keys(bucket), days(store)) == (before, list(range(DAYS)))


def test_maintenance_leaves_the_unfinished_sidecar_of_a_copy(store, evicted, monkeypatch):
    replace, runs = files.replace, []

    def maintain_and_replace(source, target):
        if not runs and target.parent.name == "0":
            runs.append(target)
            maintain(store)
        replace(source, target)

    monkeypatch.setattr(files, "replace", maintain_and_replace)
    store.delete_rows("t", "day = 0")
    assert (len(runs), days(store)) == (1, list(range(1, DAYS)))
