"""A route never ignores a body and then acts."""

import re

import pytest

from jjq.server.http.app import all_operations
from jjq.server.http.routing import JSON
from tests.support.http import RunningServer


@pytest.mark.slow
def test_every_route_refuses_an_unknown_field_and_changes_nothing(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push("a")
    front.store.channel("t", "t", create=True).close()
    front.store.create_subscriber("t", "t").close()
    for operation in all_operations():
        takes_records = operation.body is not None and list(operation.body) != [JSON]
        if operation.method == "GET" or takes_records or not operation.path.startswith("/api/"):
            continue
        path = re.sub(r"\{\w+\}", "t", operation.path)
        assert front.code(operation.method, path, json={"dry_run": True}) == (400, "invalid_request"), path
    assert front.json("POST", "/api/subscribers/t/pop")["records"][0]["value"] == "a"
    assert front.json("POST", "/api/topics/t/channels/t/receive")["deliveries"][0]["record"]["value"] == "a"


def test_route_without_a_body_accepts_an_empty_object(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push("a")
    assert front.client.post("/api/topics/t/empty", json={}).is_success
    assert topic.count() == 0


def test_parameters_of_a_refused_body_work_in_the_url(front: RunningServer) -> None:
    front.store.create_topic("t").push_many(["a", "b", "c"])
    front.store.create_subscriber("t", "s").close()
    assert front.code("POST", "/api/subscribers/s/pop", data={"max": 2}) == (400, "invalid_request")
    assert [record["value"] for record in front.json("POST", "/api/subscribers/s/pop?max=2")["records"]] == ["a", "b"]


def test_nsq_routes_ignore_a_body_as_nsq_does(front: RunningServer) -> None:
    assert front.client.post("/topic/create?topic=t", content="ignored").is_success
    assert front.store.topic("t").count() == 0
