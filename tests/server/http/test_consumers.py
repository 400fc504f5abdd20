"""Subscribers and channels over HTTP."""

import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from jjq.server.http.routes import channels, subscribers
from tests.support.http import RunningServer

pytestmark = pytest.mark.sampled(fast=1)


@pytest.mark.slow
def test_subscriber_is_created_popped_peeked_moved_and_deleted(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"%d" % i for i in range(10)])
    made = front.json("POST", "/api/subscribers", status=201, json={"topic": "t", "name": "billing", "start": 2})
    assert (made["name"], made["topic"], made["positions"], made["lag"][0]["records"]) == ("billing", "t", {"0": 2}, 8)
    path = "/api/subscribers/billing"
    assert [each["value"] for each in front.json("GET", f"{path}/peek")["records"]] == ["2"]
    assert [each["value"] for each in front.json("POST", f"{path}/pop")["records"]] == ["2"]
    assert [each["offset"] for each in front.json("POST", f"{path}/pop?max=100")["records"]] == list(range(3, 10))
    assert front.json("POST", f"{path}/pop")["records"] == []
    assert front.json("POST", f"{path}/seek", json={"start": {"0": 9}})["positions"] == {"0": 9}
    assert front.json("POST", f"{path}/seek", json={"start": "earliest"})["positions"] == {"0": 0}
    assert [each["name"] for each in front.json("GET", "/api/subscribers?topic=t")["subscribers"]] == ["billing"]
    assert front.code("POST", "/api/subscribers", json={"topic": "t", "name": "billing"}) == (409, "subscriber_exists")
    front.json("DELETE", path, status=204)
    assert front.code("GET", path) == (404, "subscriber_not_found")
    assert front.code("POST", "/api/subscribers", json={"topic": "x"}) == (404, "topic_not_found")


@pytest.mark.slow
def test_pop_waits_and_each_record_goes_to_one_client(front: RunningServer) -> None:
    front.store.create_topic("t")
    front.json("POST", "/api/subscribers", status=201, json={"topic": "t", "name": "s"})
    with ThreadPoolExecutor(20) as poppers:
        popped = [poppers.submit(front.json, "POST", "/api/subscribers/s/pop?timeout=60") for _ in range(20)]
        front.store.topic("t").push_many([b"%d" % i for i in range(20)])
        values = [each["value"] for one in popped for each in one.result()["records"]]
    assert sorted(map(int, values)) == list(range(20))


def test_waiting_client_learns_that_the_topic_is_deleted(front: RunningServer) -> None:
    front.store.create_topic("t")
    front.json("POST", "/api/subscribers", status=201, json={"topic": "t", "name": "s"})
    with ThreadPoolExecutor(1) as popper:
        popped = popper.submit(front.client.post, "/api/subscribers/s/pop?timeout=60")
        pause = threading.Event()
        while not front.http._state.counters.running_counts["pop_records"]:
            pause.wait(0.005)
        front.store.delete_topic("t")
        assert popped.result().json()["code"] in ("topic_deleted", "subscriber_not_found")


def test_channel_is_created_with_settings_and_altered(front: RunningServer) -> None:
    path = "/api/topics/orders/channels/workers"
    made = front.json("PUT", path, json={"max_attempts": 2, "ack_timeout": 5})
    assert (made["name"], made["topic"], made["max_attempts"], made["ack_timeout"]) == ("workers", "orders", 2, 5.0)
    assert front.json("PUT", path, json={"max_attempts": None})["max_attempts"] is None
    assert front.json("GET", path)["counts"]["depth"] == 0
    assert front.json("PUT", path)["max_attempts"] is None  # without a body nothing is changed
    assert [each["name"] for each in front.json("GET", "/api/channels")["channels"]] == ["workers"]
    front.json("DELETE", path, status=204)
    assert front.code("GET", path) == (404, "channel_not_found")


