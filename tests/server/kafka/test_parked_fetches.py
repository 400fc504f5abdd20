"""Live fetches and small produces are answered from callbacks, with the responses of the general path."""

import gc
import random
import weakref

import pytest

from jjq.server.kafka import direct, live_plan
from jjq.server.kafka.codes import Code
from jjq.server.kafka.connection import KafkaConnection
from jjq.server.kafka.messages import FETCH
from tests.support.callers import count_calls
from tests.support.kafka import BY_NAME, batch, fetch_fields, frame, produce_fields, records_in, until
from tests.support.kafka_requests import LONG_MS, Consumer

VERSIONS = range(FETCH.min_version, FETCH.max_version + 1)


@pytest.fixture
def steady(monkeypatch):
    """No cached handle or tail expires."""
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    monkeypatch.setattr("jjq.system.notification._SAFETY_POLL_S", 3600)
    monkeypatch.setattr("jjq.server.kafka.parked_fetch._KEEP_TAILING_S", 3600)


@pytest.fixture
def live_answers(monkeypatch):
    responses = []
    answer = direct.DirectRequests.answer_fetch
    monkeypatch.setattr(direct.DirectRequests, "answer_fetch", lambda *given: responses.append(1) or answer(*given))
    return responses


def server_of(broker):
    return broker.broker._servers["kafka"]


def await_parked(broker, count=1):
    connections = server_of(broker)._sessions
    until(lambda: sum(bool(c._direct and c._direct._fetch._is_parked) for c in connections.copy()) == count)


def contents(response):
    """Returns all fields of a response. The general path may join stored batches, so records are listed singly."""
    partitions = []
    for topic in response.responses:
        for reply in topic.partitions:
            records = [(r.offset, r.timestamp, r.key, r.headers, r.value) for r in records_in(reply.records or b"")]
            offsets = reply.high_watermark, reply.last_stable_offset, reply.log_start_offset
            partitions.append((topic.topic, reply.partition_index, reply.error_code, offsets, records))
    return partitions


class GeneratedHistory:
    """Changes two topics, and draws the fetches of a consumer that follows them."""

    def __init__(self, store, seed):
        self.store = store
        self.chance = random.Random(seed)
        store.create_topic("raw", partitions=3, sync="none")
        store.create_topic("typed", partitions=2, sync="none", schema={"n": int})
        self.offsets = {(topic.name, number): 0 for topic in store.topics() for number in range(topic.partitions)}
        self.write_counts = dict.fromkeys(self.offsets, 0)  # since the consumer's last delivery

    def change(self):
        name, partition = key = self.chance.choice(list(self.offsets))
        topic = self.store.topic(name)
        kind = self.chance.choices(["push", "trim", "roll", "nothing"], [16, 1, 1, 3])[0]
        if kind == "push":
            values = [b"%d" % n if name == "raw" else {"n": n} for n in range(self.chance.choice([1, 1, 1, 3]))]
            topic.push_many(values, partition=partition, headers=self.chance.choice([None, [{"h": "1"}] * len(values)]))
            self.write_counts[key] += 1
        elif kind == "trim":
            topic.trim({partition: self.offsets[key]})
        if kind in ("trim", "roll"):  # a live fetch learns of a trim of closed segments only at its next check
            self.store.alter_topic(name, comment=str(self.chance.random()))

    def draw_fetch(self):
        keys = self.chance.sample(list(self.offsets), self.chance.choice([5, 5, 5, 3, 1]))
        queries = {}
        for name, partition in keys:
            query = {"partition": partition, "fetch_offset": self.offsets[name, partition]}
            queries.setdefault(name, []).append(query | {"partition_max_bytes": 1 << 20})
        topics = [{"topic": name, "partitions": partitions} for name, partitions in queries.items()]
        return keys, {"topics": topics, "min_bytes": self.chance.choice([1] * 9 + [10_000])}


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("version", VERSIONS)
def test_generated_fetches_get_the_same_responses_on_both_paths(each_broker, live_answers, version):
    history = GeneratedHistory(each_broker.broker._store, version)
    live_wire = each_broker.wire()
    general_wire = each_broker.wire()
    response_class = BY_NAME["Fetch"].response
    for _ in range(50):
        history.change()
        keys, fields = history.draw_fetch()
        responses = []
        for wire, wait_ms in ((general_wire, 0), (live_wire, 2)):
            # A minimum that is never reached makes the fetch wait for every earlier write.
            waits_for_all = {"min_bytes": 10_000} if "://" in history.store.location else {}
            data = frame("Fetch", version, 7, "test", max_wait_ms=wait_ms, **fields | waits_for_all)
            wire.socket.sendall(data)
            responses.append(wire.read_frame())
        expected, actual = (contents(response_class.decode(data[4:], version=version)) for data in responses)
        assert actual == expected
        if all(history.write_counts[key] <= 1 for key in keys):
            assert responses[1] == responses[0]
        for name, partition, _, _, records in actual:
            history.offsets[name, partition] += len(records)
            history.write_counts[name, partition] = 0
    assert len(live_answers) >= 20


