"""A store frees space before it refuses a write, and keeps working on a full disk."""

import contextlib
import errno
import io
from pathlib import Path

import pytest

import jjq
from jjq.directory import layout, reserve
from jjq.engine.maintenance.run import Maintenance
from tests.support.cold import values
from tests.support.small_disks import small_disk
from tests.support.space import commit, du, noise, repetitive
from tests.support.stores import assert_intact
from tests.support.sync_rounds import store

__all__ = ["small_disk", "store"]

CHUNK = noise(1, 100_000)[0]


@pytest.fixture
def limit(store, monkeypatch):
    """A function that gives the store's records a disk with this many free bytes, of which 64 KiB are the margin."""
    root = Path(store.location)
    monkeypatch.setattr(reserve, "RECHECK_S", 0)

    def used():
        return sum(du(root / name) for name in (layout.TOPICS, layout.OBJECTS) if (root / name).exists())

    def set_free(free):
        capacity = used() + free
        monkeypatch.setattr(reserve, "measure", lambda _: reserve.Room(capacity - used(), 1 << 20))

    return set_free


WRITERS = {
    "value": lambda store: store.topic("t").push(CHUNK),
    "headers": lambda store: store.topic("t").push(CHUNK, headers={"a": b"b"}),
    "many": lambda store: store.topic("t").push_many([CHUNK[:50_000], CHUNK[50_000:]]),
    "stage": lambda store: commit(store, "t", value=[CHUNK]),
    "object": lambda store: store.topic("t").push_file(io.BytesIO(CHUNK)),
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("writer", WRITERS)
def test_a_write_is_refused_only_until_something_is_obsolete(store, limit, writer):
    topic = store.create_topic("t", partitions=2)
    other = store.create_topic("other")
    other.push(CHUNK * 2)
    limit(100_000)
    with pytest.raises(jjq.StoreError) as refused:
        WRITERS[writer](store)
    assert refused.value.details["errno"] == errno.ENOSPC
    assert values(topic) == []
    assert values(other) == [CHUNK * 2]
    store.delete_topic("other")
    WRITERS[writer](store)
    assert values(topic) != []


@pytest.mark.slow
def test_a_limited_topic_never_fills_the_disk(store, limit):
    topic = store.create_topic("t", retention_segments=3, segment_bytes=100_000)
    limit(700_000)
    for _ in range(20):
        topic.push(CHUNK)
    assert values(topic)[-3:] == [CHUNK] * 3


def test_records_that_a_consumer_awaits_are_kept(store, limit):
    topic = store.create_topic("t", retention_segments=1, segment_bytes=100_000, retention_waits=True)
    store.create_subscriber("t", "slow", start="earliest")
    for _ in range(4):
        topic.push(CHUNK)
    limit(100_000)
    with pytest.raises(jjq.StoreError):
        topic.push(CHUNK)
    assert values(topic) == [CHUNK] * 4


@pytest.mark.slow
def test_rolled_segments_are_compressed_to_make_room(store, limit):
    topic = store.create_topic("t", segment_bytes=100_000)
    limit(500_000)
    for _ in range(12):
        topic.push_many(repetitive(100))
    assert values(topic) == repetitive(100) * 12


def test_earlier_snapshots_go_even_while_another_process_maintains(store, limit):
    table = store.create_topic("table", schema={"id": int, "data": bytes}, key="id", compression=None)  # no bitmaps
    for seed in range(2):
        commit(store, "table", id=range(4096), data=noise(4096, 50, seed))
        store.maintain()
    _, newest = store.context.catalog.snapshots.list_usable(table.id)
    topic = store.create_topic("t")
    limit(100_000)
    with Maintenance(store.context):
        topic.push(CHUNK)
    assert store.context.catalog.snapshots.list_usable(table.id) == [newest]
    assert table.table(end={0: 4096})["data"].to_pylist() == noise(4096, 50, 0)


def test_maintenance_ends_the_grace_period_when_space_is_short(store, limit):
    topic = store.create_topic("t")
    topic.push(CHUNK)
    directory = topic.directory(0)
    store.delete_topic("t")
    limit(500_000)
    store.maintain()
    assert directory.exists()
    limit(200_000)
    store.maintain()
    assert not directory.exists()


def fill(path):
    with path.open("ab", buffering=0) as file, contextlib.suppress(OSError):
        while True:
            file.write(bytes(1024))


@pytest.mark.slow
def test_consumers_and_deletion_work_after_another_program_fills_the_disk(small_disk):
    with jjq.open(small_disk / "store", maintenance=False) as first:
        first.create_topic("old").push_many(noise(1000))
        first.create_topic("t").push_many(noise(100, 10))
        first.channel("t", "jobs", create=True, start="earliest").close()
    fill(small_disk / "other")
    with jjq.open(small_disk / "store", maintenance=False) as full, full.channel("t", "jobs") as channel:
        with pytest.raises(jjq.StoreError):
            full.topic("t").push(CHUNK)
        for _ in range(100):
            channel.ack_many(channel.receive(1))
        assert channel.counts().depth == 0
        fill(small_disk / "other")
        full.delete_topic("old")
        assert full.topic("t").push(CHUNK).offset == 100
        assert_intact(full)
