"""To a Kafka consumer, a topic's base is the compacted beginning of its log."""

import threading
from datetime import UTC, datetime

import pytest
from confluent_kafka import OFFSET_BEGINNING, TopicPartition

from jjq.catalog import snapshot_rows
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.read import PartitionRequest, read
from jjq.server.kafka.codes import Code
from jjq.server.kafka.configs import SET
from tests.support.costs import counting
from tests.support.kafka import batch, consume, records_in, until
from tests.support.kafka_admin import Admin
from tests.support.tables import files_with, pass_history, small_snapshots, snapshot_paths

START_MS = 1_700_000_000_000


@pytest.fixture(autouse=True)
def no_background_maintenance(monkeypatch):
    monkeypatch.setattr("jjq.engine.maintenance.scheduler.INTERVAL_S", 3600)


def compacted(store, **settings):
    return store.create_topic("t", cleanup_policy="compact", history="1 day", **settings)


def seek(wire, timestamp, partition=0):
    asked = [{"name": "t", "partitions": [{"partition_index": partition, "timestamp": timestamp}]}]
    found = wire.call("ListOffsets", topics=asked).topics[0].partitions[0]
    assert found.error_code == Code.NONE
    return found.offset, found.timestamp


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_seeks_and_lag_agree_with_the_records_that_a_consumer_gets(each_broker):
    store, wire = each_broker.store, each_broker.wire()
    compacted(store, timestamps="producer")
    written = [(b"%d" % (n if n % 3 else 0), START_MS + 1000 * (n * 7 % 20)) for n in range(20)]
    for offset, (key, timestamp) in enumerate(written):
        wire.produce("t", batch([b"v"], keys=[key], timestamp=timestamp))
        if offset == 17:
            with small_snapshots():
                pass_history(store)
    kept = [(n, ts) for n, (_, ts) in enumerate(written) if n % 3 or n >= 15]
    assert [(each.offset, each.timestamp) for at in (0, 18) for each in records_in(wire.fetch("t", at).records)] == kept
    assert seek(wire, -3) == (17, START_MS + 19_000)
    for timestamp in range(START_MS, START_MS + 21_000, 2000):
        expected = next((each for each in kept if each[1] >= timestamp), (-1, -1))
        assert seek(wire, timestamp) == expected
        group = store.reset_group("g", datetime.fromtimestamp(timestamp / 1000, UTC), topic="t", create=True)
        assert group.partitions[0].position == (20 if expected[0] < 0 else expected[0])
    for offset in range(21):
        group = store.reset_group("g", offset)
        assert (group.records, group.lost) == (sum(at >= offset for at, _ in kept), 0)
    assert [store.reset_group("g", each).partitions[0].position for each in (-5, "earliest")] == [15, 0]
    assert [(each.records, each.lost) for each in store.groups()] == [(len(kept), 0)]


def test_seek_in_one_partition_reads_no_other_base(each_broker, monkeypatch):
    topic = compacted(each_broker.store, partitions=3, timestamps="producer")
    for partition in range(3):
        topic.push(b"v", key="k", partition=partition, timestamp=(START_MS + partition) * 1000)
    pass_history(each_broker.store)
    wire = each_broker.wire()
    read_partitions = set()
    from_row = snapshot_rows._snapshot_from_row

    def record_partition(*arguments):
        snapshot = from_row(*arguments)
        if threading.current_thread().name.startswith("jjq-kafka"):
            read_partitions.add(snapshot.partition)
        return snapshot

    monkeypatch.setattr(snapshot_rows, "_snapshot_from_row", record_partition)
    answers = [seek(wire, timestamp, partition=1) for timestamp in (-2, -3, START_MS)]
    assert answers == [(0, -1), (0, START_MS + 1), (0, START_MS + 1)]
    assert read_partitions == {1}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"sequence_by": "n"}])
def test_position_reaches_the_high_watermark_after_an_erased_delete(broker, settings):
    topic = broker.store.create_topic("t", schema={"id": int, "n": int}, key="id", history="1 day", **settings)
    topic.push_many([{"id": 1, "n": 1}, {"id": 2, "n": 1}, {"id": 2, "n": 2, "_deleted": True}])
    pass_history(broker.store)
    consumer, partition = broker.consumer("g"), TopicPartition("t", 0, OFFSET_BEGINNING)
    consumer.assign([partition])
    found = consume(consumer, 1)
    until(lambda: found.extend(consumer.consume(1, 0.05)) or consumer.position([partition])[0].offset == 3)
    assert [each.key() for each in found] == [b"1"]
    assert seek(broker.wire(), 0)[0] == 0


