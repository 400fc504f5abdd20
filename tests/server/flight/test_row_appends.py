"""A producer's small batches for all its topics travel in one message, and each topic succeeds or fails alone."""

import fcntl

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.client.log import AppendStreams
from jjq.server.flight.sessions import FlightSessions
from tests.compat.harness import broker
from tests.support.brokers import create_token_secret
from tests.support.kafka import until
from tests.support.sync_rounds import connected, failing_sync, linux, store, waits  # noqa: F401

# ruff: noqa: F811
NAMES = ("a", "b", "c")


@pytest.fixture
def client(store):
    for name in NAMES:
        store.create_topic(name, partitions=2, schema={"n": int})
    with connected(store) as opened:
        produce(opened, 0)
        yield opened


def queue(producer, n):
    return [producer.push(name, {"n": n}, partition=partition) for name in NAMES for partition in (0, 1)]


def produce(store, n):
    with store.producer(linger_ms=60_000) as producer:
        futures = queue(producer, n)
    return [future.result().offset for future in futures]


def numbers(store, name):
    return store.topic(name).read().read_all()["n"].to_pylist()


def test_topics_share_a_message_and_a_round_of_syncs(store, client, waits, monkeypatch):
    send, batches = AppendStreams._send, []
    monkeypatch.setattr(AppendStreams, "_send", lambda *given: batches.append(given[3]) or send(*given))
    for n, writer in enumerate([client, store], 1):
        waits.clear()
        assert produce(writer, n) == [n] * 6
        assert waits == ["round"]
    assert batches == [None]
    assert [numbers(store, name) for name in NAMES] == [[0, 1, 2] * 2] * 3


