"""Publishing and consuming over NSQ's TCP protocol."""

import json
from decimal import Decimal
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import now_us
from tests.support.brokers import serving
from tests.support.nsq import RESPONSE, Client, NsqBroker, identify, mpub, port_of, pub, sized, until

pytestmark = pytest.mark.sampled(fast=1)


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("topic", ["events", "_t", ".t", "-t"])
def test_pipelined_publishes_keep_their_order(broker: NsqBroker, topic: str) -> None:
    client, large = broker.connect(), bytes(range(256)) * 10_000
    client.send(pub(topic, b"a") + pub(topic, b"\xff") + mpub(topic, [b"c", large]) + b"NOP\n" + pub(topic, b"e"))
    assert [client.frame(RESPONSE) for _ in range(4)] == [b"OK"] * 4
    assert broker.values(topic) == [b"a", b"\xff", b"c", large, b"e"]
    client.subscribe(topic, topic, 5)
    assert [client.message().body for _ in range(5)] == broker.values(topic)


@pytest.mark.slow
def test_json_bodies_are_rows_of_a_typed_topic(broker: NsqBroker) -> None:
    topic = broker.store.create_topic("t", schema=pa.schema([("n", pa.int64()), ("d", pa.decimal128(20, 2))]))
    client = broker.connect()
    assert client.call(pub("t", b'{"n":1,"d":123456789012345678.91}') + pub("t", b"x") + pub("t", b"{}")) == b"OK"
    assert client.fatal() == "E_BAD_MESSAGE"
    for bad in (b"[]", b"null", b'{"n":1.5}', b'{"other":1}', b'{"n":1,"n":2}', b"\xff", b"[" * 100_000):
        assert broker.connect().fatal(mpub("t", [b'{"n":9}', bad])) == "E_BAD_MESSAGE"
    assert broker.http.post("/pub?topic=t", content=b'{"n":2}').text == "OK"
    assert broker.http.post("/mpub?topic=t", content=b'{"n":3}').text == "OK"
    assert topic.read(metadata=[]).read_all().to_pydict() == {
        "n": [1, 2, 3],
        "d": [Decimal("123456789012345678.91"), None, None],
    }
    assert json.loads(client_body := broker.connect().subscribe("t", "c").message().body) == {
        "n": 1,
        "d": "123456789012345678.91",
    }
    assert broker.connect().call(pub("t", client_body)) == b"OK"


def test_rdy_limits_the_messages_in_flight(broker: NsqBroker) -> None:
    client = broker.connect().subscribe("t", "c", 2)
    positions = broker.store.topic("t").push_many([b"a", None, b"c", b"d"])
    first, second = client.message(), client.message()
    assert (first.body, first.attempts, first.timestamp_ns, second.body) == (
        b"a",
        1,
        positions[0].timestamp * 1000,
        b"",
    )
    client.assert_idle()
    client.send(b"FIN %b\n" % first.id)
    assert client.message().body == b"c"
    assert client.error(b"FIN %b\n" % first.id) == "E_FIN_FAILED"
    assert client.error(b"REQ %b 0\n" % first.id) == "E_REQ_FAILED"
    assert client.call(b"CLS\nRDY 9\nFIN %b\n" % second.id) == b"CLOSE_WAIT"
    client.assert_idle()
    client.close()
    other = broker.connect().subscribe("t", "c", 9)
    assert {(each.body, each.attempts) for each in (other.message(), other.message())} == {(b"c", 2), (b"d", 1)}


def test_ids_differ_between_partitions_and_belong_to_one_connection(broker: NsqBroker) -> None:
    topic = broker.store.create_topic("t", partitions=2)
    for partition in (0, 1):
        topic.push(b"x", partition=partition)
    client = broker.connect().subscribe("t", "c", 2)
    ids = client.message().id, client.message().id
    assert broker.connect().subscribe("t", "c", 0).error(b"FIN %b\n" % ids[0]) == "E_FIN_FAILED"
    client.send(b"FIN %b\nFIN %b\n" % ids)
    client.close()
    until(lambda: broker.store.channel("t", "c").counts().acked == 2)


