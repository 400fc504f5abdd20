"""A release's JSON columns still take and restore dicts."""

import json
import pickle

import pytest

import jjq
from tests.compat.harness import V0_15, broker, since
from tests.compat.json_fixture import DETAILS, EVENTS, Event
from tests.support.stores import assert_intact


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def location(request, release, tmp_path):
    if request.param == "shared":
        servers = map(request.getfixturevalue, ("database", "bucket"))
        return release.restore("json_shared_store", tmp_path, *servers)
    return release.unpack("json_store", tmp_path) / "store"


def read_events(topic):
    return [record.to(Event) for record in topic.records(topic.plan(0, 0, topic.count()))]


@pytest.mark.parametrize("release", since(V0_15), ids=str)
def test_stored_and_new_dicts_are_restored(location):
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("unused")  # the first write to a restored database starts new lineages
        events = store.create_topic("events", schema=Event, exist_ok=True)
        events.push(EVENTS[0])
        assert read_events(events) == [*EVENTS, EVENTS[0]]
        assert json.loads(events.head(1)["details"][0].as_py()) == DETAILS

        with store.channel("events", "workers") as channel:
            for delivery in channel.receive(2):
                delivery.reject()
        assert read_events(store.topic("failed")) == EVENTS

        converted = store.topic("converted")
        converted.push({"details": {"new": 1}})
        assert read_events(converted) == [Event(DETAILS), Event(DETAILS), Event({"new": 1})]
    assert_intact(location)


@pytest.mark.parametrize("release", [V0_15], ids=str)
def test_stored_text_that_is_not_json_stays_readable(release, tmp_path):
    with jjq.open(release.unpack("json_store", tmp_path) / "store", maintenance=False) as store:
        topic = store.topic("unchecked")
        topic.push({"details": {"a": 1}})
        assert topic.read().read_all()["details"].to_pylist() == ["ping", '{"a":1}']


@pytest.mark.slow
@pytest.mark.parametrize("release", since(V0_15), ids=str)
@pytest.mark.rotated
def test_consumers_restore_dicts_from_a_released_broker(release, tmp_path):
    path = release.unpack("json_store", tmp_path) / "store"
    with broker(path, "--no-http", release=release) as addresses, jjq.connect(addresses["flight"]) as store:
        with store.create_subscriber("events", "reader", start="earliest") as subscriber:
            assert [subscriber.pop(timeout=60).to(Event) for _ in EVENTS] == EVENTS
        with store.channel("events", "workers") as channel:
            assert [delivery.record.to(Event) for delivery in channel.receive(2)] == EVENTS[1:]


RELEASED_CONSUMER = """
import dataclasses, pickle, sys
import jjq

Event = dataclasses.make_dataclass("Event", [("details", dict)])
with jjq.connect(sys.argv[1]) as store:
    topic = store.create_topic("t", schema={"details": str})
    with store.create_subscriber("t", "s") as subscriber, store.channel("t", "c", create=True) as channel:
        topic.push({"details": "{}"})
        assert subscriber.pop(timeout=60).to(Event) == Event("{}")
        channel.ack_many(channel.receive(1, timeout=60))
        store.alter_topic("t", change_columns={"details": dict})
        topic.push(Event({"a": 1}))
        records = [subscriber.peek(timeout=60), subscriber.pop(timeout=60), channel.receive(1, timeout=60)[0].record]
        for _ in range(3):  # a subscriber that has caught up gets live records
            assert not subscriber.poll(timeout=0.01)
            topic.push(Event({"a": 1}))
            records += subscriber.poll(timeout=60)
    records.append(next(store.follow("t", {0: (1, 0)}))[0])
    assert [record.to(Event) for record in records] == [Event({"a": 1})] * 7, records
    topic.push({"details": "ping"})
    print(pickle.dumps(records[0]).hex())
"""


@pytest.mark.slow
def test_released_consumers_restore_dicts_from_this_broker(tmp_path):
    with broker(tmp_path / "store", "--no-http") as addresses:
        pickled_record = V0_15.python("-c", RELEASED_CONSUMER, addresses["flight"])
    assert pickle.loads(bytes.fromhex(pickled_record)).to(Event) == Event({"a": 1})