def test_a_locked_topic_does_not_block_the_writers_of_others(store, client):
    with client.producer(linger_ms=60_000) as producer, (store.topic("b").directory(1) / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        queue(producer, 1)
        producer._end()
        until(lambda: numbers(store, "a") == numbers(store, "c") == [0, 1] * 2)
        assert store.topic("a").push({"n": 2}, partition=0).offset == 2
    assert numbers(store, "b") == [0, 1] * 2


@pytest.mark.slow
def test_a_deleted_or_grown_topic_does_not_affect_the_others(store, client):
    with client.producer(linger_ms=60_000) as producer:
        deleted, grown, same = (producer.push(name, {"n": 1}, key="key") for name in NAMES)
        store.delete_topic("a")
        store.alter_topic("b", partitions=7)
        producer.flush()
        assert isinstance(deleted.exception(), jjq.TopicDeleted)
    assert grown.result().partition == store.topic("b").choose(None, b"key")[0] > 1
    assert same.result().offset == 1
    assert sorted(numbers(store, "b")) == sorted(numbers(store, "c")) == [0, 0, 1]


def test_each_topic_needs_its_own_permission(store, tmp_path):
    for name in NAMES:
        store.create_topic(name, partitions=2, schema={"n": int})
    secret = create_token_secret(tmp_path / "store", "writer", read="*", write="b")
    with connected(store, token=secret) as client, client.producer(linger_ms=60_000) as producer:
        futures = queue(producer, 1)
        producer.flush()
        errors = [type(future.exception()) for future in futures]
    assert errors[::2] == [jjq.Forbidden, type(None), jjq.Forbidden]
    assert [numbers(store, name) for name in NAMES] == [[], [1, 1], []]


@pytest.mark.slow
@linux
def test_a_resent_message_writes_only_the_missing_parts(store, client, monkeypatch):
    send, once = AppendStreams._send, FlightSessions.run_once

    def lose_reply(*arguments):
        monkeypatch.setattr(AppendStreams, "_send", send)
        with failing_sync(store.topic("b"), 1, ".arrows"):
            send(*arguments)
        assert numbers(store, "b") == [0, 1, 0]
        raise flight.FlightUnavailableError("lost")

    def forgetful(sessions, session, about, act, instead=None):
        return instead() if about.get("again") else once(sessions, session, about, act, instead)

    monkeypatch.setattr(AppendStreams, "_send", lose_reply)
    monkeypatch.setattr(FlightSessions, "run_once", forgetful)
    assert produce(client, 1) == [1] * 6
    assert [numbers(store, name) for name in NAMES] == [[0, 1] * 2] * 3


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("kind", ["directory", "shared"])
def test_a_message_that_is_resent_after_a_correction_is_written_once(request, tmp_path, monkeypatch, kind):
    location, send = (
        request.getfixturevalue("shared").url if kind == "shared" else tmp_path / "store",
        AppendStreams._send,
    )

    def resend_elsewhere(streams, link, key, batch, about):
        monkeypatch.setattr(AppendStreams, "_send", send)
        send(streams, link, key, batch, about)
        client.delete_rows("b", "n = 0")
        return send(
            streams, link, key, batch, wire.encode(wire.decode(about) | {"id": 10**6, "again": True, "broker": ""})
        )

    with broker(location) as ready, jjq.connect(ready["flight"]) as client:
        for name in NAMES:
            client.create_topic(name, partitions=2, schema={"n": int})
        with client.producer(linger_ms=60_000) as producer:
            for n in range(3):
                if n == 1:
                    monkeypatch.setattr(AppendStreams, "_send", resend_elsewhere)
                queue(producer, n)
                producer.flush()
        assert producer.failed == 0
        assert [numbers(client, name) for name in NAMES] == [[0, 1, 2] * 2, [1, 2] * 2, [0, 1, 2] * 2]


def test_an_old_handle_does_not_round_a_widened_float(store, client):
    topic = client.create_topic("floats", schema=pa.schema({"n": pa.float32()}))
    topic.push({"n": 0.1})
    store.topic("floats").push_table(pa.table({"n": [0.2]}), merge_schema=True)
    topic.push({"n": 0.1})
    client.topic("floats").push({"n": 0.3})
    topic.push({"n": 0.1})
    assert numbers(store, "floats")[1:] == [0.2, 0.1, 0.3, 0.1]


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 100])
def test_a_push_follows_another_process_switching_to_producer_timestamps(store, client, count):
    store.create_topic("source")
    store.create_pipe("source", "a")
    assert (topic := client.topic("a")).config.timestamps == "producer"
    stamp = 1_700_000_000_000_000
    assert topic.push_many([{"n": 1}] * count, timestamps=[stamp] * count)[0].timestamp == stamp


def test_small_rows_with_a_large_encoding_are_accepted(store, client, monkeypatch):
    monkeypatch.setattr(wire, "MAX_ROWS_BYTES", 16 << 10)
    name = "customer_has_accepted_the_terms_of_service"
    topic = client.create_topic("nested", schema=pa.schema({"n": pa.list_(pa.struct({name: pa.bool_()}))}))
    topic.push({"n": [{name: True}] * 400})
    assert numbers(store, "nested") == [[{name: True}] * 400]


def test_invalid_messages_write_nothing(store, client):
    part = [0, [[1]], None, None, None]
    valid = {"topic_id": store.topic("a").id, "name": "a", "version": 1, "among": 0, "id": 9, "since": [0]}
    changes = [{"version": 2}, {"version": 0}, {"since": []}, {"id": None}, {"parts": 1}, {"parts": [part, part]}]
    wrong = [[2, -1], [[], None, [1], [["x"]], [[1, 2]], [[2**63]], [[True]]], [[], [1.5]], [[[[1, 2]]]], [[5], "x"]]
    changes += [
        {"parts": [[*part[:at], value, *part[at + 1 :]]]} for at, values in enumerate(wrong) for value in values
    ]
    streams = client.topic("a")._log._session.streams
    for change in changes:
        with pytest.raises((jjq.InvalidArgument, jjq.SchemaMismatch)):
            streams.append_rows([valid | {"parts": [part]} | change])
    assert numbers(store, "a") == [0, 0]
    assert streams.append_rows([valid | {"parts": [part]}])[0]["parts"][0][0] == 1
