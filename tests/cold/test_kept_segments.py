"""A correction shares the objects of its unchanged segments with the topic that it replaces."""

import collections
import shutil

import pytest

import jjq
from jjq import recovery
from jjq.base.clock import MINUTE_US, now_us
from jjq.catalog.uploads import UploadCatalog
from jjq.directory import copier, layout
from jjq.directory.archive import archiver
from jjq.engine.maintenance import splitting
from jjq.storage.bucket.object_store import ObjectStore
from jjq.system import files
from tests.support.cold import damage, data_keys, key_of, maintain
from tests.support.kept_segments import add_segment, checksums, contents, day, load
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


def after_naming(monkeypatch, action):
    """Calls `action` when a draft has its pending aliases, and has not committed them."""
    begin_aliases = UploadCatalog.begin_aliases

    def begin_and_act(*arguments):
        keys = begin_aliases(*arguments)
        action()
        return keys

    monkeypatch.setattr(UploadCatalog, "begin_aliases", begin_and_act)


def test_maintenance_does_not_abort_pending_aliases(store, evicted, monkeypatch):
    after_naming(monkeypatch, lambda: maintain(store))
    store.delete_rows("t", "day = 0")
    assert not any(segment.local for segment in store.topic("t").segments())
    assert days(store) == list(range(1, DAYS))


def measure_correction(path, url, monkeypatch, day_count, state):
    """Returns the requests and uploaded objects of a correction, and of maintenance until its predecessor is gone."""
    with jjq.open(path, maintenance=False) as store:
        store.set_cold_store(url)
        load(store, day_count, local_retention_bytes=0 if state == "evicted" else None)
        before = store.stats()["store"]["bucket_bytes"]
        requests = []
        request = ObjectStore.request

        def record(objects, operation, *arguments):
            requests.append(operation)
            return request(objects, operation, *arguments)

        with monkeypatch.context() as patch:
            patch.setattr(ObjectStore, "request", record)
            store.delete_rows("t", "day = 1 AND n = 0")
            maintain(store)
            added_bytes = store.stats()["store"]["bucket_bytes"] - before
            store.erase_replaced("t")
            maintain(store)
        assert added_bytes == store.topic("t").segments()[1].bytes
        return collections.Counter(requests)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("state", ["evicted", "local"])
def test_requests_and_bytes_do_not_grow_with_unchanged_segments(tmp_path, url, bucket, monkeypatch, state):
    few = measure_correction(tmp_path / "few", url, monkeypatch, 12, state)
    many = measure_correction(tmp_path / "many", url, monkeypatch, 30, state)
    assert few == many
    assert len(data_keys(bucket)) == 12 + 30


def test_a_file_that_is_linked_before_it_is_archived_is_uploaded_once(tmp_path, url, bucket, bucket_proxy):
    with jjq.open(tmp_path / "late", maintenance=False) as store:
        load(store, DAYS, local_retention_bytes=0)
        size = store.topic("t").segments()[0].bytes
        for number in range(3):
            store.delete_rows("t", f"day = {number}")
        store.set_cold_store(url)
        downloaded = bucket_proxy.downloaded
        maintain(store)
        assert len(data_keys(bucket)) == DAYS
        assert bucket_proxy.downloaded - downloaded < 3 * DAYS * size  # 42 segments were evicted
        assert not list((tmp_path / "late").rglob("*.arrow"))
        expected = contents(store)
    assert recovery.restore(url, tmp_path / "restored").lost == []
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert contents(restored) == expected
        assert_intact(restored)


def test_a_replaced_topic_that_is_archived_after_its_successor_gets_aliases(store, bucket, url, tmp_path):
    load(store, 0)
    for number in range(3):
        add_segment(store, day(number))
    store.delete_rows("t", "day = 0")
    maintain(store)
    assert len(data_keys(bucket)) == 3
    assert recovery.restore(url, tmp_path / "restored").lost == []
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        restored.revert_topic("t")
        assert days(restored) == [0, 1, 2]


