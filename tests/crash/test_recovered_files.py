"""What recovery keeps of an active file whose index lost its last entries, and the files that a power cut leaves."""

import os
import shutil

import pyarrow as pa
import pytest

from jjq.directory.log import linking
from jjq.format.codec import BATCH, ENTRY_SIZE, unpack_entries
from jjq.format.requests import Append
from jjq.recovery import repair
from jjq.storage.upkeep import STAGED_US
from tests.compat.earlier_release import with_earlier_format
from tests.compat.harness import V0_8
from tests.crash.checks import assert_seeks_find_every_record, open_alone
from tests.crash.mixed_writes import PRODUCER, values_of
from tests.support.stores import assert_intact, paths, roll

WRITES = range(40)


def batches(index):
    """All that the index says about each message, apart from its place in the file."""
    return [(entry[4:6], entry[8:12]) for entry in unpack_entries(index.read_bytes()) if entry.kind == BATCH]


def active_index(store):
    topic = store.topic("t")
    return topic.directory(0) / f"{store.context.catalog.partition(topic.id, 0).active}.index"


@pytest.fixture
def written(tmp_path, monkeypatch):
    """The index entries of a store that has since lost half of them in a power cut."""
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "before")
    with open_alone(tmp_path / "store") as store:
        log = store.create_topic("t")._log.appender(0)
        for write in WRITES:
            values = values_of(write)
            log.append(Append(1, [None] * len(values), values, size=100, producer=PRODUCER, sequence=write))
        index = active_index(store)
    entries = batches(index)
    os.truncate(index, 20 * ENTRY_SIZE)
    monkeypatch.setattr("jjq.directory.storage.boot_id", lambda: "after")
    return entries


def assert_recovered(store):
    topic = store.topic("t")
    assert topic.read().read_all()["value"].to_pylist() == [value for write in WRITES for value in values_of(write)]
    assert_seeks_find_every_record(topic)
    assert assert_intact(store).unknown == []


def test_each_message_keeps_its_bounds_append_time_and_sequence(written, tmp_path):
    with open_alone(tmp_path / "store") as store:
        assert_recovered(store)
        assert batches(active_index(store)) == written
        source = store.topic("t").reader.source
        assert [source.find_append(0, PRODUCER, write, 0)[0] for write in WRITES] == [base for (base, _), _ in written]


def test_interrupted_recovery_leaves_no_file_behind(written, tmp_path, monkeypatch):
    with monkeypatch.context() as patch, open_alone(tmp_path / "store") as store:
        patch.setattr(linking, "roll", lambda *_, **__: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            store.topic("t").offsets()
    assert len(paths(tmp_path / "store", "*.arrows")) == 2
    with open_alone(tmp_path / "store") as store:
        assert_recovered(store)


def test_recovery_from_an_outdated_catalog_keeps_the_later_records(written, tmp_path):
    shutil.copy(tmp_path / "store/catalog.db", tmp_path / "old.db")
    with open_alone(tmp_path / "store") as store:
        store.topic("t").push(b"later")
        data = active_index(store).with_suffix(".arrows")
    shutil.copy(tmp_path / "old.db", tmp_path / "store/catalog.db")
    with open_alone(tmp_path / "store") as store:
        store.topic("t").offsets()
    assert b"later" in data.read_bytes()


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("state", ["active", "rolled"])
def test_repair_corrects_the_times_that_an_older_recovery_indexed(written, tmp_path, monkeypatch, state):
    path = tmp_path / "store"
    with with_earlier_format(path):
        V0_8.python("-c", f"import jjq; jjq.open({str(path)!r}, maintenance=False).topic('t').offsets()")
    monkeypatch.undo()
    with open_alone(tmp_path / "store") as store:
        if state == "rolled":
            roll(store, "t")
        assert not store.verify().ok
    repair(tmp_path / "store")
    with open_alone(tmp_path / "store") as store:
        assert_recovered(store)


@pytest.mark.parametrize("content", [b"", bytes(90)], ids=["empty", "zeros"])
def test_files_whose_unsynced_contents_were_lost_expire(tmp_path, content):
    with open_alone(tmp_path) as store:
        topic = store.create_topic("t")
        with store.stage() as stage:
            stage.write(topic, pa.table({"value": [b"abandoned"]}))
            stage.write(store.create_topic("resent"), pa.table({"value": [b"resent"]}))
            staged = stage.finish()
        unused = [topic.directory(0) / ("a" * 32 + suffix) for suffix in (".arrows", ".index")]
        blank = [*paths(tmp_path, "*.json"), *unused, tmp_path / "links" / f"{'b' * 32}.json"]
        for path in blank:
            path.write_bytes(content)
        assert assert_intact(store).unknown == []
        assert store.maintain(grace_us=0).errors == []
        store.commit([file for file in staged if file.topic == "resent"])
        for path in filter(os.path.exists, [*blank, *paths(tmp_path, "*.arrow")]):
            os.utime(path, (0, path.stat().st_mtime - STAGED_US / 1e6 - 1))
        assert store.maintain(grace_us=0).errors == []
        assert [path for path in blank if path.exists()] == list(topic.directory(0).glob("*.arrow")) == []
        assert store.topic("resent").read().read_all()["value"].to_pylist() == [b"resent"]