@pytest.mark.slow
def test_requeue_has_no_attempt_limit_and_delays_apply(broker: NsqBroker) -> None:
    client = broker.connect()
    assert client.call(b"DPUB t 3600000\n" + sized(b"later")) == client.call(b"DPUB t 20\n" + sized(b"soon")) == b"OK"
    first = client.subscribe("t", "c").message()
    assert first.body == b"soon"
    for attempts in range(2, 9):
        client.send(b"REQ %b 0\n" % first.id)
        assert client.message() == first._replace(attempts=attempts)
    client.send(b"REQ %b 3600000\n" % first.id)
    client.assert_idle()
    assert broker.store.channel("t", "c").counts().deferred == 2


def test_touch_extends_the_lease_and_sub_keeps_channel_settings(broker: NsqBroker) -> None:
    broker.store.channel("t", "c", create=True, max_attempts=2, ack_timeout=100).topic.push(b"x")
    client = broker.connect().subscribe("t", "c")
    message = client.message()
    original_deadline = now_us() + 100_000_000
    later = broker.store.channel("t", "c", clock=lambda: original_deadline)
    assert (later.max_attempts, later.counts().in_flight) == (2, 0)
    client.send(b"TOUCH %b\n" % message.id)
    client.assert_idle()
    assert later.counts().in_flight == 1


@pytest.mark.slow
def test_msg_timeout_applies_only_to_its_connection(broker: NsqBroker) -> None:
    broker.store.channel("t", "c", create=True, ack_timeout=3600).topic.push(b"x")
    client = broker.connect()
    assert client.call(identify(msg_timeout=1000)) == b"OK"
    first = client.subscribe("t", "c").message()
    assert client.message() == first._replace(attempts=2)
    assert broker.store.channel("t", "c").ack_timeout == 3600


def test_sampling_finishes_the_skipped_messages(broker: NsqBroker) -> None:
    client = broker.connect()
    assert client.call(identify(sample_rate=10)) == client.call(mpub("t", [b"x"] * 1000)) == b"OK"
    client.subscribe("t", "c", 1000).message()
    counts = broker.store.channel("t", "c").counts()
    assert counts.acked + counts.in_flight == 1000
    assert 0 < counts.in_flight < 300


@pytest.mark.slow
def test_only_the_first_durable_channel_gets_the_backlog(broker: NsqBroker) -> None:
    producer = broker.connect()
    producer.call(pub("t", b"old"))
    clients = [broker.connect().subscribe("t", name) for name in ("tail#ephemeral", "first", "second")]
    producer.call(pub("t", b"new"))
    assert [each.message().body for each in clients] == [b"new", b"old", b"new"]


@pytest.mark.parametrize("topic", ["t", "t#ephemeral"])
def test_an_ephemeral_channel_ends_with_its_last_consumer(broker: NsqBroker, topic: str) -> None:
    first, second = (broker.connect().subscribe(topic, "c#ephemeral", 0) for _ in range(2))
    assert first.fatal(b"BYE\n") == "E_INVALID"
    broker.connect().call(pub(topic, b"x"))
    second.send(b"RDY 1\n")
    assert second.message().body == b"x"
    assert second.fatal(b"BYE\n") == "E_INVALID"
    assert broker.store.channels() == []
    assert [each.name for each in broker.store.topics()] == (["t"] if topic == "t" else [])


@pytest.mark.slow
def test_maintenance_removes_the_ephemeral_channels_of_a_killed_broker(tmp_path: Path) -> None:
    with serving(tmp_path / "store", "--nsq-port", "0", "--no-http", "--no-flight") as served:
        client = Client(port_of(served.ready["nsq"])).subscribe("t", "c#ephemeral")
    client.close()
    with jjq.open(served.store, maintenance=False) as store:
        store.channel("t", "unused#ephemeral", create=True).close()
        assert len(store.channels()) == 2
        store.maintain()
        assert [each.name for each in store.channels()] == ["unused#ephemeral"]


def test_pausing_and_deleting_reach_a_waiting_consumer(broker: NsqBroker) -> None:
    client = broker.connect().subscribe("t", "c", 2)
    channel = broker.store.channel("t", "c")
    channel.pause()
    channel.topic.push(b"x")
    client.assert_idle()
    channel.unpause()
    assert client.message().body == b"x"
    broker.store.delete_channel("t", "c")
    assert client.fatal() == "E_SUB_FAILED"


@pytest.mark.slow
def test_stopping_returns_messages_in_flight(broker: NsqBroker) -> None:
    client = broker.connect()
    client.call(pub("t", b"x"))
    client.subscribe("t", "c").message()
    broker.broker.stop()
    assert client.input.read() == b""
    assert broker.store.channel("t", "c").counts().depth == 1
