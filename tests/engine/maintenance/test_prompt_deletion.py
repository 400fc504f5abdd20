"""Rewritten files are deleted within a minute, and nothing that still needs their records notices."""

from pathlib import Path

import pytest

import jjq
from jjq import recovery
from jjq.engine.maintenance import garbage, run
from tests.crash.powercut import Chance, Recorder, after_power_cut, make
from tests.support.cold import values
from tests.support.redaction import short_recheck
from tests.support.space import commit, maintain_after, push_and_roll, repetitive
from tests.support.stores import assert_intact
from tests.support.sync_rounds import store

__all__ = ["short_recheck", "store"]

RECORDS = repetitive(20)


def closed_files(topic):
    return [Path(segment.path) for segment in topic.segments() if segment.state != "active"]


def test_expired_files_outlast_rewritten_ones(store):
    topic = store.create_topic("t", retention_segments=1)
    for _ in range(2):
        push_and_roll(store, "t", RECORDS)
    expired, rewritten = closed_files(topic)
    planned = topic.read()
    maintain_after(store, 60)
    assert expired.exists()
    assert not rewritten.exists()
    assert planned.read_all()["value"].to_pylist() == RECORDS * 2
    maintain_after(store, 660)
    assert not expired.exists()


def test_a_replaced_base_stays_as_long_as_the_records_below_the_new_one(store):
    topic = store.create_topic("t", schema={"id": int}, key="id", history="1s")
    push_and_roll(store, "t", [{"id": 1}])
    maintain_after(store, 60)
    (base,) = topic.directory(0).glob("*.arrow")
    push_and_roll(store, "t", [{"id": 2}])
    (dropped,) = closed_files(topic)
    maintain_after(store, 60)
    assert (base.exists(), dropped.exists()) == (True, True)
    maintain_after(store, 660)
    assert (base.exists(), dropped.exists()) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize("trims", [[5], [5, 70], [160]], ids=str)
def test_a_read_outlasts_a_merge_and_a_trim_for_the_grace_period(store, trims):
    topic = store.create_topic("t")
    records = repetitive(160)
    for start in range(0, 160, 20):
        commit(store, "t", value=records[start : start + 20])
    merged = closed_files(topic)
    slow_read = topic.read()
    late_read = topic.read()
    maintain_after(store, 60)
    assert not any(path.exists() for path in merged)
    for offset in trims:
        topic.trim({0: offset})
    assert slow_read.read_all()["value"].to_pylist() == records
    with pytest.raises(jjq.DataLoss):
        topic.read(0).read_all()
    maintain_after(store, 660)
    with pytest.raises(jjq.DataLoss):
        late_read.read_all()


@pytest.mark.slow
def test_a_read_after_a_redaction_and_a_trim_gets_no_redacted_value(store, short_recheck):
    topic = store.create_topic("t", schema={"id": int, "email": str})
    for number in range(8):
        commit(store, "t", id=[number], email=["secret"])
    slow_read = topic.read()
    maintain_after(store, 60)
    store.redact("t", "id = 0", columns=["email"])
    topic.trim({0: 5})
    assert slow_read.read_all()["email"].to_pylist() == [None] + ["secret"] * 7


def test_a_long_run_deletes_files_as_it_goes(store, monkeypatch):
    monkeypatch.setattr(garbage, "REWRITTEN_GRACE_US", 0)
    monkeypatch.setattr(run, "_COLLECT_S", 0)
    topic = store.create_topic("t")
    push_and_roll(store, "t", RECORDS)
    (rolled,) = closed_files(topic)
    with run.Maintenance(store.context) as work:
        work.compact(topic.row, 0)
    assert not rolled.exists()


@pytest.mark.slow
def test_a_repeated_commit_of_a_deleted_file_is_not_told_to_write_again(store):
    topic = store.create_topic("t")
    commits = [commit(store, "t", value=RECORDS) for _ in range(8)]
    merged = closed_files(topic)
    maintain_after(store, 60)
    maintain_after(store, 300)
    assert not any(path.exists() for path in merged)
    with pytest.raises(jjq.InvalidArgument):
        store.commit(commits[0])
    maintain_after(store, 700)
    assert store.context.catalog.garbage() == []


@pytest.mark.slow
def test_a_backup_continues_when_its_files_are_deleted(store, tmp_path):
    topic = store.create_topic("t")
    for _ in range(3):
        push_and_roll(store, "t", RECORDS)
    last = closed_files(topic)[-1]

    def maintain_once(*_):
        if last.exists():
            maintain_after(store, 60)

    recovery.backup(store, tmp_path / "backup", maintain_once)
    assert not last.exists()
    with jjq.open(tmp_path / "backup", maintenance=False) as copy:
        assert values(copy.topic("t")) == RECORDS * 3
        assert_intact(copy)


class KeepsOnlyNames(Chance):
    """The worst case for a deletion: it reaches the disk, and no unsynced data or transaction does."""

    def keeps(self):
        return True


@pytest.mark.slow
@pytest.mark.crash
def test_a_power_cut_after_any_deletion_loses_nothing(tmp_path):
    path = tmp_path / "recorded" / "store"
    rows = [{"id": number, "data": data} for number, data in enumerate(RECORDS)]
    with jjq.open(path, maintenance=False) as before:
        before.create_topic("table", schema={"id": int, "data": bytes}, key="id", history="1s")
        push_and_roll(before, "table", rows[:10])
        maintain_after(before, 60)
        push_and_roll(before, "table", rows[10:])
        before.create_topic("t")
        push_and_roll(before, "t", RECORDS)
    with Recorder(path.parent) as disk, jjq.open(path, maintenance=False) as running:
        maintain_after(running, 60)
        maintain_after(running, 660)
        events = list(disk.events)
        disk.on = False
    cuts = [at + 1 for at, event in enumerate(events) if event.kind == "unlink" and ".arrow" in event.name]
    assert len(cuts) >= 2
    for cut in cuts:
        make(after_power_cut(events[:cut], KeepsOnlyNames()), tmp_path / str(cut))
        with jjq.open(tmp_path / str(cut) / "store", maintenance=False) as after:
            assert values(after.topic("t")) == RECORDS
            assert after.topic("table").table().to_pylist() == rows
            assert_intact(after)
