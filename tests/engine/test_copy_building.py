"""Which lookups earn a decoded copy of a table, and how the copy fits into the disk cache."""

import os
import random
import tempfile
from types import SimpleNamespace
from unittest import mock

import pyarrow as pa
import pytest

from jjq.engine.snapshots.copies import demand, keeper
from jjq.storage.disk_cache import DISK
from tests.support.copies import copies_of, create, earn_copy, only_copies, settle, store
from tests.support.tables import pass_history

__all__ = ["store"]
ROWS = 40_000  # ten batches of a snapshot


@pytest.fixture
def written_files():
    with mock.patch.object(DISK, "put_mapped", wraps=DISK.put_mapped) as put_mapped:
        yield put_mapped.call_args_list


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


def test_one_large_lookup_builds_nothing(store):
    topic = create(store)
    topic.get_many(range(5000))
    settle(topic)
    assert DISK.bytes == 0


@pytest.mark.slow
@pytest.mark.parametrize("has_snapshot", [True, False])
def test_scattered_keys_earn_a_copy_and_neighbouring_ones_do_not(store, has_snapshot):
    topic = create(store, ROWS)
    if has_snapshot:
        pass_history(store)
    for _ in range(3):
        earn_copy(topic, range(100))
    assert copies_of(topic) == []
    assert store.stats()["hot"]["lookup_misses"] == 600
    assert store.stats()["hot"]["lookup_hits"] == 0
    earn_copy(topic, random.Random(0).sample(range(ROWS), 100))
    assert len(copies_of(topic)) == 1


@pytest.mark.slow
def test_gets_earn_a_copy_once_they_have_decoded_the_table(store, monkeypatch):
    monkeypatch.setattr(demand, "MIN_KEYS", 2)
    topic = create(store, ROWS)
    pass_history(store)
    copy_counts = []
    for batch_number in range(11):
        topic.get(4096 * batch_number)
        settle(topic)
        copy_counts.append(len(copies_of(topic)))
    assert copy_counts == [0] * 10 + [1]


@pytest.mark.slow
def test_a_change_feed_of_new_keys_builds_nothing(store, written_files):
    topic = create(store, ROWS)
    pass_history(store)
    for start in range(ROWS, ROWS + 500, 100):
        topic.push_table(pa.table({"id": range(start, start + 100)}))
        assert len(topic.change_feed(start).read_all()) == 100
    settle(topic)
    assert written_files == []


def test_a_copy_has_only_the_columns_that_lookups_often_use(store, monkeypatch):
    monkeypatch.setattr(demand, "MIN_KEYS", 4)
    topic = create(store)
    for key in range(12):
        topic.get(key)  # too rare to count, although these are soon the only misses
        topic.get_many(range(100), columns=["n"])
        settle(topic)
    assert [copy.names for copy in copies_of(topic)] == [{"n", "_key", "_deleted"}]
    earn_copy(topic, columns=["text"])
    with only_copies():
        assert topic.get(1, columns=["text", "n"]) == {"text": None, "n": 0}


@pytest.mark.slow
@pytest.mark.parametrize(("budget", "copy_count"), [(0, 0), (1000, 0), (80_000, 2)])
def test_partitions_beyond_the_budget_are_neither_copied_nor_written(
    store, monkeypatch, caplog, written_files, budget, copy_count
):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", str(budget))
    monkeypatch.setattr(keeper, "GROUP_BYTES", 1)
    topic = create(store, 4000, partitions=4)
    for _ in range(3):
        earn_copy(topic, range(4000))
    topic.delete_many(range(10))
    assert topic.get_many(range(100))["id"].to_pylist() == list(range(10, 100))
    assert len(copies_of(topic)) == copy_count
    assert len(written_files) == 2 * copy_count  # rows and index
    assert DISK.bytes <= budget
    assert len(warnings_in(caplog)) == (1 if budget else 0)


@pytest.mark.slow
def test_a_partition_just_over_the_budget_is_copied_in_part_until_it_fits(store, monkeypatch, caplog, written_files):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "140000")
    topic = create(store, 4000)
    for _ in range(3):
        earn_copy(topic, range(4000))
    earlier_hits = store.hot.stats()["lookup_hits"]
    assert topic.get_many(range(4000))["id"].to_pylist() == list(range(4000))
    assert 3200 < store.hot.stats()["lookup_hits"] - earlier_hits < 4000
    assert len(written_files) == 2
    [warning] = warnings_in(caplog)
    assert "JJQ_DISK_CACHE_BYTES" in warning
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "200000")
    earn_copy(topic, range(4000))
    with only_copies():
        assert len(topic.get_many(range(4000))) == 4000


@pytest.mark.slow
def test_a_table_whose_first_rows_hide_its_size_is_still_copied_in_part(store, monkeypatch):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "4000000")
    topic = create(store, 20_000)
    topic.push_many([{"id": key, "text": "x" * 4000} for key in range(1000)])
    pass_history(store)
    earn_copy(topic, range(0, 20_000, 100))
    [copy] = copies_of(topic)
    assert 0.7 < copy.key_share < 0.8


def test_a_copy_that_fits_only_once_is_dropped_before_its_rebuild(store, monkeypatch, caplog, written_files):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "200000")
    topic = create(store, 4000)
    earn_copy(topic, range(4000))
    pass_history(store)
    topic.get(1)
    settle(topic)
    with only_copies():
        assert len(topic.get_many(range(4000))) == 4000
    assert len(written_files) == 4
    assert warnings_in(caplog) == []


@pytest.mark.slow
def test_a_complete_copy_stays_if_further_columns_do_not_fit(store, monkeypatch):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "120000")
    topic = create(store, 4000)
    earn_copy(topic, range(4000), columns=["n"])
    earn_copy(topic, range(4000))
    with only_copies():
        assert len(topic.get_many(range(4000), columns=["n"])) == 4000


@pytest.mark.parametrize(("free_mib", "copy_count"), [(60, 1), (15, 0)])
def test_a_small_temporary_directory_is_used_until_a_quarter_is_left(store, monkeypatch, caplog, free_mib, copy_count):
    topic = create(store)
    monkeypatch.setattr(os, "fstatvfs", lambda _: SimpleNamespace(f_frsize=1 << 20, f_blocks=64, f_bavail=free_mib))
    earn_copy(topic)
    assert len(copies_of(topic)) == copy_count
    assert ["TMPDIR" in warning for warning in warnings_in(caplog)] == ([] if copy_count else [True])


def test_lookups_work_without_a_temporary_directory(store, monkeypatch, tmp_path):
    topic = create(store)
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    earn_copy(topic)
    assert len(topic.get_many(range(200))) == 100
    assert copies_of(topic) == []
    DISK.reset()  # turns the cache on again