@pytest.mark.sampled(4, fast=2)
@pytest.mark.parametrize("version", VERSIONS)
def test_each_version_has_the_same_bytes_on_both_paths(broker, live_answers, version):
    topic = broker.broker._store.create_topic("t", partitions=2, sync="none")
    topic.push(b"trimmed", partition=1)
    topic.trim({1: 1})
    live_wire = broker.wire()
    general_wire = broker.wire()
    for offset in range(4):
        topic.push(b"x", partition=0)
        queries = [{"partition": 0, "fetch_offset": offset}, {"partition": 1, "fetch_offset": 1}]
        topics = [{"topic": "t", "partitions": [query | {"partition_max_bytes": 999} for query in queries]}]
        for wire, wait_ms in ((general_wire, 0), (live_wire, LONG_MS)):
            wire.socket.sendall(frame("Fetch", version, 7, "test", max_wait_ms=wait_ms, min_bytes=1, topics=topics))
        assert live_wire.read_frame() == general_wire.read_frame()
    assert len(live_answers) >= 2


@pytest.mark.slow
@pytest.mark.usefixtures("steady")
@pytest.mark.parametrize("sync", ["always", "none"])
def test_steady_records_wake_no_task_and_decode_no_fetch(broker, sync):
    broker.store.create_topic("t", partitions=4, sync=sync)
    producer = broker.wire()
    for partition in range(4):
        producer.produce("t", batch([b"first"]), partition)
    consumer = Consumer(broker)

    def deliver(partition):
        consumer.offsets = dict(reversed(consumer.offsets.items()))  # clients rotate their partitions
        consumer.send(LONG_MS)
        await_parked(broker)
        assert producer.produce("t", batch([b"x"]), partition).error_code == 0
        assert consumer.values() == [b"x"]

    deliver(0)
    until(lambda: all(connection._is_idle for connection in server_of(broker)._sessions))
    with count_calls(live_plan, "decode") as decodes, count_calls(KafkaConnection, "_idle") as task_sleeps:
        for partition in range(4):
            deliver(partition)
    assert (decodes.call_count, task_sleeps.call_count) == (0, 0)


@pytest.mark.slow
@pytest.mark.usefixtures("steady")
def test_large_fetch_waits_on_the_live_path_without_its_memory(broker, live_answers, monkeypatch):
    monkeypatch.setattr("jjq.server.memory.SMALL_BYTES", 100)
    monkeypatch.setattr("jjq.server.kafka.parked_fetch.SMALL_BYTES", 100)
    topic = broker.broker._store.create_topic("t", partitions=160, sync="none")  # too many for an unbuffered request
    consumer = Consumer(broker)
    live_answers.clear()
    consumer.send(LONG_MS)
    await_parked(broker)
    assert sum(connection.memory.size for connection in server_of(broker)._sessions) < 100
    topic.push(b"x", partition=159)
    assert (consumer.values(), len(live_answers)) == ([b"x"], 1)


