"""Consumers that wait at the end of a log get from memory exactly what a replay gets from storage."""

import contextlib
import datetime as dt
import decimal
import fcntl
import json
import subprocess
import sys
import threading
from collections import Counter

import pyarrow as pa
import pytest

import jjq
from jjq.directory.sqlite import SqliteDriver
from jjq.postgres.notifications import Notifications
from jjq.server.auth.tokens import TokenFile
from jjq.server.kafka import live_plan
from jjq.server.kafka.codes import Code
from jjq.storage.tailing import tail_caches
from jjq.system import files, notification
from tests.compat.harness import environment
from tests.support.costs import counting
from tests.support.kafka import batch, produce_fields, until
from tests.support.kafka_requests import LONG_MS, Consumer, begin_lineage

PROGRAM = """
import sys, time, jjq, pyarrow as pa
for line in sys.stdin:
    exec(line)
    print("done", flush=True)
"""


@pytest.fixture(scope="module")
def process():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with subprocess.Popen([sys.executable, "-c", PROGRAM], env=environment(), **pipes) as started:
        yield started


@pytest.fixture
def elsewhere(process, each_broker, location):
    """Runs a statement on `store` in a second process."""

    def run(statement):
        print(statement, file=process.stdin, flush=True)
        assert process.stdout.readline() == "done\n"

    run(f"import os; os.environ.update({ {k: v for k, v in environment().items() if k.startswith('AWS_')}!r})")
    run(f"store = jjq.open({str(location)!r}, maintenance=False)")
    yield run
    run("store.close()")


@pytest.fixture
def own(each_broker):
    """The broker's own store."""
    return each_broker.broker._store


@pytest.fixture
def _without_notify(monkeypatch):
    """PostgreSQL's notifications are lost, and no periodic check makes up for it."""
    monkeypatch.setattr(Notifications, "add", lambda self, _: setattr(self, "poll_s", 3600))


def create(store, partitions=1, first=b"first", **settings):
    topic = store.create_topic("t", partitions=partitions, **{"sync": "none"} | settings)
    topic.push(first, partition=0)
    return topic


def subscribe(store):
    subscriber = store.create_subscriber("t", start="latest")
    assert subscriber.poll(timeout=0.005) == []
    return subscriber


def polled(subscriber, timeout=0.005):
    return [record.value for record in subscriber.poll(timeout=timeout)]


def wait_asleep(store, count):
    def sleeping():
        return {each() for follower in store.context.tail_caches.all() for each in follower.listeners.copy()}

    until(lambda: sum(bool(listener and listener._wake_callbacks) for listener in sleeping()) == count)


@contextlib.contextmanager
def counting_work():
    """Counts the statements, file reads and encodings of the Kafka server."""
    work = Counter()

    def count(owner, name):
        call = getattr(owner, name)

        def counted(*arguments, **named):
            work[name] += threading.current_thread().name.startswith("jjq-kafka")
            return call(*arguments, **named)

        patch.setattr(owner, name, counted)

    with pytest.MonkeyPatch.context() as patch, counting() as costs:
        for each in [
            (SqliteDriver, "rows"),
            (SqliteDriver, "snapshot"),
            (files, "pread"),
            (live_plan, "encode_recent"),
        ]:
            count(*each)
        yield work
    work["round_trips"] = costs.round_trips


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("writer", ["broker", "another process"])
def test_a_record_costs_the_same_with_many_partitions_and_consumers(each_broker, own, elsewhere, writer, monkeypatch):
    for name in (
        "system.notification._SAFETY_POLL_S",
        "postgres.notifications.SAFETY_POLL_S",
        "directory.watch._CATALOG_S",
    ):
        monkeypatch.setattr(f"jjq.{name}", 3600)
    for name in ("server.operations.topics._FRESH_S", "storage.tailing.tail_cache._VALID_S"):
        monkeypatch.setattr(f"jjq.{name}", 3600)

    def cost(partitions, count):
        topic = create(own, partitions)
        each_broker.wire().epoch("t")  # drops the handle of the previous topic
        consumers, costs = [Consumer(each_broker) for _ in range(count)], []
        for _ in range(4):
            for consumer in consumers:
                consumer.send(LONG_MS)
            wait_asleep(own, count)
            with counting_work() as work:
                topic.push(b"x", partition=0) if writer == "broker" else elsewhere(
                    "store.topic('t').push(b'x', partition=0)"
                )
                assert [consumer.values() for consumer in consumers] == [[b"x"]] * count
            costs.append(+work)
        for consumer in consumers:
            consumer.wire.close()
        until(lambda: not own.context.tail_caches.all())
        assert own.context.tail_caches.size == 0
        own.delete_topic("t")
        return min(costs, key=Counter.total)  # the first record also opens files and connections

    if "://" in own.location:
        expected = {"round_trips": 1 if writer == "broker" else 2}
    else:
        expected = {} if writer == "broker" else {"pread": 3}
    assert [cost(1, 1), cost(100, 1), cost(1, 20)] == [expected | {"encode_recent": 1}] * 3


