"""A file that several topics of a directory share is uploaded once, and stays shared."""

import pyarrow as pa
import pytest

import jjq
from jjq import migration
from jjq.postgres.importing import StoreImport
from tests.support.bucket_check import object_sizes
from tests.support.cold import maintain
from tests.support.kept_segments import ROWS, add_segment, contents, day, load
from tests.support.shared import Shared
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
def url(shared_database):
    return Shared(shared_database, None).url


def corrected_directory(tmp_path, kind="local", *, is_maintained=False):
    path = load_directory(tmp_path / "store", kind)
    with jjq.open(path, maintenance=False) as store:
        store.delete_rows("t", CORRECTION)
        if is_maintained:
            maintain(store)
    return path


@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_maintained", [False, True])
@pytest.mark.parametrize("kind", ["local", "archived", "evicted"])
def test_shared_file_is_uploaded_once_and_outlives_the_replaced_topic(tmp_path, url, kind, is_maintained):
    path = corrected_directory(tmp_path, kind, is_maintained=is_maintained)
    with jjq.open(path, maintenance=False) as store:
        before = contents(store)
    report = migration.migrate(path, url, data=tmp_path / "data")
    with jjq.open(url, maintenance=False) as store:
        sizes = object_sizes(store)
        assert (len(sizes), sum(sizes.values())) == (report.copied, report.copied_bytes)
        assert (report.copied, report.skipped) == (DAYS + 1, 0)
        assert contents(store) == before
        assert_intact(store)
        store.revert_topic("t")
        maintain(store)
        assert (rows(store), object_sizes(store)) == (ALL_ROWS, sizes)
        store.revert_topic("t")
        assert_only_current_files_remain(store, CORRECTED_ROWS)


@pytest.mark.sampled(2)
@pytest.mark.parametrize("change", ["none", "erase", "revert"])
@pytest.mark.parametrize("step", ["add_aliases", "copy_catalog"])
def test_resumed_migration_uploads_no_shared_file_again(tmp_path, url, monkeypatch, step, change):
    path = corrected_directory(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(StoreImport, step, lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            migration.migrate(path, url, data=tmp_path / "data")
    with jjq.open(path, maintenance=False) as store:
        if change == "erase":
            store.erase_replaced("t")
        elif change == "revert":
            store.revert_topic("t")
    report = migration.migrate(path, url, data=tmp_path / "data")
    if (step, change) != ("add_aliases", "erase"):  # the only segments that had rows may be gone
        assert (report.copied, report.skipped) == (0, DAYS if change == "erase" else DAYS + 1)
    with jjq.open(url, maintenance=False) as store:
        assert_only_current_files_remain(store, ALL_ROWS if change == "revert" else CORRECTED_ROWS)


def test_equal_files_of_one_topic_or_of_unrelated_topics_stay_separate(tmp_path, url):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        for name in "ut":
            load(store, 0, timestamps="producer")
            for _ in range(2):
                add_segment(store, day(0), timestamps=pa.array([10**15] * ROWS, pa.timestamp("us", "UTC")))
            if name == "u":
                store.rename_topic("t", name)
        assert len({segment.checksum for name in "ut" for segment in store.topic(name).segments() if segment.rows}) == 1
    assert migration.migrate(tmp_path / "store", url, data=tmp_path / "data").copied == 4


def test_redaction_after_a_migration_leaves_no_copy_of_a_shared_file(tmp_path, url):
    migration.migrate(corrected_directory(tmp_path), url, data=tmp_path / "data")
    with jjq.open(url, maintenance=False) as store:
        before = object_sizes(store)
        assert store.redact("t", "day = 2 AND n = 7", columns=["n"]) == 1
        maintain(store)
        after = object_sizes(store)
        assert (len(before.keys() - after.keys()), len(after.keys() - before.keys())) == (1, 1)
        store.revert_topic("t")
        assert rows(store) == [(2, None) if row == (2, 7) else row for row in ALL_ROWS]
        assert_intact(store)
