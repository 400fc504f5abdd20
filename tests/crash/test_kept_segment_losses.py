"""The archived and backed-up copies of a segment still protect it after a correction, and are not made again."""

import errno
from pathlib import Path

import pytest

import jjq
from jjq import recovery
from jjq.config import DAY_US
from jjq.storage.bucket.object_store import ObjectStore
from jjq.system import files
from tests.support.cold import maintain_at
from tests.support.kept_segments import ROWS, add_segment, contents, day, load
from tests.support.stores import assert_intact


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def damage(path):
    with Path(path).open("r+b") as file:
        file.seek(file.read().index((200).to_bytes(8, "little") + (201).to_bytes(8, "little")))
        file.write(b"X")


def rows_in(path):
    with jjq.open(path, maintenance=False) as opened:
        assert_intact(opened)
        return contents(opened)


def reload(store, *numbers):
    for number in numbers:
        store.overwrite_topic("t", day(number), f"day = {number}")


def distinct_files(root):
    return len({path.stat().st_ino for path in root.glob("topics/*/*/*.arrow")})


def refuse(*_):
    raise OSError(errno.EPERM, "refused")


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("is_maintained", [False, True])
def test_repair_uses_the_object_from_before_a_correction(store, tmp_path, is_erased, is_maintained):
    store.set_cold_store(tmp_path / "bucket")
    damage(load(store, 2).segments()[0].path)
    reload(store, 1, 1)
    if is_erased:
        store.erase_replaced("t")
    if is_maintained:
        assert store.maintain(grace_us=0).errors == []
    store.close()
    assert recovery.repair(store.path).lost == []
    assert rows_in(store.path)["n"].to_pylist() == [*range(ROWS)] * 2


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("state", ["sealed", "active", "corrected again", "rebuilt"])
def test_a_backup_keeps_rows_that_a_corrected_topic_lost(store, tmp_path, state):
    topic = load(store, 1)
    topic.push_table(day(1)) if state == "active" else add_segment(store, day(1))
    recovery.backup(store, tmp_path / "backup")
    add_segment(store, day(2))
    reload(store, 0)
    first = Path(store.topic("t").segments()[0].path)
    first.unlink() if state == "rebuilt" else damage(first)
    store.erase_replaced("t")
    store.close()
    for file in store.path.glob("catalog*.db*") if state == "rebuilt" else ():
        file.unlink()
    recovery.repair(store.path)
    if state == "corrected again":
        with jjq.open(store.path, maintenance=False) as repaired:
            reload(repaired, 2)
            repaired.erase_replaced("t")
    with pytest.raises(jjq.DataLoss):
        recovery.backup(store.path, tmp_path / "backup")
    assert rows_in(tmp_path / "backup")["day"].unique().to_pylist() == [0, 1]
    recovery.backup(store.path, tmp_path / "backup", accept_loss=True)
    recovery.backup(store.path, tmp_path / "backup")


@pytest.mark.slow
def test_a_loss_of_rows_that_the_backup_never_had_does_not_block_it(store, tmp_path):
    load(store, 2)
    recovery.backup(store, tmp_path / "backup")
    reload(store, 1)
    damage(store.topic("t").segments()[-1].path)
    store.close()
    assert recovery.repair(store.path).lost
    recovery.repair(store.path)
    assert recovery.backup(store.path, tmp_path / "backup").topics == 2


@pytest.mark.slow
def test_a_backfill_uploads_and_backs_up_each_new_file_once(store, tmp_path, monkeypatch):
    store.set_cold_store(tmp_path / "bucket")
    load(store, 7)
    recovery.backup(store, tmp_path / "backup")
    reload(store, *range(6))
    uploaded, put = [], ObjectStore._put_file
    monkeypatch.setattr(ObjectStore, "_put_file", lambda *arguments: uploaded.append(put(*arguments)))
    assert store.maintain().archived <= 4 * 7
    report = recovery.backup(store, tmp_path / "backup")
    assert (len(uploaded), report.copied, report.topics) == (6, 6, 7)
    recovery.restore(str(tmp_path / "bucket"), tmp_path / "from bucket")
    recovery.backup(tmp_path / "backup", tmp_path / "from backup")
    for source in "backup", "bucket":
        assert rows_in(tmp_path / f"from {source}") == contents(store)
    assert distinct_files(tmp_path / "from backup") == distinct_files(tmp_path / "backup") <= 7 + 6


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["no links", "damaged"])
def test_a_backup_copies_a_file_that_it_cannot_share(store, tmp_path, monkeypatch, fault):
    first = Path(load(store, 2).segments()[0].path).relative_to(store.path)
    recovery.backup(store, tmp_path / "backup")
    reload(store, 1)
    store.erase_replaced("t")
    damage(tmp_path / "backup" / first) if fault == "damaged" else monkeypatch.setattr(files, "link", refuse)
    assert recovery.backup(store, tmp_path / "backup", check=True).copied == 2
    assert rows_in(tmp_path / "backup") == contents(store)


def test_kept_segments_are_evicted_by_their_original_age(store, tmp_path):
    store.set_cold_store(tmp_path / "bucket")
    appended_at = load(store, 2, local_retention="1 day").segments()[1].appended_at
    reload(store, 1)
    maintain_at(store.path, appended_at + DAY_US)
    assert [segment.local for segment in store.topic("t").segments()] == [False, True]
