"""A release's JSON columns still take and restore dicts."""

import json

import pytest

import jjq
from tests.compat.cases import releases_since
from tests.compat.harness import V0_15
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


@pytest.mark.parametrize("release", releases_since(V0_15))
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