def test_records_are_received_acknowledged_requeued_and_touched(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"%d" % i for i in range(5)])
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={})
    got = front.json("POST", f"{path}/receive?max=3")["deliveries"]
    assert [(each["record"]["value"], each["attempts"]) for each in got] == [("0", 1), ("1", 1), ("2", 1)]
    ids = [each["id"] for each in got]
    assert front.json("POST", f"{path}/ack", json={"deliveries": ids[:1]}) == {"settled": 1}
    assert front.json("POST", f"{path}/touch", json={"deliveries": ids[1:]}) == {"settled": 2}
    assert front.json("POST", f"{path}/requeue", json={"deliveries": ids[1:2], "delay": 0}) == {"settled": 1}
    assert front.code("POST", f"{path}/ack", json={"deliveries": [ids[0], ids[2]]}) == (409, "delivery_expired")
    counts = front.json("GET", path)["counts"]
    assert (counts["acked"], counts["requeued"], counts["in_flight"], counts["depth"]) == (2, 1, 0, 3)
    again = front.json("POST", f"{path}/receive?max=10&timeout=60")["deliveries"]
    assert [(each["record"]["value"], each["attempts"]) for each in again] == [("1", 2), ("3", 1), ("4", 1)]


def test_records_are_released_and_rejected(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"0", b"1", b"2"])
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={})
    ids = [each["id"] for each in front.json("POST", f"{path}/receive?max=3")["deliveries"]]
    assert front.json("POST", f"{path}/release", json={"deliveries": ids[:1]}) == {"settled": 1}
    assert front.json("POST", f"{path}/reject", json={"deliveries": ids[1:2], "reason": "bad"}) == {"settled": 1}
    assert front.json("POST", f"{path}/reject", json={"deliveries": ids[2:]}) == {"settled": 1}
    again = front.json("POST", f"{path}/receive?max=10")["deliveries"]
    assert [(each["record"]["value"], each["attempts"]) for each in again] == [("0", 1)]
    letters = front.store.create_subscriber("t.c.dead").poll()
    assert [dict(each.headers)["jjq-dead-reason"] for each in letters] == [b"bad", b"rejected"]


def test_in_flight_deliveries_are_limited_per_consumer(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"x"] * 10)
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={})
    assert len(front.json("POST", f"{path}/receive?max=10&consumer=a&max_in_flight=4")["deliveries"]) == 4
    assert front.json("POST", f"{path}/receive?max=10&consumer=a")["deliveries"] == []
    assert len(front.json("POST", f"{path}/receive?max=10&consumer=b")["deliveries"]) == 6


@pytest.mark.slow
def test_redelivery_invalidates_only_the_earlier_delivery(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"first")
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={"ack_timeout": 0.05})
    ids = [
        each["id"]
        for attempt in (1, 2)
        for each in front.json("POST", f"{path}/receive?timeout=60")["deliveries"]
        if each["attempts"] == attempt
    ]
    assert len(ids) == 2
    answer = front.client.post(f"{path}/ack", json={"deliveries": ids})
    assert answer.json()["message"].startswith("1 of 2 deliveries")
    assert front.json("GET", path)["counts"]["acked"] == 1


def test_stale_delivery_of_one_consumer_does_not_block_settling_another(front: RunningServer) -> None:
    topic, path = front.store.create_topic("t"), "/api/topics/t/channels/c"
    front.json("PUT", path, json={})
    topic.push(b"first")
    ids = [each["id"] for each in front.json("POST", f"{path}/receive?consumer=a")["deliveries"]]
    front.json("POST", f"{path}/empty", status=204)
    topic.push_many([b"second", b"third"])
    ids += [each["id"] for each in front.json("POST", f"{path}/receive?consumer=b&max=2")["deliveries"]]
    assert len(ids) == 3
    answer = front.client.post(f"{path}/ack", json={"deliveries": ids})
    assert (answer.status_code, answer.json()["code"]) == (409, "delivery_expired")
    assert answer.json()["message"].startswith("1 of 3 deliveries")
    counts = front.json("GET", path)["counts"]
    assert (counts["acked"], counts["in_flight"], counts["depth"]) == (2, 0, 0)


