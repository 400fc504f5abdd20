"""Live delivery and consumers' streams keep the guarantees of an ordinary poll."""

import contextlib
import random
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pyarrow as pa
import pytest
from pyarrow import flight

import jjq
from jjq import wire
from jjq.client import connection, consumer_streams
from jjq.client.brokers import BrokerLink
from jjq.directory.sqlite import SqliteDriver
from jjq.engine.consume.fetcher import Fetcher
from jjq.postgres.notifications import SAFETY_POLL_S
from jjq.server.auth.guard import Guard
from jjq.server.auth.tokens import TokenFile
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from jjq.storage.cluster import Cluster
from jjq.storage.tailing.recent import RecentBatch
from jjq.system import notification
from tests.support.flight import WAIT_S, until
from tests.support.generated_rows import random_headers, random_key, random_row, random_schema
from tests.support.proxy import proxy

directory_only = pytest.mark.parametrize("location", ["directory"], indirect=True)


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, tmp_path):
    return request.getfixturevalue("shared").url if request.param == "shared" else tmp_path


@pytest.fixture
def local(location):
    with jjq.open(location, maintenance=False) as store:
        yield store


@pytest.fixture
def other(location, local):
    """Has its own followers, as another process does."""
    with jjq.open(location, maintenance=False) as store:
        yield store


@contextlib.contextmanager
def served(store, folder, **options):
    settings = ServerSettings(store=folder, flight_port=0, **options)
    server = FlightServer(store, settings, Guard(settings))
    server.port = server.start()
    server.url, server.tokens = f"jjq://127.0.0.1:{server.port}", TokenFile(settings.tokens_file)
    try:
        # At its next ping, a client leaves a broker that is not in its shared store's cluster.
        with mock.patch.object(Cluster, "urls", return_value=[server.url]):
            yield server
    finally:
        server.stop(30)


@pytest.fixture
def server(local, tmp_path):
    with served(local, tmp_path) as started:
        yield started


@pytest.fixture
def remote(server):
    with jjq.connect(server.url, retry_s=0) as store:
        yield store


@pytest.fixture
def topic(local):
    created = local.create_topic("t", partitions=2, schema={"n": int}, sync="none")
    for partition in range(2):
        created.push({"n": -1}, partition=partition)
    return created


@pytest.fixture
def subscriber(remote, topic):
    return live(remote.create_subscriber("t", "s", start="latest"))


def spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


def live(subscriber):
    """Polls until a poll needs no ordinary read."""

    def is_live():
        with spy(Fetcher, "take_many") as reads:
            assert subscriber.poll(timeout=0.01) == []
        return not reads.called

    until(is_live)
    return subscriber


def push(topic, *numbers, partition=0):
    for number in numbers:
        topic.push({"n": number}, partition=partition)


def poll(subscriber, most=500, **limits):
    return [record.value["n"] for record in subscriber.poll(most, WAIT_S, **limits)]


@pytest.mark.slow
@directory_only
def test_a_live_row_needs_no_query_read_arrow_or_call(remote, topic, monkeypatch):
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 600.0)
    subscribers = [live(remote.create_subscriber("t", start="latest")) for _ in range(3)]
    with (
        spy(SqliteDriver, "_idle_connection") as queries,
        spy(Fetcher, "take_many") as reads,
        spy(RecentBatch, "columns") as conversions,
        spy(BrokerLink, "action") as calls,
        spy(wire, "pack_records") as encodings,
    ):
        for number in range(5):
            topic.push({"n": number}, key=b"%d" % number, headers={"trace": b"1"})
            assert [poll(each) for each in subscribers] == [[number]] * 3
    assert [each.call_count for each in (queries, reads, conversions, encodings)] == [0, 0, 0, 5]
    assert {call.args[1] for call in calls.mock_calls} <= {"ping"}


@directory_only
def test_a_waiting_subscription_needs_no_query_and_notices_new_topics(local, remote, topic, monkeypatch):
    monkeypatch.setattr(notification, "_SAFETY_POLL_S", 600.0)
    monkeypatch.setattr(connection, "_WAIT_S", 30.0)
    with ThreadPoolExecutor(1) as pool, remote.pubsub(ignore_subscribe_messages=True) as subscription:
        subscription.psubscribe("t*")

        def during_wait(publish):
            with spy(notification.Listener, "sleep") as sleeps:
                message = pool.submit(subscription.get_message, None)
                until(lambda: sleeps.called)
            publish()
            return message.result(WAIT_S)["data"]

        assert during_wait(lambda: push(topic, 1)) == {"n": 1}
        with spy(SqliteDriver, "_idle_connection") as queries:
            assert during_wait(lambda: push(topic, 2)) == {"n": 2}
        assert not queries.called
        assert during_wait(lambda: local.create_topic("two", sync="none").push(b"x")) == b"x"