def test_responses_keep_their_order_around_a_parked_fetch(broker):
    topic = broker.broker._store.create_topic("t")
    broker.store.create_topic("u")
    consumer = Consumer(broker)
    wire = consumer.wire
    fetch = ("Fetch", None, fetch_fields("t", 0, max_wait_ms=LONG_MS, min_bytes=1))
    wire.send_together([("Produce", None, produce_fields("u", batch([b"a"]))), fetch, ("ApiVersions", None, {})])
    assert wire.receive().responses[0].partition_responses[0].base_offset == 0
    await_parked(broker)
    wire.send("Produce", **produce_fields("u", batch([b"b"])))
    topic.push(b"x")
    assert consumer.values() == [b"x"]
    assert wire.receive().api_keys
    assert wire.receive().responses[0].partition_responses[0].base_offset == 1


@pytest.mark.usefixtures("steady")
def test_fetch_that_leaves_the_live_path_is_counted_once(broker):
    topic = broker.broker._store.create_topic("t")
    consumer = Consumer(broker)
    requests = server_of(broker).requests
    answered_count = requests.answer_counts["Fetch", "none"]
    for value in (b"small", bytes(2 << 20)):
        consumer.send(LONG_MS)
        until(lambda: requests.running_counts["Fetch"] == 1)
        topic.push(value)
        assert consumer.values() == [value]
    assert (requests.running_counts["Fetch"], requests.answer_counts["Fetch", "none"]) == (0, answered_count + 2)


def test_closed_connection_frees_what_its_parked_fetch_held(serve):
    broker = serve(max_subscriptions=1)
    store = broker.broker._store
    store.create_topic("t")
    for _ in range(2):
        consumer = Consumer(broker)
        consumer.send(LONG_MS)
        await_parked(broker)
        consumer.wire.close()
        until(lambda: not server_of(broker).session_count and not store.context.tail_caches.all())
    assert server_of(broker).requests.running_counts["Fetch"] == 0


def test_closed_connection_is_freed_without_a_garbage_collection(broker):
    broker.store.create_topic("t")
    consumer = Consumer(broker)
    (direct_requests,) = [weakref.ref(connection._direct) for connection in server_of(broker)._sessions]
    gc.disable()
    try:
        consumer.wire.close()
        until(lambda: direct_requests() is None)
    finally:
        gc.enable()


@pytest.mark.parametrize("damage", ["cut", "longer", "more topics"])
def test_damaged_copy_of_a_known_request_is_not_answered_from_memory(broker, live_answers, damage):
    broker.broker._store.create_topic("t")
    wire = broker.wire()
    data = frame("Fetch", 11, 7, "test", **fetch_fields("t", 0, max_wait_ms=2, min_bytes=1))[4:]
    for _ in range(3):
        wire.socket.sendall(len(data).to_bytes(4) + data)
        response = wire.read_frame()
    assert live_answers
    count_at = data.index(b"\0\0\0\1\0\1t")
    damaged_data = {
        "cut": data[:-9],
        "longer": data + b"\0",
        "more topics": data[:count_at] + b"\x7f\xff\xff\xff" + data[count_at + 4 :],
    }[damage]
    wire.socket.sendall(len(damaged_data).to_bytes(4) + damaged_data)
    if damage == "longer":  # the general codec ignores what follows a request
        assert wire.read_frame() == response
    else:
        assert wire.is_closed()


def test_partition_that_a_consumer_takes_up_again_is_delivered(broker, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.parked_fetch._KEEP_TAILING_S", 0)
    topic = broker.broker._store.create_topic("t", partitions=2)
    consumer = Consumer(broker)
    del consumer.offsets[1]
    assert consumer.fetch() == []
    assert len(broker.broker._store.context.tail_caches.all()) == 1
    consumer.offsets[1] = 0
    consumer.send(LONG_MS)
    await_parked(broker)
    topic.push(b"x", partition=1)
    assert consumer.values() == [b"x"]
    broker.store.delete_topic("t")
    assert consumer.fetch(LONG_MS) == [Code.UNKNOWN_TOPIC_OR_PARTITION] * 2