def test_dead_letters_are_revived(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"poison")
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={"max_attempts": 1})
    (got,) = front.json("POST", f"{path}/receive")["deliveries"]
    front.json("POST", f"{path}/requeue", json={"deliveries": [got["id"]], "reason": "no"})
    assert front.json("GET", path)["counts"]["dead"] == 1
    assert front.json("POST", f"{path}/revive") == {"revived": 1}
    (got,) = front.json("POST", f"{path}/receive?timeout=60")["deliveries"]
    assert got["record"]["value"] == "poison"


def test_in_flight_deliveries_are_reassigned_when_a_broker_stops(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"x")
    path = "/api/topics/t/channels/c"
    front.json("PUT", path, json={})
    assert len(front.json("POST", f"{path}/receive")["deliveries"]) == 1
    front.client.close()
    front.http.stop(5.0)
    with front.store.channel("t", "c") as channel:
        (delivery,) = channel.receive()
        assert delivery.record.value == b"x"
        delivery.ack()


@pytest.mark.parametrize("path", ["receive", "ack", "pause", "revive"])
def test_missing_channel_is_named(front: RunningServer, path: str) -> None:
    front.store.create_topic("t")
    body = {"deliveries": ["x"]} if path == "ack" else None
    code = front.code("POST", f"/api/topics/t/channels/none/{path}", json=body)
    assert code == ((409, "delivery_expired") if path == "ack" else (404, "channel_not_found"))


def test_recreated_channel_is_a_different_channel(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"x")
    path = "/api/topics/t/channels/c"
    for _ in range(3):
        front.json("PUT", path, json={})
        assert len(front.json("POST", f"{path}/receive")["deliveries"]) == 1
        front.json("DELETE", path, status=204)


