"""NSQ's HTTP routes, called as NSQ's documentation shows."""

import struct

import pytest

from tests.support.http import HttpServerFactory, RunningServer

pytestmark = pytest.mark.sampled(fast=1)


def values(front: RunningServer, topic: str) -> list[bytes]:
    return [bytes(each) for each in front.store.topic(topic).read(columns=["value"]).read_all().column(0).to_pylist()]


def frames(*messages: bytes) -> bytes:
    return struct.pack(">i", len(messages)) + b"".join(struct.pack(">i", len(each)) + each for each in messages)


def test_pub_pushes_the_body_and_creates_the_topic(front: RunningServer) -> None:
    answer = front.client.post("/pub?topic=orders", content=b"hello \xff world")
    assert (answer.status_code, answer.text) == (200, "OK")
    assert values(front, "orders") == [b"hello \xff world"]


def test_pub_accepts_any_content_type(front: RunningServer) -> None:
    for kind in ("application/x-www-form-urlencoded", "application/json", "text/plain", "x/y"):
        assert front.client.post("/pub?topic=orders", content=b"{}", headers={"content-type": kind}).text == "OK"
    assert values(front, "orders") == [b"{}"] * 4


def test_mpub_pushes_each_line_or_each_frame(front: RunningServer) -> None:
    assert front.client.post("/mpub?topic=lines", content=b"one\ntwo\n\nthree\n").text == "OK"
    assert front.client.post("/mpub?topic=lines", content=b"\n").text == "OK"
    assert values(front, "lines") == [b"one", b"two", b"three"]
    assert front.client.post("/mpub?topic=frames&binary", content=frames(b"one\n", b"\0\xff")).text == "OK"
    assert values(front, "frames") == [b"one\n", b"\0\xff"]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("path", "body", "status", "message"),
    [
        ("/pub", b"x", 400, "MISSING_ARG_TOPIC"),
        ("/pub?topic=", b"x", 400, "INVALID_TOPIC"),
        ("/pub?topic=a%20b", b"x", 400, "INVALID_TOPIC"),
        ("/pub?topic=a:b", b"x", 400, "INVALID_TOPIC"),
        ("/pub?topic=" + "x" * 65, b"x", 400, "INVALID_TOPIC"),
        ("/pub?topic=..%2F..%2Fx", b"x", 400, "INVALID_TOPIC"),
        ("/pub?topic=t", b"", 400, "MSG_EMPTY"),
        ("/pub?topic=t&defer=x", b"x", 400, "INVALID_DEFER"),
        ("/pub?topic=t&defer=-1", b"x", 400, "INVALID_DEFER"),
        ("/pub?topic=t&defer=3600001", b"x", 400, "INVALID_DEFER"),
        ("/pub?topic=t", b"x" * 5000, 413, "MSG_TOO_BIG"),
        ("/channel/create?topic=t!&channel=c", b"", 400, "INVALID_ARG_TOPIC"),
        ("/mpub?topic=t&binary=true", b"abc", 413, "BAD_BODY"),
        ("/mpub?topic=t&binary=true", struct.pack(">i", 2_000_000_000), 413, "BAD_BODY"),
        ("/mpub?topic=t&binary=true", frames(b"one", b"two")[:-1], 413, "BAD_MESSAGE"),
        ("/mpub?topic=t&binary=true", struct.pack(">ii", 1, -5), 413, "BAD_MESSAGE"),
        ("/topic/empty?topic=none", b"", 404, "TOPIC_NOT_FOUND"),
        ("/topic/delete?topic=none", b"", 404, "TOPIC_NOT_FOUND"),
        ("/channel/create?topic=none", b"", 400, "MISSING_ARG_CHANNEL"),
        ("/channel/pause?topic=there&channel=none", b"", 404, "CHANNEL_NOT_FOUND"),
        ("/channel/pause?topic=there&channel=a%2Fb", b"", 400, "INVALID_ARG_CHANNEL"),
    ],
)
def test_errors_have_nsq_messages_and_jjq_codes(
    serve: HttpServerFactory, path: str, body: bytes, status: int, message: str
) -> None:
    front = serve(max_record_bytes=4096)
    front.store.create_topic("there")
    answer = front.client.post(path, content=body)
    assert (answer.status_code, answer.json()["message"]) == (status, message)
    assert answer.json()["code"]
    assert [each.name for each in front.store.topics()] == ["there"]


