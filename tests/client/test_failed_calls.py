"""A call that fails does not move its consumer, and a commit never undoes another handle's seek."""

import asyncio

import pytest

import jjq
from jjq import wire
from jjq.client.brokers import BrokerLink
from jjq.client.consumer_streams import ConsumerStreams
from jjq.server.auth.guard import Guard
from jjq.server.flight.server import FlightServer
from jjq.server.settings import ServerSettings
from tests.support.proxy import proxy


@pytest.fixture
def local(tmp_path):
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        store.create_topic("t", sync="none").push_many([b"%d" % n for n in range(9)])
        yield store


@pytest.fixture
def server(local):
    settings = ServerSettings(store=local.path, flight_port=0)
    started = FlightServer(local, settings, Guard(settings))
    started.port = started.start()
    yield started
    started.stop(30)


@pytest.fixture
def network(server):
    with proxy(server.port) as relay:
        yield relay


@pytest.fixture
def remote(network):
    with jjq.connect(network.url, retry_s=0) as store:
        yield store


@pytest.fixture(params=["lost reply", "interrupt"])
def fail(request, network, remote, monkeypatch):
    """`fail(action, call)` makes a call fail after the broker has run its action, and then makes other requests."""

    def run(action, call):
        if request.param == "lost reply":
            network.lose_reply_to, error = action.encode(), jjq.BrokerUnavailable
        connection = remote.backend.connection

        def interrupted(send):
            def call(*args):
                reply = send(*args)
                if action in args:
                    raise error
                return reply

            return call

        with monkeypatch.context() as patch:
            if request.param == "interrupt":
                error = KeyboardInterrupt
                patch.setattr(BrokerLink, "action", interrupted(BrokerLink.action))
                patch.setattr(ConsumerStreams, "send", interrupted(ConsumerStreams.send))
            with pytest.raises(error):
                call()
        connection.retry_s = 30
        remote.create_topic("other", exist_ok=True).push(b"x")
        remote.create_subscriber("other").close()
        connection.retry_s = 0

    return run


def offsets(records):
    return [each.offset for each in records]


def expire_sessions(server):
    sessions = server._state.sessions
    for name in list(sessions._sessions):
        sessions._sessions.pop(name).close()


@pytest.mark.slow
def test_a_failed_poll_skips_nothing(remote, fail):
    subscriber = remote.create_subscriber("t", "s")
    for start in (0, 3):
        fail("poll", lambda: subscriber.poll(3, timeout=5))
        subscriber.commit()
        assert subscriber.positions() == {0: start}
        assert offsets(subscriber.poll(3, timeout=5)) == [start, start + 1, start + 2]
    subscriber.commit()
    assert subscriber.pop().offset == 6
    fail("poll", lambda: next(iter(subscriber)))

    async def first():
        return await anext(aiter(subscriber))

    assert asyncio.run(first()).offset == 7


def test_an_interrupt_while_decoding_skips_nothing(remote, monkeypatch):
    def interrupt(_):
        raise KeyboardInterrupt

    subscriber, channel = remote.create_subscriber("t", "s"), remote.channel("t", "c", create=True)
    with monkeypatch.context() as patch:
        patch.setattr(wire, "unpack_records", interrupt)
        for call in (subscriber.poll, channel.receive):
            with pytest.raises(KeyboardInterrupt):
                call(2)
    assert offsets(subscriber.poll(2)) == offsets(each.record for each in channel.receive(2)) == [0, 1]


@pytest.mark.slow
def test_after_a_failed_seek_polling_continues_at_the_cursor(remote, fail):
    subscriber = remote.create_subscriber("t", "s")
    assert next(iter(subscriber)).offset == 0  # buffers the rest
    fail("seek", lambda: subscriber.seek(5))
    cursor = subscriber.positions()[0]
    assert offsets(subscriber.poll(1)) == [cursor]


@pytest.mark.slow
def test_a_failed_receive_uses_no_attempt(remote, fail):
    channel = remote.channel("t", "c", create=True, max_attempts=1)
    fail("receive", lambda: channel.receive(3))
    found = [*channel.receive(2), *channel.receive(1), *channel.receive(1)]
    assert [(each.record.offset, each.attempts) for each in found] == [(0, 1), (1, 1), (2, 1), (3, 1)]
    channel.ack_many(found)
    assert channel.counts().in_flight == 0


@pytest.mark.slow
def test_a_failed_get_message_loses_none(local, remote, fail):
    subscription = remote.pubsub(ignore_subscribe_messages=True)
    subscription.subscribe("t")
    assert subscription.get_message() is None
    local.topic("t").push_many([b"a", b"b"])
    fail("get_message", subscription.get_message)
    assert [subscription.get_message()["data"] for _ in range(2)] == [b"a", b"b"]
    assert subscription.get_message() is None


@pytest.mark.parametrize("target", [0, 2, 7])
@pytest.mark.parametrize("commits", [True, False])
def test_an_expired_session_cannot_undo_a_seek(local, server, remote, target, commits):
    subscriber = remote.create_subscriber("t", "s")
    assert len(subscriber.poll(5)) == 5
    expire_sessions(server)
    local.subscriber("s").seek(target)
    for _ in range(2 * commits):
        with pytest.raises(jjq.SubscriberBusy):
            subscriber.commit()
    assert subscriber.positions() == {0: target}
    assert offsets(subscriber.poll(1)) == [target]
    subscriber.commit()
    assert subscriber.positions() == {0: target + 1}


def test_an_expired_session_commits_unless_another_consumer_polls(local, server, remote):
    subscriber = remote.create_subscriber("t", "s")
    subscriber.poll(1)
    subscriber.seek(2)
    assert offsets(subscriber.poll(2)) == [2, 3]
    expire_sessions(server)
    with local.subscriber("s") as other:
        other.poll(1)
        with pytest.raises(jjq.SubscriberBusy):
            subscriber.commit()
    subscriber.commit()
    assert subscriber.positions() == {0: 4}