def correct_repeatedly(store):
    for number in range(1, 6):
        store.delete_rows("t", f"day = {number} AND n = 0")
        maintain(store)


def merge(store):
    store.alter_topic("t", segment_bytes=1 << 20)
    maintain(store)
    assert len(store.topic("t").segments()) == 1


CHANGES = {
    "nothing": lambda store: None,
    "chain": correct_repeatedly,
    "retention": lambda store: store.alter_topic("t", retention_bytes=store.topic("t").segments()[0].bytes * 4),
    "trim": lambda store: store.topic("t").trim(store.topic("t").segments()[3].start + 7),
    "merge": merge,
    "redaction": lambda store: store.redact("t", "day = 3 AND n = 5"),
    "revert": lambda store: store.revert_topic("t"),
}


@pytest.mark.sampled(4)
@pytest.mark.parametrize("is_erased", [False, True], ids=["with predecessor", "erased"])
@pytest.mark.parametrize("change", CHANGES)
def test_restore_and_repair_give_the_current_rows(store, evicted, url, tmp_path, change, is_erased):
    store.delete_rows("t", "day = 0")
    maintain(store)
    corrected = contents(store)
    CHANGES[change](store)
    if is_erased:
        store.erase_replaced("t")
    maintain(store)
    maintain(store)
    expected = contents(store)
    assert (expected == corrected) == (change in ("nothing", "merge"))
    report = recovery.restore(url, tmp_path / "restored")
    assert (report.lost, report.skipped) == ([], [])
    store.close()
    for file in (tmp_path / "store").glob("catalog*.db*"):
        file.unlink()
    assert recovery.repair(tmp_path / "store").lost == []
    for name in "restored", "store":
        with jjq.open(tmp_path / name, maintenance=False) as opened:
            assert contents(opened) == expected
            assert_intact(opened)


def test_repair_finds_the_aliases_of_local_files(store, bucket, tmp_path):
    load(store, DAYS)
    store.delete_rows("t", "day = 0")
    store.erase_replaced("t")
    maintain(store)
    keys = data_keys(bucket)
    store.close()
    for file in (tmp_path / "store").glob("catalog*.db*"):
        file.unlink()
    assert recovery.repair(tmp_path / "store").lost == []
    with jjq.open(tmp_path / "store", maintenance=False) as repaired:
        assert maintain(repaired).archived == 0
        assert data_keys(bucket) == keys
        assert_intact(repaired)


def test_an_object_is_deleted_a_grace_period_after_its_last_row_dies(store, evicted, bucket):
    uploads = store.context.catalog.uploads
    store.delete_rows("t", "day = 0")
    maintain(store)
    store.erase_replaced("t")
    between = now_us()
    store.delete_topic("t")
    assert len(uploads.dead_keys(between, 100)) == 1
    assert sorted(uploads.dead_keys(now_us(), 100)) == [key.partition("/")[2] for key in data_keys(bucket)]
    assert store.maintain().cold_deleted == 0
    assert maintain(store).cold_deleted == DAYS
    assert [key.rpartition("/")[2] for key in bucket.sizes()] == ["owner"]
    assert uploads.all_keys() == set()


def test_dead_rows_of_live_objects_do_not_accumulate(store, evicted):
    correct_repeatedly(store)
    store.erase_replaced("t")
    maintain(store)
    assert len(store.context.catalog.uploads.all_keys()) == DAYS


def test_stats_count_an_object_once(store, evicted, bucket):
    size = evicted.segments()[0].bytes
    total = sum(segment.bytes for segment in evicted.segments())
    store.delete_rows("t", "day = 0")
    maintain(store)
    stats = store.stats()
    assert stats["store"]["bucket_bytes"] == sum(bucket.sizes()[key] for key in data_keys(bucket)) == total
    assert stats["store"]["bucket"]["replaced_bytes"] == size
    [replaced] = stats["hidden"]
    assert [replaced[name] for name in ("shared_bytes", "local_bytes", "cold_bytes")] == [total - size, 0, size]
    store.erase_replaced("t")
    assert store.stats()["cold"]["dead_bytes"] == size