def test_a_read_continues_in_the_base_that_replaces_its_own(broker):
    topic = compacted(broker.store)
    topic.push_many([b"1", b"2"], keys=["a", "b"])
    pass_history(broker.store)
    (part,) = read([PartitionRequest(topic, 0, 0, with_base=True)])
    assert part.base_snapshot.end == 2
    topic.push_many([b"3", None], keys=["c", "a"])
    pass_history(broker.store)
    broker.store.context.hot.release_files(part.base_snapshot.uuid)  # an open file outlives its removal
    assert ([each["_offset"].to_pylist() for each in part.batches()], part.next_offset) == ([[1, 2]], 4)


def test_a_missing_base_is_an_error_for_a_fetch_but_not_for_lag(broker, tmp_path):
    compacted(broker.store).push_many([b"1", b"2"], keys=["a", "b"])
    pass_history(broker.store)
    (path,) = snapshot_paths(broker.store)
    moved = path.rename(tmp_path / "base")
    assert broker.wire().fetch("t", 0).error_code == Code.CORRUPT_MESSAGE
    assert broker.store.reset_group("g", 1, topic="t", create=True).records == 1
    moved.rename(path)


@pytest.mark.slow
def test_the_parts_of_a_read_share_one_query_for_their_bases(shared):
    store = shared.open()
    topic = compacted(store, partitions=8)
    topic.push_many([b"v"] * 80, keys=[str(each) for each in range(80)])
    pass_history(store)
    for _ in range(2):  # the first opens the files
        with counting() as costs:
            parts = read([PartitionRequest(topic, each, 0, with_base=True) for each in range(8)])
            assert sum(len(rows) for each in parts for rows in each.batches()) == 80
    assert costs.round_trips == 2


def maintain_after(store, hours, **options):
    with Maintenance(store.context, grace_us=0, now=store.context.now_us() + hours * 3_600_000_000, **options) as work:
        work.run()
    assert (work.report.busy, work.report.errors) == (False, [])
    return work.report


def tombstones(wire):
    return [each.key for each in records_in(wire.fetch("t", 0).records) if each.value is None]


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("settings", [{}, {"partitions": 2}, {"schema": {"id": str, "v": str}, "key": "id"}])
def test_a_tombstone_outlives_its_value_by_the_delete_retention(location, serve, settings):
    broker = serve(location)
    store, wire, admin = broker.store, broker.wire(), Admin(broker.wire())
    topic = compacted(store, **settings)
    assert admin.described("t")["delete.retention.ms"] == "0"
    assert admin.alter("t", ("delete.retention.ms", SET, str(10 * 3_600_000))) == Code.NONE

    def write(key, value):
        record = value and b'{"id":"%b","v":"%b"}' % (key, value)
        assert wire.produce("t", batch([record], keys=[key])).error_code == Code.NONE

    def is_stored(text):
        return not isinstance(location, str) and bool(files_with(location, text))

    for key, value in [(b"first-key", b"secret"), (b"second-key", b"2"), (b"kept", b"3"), (b"first-key", None)]:
        write(key, value)
    with small_snapshots():
        store.maintain()  # builds a cache, which may lack the delete
    pass_history(store)
    assert (tombstones(wire), len(topic.table()), is_stored(b"secret")) == ([b"first-key"], 2, False)
    assert not topic.key or topic.get("first-key") is None
    write(b"second-key", None)
    pass_history(store)
    maintain_after(store, 9)
    assert tombstones(wire) == [b"first-key", b"second-key"]
    maintain_after(store, 11)
    assert (tombstones(wire), is_stored(b"first-key")) == ([b"second-key"], False)
    maintain_after(store, 22, stop=threading.Event())  # as in the background
    assert (tombstones(wire), len(topic.table()), is_stored(b"second-key")) == ([], 1, False)
    assert maintain_after(store, 44).snapshots == 0


@pytest.mark.slow
def test_tombstones_go_when_their_retention_is_removed(serve):
    broker = serve(compact_history="1 hour")
    wire, admin = broker.wire(), Admin(broker.wire())
    admin.create("t", {"cleanup.policy": "compact"})
    wire.produce("t", batch([b"1", None], keys=[b"a", b"a"]))
    pass_history(broker.store)
    maintain_after(broker.store, 23)
    assert tombstones(wire) == [b"a"]
    admin.alter("t", ("delete.retention.ms", SET, "0"))
    broker.store.maintain()
    assert tombstones(wire) == []
