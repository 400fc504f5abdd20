"""Follows the messages and guides that advise deleting, resetting or copying, and checks which rows remain."""

import json
import re
import shutil
from dataclasses import replace
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import cli
from jjq.migration import migrate
from jjq.recovery import backup, repair, verify
from tests.support import cold, readers
from tests.support.cold import maintain, numbered, values
from tests.support.shared import local_shared, wait_until
from tests.support.stores import assert_intact, flip, paths, roll

GUIDE = Path(__file__).resolve().parents[2] / "docs/guides/operations.md"
COPY_TABLE, COPY_RECORDS = re.findall(r"`(new\.push_table.*?)`", GUIDE.read_text())
COLUMNS = {"id": int, "name": str}


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened
    readers.close_stores()


def follow(recipe, old, new):
    exec(recipe, {"old": old, "new": new})
    return sorted(new.table()["name"].to_pylist())


@pytest.mark.slow
def test_copy_of_a_table_has_the_rows_that_are_older_than_its_history(store):
    old = store.create_topic("old", schema=COLUMNS, key="id")
    old.push_many([{"id": number, "name": name} for number, name in enumerate("abc")])
    store.alter_topic("old", history="1s")  # as advised for a full disk, and instead of a trim
    wait_until(lambda: maintain(store) and old.offsets()[0].start == 3)
    old.delete(1)
    for number, change in enumerate([{"partitions": 2}, {"key": "name"}]):
        with pytest.raises(jjq.InvalidArgument, match="current rows"):
            store.alter_topic("old", **change)
        new = store.create_topic(f"new-{number}", schema=COLUMNS, **{"key": "id"} | change)
        assert follow(COPY_TABLE, old, new) == ["a", "c"]


def test_copy_in_time_order_resolves_moved_keys_and_applies_deletes(store):
    old = store.create_topic("old", schema=COLUMNS | {"_deleted": bool}, partitions=2)
    for partition, number, name in [(1, 1, "stale"), (1, 2, "deleted"), (0, 1, "current"), (0, 2, None)]:
        old.push({"id": number, "name": name, "_deleted": name is None}, key=str(number), partition=partition)
    with pytest.raises(jjq.KeyMoved):
        old.table()
    with pytest.raises(jjq.InvalidArgument, match="time order"):
        store.alter_topic("old", partitions=1)
    assert follow(COPY_RECORDS, old, store.create_topic("new", schema=COLUMNS, key="id")) == ["current"]


def test_seek_after_a_loss_skips_only_the_lost_records(store):
    topic = store.create_topic("t", partitions=2)
    for partition in (0, 1):
        topic.push_many(numbered(3 * partition, 3 * partition + 3), partition=partition)
    subscriber = store.create_subscriber("t", "s")
    topic.trim({0: 2})
    seen = []
    with pytest.raises(jjq.DataLoss) as raised:
        seen.extend(iter(subscriber.pop, None))
    exec(re.search(r"store\.subscriber.*\)", str(raised.value))[0], {"store": store})
    assert sorted(each.value for each in [*seen, *iter(subscriber.pop, None)]) == numbered(2, 6)


def test_deleting_a_subscriber_releases_only_the_records_that_no_other_needs(store):
    topic = store.create_topic("t", retention_segments=1, retention_waits=True, segment_bytes=4096)
    cold.add_segments(store, topic, 3)
    store.create_subscriber("t", "retired")
    store.create_subscriber("t", "real", start={0: 10})
    maintain(store)
    assert values(topic) == numbered(0, 30)
    store.delete_subscriber("retired")
    maintain(store)
    assert values(topic) == numbered(10, 30)


def test_reset_writer_writes_a_repeated_batch_twice(store):
    topic = store.create_topic("t")
    for _ in range(2):
        topic.push_table(pa.table({"value": [b"a"]}), writer_id="w", batch_id=0)
        store.reset_writer("w")
    assert values(topic) == [b"a", b"a"]


def test_deleting_the_catalog_backup_loses_no_record_and_maintenance_replaces_it(store):
    store.create_topic("t").push(b"a")
    maintain(store)
    (store.path / "catalog.backup.db").unlink()
    assert maintain(store).backup
    assert values(store.topic("t")) == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["topics/*/0/*.arrow", "objects/*/*", "catalog.db"])
def test_restoring_one_file_from_a_backup_keeps_later_records(store, tmp_path, pattern):
    topic = store.create_topic("t")
    topic.push_table(pa.table({"value": [b"a"]}), writer_id="w", batch_id=0)
    topic.push_file(b"scan", b"b")
    backup(store, tmp_path / "copy")
    topic.push(b"c")
    store.close()
    (file,) = store.path.glob(pattern)
    file.unlink()
    assert not verify(store.path).ok
    shutil.copyfile(tmp_path / "copy" / file.relative_to(store.path), file)
    if pattern == "catalog.db":
        report = repair(store.path)
        assert report.lost == report.gone == []
    with jjq.open(store.path, maintenance=False) as restored:
        assert values(restored.topic("t")) == [b"a", b"b", b"c"]
        assert_intact(restored)