@pytest.mark.parametrize("kind", ["subscribers", "channels"])
def test_lists_omit_items_deleted_during_the_request(
    front: RunningServer, kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    front.store.create_topic("t")
    for name in ("a", "b"):
        front.store.create_subscriber("t", name).close()
        front.store.channel("t", name, create=True).close()
    module = {"subscribers": subscribers, "channels": channels}[kind]
    function_name = {"subscribers": "_subscriber_json", "channels": "_channel_json"}[kind]
    describe = getattr(module, function_name)

    def last(*arguments: Any) -> dict[str, Any]:
        consumer = arguments[-1]
        if consumer.name == "a":
            front.store.delete_subscriber("b")
            front.store.delete_channel("t", "b")
        return describe(*arguments)

    monkeypatch.setattr(module, function_name, last)
    assert [each["name"] for each in front.json("GET", f"/api/{kind}")[kind]] == ["a"]


@pytest.mark.parametrize(
    ("path", "body", "said"),
    [
        ("subscribers", ["a"], "['a']"),
        ("subscribers/s/commit", {"next": 4}, "next 4"),
        ("subscribers/s/commit", None, "next"),
        ("topics/t/channels/c/ack", {"deliveries": [1]}, "deliveries[0]"),
    ],
)
def test_body_errors_name_the_invalid_field(front: RunningServer, path: str, body: Any, said: str) -> None:
    front.json("POST", "/api/topics", status=201, json={"name": "t"})
    front.json("POST", "/api/subscribers", status=201, json={"topic": "t", "name": "s"})
    front.json("PUT", "/api/topics/t/channels/c")
    assert said in front.json("POST", f"/api/{path}", status=400, json=body)["message"]


@pytest.mark.slow
def test_error_advice_names_requests_and_not_python_calls(front: RunningServer) -> None:
    bounds = {"segment_rows": 1, "retention_segments": 1}
    front.json("POST", "/api/topics", status=201, json={"name": "t", "schema": {"a": "int32"}, **bounds})
    made = {"topic": "t", "name": "s"}
    front.json("POST", "/api/subscribers", status=201, json=made)
    for a in range(3):
        front.json("POST", "/api/topics/t/records", json={"value": {"a": a}})
    while front.store.topic("t").offsets()[0].start < 2:
        front.store.maintain()  # the broker may also be running it
    asked: list[tuple[str, str, Any]] = [
        ("POST", "/api/topics", {"name": "t"}), ("POST", "/api/subscribers", made), ("GET", "/api/topics/t/channels/c", None),
        ("POST", "/api/topics/t/records", {"value": {"b": 1}}), ("POST", "/api/subscribers/s/pop", None),
        ("POST", "/api/topics", {"name": "t", "exist_ok": True, "sync": "none"}),
        ("POST", "/api/topics", {"name": "t", "exist_ok": True, "schema": {"a": "int32", "b": "int32"}}),
        ("GET", "/api/subscribers/t", None),
    ]  # fmt: skip
    said = [front.client.request(method, path, json=body).json()["message"] for method, path, body in asked]
    advice = [
        '"exist_ok": true',
        "'s'",
        "PUT /api/topics/",
        "add_columns",
        "POST /api/subscribers/s/seek",
        "PATCH /api/topics/",
        "PATCH /api/topics/",
        "POST /api/subscribers",
    ]
    for message, expected in zip(said, advice, strict=True):
        assert expected in message
    assert not [each for each in said if "store." in each or "=True" in each or "alter_topic" in each]


def test_chosen_dead_letters_are_revived_and_a_mistaken_choice_revives_none(front: RunningServer) -> None:
    front.store.create_topic("t").push_many(["a", "b", "c"])
    path = "/api/topics/t/channels/c/revive"
    form = {"content-type": "application/x-www-form-urlencoded"}
    with front.store.channel("t", "c", create=True) as channel:
        channel.reject_many(channel.receive(3))
        assert front.client.post(path, data={"offsets": 1}).status_code == 415
        for body in ({"offset": 1}, {"offsets": None}, {"offsets": [1, 3]}, {"ids": [1]}, [1]):
            front.json("POST", path, json=body, status=400)
        front.json("POST", path, content='{"offsets": [1]}', headers=form, status=415)
        assert front.json("POST", path, json={"offsets": [1]}) == {"revived": 1}
        assert [delivery.record.value for delivery in channel.receive(3)] == [b"b"]
        assert front.json("POST", path, content="", headers=form) == {"revived": 2}


INVALID_REVIVALS = [
    '{"dry_run": true}',
    '{"offests": [1]}',
    r'"{\"offsets\": [1]}"',
    "'{offsets:[1]}'",
    "confirm=1",
    "null",
    "[]",
    "1",
    "[object Object]",
    "offsets=1".encode("utf-16"),
]


@pytest.mark.slow
def test_invalid_body_revives_no_dead_letters(front: RunningServer) -> None:
    front.store.create_topic("t").push_many(["a", "b", "c"])
    path = "/api/topics/t/channels/c/revive"
    with front.store.channel("t", "c", create=True) as channel:
        channel.reject_many(channel.receive(3))
    assert front.code("POST", f"{path}?offsets=1") == (400, "invalid_request")
    for body in INVALID_REVIVALS:
        front.json("POST", path, content=body, headers={"content-type": "text/plain"}, status=415)
        error = front.json("POST", path, content=body, headers={"content-type": "application/json"}, status=400)
    advised_body = error["message"][error["message"].rindex("{") : error["message"].rindex("}") + 1]
    assert front.json("POST", path, content=advised_body.replace("5", "2")) == {"revived": 2}
    assert front.json("POST", path) == {"revived": 1}


@pytest.mark.parametrize("media_type", ["application/json", "application/x-www-form-urlencoded"])
@pytest.mark.parametrize("body", ["", "{}"])
def test_empty_body_revives_all_dead_letters(front: RunningServer, body: str, media_type: str) -> None:
    front.store.create_topic("t").push_many(["a", "b"])
    with front.store.channel("t", "c", create=True) as channel:
        channel.reject_many(channel.receive(2))
    answer = front.json("POST", "/api/topics/t/channels/c/revive", content=body, headers={"content-type": media_type})
    assert answer == {"revived": 2}