def test_deferred_message_is_delayed_only_on_channels(front: RunningServer) -> None:
    front.client.post("/topic/create?topic=orders")
    front.client.post("/channel/create?topic=orders&channel=workers")
    assert front.client.post("/pub?topic=orders&defer=3600000", content=b"later").text == "OK"
    with front.store.channel("orders", "workers") as channel:
        assert channel.receive() == []
        assert channel.counts().deferred == 1
    assert values(front, "orders") == [b"later"]


def test_topics_are_created_emptied_paused_and_deleted(front: RunningServer) -> None:
    for _ in range(2):
        assert front.client.post("/topic/create?topic=orders").status_code == 200
    front.client.post("/pub?topic=orders", content=b"x")
    assert front.client.post("/topic/empty?topic=orders").status_code == 200
    topic = front.store.topic("orders")
    assert (topic.offsets()[0].start, topic.offsets()[0].end) == (1, 1)
    assert front.client.post("/topic/pause?topic=orders").status_code == 200
    assert topic.paused
    assert front.client.post("/topic/unpause?topic=orders").status_code == 200
    assert not topic.paused
    assert front.client.post("/topic/delete?topic=orders").status_code == 200
    assert front.store.topics() == []


def test_channels_are_created_paused_emptied_and_deleted(front: RunningServer) -> None:
    front.client.post("/pub?topic=orders", content=b"x")
    for _ in range(2):
        assert front.client.post("/channel/create?topic=orders&channel=workers").status_code == 200
    channel = front.store.channel("orders", "workers")
    assert channel.counts().depth == 1
    assert front.client.post("/channel/pause?topic=orders&channel=workers").status_code == 200
    assert channel.paused
    assert front.client.post("/channel/unpause?topic=orders&channel=workers").status_code == 200
    assert not channel.paused
    assert front.client.post("/channel/empty?topic=orders&channel=workers").status_code == 200
    assert channel.counts().depth == 0
    channel.close()
    assert front.client.post("/channel/delete?topic=orders&channel=workers").status_code == 200
    assert front.store.channels() == []


def test_name_suffix_makes_a_topic_ephemeral(front: RunningServer) -> None:
    with front.store.pubsub() as listener:
        listener.subscribe("news#ephemeral")
        assert front.client.post("/pub?topic=news%23ephemeral", content=b"x").text == "OK"
        assert front.store.topic("news#ephemeral").config.ephemeral


def test_stats_have_the_fields_that_nsq_tools_read(front: RunningServer) -> None:
    front.client.post("/mpub?topic=orders", content=b"a\nbb\nccc")
    front.client.post("/channel/create?topic=orders&channel=workers")
    with front.store.channel("orders", "workers") as channel:
        first, _ = channel.receive(2)
        first.ack()
        found = front.json("GET", "/stats?format=json")
        assert found["health"] == "OK"
        (topic,) = found["topics"]
        assert (topic["topic_name"], topic["message_count"], topic["paused"]) == ("orders", 3, False)
        (there,) = topic["channels"]
        assert (there["channel_name"], there["depth"], there["in_flight_count"]) == ("workers", 1, 1)
        assert (there["message_count"], there["client_count"], len(there["clients"])) == (3, 1, 1)
        text = front.client.get("/stats").text
        assert "[orders" in text
        assert "[workers" in text
        assert front.json("GET", "/stats?format=json&topic=orders&channel=x")["topics"][0]["channels"] == []


def test_ping_and_info(front: RunningServer) -> None:
    assert front.client.get("/ping").text == "OK"
    assert front.json("GET", "/info")["http_port"] == front.port


def test_emptying_a_topic_keeps_its_channels_backlogs(front: RunningServer) -> None:
    with front.store.channel("orders", "workers", create=True) as channel:
        front.client.post("/mpub?topic=orders", content=b"a\nb\nc")
        in_flight = channel.receive(1)
        assert front.client.post("/topic/empty?topic=orders").status_code == 200
        channel.requeue_many(in_flight, delay=0)
        assert sorted(each.record.value for each in channel.receive(10)) == [b"a", b"b", b"c"]


def test_a_channel_can_be_created_before_its_topic(front: RunningServer) -> None:
    assert front.client.post("/channel/create?topic=orders&channel=billing").status_code == 200
    front.client.post("/pub?topic=orders", content=b"first")
    with front.store.channel("orders", "billing") as channel:
        assert [each.record.value for each in channel.receive()] == [b"first"]
