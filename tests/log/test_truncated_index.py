"""Readers report an index that has lost the entries of acknowledged records."""

import errno
import os

import pytest

import jjq
from jjq.directory.log.active import ActiveFile
from jjq.format.codec import ENTRY_SIZE
from jjq.recovery import repair


def write(path, **settings):
    """Pushes ten records, and returns the largest index."""
    with jjq.open(path, maintenance=False) as store:
        topic = store.create_topic("events", **settings)
        for number in range(10):
            topic.push(b"%d" % number)
        return max(topic.directory(0).glob("*.index"), key=os.path.getsize)


@pytest.mark.parametrize("settings", [{"sync": "always"}, {"sync": "none"}, {"segment_rows": 9}])
@pytest.mark.parametrize("has_read", [False, True])
def test_read_fails_until_repair_restores_all_records(tmp_path, settings, has_read):
    index = write(tmp_path, **settings)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("events")
        if has_read:
            assert topic.offsets()[0].end == 10
        os.truncate(index, 5 * ENTRY_SIZE)
        with pytest.raises(jjq.DamagedSegment):
            topic.read().read_all()
    repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        assert len(store.topic("events").read().read_all()) == 10


def values(topic):
    return topic.read().read_all()["value"].to_pylist()


@pytest.mark.parametrize(("sync", "remaining_bytes"), [("always", 0), ("interval", 0), ("none", ENTRY_SIZE // 2)])
def test_last_entry_of_a_closed_store_cannot_vanish(tmp_path, sync, remaining_bytes):
    index = write(tmp_path, sync=sync, sync_interval_ms=60_000)
    os.truncate(index, 10 * ENTRY_SIZE + remaining_bytes)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("events")
        with pytest.raises(jjq.DamagedSegment):
            values(topic)
        with pytest.raises(jjq.DamagedSegment):
            topic.push(b"next")
        assert not store.verify().ok
    repair(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store:
        topic = store.topic("events")
        assert topic.push(b"next").offset == 10
        assert values(topic)[-2:] == [b"9", b"next"]


def test_failed_push_stays_unwritten_and_is_reported(tmp_path, monkeypatch, caplog):
    def fail(*_):
        raise OSError(errno.EIO, "cannot write the index")

    index = write(tmp_path)
    with jjq.open(tmp_path, maintenance=False) as store, monkeypatch.context() as patch:
        patch.setattr(ActiveFile, "_write_entries", fail)
        with pytest.raises(jjq.StoreError) as caught:
            store.topic("events").push(b"failed")
        assert caught.value.outcome is None
    with jjq.open(tmp_path, maintenance=False) as store:
        report = store.verify()
        assert report.ok
        topic = store.topic("events")
        assert topic.push(b"next").offset == 10
        assert values(topic)[-2:] == [b"9", b"next"]
    (warning,) = caplog.messages
    (note,) = report.notes
    for text in (warning, note):
        assert index.stem in text
        assert "offset 10" in text
