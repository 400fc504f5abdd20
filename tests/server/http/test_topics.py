"""Topic administration over HTTP."""

import json
from typing import Any

import pytest

from tests.support.continued_topics import numbers
from tests.support.dated_rows import create_backdated, day
from tests.support.http import RunningServer

pytestmark = pytest.mark.sampled(fast=1)


def test_topic_is_created_altered_described_and_deleted(front: RunningServer) -> None:
    made = front.json(
        "POST",
        "/api/topics",
        status=201,
        json={
            "name": "flights",
            "partitions": 3,
            "schema": {"carrier": "string", "delay": "int32"},
            "retention": "7 days",
        },
    )
    assert (made["name"], len(made["partitions"]), made["schema"]) == (
        "flights",
        3,
        {"carrier": "string", "delay": "int32"},
    )
    assert made["config"]["retention_us"] == 7 * 86_400_000_000
    assert front.code("POST", "/api/topics", json={"name": "flights"}) == (409, "topic_exists")
    altered = front.json(
        "PATCH", "/api/topics/flights",
        json={
            "partitions": 4, "sync": "interval",
            "add_columns": {"origin": "text", "price": "decimal(10, 2)", "stops": "list<struct<at: string, wait: int>>"},
        },
    )  # fmt: skip
    assert (len(altered["partitions"]), altered["config"]["sync"]) == (4, "interval")
    assert altered["schema"]["stops"] == "list<item: struct<at: string, wait: int32>>"
    assert front.json("GET", "/api/topics/flights") == altered
    assert front.json("GET", "/api/topics")["topics"] == [
        {"name": "flights", "id": made["id"], "partitions": 4, "records": 0}
    ]
    front.json("DELETE", "/api/topics/flights", status=204)
    assert front.code("GET", "/api/topics/flights") == (404, "topic_not_found")


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    ("body", "code"),
    [
        ({}, "invalid_request"),
        ({"name": "a b"}, "invalid_name"),
        ({"name": "../x"}, "invalid_name"),
        ({"name": "t", "partitons": 2}, "invalid_request"),
        ({"name": "t", "partitions": "2"}, "invalid_request"),
        ({"name": "t", "sync": "sometimes"}, "invalid_argument"),
        ({"name": "t", "schema": {"_offset": "string"}}, "schema_mismatch"),
        ({"name": "t", "schema": {"x": "int33"}}, "invalid_argument"),
        ({"name": "t", "schema": {"x": "list<" * 10_000}}, "invalid_argument"),
        ({"name": "t", "schema": {"x": "guid"}}, "invalid_argument"),
        ([], "invalid_request"),
    ],
)
def test_invalid_topic_is_refused(front: RunningServer, body: Any, code: str) -> None:
    assert front.code("POST", "/api/topics", json=body) == (400, code)
    assert front.store.topics() == []


def test_name_with_a_slash_or_a_percent_sign_is_not_found(front: RunningServer) -> None:
    for name in ("a%2Fb", "%2e%2e", "%252F", "a%00b"):
        status, code = front.code("GET", f"/api/topics/{name}")
        assert (status, code) in ((400, "invalid_name"), (404, "topic_not_found"))
    assert front.code("GET", "/api/topics/%FF") == (400, "invalid_request")


def test_segments_are_listed_without_their_paths(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"x")
    (segment,) = front.json("GET", "/api/topics/t/segments")["segments"]
    assert (segment["state"], segment["start"], segment["end"], segment["hot"]) == ("active", 0, 1, False)
    assert "path" not in segment
    assert str(front.store.path) not in json.dumps(segment)


def test_a_topic_is_emptied_and_paused(front: RunningServer) -> None:
    front.store.create_topic("t").push(b"x")
    front.json("POST", "/api/topics/t/empty", status=204)
    assert front.json("GET", "/api/topics/t")["records"] == 0
    front.json("POST", "/api/topics/t/pause", status=204)
    assert front.json("GET", "/api/topics/t")["paused"]
    front.json("POST", "/api/topics/t/unpause", status=204)
    assert not front.json("GET", "/api/topics/t")["paused"]


# --- pushing ---------------------------------------------------------------------------------------------------------


def test_a_topic_is_trimmed(front: RunningServer) -> None:
    front.store.create_topic("t", partitions=2).push_many([b"a", b"b", b"c"], partition=1)
    assert front.json("POST", "/api/topics/t/trim", json={"before": {"1": 2}}) == {"starts": {"0": 0, "1": 2}}
    assert front.json("GET", "/api/topics/t")["records"] == 1


@pytest.mark.slow
def test_trim_to_a_time_removes_backdated_rows(front: RunningServer) -> None:
    create_backdated(front.store)
    trimmed = front.json("POST", "/api/topics/t/trim", json={"before": day(3).isoformat()})
    assert trimmed == {"starts": {"0": front.store.topic("t").offsets()[0].start}}
    assert numbers(front.store) == [30, 40, 31, 50]