def test_vacuum_deletes_an_object_that_a_long_gone_topic_uploaded(store, evicted, bucket):
    last_key = key_of(bucket, evicted.segments()[-1])
    for number in range(DAYS - 2):
        store.delete_rows("t", f"day = {number}")
        store.erase_replaced("t")
        maintain(store)
    store.delete_rows("t", f"day = {DAYS - 1}")
    assert last_key in data_keys(bucket)
    store.vacuum("t", hours=0)
    assert data_keys(bucket) == [key_of(bucket, segment) for segment in store.topic("t").segments()]
    assert days(store) == [DAYS - 2]


def test_verify_reports_a_missing_shared_object(store, evicted, bucket):
    store.delete_rows("t", "day = 0")
    store.erase_replaced("t")
    maintain(store)
    segment = store.topic("t").segments()[0]
    bucket.delete(key_of(bucket, segment))
    report = store.verify()
    assert ([problem.topic for problem in report.problems], report.unknown) == (["t"], [])


def test_restore_reports_a_missing_shared_object(store, evicted, bucket, url, tmp_path):
    store.delete_rows("t", "day = 0")
    store.erase_replaced("t")
    maintain(store)
    key = key_of(bucket, store.topic("t").segments()[-1])
    bucket.delete(key)
    bucket.delete(key + ".json")
    [skipped] = recovery.restore(url, tmp_path / "restored").skipped
    assert skipped.endswith(key)


def test_a_damaged_shared_object_is_uploaded_again_once(store, bucket):
    load(store, 3)
    store.delete_rows("t", "day = 0")
    maintain(store)
    damaged_key = key_of(bucket, store.topic("t").segments()[0])
    damage(bucket, damaged_key, b"ARROW")
    store.alter_topic("t", local_retention_bytes=0)
    assert len(store.maintain(grace_us=0).errors) == 2  # the replaced topic is evicted too
    maintain(store)
    assert key_of(bucket, store.topic("t").segments()[0]) != damaged_key
    assert days(store) == [1, 2]
    store.erase_replaced("t")
    maintain(store)
    assert len(data_keys(bucket)) == 2
    assert_intact(store)


