"""Verification notices files that are newer than the catalog, and repair recovers them."""

import subprocess

import pyarrow as pa
import pytest

import jjq
from jjq.recovery import backup, repair, verify
from tests.crash.losing import lose_catalog
from tests.support.cold import maintain
from tests.support.shared import wait_until
from tests.support.stores import assert_intact, paths, roll, tables


def commit(store, batch=1):
    store.topic("t").push_table(pa.table({"n": [batch] * 100}), writer_id="w", batch_id=batch)


def append(store):
    store.topic("t").push({"n": 1})


def compact(store):
    append(store)
    store.alter_topic("t", add_columns={"m": int})  # closes the active file without starting another
    assert maintain(store).compacted


def add_partition(store):
    store.alter_topic("t", partitions=2).push({"n": 1}, partition=1)


def rename(store):
    store.rename_topic("t", "renamed")


def add_column(store):
    store.alter_topic("t", add_columns={"m": int})


def copy_twice(place, earlier, later):
    """Returns a copy whose stale write-ahead log hides the later change, and the original's tables and writers."""
    path, copy = place / "store", place / "copy"
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("t", schema={"n": int})
        earlier(store)
        subprocess.run(["cp", "-a", f"{path}/.", copy], check=True)
        later(store)
        expected = tables(store), store.writers()
    subprocess.run(["cp", "-a", f"{path}/.", copy], check=True)
    return copy, expected


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("later", [commit, append, compact, add_partition, rename, add_column])
def test_copy_with_a_stale_write_ahead_log_is_recovered(place, later):
    copy, expected = copy_twice(place, lambda store: commit(store, 0), later)
    assert {(each.code, each.topic) for each in verify(copy).problems} == {("catalog", "t")}
    with pytest.raises(jjq.StoreFormat):
        backup(copy, place / "backup")
    with jjq.open(copy, maintenance=False) as store:
        for write in (append, commit, add_column):
            with pytest.raises(jjq.StoreFormat):
                write(store)
        store.maintain(grace_us=0)  # must not take the newer files for leftovers
    report = repair(copy)
    assert [each for each in report.quarantined if "catalog" not in each] == report.lost == []
    with jjq.open(copy, maintenance=False) as store:
        assert (tables(store), store.writers()) == expected
        assert_intact(store)


def test_only_the_outdated_topic_refuses_writes_and_only_until_repair(place):
    copy, _ = copy_twice(place, append, commit)
    with jjq.open(copy, maintenance=False) as store:
        with pytest.raises(jjq.StoreFormat):
            store.topic("t").push_many([{"n": 2}] * 100)
        store.create_topic("other", schema={"n": int}).push({"n": 3})
    assert repair(copy).lost == []
    with jjq.open(copy, maintenance=False) as store:
        store.topic("t").push({"n": 2})
        assert store.topic("t").read().read_all()["n"].to_pylist() == [1] * 101 + [2]
        assert store.topic("other").read().read_all()["n"].to_pylist() == [3]


def test_outdated_topic_can_be_deleted(place):
    copy, _ = copy_twice(place, append, commit)
    with jjq.open(copy, maintenance=False) as store:
        store.delete_topic("t")
        assert store.topics() == []
        assert_intact(store)


def test_maintenance_keeps_a_compacted_file_whose_inputs_an_outdated_catalog_lists(place):
    path = place / "store"
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("t", schema={"n": int}).push({"n": 1})
        roll(store, "t")
        store.context.catalog.backup(place / "old.db")
        assert maintain(store).compacted
        expected = tables(store)
    (place / "old.db").replace(path / "catalog.db")
    with jjq.open(path, maintenance=False) as store:
        assert store.maintain(grace_us=0).errors
    assert repair(path).lost == []
    with jjq.open(path, maintenance=False) as store:
        assert tables(store) == expected


def stored_objects(path):
    return {each.read_bytes() for each in path.glob("objects/*/*")}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("catalog", ["lost", "lost with its backup", "outdated"])
def test_repair_restores_recent_large_objects(place, catalog):
    path = place / "store"
    with jjq.open(path, maintenance=False) as store:
        scans = store.create_topic("scans", schema={"id": int}, key="id", history="1s")
        store.create_topic("first").push_file(b"shared")
        scans.push_file(b"old and erased", {"id": 0})
        store.context.catalog.backup(path / "catalog.backup.db")
        for number, data in enumerate([b"new and erased", b"kept", b"shared"], 1):
            scans.push_file(data, {"id": number})
    lose_catalog(path)
    if catalog == "outdated":
        (path / "catalog.backup.db").rename(path / "catalog.db")
    elif catalog != "lost":
        (path / "catalog.backup.db").unlink()
    assert not verify(path).ok
    repair(path)
    with jjq.open(path, maintenance=False) as store:
        assert len(store.list_objects()) == 4
        store.delete_topic("first")
        for number in (0, 1):
            store.topic("scans").delete(number)
        roll(store, "scans")
        wait_until(lambda: maintain(store) and store.topic("scans").offsets()[0].start == 6)
        assert stored_objects(path) == {b"kept", b"shared"}
        assert_intact(store)


def test_object_of_a_lost_record_is_quarantined(place):
    path = place / "store"
    with jjq.open(path, maintenance=False) as store:
        store.create_topic("t").push_file(b"scan")
    lose_catalog(path)
    paths(path, "*.arrows")[0].unlink()
    assert [(path / each).read_bytes() for each in repair(path).quarantined if "objects" in each] == [b"scan"]
    assert_intact(path)
