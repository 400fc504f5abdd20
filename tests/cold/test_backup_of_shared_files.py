"""Backups of a directory whose topics share files on disk and objects in the cold store."""

import pytest

import jjq
from jjq import recovery
from jjq.config import DAY_US
from tests.support.bucket_check import bucket_problems, object_sizes
from tests.support.cold import maintain, maintain_at
from tests.support.kept_segments import ROWS, add_segment, contents, day
from tests.support.shared_files import (
    ALL_ROWS,
    CORRECTED_ROWS,
    CORRECTION,
    DAYS,
    assert_only_current_files_remain,
    load_directory,
    rows,
)
from tests.support.stores import assert_intact

pytestmark = pytest.mark.slow


@pytest.fixture
def store(tmp_path, kind):
    with jjq.open(load_directory(tmp_path / "store", kind), maintenance=False) as opened:
        yield opened


def distinct_files(path):
    return len({file.stat().st_ino for file in path.glob("topics/*/*/*.arrow")})


def read_backup(path):
    with jjq.open(path, read_only=True) as backup:
        assert_intact(backup)
        return rows(backup)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize(("kind", "local_files"), [("local", DAYS + 1), ("archived", DAYS + 1), ("evicted", 1)])
def test_backup_has_a_shared_file_once(store, tmp_path, local_files, is_update):
    if is_update:
        recovery.backup(store, tmp_path / "backup")
    store.delete_rows("t", CORRECTION)
    recovery.backup(store, tmp_path / "backup")
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    assert distinct_files(tmp_path / "backup") == distinct_files(tmp_path / "restored") == local_files
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        assert contents(restored) == contents(store)
        assert_intact(restored)
        restored.revert_topic("t")
        assert rows(restored) == ALL_ROWS


@pytest.mark.parametrize("kind", ["evicted"])
@pytest.mark.parametrize("is_maintained", [False, True])
def test_backup_that_lost_its_catalog_finds_the_shared_objects(store, tmp_path, is_maintained):
    store.delete_rows("t", CORRECTION)
    store.erase_replaced("t")
    if is_maintained:
        maintain(store)
    recovery.backup(store, tmp_path / "backup")
    for file in (tmp_path / "backup").glob("catalog*.db*"):
        file.unlink()
    assert recovery.repair(tmp_path / "backup").lost == []
    assert read_backup(tmp_path / "backup") == CORRECTED_ROWS


@pytest.mark.parametrize("kind", ["evicted"])
def test_grace_period_of_a_shared_object_starts_when_its_last_row_dies(store, tmp_path, monkeypatch):
    store.delete_rows("t", CORRECTION)
    store.erase_replaced("t")
    store.maintain()
    recovery.backup(store, tmp_path / "backup")
    deleted_at = store.context.now_us() + 5 * DAY_US
    with monkeypatch.context() as patch:
        patch.setattr(type(store.context.catalog.driver), "now_us", lambda _: deleted_at)
        store.delete_topic("t")
    maintain_at(store.path, deleted_at + DAY_US - 1)
    assert len(object_sizes(store)) == DAYS
    assert read_backup(tmp_path / "backup") == CORRECTED_ROWS
    maintain_at(store.path, deleted_at + DAY_US)
    assert (object_sizes(store), bucket_problems(store)) == ({}, [])


@pytest.mark.core
@pytest.mark.parametrize("kind", ["evicted"])
def test_maintenance_of_a_backup_deletes_no_object_that_the_store_has_named_since(store, tmp_path):
    recovery.backup(store, tmp_path / "backup")
    store.delete_rows("t", CORRECTION)
    store.erase_replaced("t")
    store.maintain()
    before = object_sizes(store)
    with jjq.open(tmp_path / "backup", maintenance=False) as backup:
        backup.delete_topic("t")
        assert backup.maintain(grace_us=0).cold_deleted == 0
    assert (object_sizes(store), rows(store)) == (before, CORRECTED_ROWS)


@pytest.mark.parametrize("kind", ["archived", "evicted"])
def test_adopted_backup_keeps_shared_objects_and_deletes_the_others(store, tmp_path):
    store.delete_rows("t", CORRECTION)
    maintain(store)
    recovery.backup(store, tmp_path / "backup")
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        restored.set_cold_store(tmp_path / "store-bucket", adopt=True)
        assert_only_current_files_remain(restored, CORRECTED_ROWS)
    recovery.restore(tmp_path / "store-bucket", tmp_path / "from-bucket")
    assert read_backup(tmp_path / "from-bucket") == CORRECTED_ROWS


@pytest.mark.sampled(2)
@pytest.mark.parametrize("kind", ["archived", "evicted"])
@pytest.mark.parametrize("is_erased", [False, True])
def test_adopted_backup_undoes_a_later_correction_in_the_bucket_too(store, tmp_path, is_erased):
    recovery.backup(store, tmp_path / "backup")
    store.delete_rows("t", CORRECTION)
    if is_erased:
        store.erase_replaced("t")
    assert store.maintain().errors == []
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    with jjq.open(tmp_path / "restored", maintenance=False) as restored:
        restored.set_cold_store(tmp_path / "store-bucket", adopt=True)
        add_segment(restored, day(DAYS))
        maintain(restored)
    recovery.restore(tmp_path / "store-bucket", tmp_path / "from-bucket")
    assert read_backup(tmp_path / "from-bucket") == ALL_ROWS + [(DAYS, n) for n in range(ROWS)]


@pytest.mark.parametrize("kind", ["evicted"])
def test_backup_is_kept_when_the_store_has_lost_a_shared_object(store, tmp_path):
    store.delete_rows("t", CORRECTION)
    recovery.backup(store, tmp_path / "backup")
    lost_name = store.topic("t").segments()[2].cold_path.rpartition("/")[2]
    next((tmp_path / "store-bucket").rglob(lost_name)).unlink()
    store.close()
    assert len(recovery.repair(store.path).lost) == 2
    with pytest.raises(jjq.DataLoss):
        recovery.backup(store.path, tmp_path / "backup")
