"""`Topic.trim`."""

import threading
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.engine.write import trimming
from tests.support.stores import assert_intact

START_US = 1_700_000_000_000_000


def values(topic, **options):
    return [int(each) for each in topic.read(**options).read_all()["value"].to_pylist()]


def push(topic, numbers, partition=0):
    times = [START_US + n for n in numbers]
    topic.push_many([b"%d" % n for n in numbers], timestamps=times, partition=partition)


@pytest.fixture
def numbers(store):
    """Offsets 0 to 29 in closed segments, and 30 to 34 in the active one. Partition 1 has three records."""
    topic = store.create_topic("numbers", partitions=2, timestamps="producer", segment_rows=10, sync="none")
    for start in range(0, 35, 5):
        push(topic, range(start, start + 5))
    push(topic, range(100, 103), 1)
    return topic


@pytest.mark.parametrize("sealed", [False, True])
@pytest.mark.slow
def test_partition_starts_at_the_exact_offset(store, numbers, location, sealed):
    if sealed:
        store.maintain()
    for offset in (3, 10, 17, 18, 32, 35):
        assert numbers.trim({0: offset}) == {0: offset, 1: 0}
        assert values(numbers) == [*range(offset, 35), 100, 101, 102]
        assert numbers.describe()["records"] == 38 - offset
        assert numbers.offset_for_timestamp(START_US)[0] == (offset if offset < 35 else None)
    push(numbers, [35])
    assert store.maintain().errors == []
    assert values(numbers, partitions=[0]) == [35]
    assert_intact(location)


def test_positions(numbers):
    assert numbers.trim(datetime.fromtimestamp(START_US // 10**6, UTC).replace(microsecond=7)) == {0: 7, 1: 0}
    assert numbers.trim(2) == {0: 7, 1: 2}
    assert numbers.trim("earliest") == numbers.trim({}) == {0: 7, 1: 2}
    with pytest.raises(jjq.OffsetOutOfRange):
        numbers.trim(20)
    assert numbers.trim(-4) == {0: 31, 1: 2}
    assert numbers.trim("latest") == {0: 35, 1: 3}


def test_kept_records_are_unchanged(store):
    topic = store.create_topic("rows", schema={"n": int})
    for n in range(4):
        topic.push({"n": n}, key=b"k%d" % n, headers={"h": b"%d" % n})
    topic = store.alter_topic("rows", add_columns={"s": str})
    topic.push({"n": 4, "s": "x"})
    metadata = ["_offset", "_timestamp", "_key", "_headers"]
    before = topic.read(metadata=metadata).read_all()
    topic.trim(2)
    assert topic.read(metadata=metadata).read_all().to_pylist() == before.slice(2).to_pylist()


def test_consumers_report_only_what_they_had_not_read(store, numbers):
    behind = store.create_subscriber("numbers", "behind", start="earliest")
    ahead = store.create_subscriber("numbers", "ahead", start={0: 20, 1: "latest"})
    numbers.trim({0: 17, 1: 0})
    assert ahead.pop().value == b"20"
    with pytest.raises(jjq.DataLoss) as raised:
        [behind.pop() for _ in range(4)]
    assert (raised.value.earliest, raised.value.lost) == (17, 17)


@pytest.mark.parametrize("settings", [{"key": "n"}, {"cleanup_policy": "compact"}])
def test_topic_that_keeps_every_key_is_refused(store, settings):
    topic = store.create_topic("table", schema={"n": int}, **settings)
    topic.push({"n": 1})
    with pytest.raises(jjq.InvalidArgument):
        topic.trim("latest")
    assert topic.offsets()[0].start == 0


def test_topic_that_had_a_history_is_refused(store):
    store.create_topic("t", cleanup_policy="compact", history="1 day").push(b"a", key=b"k")
    with pytest.raises(jjq.InvalidArgument):
        store.alter_topic("t", cleanup_policy="delete", history=None).trim("latest")


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize("grace_us", [None, 0])
def test_trim_survives_the_loss_of_the_catalog(store, numbers, directory, grace_us):
    store.maintain()
    numbers.trim({0: 13})
    numbers.trim({0: 17, 1: 1})
    if grace_us is not None:
        store.maintain(grace_us=grace_us)
    store.close()
    (directory / "catalog.db").unlink()
    report = recovery.repair(directory)
    assert (report.rebuilt is not None, report.lost) == (True, [])
    with jjq.open(directory) as repaired:
        assert values(repaired.topic("numbers")) == [*range(17, 35), 101, 102]
    assert_intact(directory)


@pytest.mark.embedded
def test_trimmed_bytes_leave_the_disk(store, directory):
    topic = store.create_topic("t")
    topic.push_many([b"confidential", b"public"])
    topic.trim(1)
    store.maintain(grace_us=0)
    data = b"".join(path.read_bytes() for path in directory.rglob("*") if path.is_file())
    assert (b"confidential" in data, b"public" in data) == (False, True)


@pytest.mark.embedded
def test_trim_gives_up_on_long_maintenance(store, numbers, monkeypatch):
    monkeypatch.setattr(trimming, "WAIT_S", 0)
    with store.backend.context.coordinator.maintenance_lock(), pytest.raises(jjq.StoreError) as raised:
        numbers.trim({0: 3})
    assert raised.value.retryable
    assert numbers.offsets()[0].start == 0


def test_trim_starts_again_if_the_topic_is_emptied_meanwhile(store, numbers, location, monkeypatch):
    persist = trimming.SegmentWriter.persist

    def empty_first(copies):
        monkeypatch.undo()
        with jjq.open(location, maintenance=False) as other:
            other.topic("numbers").empty()
        persist(copies)

    monkeypatch.setattr(trimming.SegmentWriter, "persist", empty_first)
    assert numbers.trim({0: 13}) == {0: 35, 1: 3}
    assert_intact(location)


@pytest.mark.slow
def test_trim_runs_beside_pushes_and_maintenance(store, location):
    topic = store.create_topic("busy", timestamps="producer", segment_rows=7, sync="none")

    def write():
        for n in range(100):
            push(topic, [n])
            if n % 25 == 0:
                store.maintain()

    writer = threading.Thread(target=write)
    writer.start()
    while writer.is_alive():
        topic.trim(-5)
    assert topic.trim(-5) == {0: 95}
    assert values(topic) == list(range(95, 100))
    assert_intact(location)


@pytest.mark.slow
def test_files_of_one_commit_are_trimmed_separately(store, location):
    topic = store.create_topic("wide", partitions=3, schema={"n": int, "text": str})
    table = pa.table({"n": range(6000), "text": [f"{n:0>400}" for n in range(6000)]})
    topic.push_table(table, key="n", writer_id="loader", batch_id=1)
    before = [topic.read(partitions=[each]).read_all()["n"].to_pylist() for each in range(3)]
    topic.trim({0: "latest", 1: 5})
    assert store.maintain(grace_us=0).errors == []
    after = [topic.read(partitions=[each]).read_all()["n"].to_pylist() for each in range(3)]
    assert after == [[], before[1][5:], before[2]]
    assert_intact(location)