ROW = {"price": decimal.Decimal("1.50"), "day": dt.date(2024, 2, 29), "tags": ["é", None], "ratio": 0.1}
TYPED = pa.schema(
    {"price": pa.decimal128(5, 2), "day": pa.date32(), "tags": pa.list_(pa.string()), "ratio": pa.float32()}
)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("schema", [None, TYPED], ids=["bytes", "typed"])
def test_live_and_replayed_records_are_equal(each_broker, own, schema, timestamps):
    value, empty = (b"v", None) if schema is None else (ROW, dict.fromkeys(ROW))
    topics = [create(own, first=value, schema=schema, timestamps=timestamps), each_broker.store.topic("t")]
    consumer, subscriber, fetched, taken = Consumer(each_broker), subscribe(own), [], []
    at = {"timestamp": 1_600_000_000_123_456} if timestamps == "producer" else {}
    pushes = [
        lambda topic: topic.push(value, **at),
        lambda topic: topic.push(empty, key=b""),
        lambda topic: topic.push(value, key=b"k", headers=[("h", b"1"), ("h", None)], **at),
        lambda topic: topic.push_many([value, empty]),
        lambda topic: topic.push_many([value] * 700),
    ]
    for push, topic in ((push, topic) for push in pushes for topic in topics):
        consumer.send(LONG_MS)
        push(topic)
        fetched += consumer.records()
        taken += subscriber.poll(1000, 60)
    assert len(taken) == 1410
    assert taken == each_broker.store.create_subscriber("t", start={0: 1}).poll(2000)
    consumer.offsets, consumer.wire = {0: 1}, each_broker.wire()
    consumer.send(0)
    assert fetched == consumer.records()


@pytest.mark.slow
@pytest.mark.usefixtures("_without_notify")
def test_a_repeated_batch_is_delivered_once_and_as_first_stored(each_broker, own, serve, location):
    create(own)
    consumer, here, there = Consumer(each_broker), each_broker.wire(), serve(location).wire()
    for sequence, first in enumerate([here, there]):
        assert first.produce("t", batch([b"original"], producer=(7, 0, sequence))).base_offset == sequence + 1
        assert here.produce("t", batch([b"repeated"], producer=(7, 0, sequence))).base_offset == sequence + 1
        assert consumer.fetch(LONG_MS) + consumer.fetch() == [b"original"]


@pytest.mark.usefixtures("_without_notify")
def test_a_read_that_ends_has_seen_every_acknowledged_write(each_broker, own, elsewhere):
    topic = create(own, 2)
    consumer, subscriber = Consumer(each_broker), subscribe(own)
    for number in range(6):
        elsewhere(f"store.topic('t').push(b'{number}', partition={number % 2})")
        assert sum(each.end for each in topic.offsets()) == number + 2
        for read in [consumer.fetch, lambda: polled(subscriber)][:: 1 if number < 3 else -1]:
            assert read() == [b"%d" % number]


@pytest.mark.slow
def test_a_lost_notification_only_delays_a_delivery(each_broker, own, elsewhere, monkeypatch):
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 0.05)
    monkeypatch.setattr(notification._Watcher, "_deliver", lambda *_: None)
    monkeypatch.setattr(Notifications, "add", lambda *_: None)
    create(own, 2)
    consumer, subscriber = Consumer(each_broker), subscribe(own)
    for partition in (0, 1):
        consumer.send(LONG_MS)
        elsewhere(f"store.topic('t').push(b'x', partition={partition})")
        assert (consumer.values(), polled(subscriber, 60)) == ([b"x"], [b"x"])