def test_consumers_share_one_stream_for_their_frequent_requests(remote, topic, subscriber, monkeypatch):
    monkeypatch.setattr(consumer_streams, "_IDLE_S", 600.0)
    channel = remote.channel("t", "c", create=True)
    channel.ack_many(channel.receive(10))
    with spy(BrokerLink, "action") as calls, spy(consumer_streams._ConsumerStream, "__init__") as opened:
        push(topic, 1, 2, 3)
        assert poll(subscriber) == [1, 2, 3]
        subscriber.commit()
        deliveries = channel.receive(2, WAIT_S)
        deliveries[0].ack()
    assert {call.args[1] for call in calls.mock_calls} <= {"ping"}
    assert not opened.called
    assert (subscriber.positions(), channel.counts().in_flight) == ({0: 4, 1: 1}, 1)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("seed", range(4))
def test_live_rows_equal_stored_rows(location, local, remote, other, seed):
    chance = random.Random(seed)
    schema = random_schema(chance, 10)
    local.create_topic("g", schema=schema, sync="none").push({})
    subscriber, found = live(remote.create_subscriber("g", start="latest")), []
    if isinstance(location, str):  # the start of PostgreSQL's notifications ends live delivery once
        until(lambda: local.context.storage.coordinator.notifications.poll_s == SAFETY_POLL_S)
        live(subscriber)
    with spy(Fetcher, "take_many") as reads:
        for store in [local, remote, other] * 3:
            store.topic("g").push(random_row(chance, schema), key=random_key(chance), headers=random_headers(chance))
            found += subscriber.poll(timeout=WAIT_S)
    assert not reads.called
    assert repr(found) == repr(other.create_subscriber("g", start=1).poll())


@pytest.mark.slow
@pytest.mark.sampled(1)
@pytest.mark.parametrize("seed", range(3))
def test_random_calls_give_the_same_results_as_in_an_embedded_store(local, remote, other, seed):
    chance, stores = random.Random(seed), (local, remote)
    topic = local.create_topic("r", sync="none")
    pair = [store.create_subscriber("r") for store in stores]
    calls = [
        *[lambda each, number: each.poll(500, 0.002)] * 4,
        lambda each, number: each.poll(number, 0.002),
        lambda each, number: each.poll(500, 0.002, max_bytes=number),
        lambda each, number: each.poll(),
        lambda each, number: each.pop(),
        lambda each, number: (each.commit(), each.pop()),
        lambda each, number: (each.commit(), each.positions()),
        lambda each, number: each.seek(-number),
    ]
    for _ in range(80):
        for _ in range(chance.randrange(3)):
            topic.push_many([b"x"] * chance.randint(1, 2))
        call, number = chance.choice(calls), chance.randint(1, 3)
        assert call(pair[0], number) == call(pair[1], number)


def test_an_empty_poll_has_seen_all_earlier_pushes(subscriber, other):
    for number, timeout in enumerate([1e-9, 1e-4, 0, 1e-4, 1e-4] * 3):
        push(other.topic("t"), number)
        assert [record.value for record in subscriber.poll(timeout=timeout)] == [{"n": number}]


@pytest.mark.sampled(1)
def test_a_slow_consumer_catches_up_and_becomes_live_again(local, topic, subscriber):
    push(topic, 0)
    assert poll(subscriber) == [0]
    push(topic, *range(1, 150))
    assert len(local.context.tail_caches.get(topic.id, 0).tail.batches) <= 64
    assert poll(subscriber, 100) + poll(subscriber) == list(range(1, 150))
    live(subscriber)
    push(topic, 150)
    assert poll(subscriber) == [150]


def test_a_commit_includes_only_the_records_that_were_iterated(topic, subscriber):
    push(topic, 1, 2, 3)
    assert next(iter(subscriber)).value == {"n": 1}
    subscriber.commit()
    assert subscriber.positions() == {0: 2, 1: 1}


def test_a_seek_keeps_the_live_progress_of_other_partitions(topic, subscriber):
    push(topic, 1)
    push(topic, 2, partition=1)
    assert poll(subscriber) == [1, 2]
    subscriber.seek({0: 0})
    assert poll(subscriber) == [-1, 1]


def test_trimmed_records_are_not_delivered(topic, subscriber, other):
    push(topic, 1, 2)
    other.topic("t").trim({0: 2})
    with pytest.raises(jjq.DataLoss):
        poll(subscriber)


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_redacted_values_are_not_delivered(topic, subscriber, other):
    push(topic, 1, 2)
    assert other.redact("t", "n = 1") == 1
    assert poll(subscriber) == [None, 2]


