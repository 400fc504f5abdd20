"""Each remedy for a full disk works on one."""

import contextlib
import errno
import itertools
import time
from datetime import UTC, datetime

import pytest

import jjq
from jjq.directory import layout
from jjq.engine.maintenance.run import Maintenance
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.support.cold import values
from tests.support.small_disks import memory_disk
from tests.support.space import commit, noise, repetitive
from tests.support.stores import assert_intact

__all__ = ["memory_disk"]

SEGMENT_BYTES = 600_000  # relates to this disk's margin as the default does to a large disk's
CHUNK = noise(1, 100_000)[0]


@pytest.fixture
def store(memory_disk):
    with jjq.open(memory_disk / "store", maintenance=False) as opened:
        yield opened
        assert_intact(opened)


def fill(push):
    """Call `push` with 0, 1 and so on until the disk is full, and return the number of accepted calls."""
    for number in itertools.count():
        try:
            push(number)
        except jjq.StoreError as error:
            refusal = error
            break
    assert refusal.details["errno"] == errno.ENOSPC
    return number


def fill_topic(store, name="t", **settings):
    topic = store.create_topic(name, **{"segment_bytes": SEGMENT_BYTES, "compression": None} | settings)
    fill(lambda number: topic.push(CHUNK, partition=number % topic.partitions))
    return topic


def assert_has_room(store):
    topic = store.create_topic("new")
    topic.push(CHUNK * 10)
    assert values(topic) == [CHUNK * 10]


REMEDIES = {
    "retention": lambda store: store.alter_topic("t", retention="1 ms"),
    "retention_bytes": lambda store: store.alter_topic("t", retention_bytes=SEGMENT_BYTES),
    "empty": lambda store: store.empty_topic("t"),
    "delete": lambda store: store.delete_topic("t"),
}


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("remedy", REMEDIES)
def test_removing_records_makes_room(store, remedy):
    fill_topic(store, partitions=2)
    REMEDIES[remedy](store)
    assert_has_room(store)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("remedy", REMEDIES)
def test_remedy_works_at_once_after_a_slow_attempt_to_reclaim(store, remedy, monkeypatch):
    topic = fill_topic(store, partitions=2)
    store.create_topic("other")
    durations = []
    monotonic = time.monotonic
    monkeypatch.setattr(time, "monotonic", lambda: monotonic() + sum(durations))
    with monkeypatch.context() as patch:
        patch.setattr(Maintenance, "make_room", lambda *_: durations.append(60))
        for _ in range(2):
            with pytest.raises(jjq.StoreError):
                topic.push(CHUNK * 10)
    assert durations == [60]
    REMEDIES[remedy](store)
    store.topic("other").push(CHUNK * 10)
    assert values(store.topic("other")) == [CHUNK * 10]


def test_writer_reclaims_again_if_another_takes_the_freed_space(store, memory_disk, monkeypatch):
    other_file = memory_disk / "other"
    other_file.write_bytes(CHUNK * 20)
    fill_topic(store)
    store.alter_topic("t", retention="1 ms")

    def free_space_briefly(has_room, _):
        monkeypatch.undo()
        other_file.unlink()
        assert has_room()
        other_file.write_bytes(CHUNK * 20)

    monkeypatch.setattr(store.context.storage.space, "reclaim", free_space_briefly)
    assert_has_room(store)


@pytest.mark.slow
def test_compressing_a_topic_makes_room(store):
    topic = store.create_topic("t", segment_bytes=SEGMENT_BYTES, compression=None)
    count = fill(lambda _: topic.push_many(repetitive(100)))
    store.alter_topic("t", compression="zstd")
    assert store.maintain().errors == []
    assert_has_room(store)
    assert values(topic) == repetitive(100) * count


@pytest.mark.slow
@pytest.mark.parametrize("offset", [2, 8], ids=["first segment", "later segment"])
def test_trim_makes_room_although_its_copies_exceed_the_margin(store, offset):
    topic = fill_topic(store, partitions=8)
    count = len(values(topic))
    assert topic.trim(offset) == dict.fromkeys(range(8), offset)
    assert_has_room(store)
    assert values(topic) == [CHUNK] * (count - 8 * offset)


def test_trim_without_room_for_one_copy_names_an_offset_that_works(store):
    topic = fill_topic(store, segment_bytes=4 << 20)
    with pytest.raises(jjq.StoreError) as refused:
        topic.trim(1)
    assert topic.offsets()[0].start == 0
    segment_end = refused.value.details["segment_end"]
    assert topic.trim(segment_end) == {0: segment_end}
    assert_has_room(store)


