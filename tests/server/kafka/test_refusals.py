"""What producers and operators are told when a batch is not stored."""

import errno

import httpx
import pytest

import jjq
from jjq.engine.backend import Engine
from jjq.server.kafka.codes import Code, code_of
from tests.support.kafka import WAIT_S, batch, deliver, produce_fields, until
from tests.support.shared import Shared


def outcome(reply):
    return reply.responses[0].partition_responses[0].error_code


@pytest.mark.parametrize(
    "error",
    [
        jjq.StoreReadOnly("the database is a standby"),
        jjq.StoreError("the login was refused", errno=errno.EACCES),
        jjq.StoreFormat("another broker has upgraded the store"),
        jjq.StagedFileMissing("the upload has expired"),
        jjq.DamagedSegment("the partition awaits repair"),
    ],
    ids=lambda each: each.code,
)
def test_failure_of_the_store_gets_a_code_that_producers_retry(broker, monkeypatch, error):
    def fail(*_):
        raise error

    broker.store.create_topic("t")
    monkeypatch.setattr(Engine, "append", fail)
    wire, fields = broker.wire(), produce_fields("t", batch([b"a"]))
    codes = [outcome(wire.call("Produce", version, **fields)) for version in (3, 8)]
    assert codes == [Code.NOT_LEADER_OR_FOLLOWER, Code.KAFKA_STORAGE_ERROR]


def test_store_that_was_opened_for_reading_is_not_retried():
    assert code_of(jjq.StoreReadOnly(""), Code.INVALID_RECORD, read_only=True) == Code.POLICY_VIOLATION


@pytest.mark.slow
def test_requests_are_retried_while_the_database_is_read_only(database, bucket, serve):
    shared = Shared(database, bucket)
    jjq.open(shared.url, data=bucket.url, maintenance=False).close()

    def set_read_only(value):
        shared.sql(
            "SET default_transaction_read_only = off; COMMIT; "
            "DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET default_transaction_read_only = "
            f"{value}', current_database()); END $$"
        )
        shared.sql(
            "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_activity "
            "WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )

    broker = serve(shared.url)
    broker.store.create_topic("t")
    wire = broker.wire()
    set_read_only("on")
    codes = [wire.produce("t", batch([b"a"])).error_code, wire.commit("g", "t", 1)]
    codes.append(wire.call("Metadata", topics=[{"name": "new"}], allow_auto_topic_creation=True).topics[0].error_code)
    set_read_only("off")
    assert codes == [Code.KAFKA_STORAGE_ERROR, Code.COORDINATOR_NOT_AVAILABLE, Code.LEADER_NOT_AVAILABLE]
    assert (wire.produce("t", batch([b"a"])).base_offset, wire.commit("g", "t", 1)) == (0, 0)


@pytest.mark.slow
def test_refused_batches_are_counted_by_topic_and_logged_at_a_limited_rate(serve, caplog, monkeypatch):
    monkeypatch.setattr("jjq.server.kafka.refusals._INTERVAL_S", 3600)
    monkeypatch.setattr("jjq.server.kafka.refusals._MAX_SERIES", 1)
    broker = serve(http=True, http_port=0)
    broker.store.create_topic("orders", schema={"id": int})
    wire = broker.wire()
    for topic in ("missing", "orders", "orders", "orders", "other", "another"):
        assert wire.produce(topic, batch([b'{"campaign": 1}'])).error_code
    lines = httpx.get(f"{broker.http}/metrics", trust_env=False).text.splitlines()
    prefix = "jjq_kafka_refused_batches_total"
    assert [each.removeprefix(prefix) for each in lines if each.startswith(prefix)] == [
        '{code="unknown_topic_or_partition",retriable="true",topic="missing"} 1.0',
        '{code="invalid_record",retriable="false",topic="orders"} 3.0',
        '{code="unknown_topic_or_partition",retriable="true",topic=""} 2.0',
    ]
    (logged,) = [each for each in caplog.records if getattr(each, "fields", {}).get("topic") == "orders"]
    assert "campaign" in logged.message


@pytest.mark.slow
def test_a_refusal_is_counted_once_if_its_request_moves_to_a_thread(serve, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.topics._FRESH_S", 3600)
    broker = serve(http=True, http_port=0)
    for name in ("cached", "uncached"):
        broker.store.create_topic(name, sync="none")
    wire = broker.wire()
    wire.produce("cached", batch([b"a"]))
    both = produce_fields("cached", batch([b"b"])[:-1] + b"!")
    both["topic_data"] += produce_fields("uncached", batch([b"c"]))["topic_data"]
    codes = [each.partition_responses[0].error_code for each in wire.call("Produce", **both).responses]
    lines = httpx.get(f"{broker.http}/metrics", trust_env=False).text.splitlines()
    counts = [each.split()[-1] for each in lines if each.startswith("jjq_kafka_refused_batches_total")]
    assert (codes, counts) == ([Code.CORRUPT_MESSAGE, Code.NONE], ["1.0"])


@pytest.fixture
def throttled(serve):
    """A broker whose rate is used up for about two seconds."""
    broker = serve(token_records_per_s=100)
    broker.store.create_topic("t")
    reply = broker.wire().call("Produce", **produce_fields("t", batch([b"burst"] * 300)))
    assert (outcome(reply), 0 < reply.throttle_time_ms <= 2010) == (0, True)
    return broker


@pytest.mark.slow
def test_throttled_requests_are_refused_before_they_time_out(throttled):
    wire = throttled.wire()
    wire.send_together([("Produce", None, produce_fields("t", batch([b"late"])) | {"timeout_ms": 20})] * 3)
    assert [outcome(wire.receive()) for _ in range(3)] == [Code.REQUEST_TIMED_OUT] * 3
    assert until(lambda: wire.produce("t", batch([b"resent"])).base_offset >= 0)
    assert throttled.values("t")[300:] == [b"resent"]


@pytest.mark.exhaustive
def test_throttled_request_of_a_client_that_left_is_dropped_unless_it_expects_no_reply(throttled):
    for acks in (1, 0):
        wire = throttled.wire()
        wire.send("Produce", **produce_fields("t", batch([b"acks=%d" % acks]), acks=acks))
        wire.close()
    until(lambda: throttled.broker._servers["kafka"].session_count == 1 and len(throttled.values("t")) > 300)
    assert throttled.values("t")[300:] == [b"acks=0"]


@pytest.mark.slow
@pytest.mark.parametrize("client", ["confluent-kafka", "kafka-python"])
def test_idempotent_producer_continues_in_a_partition_that_does_not_know_it(broker, client):
    broker.store.create_topic("t")
    producer = broker.producer() if client == "confluent-kafka" else broker.python_producer()

    def send(value):
        if client == "kafka-python":
            return producer.send("t", value).get(WAIT_S).offset
        ((error, message),) = deliver(producer, "t", [{"value": value}])
        return error or message.offset()

    assert send(b"old") == 0
    broker.store.delete_topic("t")
    broker.store.create_topic("t")
    assert ([send(b"a"), send(b"b")], broker.values("t")) == ([0, 1], [b"a", b"b"])
