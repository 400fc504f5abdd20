"""Transactions over the protocol: visibility, offsets, fencing, rights and limits."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest
from confluent_kafka import KafkaError, KafkaException

from jjq.engine.transactions.pending_transactions import PendingTransactions
from jjq.server.kafka.codes import Code
from jjq.server.kafka.transactions import coordinator, retries
from tests.support.brokers import create_token_secret
from tests.support.costs import WIDTHS, counting
from tests.support.kafka import WAIT_S, batch, consume, deliver, until
from tests.support.kafka_classic_groups import Member
from tests.support.kafka_consumer_groups import revoking
from tests.support.kafka_transactions import Transactor, listed, producers_of, settled, stable_offset

UNSTABLE = Code.UNSTABLE_OFFSET_COMMIT, -1


@pytest.fixture
def job(each_broker):
    each_broker.store.create_topic("t", partitions=2)
    return Transactor.started(each_broker.wire())


def transactional(broker):
    producer = broker.producer({"transactional.id": "job"})
    producer.list_topics(timeout=WAIT_S)  # otherwise it looks for its coordinator half a second later
    producer.init_transactions(WAIT_S)
    return producer


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("protocol", ["classic", pytest.param("consumer", marks=pytest.mark.slow)])
def test_librdkafka_commits_records_and_offsets_together(cluster, protocol):
    source, target = cluster.store.create_topic("t"), cluster.store.create_topic("out", partitions=8)
    source.push_many([b"a", b"b", b"c"])
    consumer, producer = cluster.consumer("g", {"group.protocol": protocol}), transactional(cluster)
    consumer.subscribe(["t"])
    for commits, values, offset in ((True, [b"a"], 1), (True, [b"a", b"b"], 2), (False, [b"a", b"b"], 2)):
        (message,) = consume(consumer, 1)
        producer.begin_transaction()
        deliver(producer, "out", [{"value": message.value(), "partition": number} for number in range(8)])
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata(), WAIT_S)
        assert message.value() not in cluster.values("out")
        (producer.commit_transaction if commits else producer.abort_transaction)(WAIT_S)
        assert (cluster.values("out"), cluster.store.group("g").partitions[0].position) == (values * 8, offset)
    assert [bounds.end for bounds in target.offsets()] == [2] * 8


@pytest.mark.slow
def test_librdkafka_is_fenced_by_its_successor(broker):
    old = transactional(broker)
    old.begin_transaction()
    deliver(old, "t", [{"value": b"old"}])
    new = transactional(broker)
    new.begin_transaction()
    deliver(new, "t", [{"key": b"k", "value": b"new", "timestamp": 1234, "headers": [("h", b"1")]}])
    with pytest.raises(KafkaException) as raised:
        old.commit_transaction(WAIT_S)
    assert raised.value.args[0].code() == KafkaError._FENCED
    new.commit_transaction(WAIT_S)
    (consumer := broker.consumer("g")).subscribe(["t"])
    (found,) = consume(consumer, 1)
    assert (found.key(), found.value(), found.timestamp()[1], found.headers()) == (b"k", b"new", 1234, [("h", b"1")])


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("count", [3, 300])
@pytest.mark.parametrize("kind", ["bytes", "schema", "key"])
def test_transaction_stores_what_a_plain_producer_does(each_broker, kind, count):
    schema = None if kind == "bytes" else pa.schema([("id", pa.int64()), ("tags", pa.list_(pa.string()))])
    settings = {"schema": schema, "timestamps": "producer"} | ({"key": "id"} if kind == "key" else {})
    held, plain = (each_broker.store.create_topic(name, **settings) for name in ("held", "plain"))
    keys = [b"%d" % (n // 2) for n in range(count)]
    values = [json.dumps({"id": n // 2, "tags": ["x"] * (n % 3)}).encode() for n in range(count)]
    values[1] = values[1] if kind == "schema" else None
    job = Transactor.started(each_broker.wire())
    job.write("held", values, keys=keys)
    assert job.commit() == job.wire.produce("plain", batch(values, keys=keys)).error_code == 0
    assert job.wire.fetch("held", 0).records[17:] == job.wire.fetch("plain", 0).records[17:]
    assert held.read().read_all() == plain.read().read_all()
    assert held.offsets()[0].end == count


def test_produce_answers_the_end_plus_the_held_records(each_broker, job):
    topic = each_broker.store.topic("t")
    topic.push(b"before", partition=0)
    assert (job.write("t", [b"a", b"b"]), job.write("t", [b"c"]), job.write("t", [b"d"], 1)) == (1, 3, 0)
    assert job.produce("t", [b"a", b"b"], sequence=0) == (0, 1)
    assert job.produce("t", [b"gap"], sequence=4) == (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, -1)
    topic.push(b"between", partition=0)
    assert job.commit() == 0
    assert each_broker.values("t") == [b"before", b"between", b"a", b"b", b"c", b"d"]


def test_transactional_batch_outside_a_transaction_is_refused(each_broker, job):
    assert job.produce("t", [b"a"])[0] == Code.INVALID_TXN_STATE
    assert job.wire.produce("t", job.batch([b"a"], 0)).error_code == Code.INVALID_RECORD
    assert each_broker.values("t") == []


def test_offsets_are_unstable_while_they_are_held(each_broker, job):
    assert job.hold_offset("g", "t", 5) == 0
    assert (stable_offset(job.wire, "g", "t"), job.wire.committed("g", "t")) == (UNSTABLE, -1)
    assert each_broker.store.group("g").used_at is not None
    assert (job.commit(), stable_offset(job.wire, "g", "t")) == (0, (0, 5))
    assert (job.hold_offset("g", "t", 9), job.abort(), stable_offset(job.wire, "g", "t")) == (0, 0, (0, 5))


def test_offsets_of_a_former_generation_are_not_held(each_broker, job):
    member = Member(each_broker).settle()
    stale = {"member_id": member.id, "generation_id": member.generation - 1}
    assert job.hold_offset("g", "t", 5, **stale) == Code.ILLEGAL_GENERATION
    each_broker.store.context.catalog.driver.run("next_group_generation", durable=True, name="g", protocol_type="")
    assert job.send_offset("g", "t", 5, **stale | {"generation_id": member.generation}) == Code.ILLEGAL_GENERATION
    assert (job.commit(), stable_offset(job.wire, "g", "t")) == (0, (0, -1))


def test_stale_member_epoch_is_reported_as_an_illegal_generation(broker):
    (member, _), job = revoking(broker), Transactor.started(broker.wire())
    assert job.hold_offset("g", "t", 5, member_id=member.id, generation_id=99) == Code.ILLEGAL_GENERATION
    assert job.hold_offset("g", "t", 6, member_id=member.id, generation_id=member.epoch) == job.commit() == 0
    assert stable_offset(job.wire, "g", "t") == (0, 6)


def test_abandoned_end_does_not_end_the_next_transaction(each_broker, job):
    job.write("t", [b"a"])
    reconnected = job.but(wire=each_broker.wire())
    assert settled(reconnected.commit) == 0
    reconnected.write("t", [b"b"])
    assert job.commit() == Code.CONCURRENT_TRANSACTIONS
    assert each_broker.values("t") == [b"a"]
    assert settled(job.but(wire=each_broker.wire()).commit) == 0
    assert each_broker.values("t") == [b"a", b"b"]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("is_repeated", [True, False])
def test_abandoned_offsets_do_not_join_the_next_transaction(each_broker, job, is_repeated):
    offsets = job.but(wire=each_broker.wire())
    for number in (1, 2, 3):  # a connection for offsets alone needs no retries
        assert job.add_group("g") == offsets.send_offset("g", "t", number) == job.commit() == 0
    assert job.add_group("g") == 0
    assert ((job.send_offset("g", "t", 4) or job.commit()) if is_repeated else job.abort()) == 0
    job.write("t", [b"a"])
    assert offsets.send_offset("g", "t", 4) == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert stable_offset(job.wire, "g", "t") == (0, 4 if is_repeated else 3)


@pytest.fixture
def repeating(broker, monkeypatch):
    """A producer in its second transaction, on a broker that repeats requests for its clients."""
    monkeypatch.setattr(retries, "WAIT_S", WAIT_S)
    monkeypatch.setattr(retries, "PAUSE_S", 0.01)
    broker.store.create_topic("t")
    job = Transactor.started(broker.wire())
    assert job.add("t") == job.abort() == 0
    job.write("t", [b"a"])
    return job


def test_client_that_never_retries_continues_on_new_connections(broker, repeating):
    assert repeating.but(wire=broker.wire()).send_offset("g", "t", 1) == repeating.but(wire=broker.wire()).commit() == 0
    assert (broker.values("t"), repeating.wire.committed("g", "t")) == ([b"a"], 1)


def test_client_that_is_known_to_retry_confirms_its_own_request(broker, repeating):
    repeating.wire = broker.wire()
    repeating.wire.call("ApiVersions", client_software_name="apache-kafka-java", client_software_version="4.3.1")
    assert [repeating.commit(), repeating.commit()] == [Code.CONCURRENT_TRANSACTIONS, 0]


@pytest.mark.slow
def test_request_on_a_closed_connection_is_not_repeated(broker, repeating, monkeypatch):
    monkeypatch.setattr(retries, "PAUSE_S", 0.25)
    server, abandoned = broker.broker._servers["kafka"], broker.wire()
    abandoned.call("ApiVersions")
    abandoned.send("EndTxn", committed=True, **repeating.identity)
    abandoned.close()
    until(lambda: server.session_count == 1)
    assert (broker.values("t"), repeating.describe().transaction_state) == ([], "Ongoing")


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["commit", "send_offset"])
def test_stalled_request_is_not_repeated_for_a_later_transaction(broker, repeating, monkeypatch, kind):
    """The client has given up, but a network partition keeps the end of its connection from the broker."""
    monkeypatch.setattr(retries, "WAIT_S", 0.2)
    monkeypatch.setattr(retries, "CLOCK_ERROR_S", 0)
    stalled, resume, load = threading.Event(), threading.Event(), coordinator.load_transaction

    def stall_once(*arguments):
        if not stalled.is_set():
            stalled.set()
            resume.wait(WAIT_S)
        return load(*arguments)

    monkeypatch.setattr(coordinator, "load_transaction", stall_once)
    request = getattr(repeating.but(wire=broker.wire()), kind)
    with ThreadPoolExecutor() as pool:
        abandoned = pool.submit(request, *(() if kind == "commit" else ("g", "t", 1)))
        assert stalled.wait(WAIT_S)
        assert repeating.abort() == 0
        repeating.write("t", [b"debit"])
        resume.set()
        assert abandoned.result() in retries.TEMPORARY_CODES
    assert broker.values("t") == []
    assert (repeating.commit(), repeating.wire.committed("g", "t")) == (0, -1)


def test_broker_waits_for_room_for_a_transaction_but_not_for_ever(serve, monkeypatch):
    broker = serve(max_open_transactions=1)
    monkeypatch.setattr(retries, "PAUSE_S", 0.01)
    monkeypatch.setattr(retries, "WAIT_S", 0.05)
    first, second = (Transactor.started(broker.wire(), name) for name in "ab")
    assert (first.add_group("g"), second.add_group("g")) == (0, Code.COORDINATOR_LOAD_IN_PROGRESS)
    monkeypatch.setattr(retries, "WAIT_S", WAIT_S)
    counts, count_open = [], PendingTransactions.count_open
    monkeypatch.setattr(PendingTransactions, "count_open", lambda self: counts.append(1) or count_open(self))
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(second.add_group, "g")
        until(lambda: len(counts) > 1)
        assert first.commit() == waiting.result() == 0


def test_unused_id_has_epoch_0_and_any_broker_repeats_its_commit(each_broker, job, serve, location):
    assert job.epoch == 0
    job.write("t", [b"a"])
    each_broker.broker.stop()
    restarted = serve(location)
    assert [job.but(wire=restarted.wire()).commit() for _ in range(2)] == [0, 0]
    assert (restarted.values("t"), Transactor.started(restarted.wire()).epoch) == ([b"a"], 1)


def test_id_needs_write_permission_on_its_topics(broker):
    broker.store.create_topic("t")
    rights = {"owner": {"write": "t"}, "reader": {"read": "*"}, "stranger": {"write": "u", "read": "*"}}
    wires = {name: broker.wire() for name in rights}
    for name, wire in wires.items():
        assert wire.log_in(create_token_secret(Path(broker.store.location), name, **rights[name])) == 0
    job, refused = Transactor.started(wires.pop("owner")), Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    job.write("t", [b"a"])
    for _ in ("open", "committed"):
        for wire in wires.values():
            other = job.but(wire=wire)
            assert Transactor(wire).init() == other.abort() == other.commit() == other.add_group("g") == refused
            assert (other.send_offset("g", "t", 1), other.describe().error_code, listed(wire)) == (refused, refused, {})
        assert job.commit() == 0
    assert Transactor(wires["reader"], "own").init() == refused
    assert Transactor.started(wires["stranger"], "own").add("t") == Code.TOPIC_AUTHORIZATION_FAILED
    assert broker.values("t") == [b"a"]


@pytest.mark.slow
@pytest.mark.parametrize("has_offsets", [False, True])
def test_id_without_records_is_kept_from_tokens_for_other_topics(broker, has_offsets):
    broker.store.create_topic("in")
    rights = {
        "owner": {"write": "out-*", "read": "in"},
        "stranger": {"write": "u", "read": "*"},
        "blind": {"write": "out-1"},
        "narrower": {"write": "out-1", "read": "in"},
        "wider": {"admin": "*"},
    }
    wires = {name: broker.wire() for name in rights}
    for name, wire in wires.items():
        assert wire.log_in(create_token_secret(Path(broker.store.location), name, **rights[name])) == 0
    job, refused = Transactor.started(wires["owner"]), Code.TRANSACTIONAL_ID_AUTHORIZATION_FAILED
    if has_offsets:
        assert job.hold_offset("g", "in", 1) == 0
        assert Transactor(wires["blind"]).init() == job.but(wire=wires["blind"]).commit() == refused
        assert (Transactor(wires["stranger"]).init(), job.commit()) == (refused, 0)
    for name in ("owner", "narrower", "owner", "wider", "owner"):
        assert Transactor(wires[name]).init() == 0
        assert name == "wider" or Transactor(wires["stranger"]).init() == refused


def test_limits_refuse_before_the_commit(location, serve):
    broker = serve(location, max_transaction_bytes=15_000, max_open_transactions=1)
    broker.store.create_topic("t")
    broker.store.create_topic("brief", ephemeral=True)
    job, second = Transactor.started(broker.wire()), Transactor.started(broker.wire(), "second")
    job.write("t", [bytes(10_000)])
    assert job.produce("t", [bytes(10_000)]) == (Code.RECORD_LIST_TOO_LARGE, -1)
    assert (job.add("brief"), job.produce("brief", [b"a"])[0]) == (0, Code.INVALID_RECORD)
    assert second.add("t") == Code.COORDINATOR_LOAD_IN_PROGRESS
    assert job.commit() == second.add("t") == second.abort() == 0
    assert job.write("t", [bytes(10_000)]) == 1
    refused = Code.INVALID_TRANSACTION_TIMEOUT
    assert [second.init(timeout_ms) for timeout_ms in (0, 3_600_001, 3_600_000)] == [refused, refused, 0]
    assert {Transactor(job.wire, name).init() for name in ("", "\0", "x" * 1025)} == {Code.INVALID_REQUEST}


def test_directory_refuses_a_topic_that_would_keep_only_a_few_commits(broker):
    broker.store.create_topic("t", retention_segments=5)
    job = Transactor.started(broker.wire())
    assert (job.add("t"), job.produce("t", [b"a"])[0]) == (0, Code.INVALID_RECORD)
    broker.store.alter_topic("t", retention_segments=None, retention_bytes=1 << 30)
    assert (job.write("t", [b"a"]), job.commit(), broker.values("t")) == (0, 0, [b"a"])


def test_open_transactions_are_found_by_their_topic(each_broker, job):
    idle = Transactor.started(job.wire, "idle")
    job.write("t", [b"a", b"b"], 1)
    (found,) = producers_of(job.wire, "t", 1).active_producers
    assert (found.producer_id, found.producer_epoch, found.last_sequence) == (job.id, 0, 1)
    assert producers_of(job.wire, "t", 0).active_producers == []
    assert listed(job.wire) == {"idle": "Empty", "job": "Ongoing"}
    assert listed(job.wire, state_filters=["Ongoing"], producer_id_filters=[job.id, idle.id]) == {"job": "Ongoing"}
    assert listed(job.wire, producer_id_filters=[idle.id]) == {"idle": "Empty"}
    assert listed(job.wire, state_filters=["Ongoing"], duration_filter=600_000) == {}
    assert [(topic.topic, topic.partitions) for topic in job.describe().topics] == [("t", [1])]


@pytest.mark.slow
def test_round_trips_do_not_grow_with_partitions(shared, serve, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    monkeypatch.setattr("jjq.server.kafka.state._NODES_FRESH_S", 3600)
    monkeypatch.setattr("jjq.engine.maintenance.scheduler.INTERVAL_S", 3600)
    broker = serve(shared.url)
    job = Transactor.started(broker.wire())

    def trips(call, *arguments, **fields):
        with counting() as costs:
            call(*arguments, **fields)
        return costs.round_trips

    for width in WIDTHS:
        topic = broker.store.create_topic(f"t{width}", partitions=width).name
        offsets = [{"name": topic, "partitions": [{"partition_index": p, "committed_offset": 1} for p in range(width)]}]
        fewest = [100] * 5  # some requests also refresh the clock or the tokens
        for number in range(4):
            batches = [{"index": p, "records": job.batch([b"a"], number)} for p in range(width)]
            data = [{"name": topic, "partition_data": batches}]
            found = [
                trips(job.add_all, topic, range(width)),
                trips(job.wire.call, "Produce", transactional_id="job", acks=-1, topic_data=data),
                trips(job.add_group, "g"),
                trips(job.wire.call, "TxnOffsetCommit", group_id="g", topics=offsets, **job.identity),
                trips(job.commit),
            ]
            fewest = list(map(min, fewest, found, strict=False))
        assert (len(broker.values(topic)), fewest) == (4 * width, [5, 7, 1, 9, 13])
