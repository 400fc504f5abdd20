"""Every protocol records an administrative action under that action's own name."""

from pathlib import Path

import httpx
import pytest

import jjq
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings


@pytest.mark.parametrize("protocol", ["flight", "http", "nsq"])
@pytest.mark.slow
def test_actions_are_logged_by_name(tmp_path: Path, caplog: pytest.LogCaptureFixture, protocol: str) -> None:
    actions = [(kind, verb) for kind in ("topic", "channel") for verb in ("pause", "unpause", "empty")]
    paths = {"topic": "/api/topics/t", "channel": "/api/topics/t/channels/c"}
    broker = Broker(ServerSettings(store=tmp_path / "store", flight_port=0, http_port=0))
    addresses = broker.start()
    try:
        with (
            jjq.connect(addresses.flight) as store,
            store.channel("t", "c", create=True) as channel,
            httpx.Client(base_url=addresses.http, timeout=60) as client,
            caplog.at_level("INFO", "jjq.audit"),
        ):
            for kind, verb in actions:
                if protocol == "flight":
                    getattr(channel if kind == "channel" else store.topic("t"), verb)()
                elif protocol == "http":
                    client.post(f"{paths[kind]}/{verb}").raise_for_status()
                else:
                    client.post(f"/{kind}/{verb}?topic=t&channel=c").raise_for_status()
    finally:
        broker.stop()
    logged = [record.message for record in caplog.records if record.name == "jjq.audit"]
    assert logged == [f"{kind}.{verb}" for kind, verb in actions]


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("protocol", ["flight", "http"])
def test_group_changes_are_logged_with_the_group(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, protocol: str
) -> None:
    broker = Broker(ServerSettings(store=tmp_path / "store", flight_port=0, http_port=0))
    addresses = broker.start()
    try:
        with jjq.connect(addresses.flight) as store, httpx.Client(base_url=addresses.http, timeout=60) as client:
            store.create_topic("t")
            store.reset_group("g", "earliest", topic="t", create=True)
            caplog.clear()
            with caplog.at_level("INFO", "jjq.audit"):
                if protocol == "flight":
                    store.reset_group("g", "latest", topic="t")
                    store.delete_group("g")
                else:
                    client.post("/api/groups/g/reset", json={"start": "latest", "topic": "t"}).raise_for_status()
                    client.delete("/api/groups/g").raise_for_status()
    finally:
        broker.stop()
    logged = [
        (each.message, each.fields["group"], each.fields["topic"])
        for each in caplog.records
        if each.name == "jjq.audit"
    ]
    assert logged == [("group.reset", "g", "t"), ("group.delete", "g", None)]


@pytest.mark.slow
def test_corrections_of_a_keyed_topic_are_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    broker = Broker(ServerSettings(store=tmp_path / "store", flight_port=0, http_port=0))
    try:
        with jjq.connect(broker.start().flight) as store:
            topic = store.create_topic("t", schema={"id": int}, key="id")
            caplog.clear()
            with caplog.at_level("INFO", "jjq.audit"):
                topic.push_many([{"id": 1}, {"id": 2}], atomic=True)
                point = jjq.ReadPoint.of(topic)
                store.delete_rows("t", "id = 1")
                store.overwrite_topic("t", [{"id": 3}])
                store.restore_topic("t", point)
    finally:
        broker.stop()
    lines = [line for line in caplog.records if line.name == "jjq.audit"]
    logged = [(line.message, line.fields["topic"], line.fields["records"]) for line in lines]
    assert logged == [("topic.correct", "t", records) for records in (1, 2, 3)]