@pytest.mark.sampled(1)
def test_new_columns_and_partitions_are_delivered(subscriber, other):
    other.alter_topic("t", add_columns=pa.schema({"s": pa.string()})).push({"n": 1, "s": "x"})
    assert [record.value for record in subscriber.poll(timeout=WAIT_S)] == [{"n": 1, "s": "x"}]
    live(subscriber)
    push(other.alter_topic("t", partitions=3), 2, partition=2)
    assert poll(subscriber) == [2]
    live(subscriber)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("end", "error"),
    [
        (lambda store, _: store.delete_subscriber("s"), jjq.SubscriberNotFound),
        (lambda store, _: store.delete_topic("t"), jjq.TopicDeleted),
        (lambda _, subscriber: subscriber.close(), jjq.StoreClosed),
    ],
)
def test_a_waiting_poll_fails_at_once(server, subscriber, other, monkeypatch, end, error):
    monkeypatch.setattr(connection, "_WAIT_S", 30.0)
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(subscriber.poll, timeout=30)
        until(lambda: server.requests.running_counts["poll"])
        end(other, subscriber)
        assert isinstance(waiting.exception(WAIT_S), error)


@directory_only
def test_a_token_that_is_revoked_during_the_wait_gets_no_record(server, topic):
    secret, _ = server.tokens.create("reader", read=("t",))
    with jjq.connect(server.url, token=secret) as store, ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(poll, live(store.create_subscriber("t", start="latest")))
        until(lambda: server.requests.running_counts["poll"])
        server.tokens.revoke("reader")
        push(topic, 1)
        assert isinstance(waiting.exception(WAIT_S), jjq.Unauthorized)


@directory_only
def test_a_lost_delivery_is_repeated_and_not_committed(server, topic):
    with proxy(server.port) as network, jjq.connect(network.url, retry_s=0) as store:
        subscriber = live(store.create_subscriber("t", start="latest"))
        push(topic, 1)
        network.lose_reply_to = b"credit\n"
        with pytest.raises(jjq.BrokerUnavailable):
            poll(subscriber)
        store.backend.connection.retry_s = 30
        subscriber.commit()
        assert subscriber.positions() == {0: 1, 1: 1}
        assert poll(subscriber) == [1]


def test_live_progress_survives_the_end_of_a_session(server, topic, subscriber):
    push(topic, 1)
    assert poll(subscriber) == [1]
    server._state.sessions._sessions.popitem()[1].close()
    subscriber.commit()
    push(topic, 2)
    assert (subscriber.positions(), poll(subscriber)) == ({0: 2, 1: 1}, [2])


@pytest.mark.slow
@directory_only
def test_a_poll_times_out_when_the_broker_is_silent(server, topic, monkeypatch):
    with proxy(server.port) as network, jjq.connect(network.url, retry_s=0) as store:
        subscriber = live(store.create_subscriber("t", start="latest"))
        monkeypatch.setattr(connection, "_MARGIN_S", 0.1)
        network.hang()
        with pytest.raises(jjq.BrokerUnavailable):
            subscriber.poll(timeout=0.1)
        network.flow()


@pytest.mark.slow
@directory_only
def test_an_idle_stream_is_closed(subscriber, remote, monkeypatch):
    monkeypatch.setattr(consumer_streams, "_IDLE_S", 0.01)
    subscriber.poll()
    until(lambda: not remote.backend.connection._streams._idle_streams)
    live(subscriber)


@directory_only
def test_a_refused_stream_falls_back_to_actions(local, topic, tmp_path):
    with served(local, tmp_path, max_subscriptions=1) as server, jjq.connect(server.url, retry_s=0) as store:
        subscriber = store.create_subscriber("t")
        with server._server._stream_slots, spy(BrokerLink, "action") as calls:
            for _ in range(20):  # the refusal races with the request
                store.backend.connection.ping()
                assert subscriber.peek().value == {"n": -1}
        assert [call.args[1] for call in calls.mock_calls].count("peek") == 20


@directory_only
def test_invalid_requests_get_errors_and_leave_the_stream_open(server):
    with flight.connect(f"grpc://127.0.0.1:{server.port}") as client:
        options = flight.FlightCallOptions(headers=[(b"jjq-stream", b"1")])
        writer, reader = client.do_exchange(flight.FlightDescriptor.for_command(b""), options)
        bodies = [b"{", b"7", b'["session-1",1,0,1,1,"x",[]]', b'["session-1",1,0,1,1,0,[[0.5,0]]]']
        with writer:
            for request in [b"\xff", b"poll\n[]", *(b"credit\n" + each for each in bodies)]:
                writer.write_metadata(request)
                reply = reader.read_chunk().app_metadata.to_pybytes()
                assert (reply[:1], wire.decode(reply[1:])["code"]) == (b"!", "invalid_argument")
            writer.write_metadata(b'credit\n["session-1",1,0,1,1,0,[]]')
            assert reader.read_chunk().app_metadata == b"~"
