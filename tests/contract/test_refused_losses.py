"""Calls that would lose records later are refused, and the advice in their errors works."""

import asyncio
import threading
from datetime import UTC, datetime, timedelta

import pytest

import jjq
from jjq.access import topic_state


def values(topic):
    return topic.read().read_all()["value"].to_pylist()


def test_upper_case_m_is_no_unit(store, topic):
    for call in (
        lambda: store.alter_topic("letters", retention="3M"),
        lambda: store.alter_topic("letters", segment_age="3 M"),
        lambda: store.channel("letters", "work", create=True, ack_timeout="3M"),
        lambda: topic.trim("-3M"),
    ):
        with pytest.raises(jjq.InvalidArgument, match="us, ms, s, min, h, d or w"):
            call()
    assert store.topic("letters").config == topic.config
    for text, seconds in [("3m", 180), ("3 MIN", 180), ("3000MS", 3), ("3H", 10_800)]:
        assert store.alter_topic("letters", retention=text).config.retention_us == seconds * 10**6


def test_topic_from_publish_refuses_durable_uses_until_it_is_durable(store):
    listener = store.pubsub()
    listener.subscribe("orders")
    store.publish("orders", b"hello")
    listener.get_message(timeout=0)
    uses = (
        lambda: store.create_topic("orders", exist_ok=True),
        lambda: store.channel("orders", "billing", create=True).close(),
        lambda: store.create_subscriber("orders", "audit").close(),
    )
    for use in uses:
        with pytest.raises(jjq.InvalidArgument):
            use()
    assert (store.channels(), store.subscribers()) == ([], [])
    old_handle = store.topic("orders")
    assert store.alter_topic("orders", ephemeral=False).config == store.create_topic("other").config
    for use in uses:
        use()
    old_handle.push_many([b"order"] * 12_000)
    old_handle.push_many([b"order"] * 12_000)
    listener.close()
    assert len(values(store.topic("orders"))) == 24_001
    assert [channel.name for channel in store.channels("orders")] == ["billing"]


def test_topic_that_is_ephemeral_on_purpose_accepts_durable_consumers(store):
    store.create_topic("created", ephemeral=True)
    store.publish("named#ephemeral", b"hello")
    store.publish("accepted", b"hello")
    with store.channel("accepted", "watch#ephemeral", create=True):
        store.create_topic("accepted", ephemeral=True, exist_ok=True)
        for name in ("created", "named#ephemeral", "accepted"):
            assert store.create_topic(name, exist_ok=True).config.ephemeral
            store.channel(name, "work", create=True).close()


def test_delay_beyond_the_retention_is_refused_until_the_topic_waits(store):
    topic = store.create_topic("t", retention="1 h")
    topic.push(b"now", key=b"k")
    topic.push(b"soon", key=b"k", delay=3000)
    with store.producer() as producer, store.channel("t", "work", create=True) as channel:
        (delivery,) = channel.receive()
        calls = (
            lambda: topic.push(b"late", key=b"k", delay=7200),
            lambda: topic.push_many([b"late"], keys=[b"k"], delay=datetime.now(UTC) + timedelta(days=1)),
            lambda: producer.push("t", b"late", key=b"k", delay=timedelta(days=1)),
            lambda: delivery.requeue(delay=7200),
        )
        for call in calls:
            with pytest.raises(jjq.InvalidArgument):
                call()
        assert values(topic) == [b"now", b"soon"]
        store.alter_topic("t", retention_waits=True)
        for call in calls:
            call()
    assert values(topic) == [b"now", b"soon", b"late", b"late", b"late"]


@pytest.mark.parametrize(
    "push",
    [
        lambda topic: topic.push(b"late", delay=7200),
        lambda topic: topic.push_many([b"late"], delay=7200),
        lambda topic: asyncio.run(topic.apush(b"late", delay=7200)),
    ],
    ids=["push", "push_many", "apush"],
)
def test_open_handle_refuses_a_delay_beyond_a_new_retention(store, reopen, monkeypatch, push):
    monkeypatch.setattr(topic_state, "DELAY_LIMIT_AGE_S", 0)
    topic = store.create_topic("t")
    reopen().alter_topic("t", retention="1 h")
    with pytest.raises(jjq.InvalidArgument):
        push(topic)
    assert values(topic) == []


def test_open_producer_learns_of_a_new_retention_after_its_next_write(store, reopen, monkeypatch):
    monkeypatch.setattr(topic_state, "DELAY_LIMIT_AGE_S", 0)
    store.create_topic("t")
    with store.producer() as producer:
        producer.push("t", b"first", delay=1).result()
        reopen().alter_topic("t", retention="1 h")
        for value in (b"second", b"third"):  # the writer refreshes between them
            producer.push("t", value, delay=1).result()
        with pytest.raises(jjq.InvalidArgument):
            producer.push("t", b"late", delay=7200)


@pytest.mark.slow
def test_worker_shortens_its_backoff_to_fit_the_retention(store):
    store.create_topic("t", retention="1 h").push(b"job")
    stop = threading.Event()

    def fail(_):
        stop.set()
        raise RuntimeError

    with store.channel("t", "work", create=True) as channel:
        channel.run(fail, retry_delay=7200, stop=stop)
        assert channel.counts().deferred == 1