@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_maintenance_replaces_a_lost_manifest(store, evicted, bucket, url, tmp_path, fault):
    store.delete_rows("t", "day = 0")
    maintain(store)
    [key] = [key for key in bucket.sizes() if "/manifests/" in key]
    if fault == "missing":
        bucket.delete(key)
    else:
        damage(bucket, key, b"lineage")
    maintain(store)
    recovery.restore(url, tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert contents(restored) == contents(store)


@pytest.mark.parametrize("is_erased", [False, True], ids=["with predecessor", "erased"])
def test_an_adopted_backup_removes_the_successor_that_it_abandons(store, evicted, bucket, url, tmp_path, is_erased):
    recovery.backup(store, tmp_path / "backup")
    store.delete_rows("t", "day = 1 AND n = 0")
    if is_erased:
        store.erase_replaced("t")
    store.maintain()
    recovery.restore_backup(tmp_path / "backup", tmp_path / "adopted")
    with jjq.open(tmp_path / "adopted", maintenance=False) as adopted:
        adopted.set_cold_store(url, adopt=True)
        add_segment(adopted, day(DAYS))
        maintain(adopted)
        expected = contents(adopted)
    assert [key for key in bucket.sizes() if "/manifests/" in key] == []
    recovery.restore(url, tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert contents(restored) == expected


def test_restore_prefers_later_uploads_to_a_longer_segment_that_is_still_shared(store, evicted, url, tmp_path):
    store.delete_rows("t", "day = 0")
    maintain(store)
    context = store.context
    topic = context.topic_row(store.topic("t").id)
    _, [segment, *_] = context.catalog.segments(topic.id, 0)
    splitting.split(context, topic, 0, segment, segment.base + 100, now_us())
    store.alter_topic("t", segment_bytes=4096)  # so that the halves are not merged
    maintain(store)
    recovery.restore(url, tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert checksums(restored) == checksums(store)
        assert len(checksums(restored)) == DAYS


def test_a_manifest_is_written_before_its_topic_file(store, evicted, monkeypatch):
    store.delete_rows("t", "day = 0")
    topic_id = store.topic("t").id
    written_keys = []
    put = ObjectStore.put
    monkeypatch.setattr(ObjectStore, "put", lambda self, key, data: (written_keys.append(key), put(self, key, data)))
    maintain(store)
    assert [key for key in written_keys if topic_id in key] == [f"manifests/{topic_id}.json", f"topics/{topic_id}.json"]


def test_a_copy_of_the_store_leaves_the_bucket_unchanged(store, evicted, url, bucket, tmp_path):
    recovery.restore(url, tmp_path / "copy")
    before = bucket.sizes()
    with jjq.open(tmp_path / "copy", maintenance=False) as copy:
        copy.delete_rows("t", "day = 0")
        assert days(copy) == list(range(1, DAYS))
    assert bucket.sizes() == before


@pytest.mark.parametrize("service", ["file", "azurite"])
def test_other_services_share_objects_too(tmp_path, service, request):
    url = (tmp_path / "cold").as_uri() if service == "file" else request.getfixturevalue(service).new_bucket().url
    with jjq.open(tmp_path / "other", maintenance=False) as store:
        store.set_cold_store(url)
        load(store, 3, local_retention_bytes=0)
        store.delete_rows("t", "day = 1")
        assert [segment.local for segment in store.topic("t").segments()] == [False, False]
        assert days(store) == [0, 2]
        assert_intact(store)


def test_an_outdated_catalog_does_not_abort_the_aliases_that_were_committed(store, evicted, tmp_path, monkeypatch):
    root = tmp_path / "store"

    def save_catalog():
        (root / layout.BACKUP).unlink()
        maintain(store)

    monkeypatch.setattr(copier, "STAGED_US", 2 * MINUTE_US)
    after_naming(monkeypatch, save_catalog)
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


def test_an_outdated_catalog_deletes_no_object_that_a_later_topic_shares(store, evicted, bucket, tmp_path):
    root = tmp_path / "store"
    (root / layout.BACKUP).unlink()
    maintain(store)
    store.delete_rows("t", "day = 0")
    keys = data_keys(bucket)
    store.close()
    for file in root.glob(f"{layout.CATALOG}-*"):
        file.unlink()
    shutil.copy(root / layout.BACKUP, root / layout.CATALOG)
    with jjq.open(root, maintenance=False) as outdated:
        _, segments = outdated.context.catalog.segments(evicted.id, 0)
        outdated.context.catalog.uploads.retire(segments[-1].uuid)  # as a merge would
        assert outdated.maintain(grace_us=0).errors
    assert data_keys(bucket) == keys


def test_the_aliases_of_a_killed_correction_end_with_its_draft(store, evicted, bucket, monkeypatch):
    def fail():
        raise KeyboardInterrupt

    after_naming(monkeypatch, fail)
    with pytest.raises(KeyboardInterrupt):
        store.delete_rows("t", "day = 0")
    assert len(store.context.catalog.uploads.pending_keys()) == DAYS - 1
    store.delete_topic("t")
    maintain(store)
    assert data_keys(bucket) == []


def test_a_correction_whose_aliases_have_expired_fails_and_changes_nothing(store, evicted, bucket, monkeypatch):
    before = data_keys(bucket)
    monkeypatch.setattr(copier, "STAGED_US", 0)
    after_naming(monkeypatch, lambda: maintain(store))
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