@pytest.mark.slow
@pytest.mark.parametrize("is_remote", [False, True])
def test_trim_to_a_time_makes_room_before_it_deletes_backdated_rows(store, is_remote):
    topic = store.create_topic("t", schema={"n": int, "data": bytes}, segment_bytes=SEGMENT_BYTES, compression=None)
    topic.push_many([{"n": number, "data": CHUNK} for number in range(-50, 0)])
    cutoff = datetime.now(UTC)
    topic.push({"n": 0, "data": CHUNK})
    old_row = topic.read(where="n = -1", metadata=["_timestamp"]).read_all()
    topic = store.overwrite_topic("t", old_row, "n = -1")
    store.erase_replaced("t")
    count = fill(lambda number: topic.push({"n": number + 1, "data": CHUNK}))

    with contextlib.ExitStack() as stack:
        if is_remote:
            broker = Broker(ServerSettings(store=store.location, flight_port=0, http=False))
            stack.callback(broker.stop)
            topic = stack.enter_context(jjq.connect(broker.start().flight)).topic("t")
        topic.trim(cutoff)

    assert store.topic("t").read(columns=["n"]).read_all()["n"].to_pylist() == list(range(count + 1))
    assert_has_room(store)


def create_table(store, **settings):
    return store.create_topic(
        "table", schema={"id": int, "data": bytes}, key="id", segment_bytes=SEGMENT_BYTES, **settings
    )


def read_rows(table):
    return {row["id"]: row["data"] for row in table.table().to_pylist()}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("partitions", "key_of"),
    [(8, lambda number: number % 24), (1, lambda number: number // 5)],
    ids=["all bases exceed the margin", "one base exceeds the margin"],
)
def test_history_makes_room(store, partitions, key_of):
    table = create_table(store, partitions=partitions)
    expected = {}

    def push(number):
        (data,) = noise(1, 100_000, number)
        table.push({"id": key_of(number), "data": data})
        expected[key_of(number)] = data

    fill(push)
    store.alter_topic("table", history="1 ms")
    assert_has_room(store)
    assert read_rows(table) == expected


@pytest.mark.slow
def test_history_gives_the_space_of_a_cache_to_the_base(store):
    table = create_table(store, compression=None)  # so that the cache is a full snapshot
    for seed in range(3):
        commit(store, "table", id=range(4096), data=noise(4096, 400, seed))
    store.maintain()
    fill_topic(store)
    store.alter_topic("table", history="1 ms")
    assert_has_room(store)
    assert table.offsets()[0].start == 3 * 4096
    assert read_rows(table) == dict(enumerate(noise(4096, 400, 2)))


def test_cache_does_not_take_the_margin(store, memory_disk):
    table = create_table(store, compression=None)  # a bitmap would fit
    store.maintain()  # writes the catalog's backup
    commit(store, "table", id=range(4096), data=noise(4096, 150))
    (memory_disk / "other").write_bytes(CHUNK * 2)
    fill_topic(store)
    (memory_disk / "other").unlink()
    store.maintain()
    assert table.table_snapshots() == []


@pytest.mark.slow
def test_rejected_job_does_not_keep_the_disk_full(store):
    topic = store.create_topic(
        "jobs", segment_bytes=SEGMENT_BYTES, compression=None, retention_segments=1, retention_waits=True
    )
    with store.channel("jobs", "work", create=True) as channel:
        fill(lambda _: topic.push(CHUNK))
        channel.receive(1)[0].reject("malformed")
        while jobs := channel.receive(100, 0):
            channel.ack_many(jobs)
    assert values(store.topic("jobs.work.dead")) == [CHUNK]
    assert_has_room(store)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [{"retention_bytes": 3 << 20}, {"retention_segments": 1}], ids=["bytes", "segments"])
def test_active_segments_are_sealed_without_losing_records(store, limit):
    topic = store.create_topic("t", partitions=4, **limit)
    records = repetitive(500)
    for number in range(40):
        topic.push_many(records, partition=number % 4)
    store.maintain()
    assert values(topic) == records * 40


def test_store_gets_a_reserve_only_once_it_is_larger_than_that(memory_disk):
    has_reserve = []
    for value in (b"small", CHUNK * 12, CHUNK * 12):
        with jjq.open(memory_disk / "store", maintenance=False) as opened:
            opened.create_topic("t", exist_ok=True).push(value)
        has_reserve.append((memory_disk / "store" / layout.RESERVE).exists())
    assert has_reserve == [False, False, True]
