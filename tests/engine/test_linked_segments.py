"""In a directory, a corrected topic shares the files of its unchanged segments with the replaced one."""

import errno
import json
import os
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.directory import sink
from tests.compat.harness import run_cli
from tests.support.cold import maintain
from tests.support.kept_segments import ROWS, add_segment, contents, day, load
from tests.support.kept_topics import keep_earlier_topics
from tests.support.stores import assert_intact, flip
from tests.support.tables import eager_snapshots, files_with, pass_history  # noqa: F401


@pytest.fixture
def store(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as opened:
        yield opened


def inodes(store):
    return [os.stat(segment.path).st_ino for segment in store.topic("t").segments() if segment.rows]


def days(store):
    return contents(store)["day"].unique().to_pylist()


def test_kept_segments_are_linked_without_being_read(store, monkeypatch):
    load(store, 12)
    before, checked, file_crc = inodes(store), [], sink.file_crc
    monkeypatch.setattr(sink, "file_crc", lambda path: checked.append(path) or file_crc(path))
    store.overwrite_topic("t", day(11, 1000), "day = 11")
    assert (inodes(store)[:11], len(checked)) == (before[:11], 1)
    assert len(store.context.catalog.driver.rows("segments_without_statistics")) == 1


def test_files_are_copied_where_they_cannot_be_linked(store, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "no hard links")

    load(store, 3)
    monkeypatch.setattr(os, "link", refuse)
    before, checksums = inodes(store), [segment.checksum for segment in store.topic("t").segments()]
    store.delete_rows("t", "day = 2")
    assert not set(before) & set(inodes(store))
    assert [segment.checksum for segment in store.topic("t").segments()] == checksums[:2]
    assert store.stats()["hidden"][0]["shared_bytes"] == 0
    assert_intact(store)


@pytest.mark.slow
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: os.truncate(path, 100)], ids=["missing", "truncated"])
def test_a_missing_or_truncated_segment_fails_the_correction(store, damage):
    topic = load(store, 12)  # enough for the catalog to have their statistics
    damage(Path(topic.segments()[1].path))
    with jjq.open(store.location, maintenance=False) as fresh, pytest.raises(jjq.DamagedSegment):
        fresh.delete_rows("t", "day = 2")
    assert (store.topic("t").id, store.stats()["hidden"]) == (topic.id, [])


def test_damage_in_a_kept_segment_is_still_detected(store):
    damaged = load(store, 3).segments()[0]
    flip(Path(damaged.path), damaged.bytes // 2)
    store.delete_rows("t", "day = 2")
    store.erase_replaced("t")
    assert [problem.topic for problem in store.verify().problems] == ["t"]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["delete", "redact", "trim"])
def test_an_erased_value_survives_through_no_link(store, how):
    topic = store.create_topic("t", schema={"day": int, "name": str}, compression=None)
    for number, name in enumerate(["secret", "b", "c", "d"]):
        add_segment(store, pa.table({"day": [number] * 2, "name": [name, "other"]}))
    if how == "trim":
        topic.trim({0: 1})
    for number in 2, 3:
        store.delete_rows("t", f"day = {number}")
    assert len(files_with(Path(store.location), b"secret")) == (1 if how == "trim" else 3)
    if how == "delete":
        store.delete_rows("t", "name = 'secret'")
    elif how == "redact":
        store.redact("t", "name = 'secret'", columns=["name"])
    if how != "redact":
        store.erase_replaced("t")
    maintain(store)
    assert files_with(Path(store.location), b"secret") == []
    assert contents(store)["name"].drop_null().to_pylist() == ["other", "b", "other"]


@pytest.mark.slow
def test_compaction_of_the_corrected_topic_leaves_the_replaced_one_intact(store):
    store.create_topic("t", schema=day(0).schema)
    for number in range(12):
        add_segment(store, day(number))
    store.delete_rows("t", "day = 5")
    maintain(store)
    assert len(inodes(store)) == 1
    store.revert_topic("t")
    assert days(store) == list(range(12))
    assert_intact(store)


@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
def test_a_base_is_rewritten_and_later_segments_are_kept(store):
    store.create_topic("t", schema=day(0).schema, cleanup_policy="compact", history="1 hour")
    add_segment(store, day(0), key="n")
    add_segment(store, day(1), key="n")
    pass_history(store)
    add_segment(store, day(2, ROWS), key="n")
    add_segment(store, day(3, 2 * ROWS), key="n")
    kept = inodes(store)[0]
    assert store.delete_rows("t", "day = 3") == ROWS
    assert (days(store), inodes(store)[1:]) == ([1, 2], [kept])


@pytest.mark.slow
def test_a_backup_and_a_rebuilt_catalog_have_both_topics(store, tmp_path):
    load(store, 3)
    recovery.backup(store, tmp_path / "backup")
    store.delete_rows("t", "day = 1")
    recovery.backup(store, tmp_path / "backup")
    store.close()
    recovery.restore_backup(tmp_path / "backup", tmp_path / "restored")
    for file in (tmp_path / "store").glob("catalog*.db*"):
        file.unlink()
    assert recovery.repair(tmp_path / "store").lost == []
    for name in "store", "restored":
        with jjq.open(tmp_path / name, maintenance=False) as opened:
            assert days(opened) == [0, 2]
            opened.revert_topic("t")
            assert days(opened) == [0, 1, 2]
            assert_intact(opened)


@pytest.mark.slow
def test_statistics_add_up_to_the_space_on_disk(store, monkeypatch):
    keep_earlier_topics(monkeypatch)
    load(store, 4)
    for number in range(6):
        store.overwrite_topic("t", day(3, number), "day = 3")
    stats, sealed = store.stats(), Path(store.location).glob("topics/*/*/*.arrow")
    own = [row["bytes"] - row.get("shared_bytes", 0) for row in (*stats["topics"], *stats["hidden"], *stats["retired"])]
    assert sum(own) == sum({path.stat().st_ino: path.stat().st_size for path in sealed}.values())
    kept = sum(segment.bytes for segment in store.topic("t").segments()[:3])
    assert [row["shared_bytes"] for row in stats["hidden"]] == [kept] * 3
    assert [(row["topic"], row["count"], row["shared_bytes"]) for row in stats["retired"]] == [("t", 3, 3 * kept)]
    assert json.loads(run_cli(["stats", "--json", "--store", store.location]).stdout)["retired"] == stats["retired"]
    assert "3 retired" in run_cli(["stats", "--store", store.location]).stdout