CHANGES = {
    "redaction": ("jjq.engine.redaction_state.RECHECK_S = 0; store.redact('t', '_offset = 1')", None, None),
    "trim": ("store.topic('t').trim({0: 2})", Code.OFFSET_OUT_OF_RANGE, jjq.DataLoss),
    "retention": (
        "store.alter_topic('t', retention='1ms'); store.topic('t').push(b'x'); time.sleep(0.002); store.maintain()",
        Code.OFFSET_OUT_OF_RANGE,
        jjq.DataLoss,
    ),
    "swap": ("store.swap_topic(store.draft_topic('t'))", None, jjq.TopicDeleted),
    "rename": ("store.rename_topic('t', 'u')", Code.UNKNOWN_TOPIC_OR_PARTITION, jjq.TopicDeleted),
    "deletion": ("store.delete_topic('t')", Code.UNKNOWN_TOPIC_OR_PARTITION, jjq.TopicDeleted),
}


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.usefixtures("_without_notify")
@pytest.mark.parametrize("kind", ["kafka", "follow"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_takes_effect_on_records_in_memory(each_broker, own, elsewhere, change, kind):
    statement, fetched, error = CHANGES[change]
    topic = create(own)
    consumer = Consumer(each_broker)
    topic.push(b"secret")
    assert own.context.tail_caches.size
    following = own.engine.follow(topic, {0: (1, 0)}, None, True)
    elsewhere(statement)
    if (kind, change) == ("kafka", "swap"):
        assert consumer.fetch() == []  # the empty replacement follows the old end, so no offset is out of range
    elif kind == "kafka":
        assert consumer.fetch(LONG_MS) == [fetched]
    else:
        with pytest.raises(error) if error else contextlib.closing(following):
            assert [record.value for record in next(following)] == [None]


@pytest.mark.usefixtures("_without_notify")
def test_a_waiting_fetch_gets_no_record_that_is_pushed_under_a_new_name(each_broker, own, elsewhere):
    create(own)
    consumer = Consumer(each_broker)
    consumer.send(LONG_MS)
    wait_asleep(own, 1)
    elsewhere("store.rename_topic('t', 'u')")
    own.topic("u").push(b"secret")
    assert consumer.values() == [Code.UNKNOWN_TOPIC_OR_PARTITION]


def test_new_columns_and_partitions_reach_live_consumers(each_broker, own, elsewhere):
    create(own, first={"n": 0}, schema=pa.schema({"n": pa.int64()}))
    consumer, subscriber = Consumer(each_broker), subscribe(own)
    elsewhere("topic = store.alter_topic('t', partitions=2, add_columns=pa.schema({'s': pa.string()}))")
    for row in ({"n": 1, "s": "a"}, {"n": 2, "s": "b"}):
        own.topic("t").push(row, partition=0)
        assert list(map(json.loads, consumer.fetch(LONG_MS))) == polled(subscriber, 60) == [row]
    elsewhere("topic.push({'n': 3}, partition=1)")
    assert polled(subscriber, 60) == [{"n": 3, "s": None}]


@pytest.mark.usefixtures("_without_notify")
def test_a_live_consumer_notices_that_its_offset_was_reused(each_broker, own):
    topic = create(own)
    consumer, subscriber = Consumer(each_broker), subscribe(own)
    begin_lineage(each_broker.store, 1, 0)
    topic.push(b"x")
    assert consumer.fetch(LONG_MS) == [Code.OFFSET_OUT_OF_RANGE]
    with pytest.raises(jjq.DataLoss):
        subscriber.poll(timeout=60)


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_a_slow_consumer_reads_from_storage_and_returns(each_broker, own, monkeypatch):
    monkeypatch.setattr(tail_caches, "MEMORY_BYTES", 40_000)
    topic, values = create(own), [b"%1000d" % number for number in range(20)]
    quick, slow, subscriber = Consumer(each_broker), Consumer(each_broker), subscribe(own)
    for value in values:
        topic.push(value)
        assert quick.fetch(LONG_MS) == [value]
        assert 0 < own.context.tail_caches.size <= 40_000
    assert slow.fetch() + slow.fetch() == polled(subscriber) == values
    with counting_work() as work:
        topic.push(b"x")
        assert slow.fetch(LONG_MS) == polled(subscriber) == [b"x"]
    assert work["encode_recent"] == 1


def test_a_token_that_is_revoked_during_a_live_fetch_gets_no_record(serve, tmp_path):
    tokens = TokenFile(tmp_path / "tokens.json")
    secret, _ = tokens.create("reader", read=("t",))
    broker = serve(tokens=tokens.path)
    topic, wire = create(broker.broker._store), broker.wire()
    assert wire.log_in(secret) == 0
    Consumer(broker, wire).send(LONG_MS)
    wait_asleep(broker.broker._store, 1)
    tokens.revoke("reader")
    topic.push(b"secret")
    assert wire.is_closed()


@pytest.mark.slow
@pytest.mark.parametrize(("call", "successes"), [("pwrite", 0), ("datasync", 0), ("pwrite", 1)])
def test_a_failed_write_is_never_delivered(broker, call, successes):
    topic, working, calls = create(broker.broker._store, sync="always"), getattr(files, call), []
    consumer = Consumer(broker)
    consumer.send(LONG_MS)

    def failing(*arguments):
        if threading.current_thread() is threading.main_thread():
            calls.append(call)
            if len(calls) == successes + 1:
                raise OSError(5, "injected")
        return working(*arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(files, call, failing)
        with pytest.raises(jjq.StoreError):
            topic.push(b"failed")
    broker.store.topic("t").push(b"stored")
    assert consumer.values() == [b"stored"]


def test_the_event_loop_serves_others_while_a_partition_is_locked(broker):
    topic, producer = create(broker.broker._store, 2), broker.wire()
    fields = produce_fields("t", batch([b"a"]))
    fields["topic_data"][0]["partition_data"].append({"index": 1, "records": batch([b"b"])})
    producer.call("Produce", **fields)
    consumer = Consumer(broker)
    with (broker.store.path / "topics" / topic.id / "1" / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        producer.send("Produce", **fields)
        assert consumer.fetch(LONG_MS) + consumer.fetch() == [b"a"]
    assert [each.base_offset for each in producer.receive().responses[0].partition_responses] == [2, 1]
    assert consumer.fetch(LONG_MS) + consumer.fetch() == [b"b"]


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"sync": "always"}, {"segment_rows": 3}], ids=["synced", "rolling"])
def test_the_event_loop_never_syncs(broker, settings, monkeypatch):
    create(broker.store, **settings)
    wire, sync, threads = broker.wire(), files.datasync, set()
    monkeypatch.setattr(files, "datasync", lambda fd: threads.add(threading.current_thread().name) or sync(fd))
    offsets = [wire.produce("t", batch([b"x"], producer=(7, 0, number))).base_offset for number in range(10)]
    assert offsets == list(range(1, 11))
    assert threads
    assert "jjq-kafka" not in threads


def test_a_request_that_arrives_during_a_partly_written_round_is_stored(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.connection._ARRIVAL_S", 60)
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    topic, wire = create(broker.store), broker.wire()
    broker.store.create_topic("synced")
    for name in ("synced", "t", "t"):
        wire.produce(name, batch([b"earlier"]))
    both = produce_fields("t", batch([b"a"]))
    both["topic_data"] += produce_fields("synced", batch([b"a"]))["topic_data"]
    data = wire.frames([("Produce", None, both), ("Produce", None, produce_fields("t", batch([b"b"])))])
    wire.socket.sendall(data[:-1])
    until(lambda: topic.offsets()[0].end == 4)  # the event loop has written to the unsynced topic
    wire.socket.sendall(data[-1:])
    offsets = [wire.receive().responses[0].partition_responses[0].base_offset for _ in range(2)]
    assert (offsets, topic.read().read_all()["value"].to_pylist()[3:]) == ([3, 4], [b"a", b"b"])