def test_intact_columns_can_be_exported_before_repair_removes_their_batch(store):
    topic = store.create_topic("t", schema=COLUMNS)
    topic.push_table(pa.table({"id": [1], "name": ["damaged"]}), writer_id="w", batch_id=0)
    topic.push({"id": 2, "name": "intact"})
    (file,) = paths(store.path, "*.arrow")
    flip(file, file.read_bytes().index(b"damaged"))
    assert topic.read(columns=["id"]).read_all()["id"].to_pylist() == [1, 2]
    store.close()
    assert [(each.start, each.end) for each in repair(store.path).lost] == [(0, 1)]


def test_emptying_the_quarantine_keeps_the_records_that_repair_recovered(store):
    for value in (b"before", b"damaged", b"after"):
        store.create_topic("t", exist_ok=True).push(value)
    roll(store, "t")
    store.close()
    (file,) = (each for each in paths(store.path, "*.arrows") if b"damaged" in each.read_bytes())
    flip(file, file.read_bytes().index(b"damaged"))
    assert repair(store.path).quarantined
    for directory in (store.path / "quarantine").iterdir():
        shutil.rmtree(directory)
    with jjq.open(store.path, maintenance=False) as repaired:
        repaired.topic("t").push(b"new")
        rows = repaired.topic("t").read(on_data_loss="skip").read_all()
        assert rows["value"].to_pylist() == [b"before", b"after", b"new"]
    assert verify(store.path).ok


def test_checkpoint_beyond_a_restored_backup_reports_the_loss_and_then_skips_no_new_record(store, tmp_path):
    store.create_topic("t").push(b"saved")
    reader = readers.stream(store)
    earlier, _ = readers.drain(reader, reader.initialOffset())
    backup(store, tmp_path / "copy")
    store.topic("t").push(b"lost")
    later, _ = readers.drain(reader, earlier)
    with jjq.open(tmp_path / "copy", maintenance=False) as restored:
        restored.topic("t").push_many([b"x", b"y"])
        with pytest.raises(jjq.DataLoss):
            readers.drain(readers.stream(restored), later)
        for checkpoint, strict in [(earlier, True), (later, False)]:
            _, batches = readers.drain(readers.stream(restored, failOnDataLoss=strict), checkpoint)
            assert [row["value"] for batch in batches for row in batch] == [b"x", b"y"]


def test_old_bucket_can_be_deleted_after_a_move(store, tmp_path):
    store.set_cold_store(tmp_path / "old")
    topic = cold.history(store)
    assert maintain(store).evicted
    store.set_cold_store(shutil.copytree(tmp_path / "old", tmp_path / "new"))
    shutil.rmtree(tmp_path / "old")
    assert values(topic) == numbered(0, 30)


@pytest.mark.slow
def test_directory_and_its_archive_can_be_deleted_after_a_migration_to_the_same_prefix(store, database, tmp_path):
    store.set_cold_store(bucket := tmp_path / "bucket")
    cold.history(store).push_file(b"scan", b"last")
    assert maintain(store).evicted
    store.close()
    migrate(store.path, database.url, data=bucket)
    shutil.rmtree(bucket / json.loads((store.path / "jjq.json.original").read_text())["cold_store"]["store_id"])
    shutil.rmtree(store.path)
    with jjq.open(database.url, maintenance=False) as shared:
        assert values(shared.topic("t")) == [*numbered(0, 30), b"last"]
        assert_intact(shared)


@pytest.mark.slow
def test_restored_dump_has_the_records_from_before_it(postgres, shared_database, database, tmp_path):
    with local_shared(shared_database, tmp_path) as shared:
        store, dump = shared.open(), f"{shared.schema}.dump"
        store.create_topic("t").push(b"sealed")
        roll(store, "t")
        maintain(store)
        store.topic("t").push(b"inline")
        postgres.tool("pg_dump", "--format", "custom", "--schema", shared.schema, "--file", dump, shared_database.url)
        store.topic("t").push(b"lost")
        store.close()
        postgres.tool("pg_restore", "--no-owner", "--dbname", database.url, dump)
        copy = replace(shared, database=database)
        assert_intact(copy.url)
        assert cli.main(["cold", "adopt", "--store", copy.url]) == 0
        restored = copy.open()
        restored.topic("t").push(b"new")
        maintain(restored)
        assert values(restored.topic("t")) == [b"sealed", b"inline", b"new"]
