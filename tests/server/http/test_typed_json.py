"""JSON values for typed columns keep every digit."""

from datetime import time
from decimal import Decimal

import pytest

from tests.support.http import RunningServer


@pytest.mark.slow
@pytest.mark.parametrize(("media", "form"), [("application/json", '{"value": %s}'), ("application/x-ndjson", "%s\n")])
def test_json_numbers_are_exact(front: RunningServer, media: str, form: str) -> None:
    topic = front.store.create_topic("t", schema={"price": "decimal(30,2)", "n": int, "at": "time"}, sync="none")

    def post(row: str) -> int:
        return front.client.post(
            "/api/topics/t/records", content=form % row, headers={"content-type": media}
        ).status_code

    assert post('{"Price": 12345678901234567890.99, "n": 9007199254740993.0, "at": "09:30:00.25"}') < 300
    for bad in (
        '"price": 0.001',
        '"price": 1e999999999',
        '"n": 1e999999999',
        '"n": 1.00000000000000000001',
        '"n": 1e' + "9" * 30,
        '"at": "09:30:00.1234567"',
    ):
        assert 400 <= post(f"{{{bad}}}") < 500, bad
    front.store.alter_topic("t", add_columns={"ratio": "float"})
    assert post('{"ratio": 0.5}') < 300
    topic.refresh()
    assert topic.read().read_all().to_pydict() == {
        "price": [Decimal("12345678901234567890.99"), None],
        "n": [2**53 + 1, None],
        "at": [time(9, 30, 0, 250_000), None],
        "ratio": [None, 0.5],
    }


def test_an_integer_key_is_stored_as_its_text(front: RunningServer) -> None:
    topic = front.store.create_topic("t", sync="none")
    for key, accepted in [(0, True), (-42, True), (10**20, True), (True, False), (1.5, False), (1.0, False)]:
        response = front.client.post("/api/topics/t/records", json={"value": "v", "key": key})
        assert response.status_code // 100 == (2 if accepted else 4)
    assert topic.read(metadata=["_key"]).read_all()["_key"].to_pylist() == [b"0", b"-42", b"1" + b"0" * 20]


def test_an_object_fills_a_map_with_integer_keys(front: RunningServer) -> None:
    topic = front.store.create_topic("t", schema={"m": "map<int8,string>"}, sync="none")
    for key, accepted in [("-7", True), ("007", False), ("128", False), ("1.5", False)]:
        response = front.client.post("/api/topics/t/records", json={"value": {"m": {key: "a"}}})
        assert response.status_code // 100 == (2 if accepted else 4)
    assert topic.read().read_all().to_pylist() == [{"m": [(-7, "a")]}]


@pytest.mark.slow
def test_json_column_takes_only_objects(front):
    topic = front.store.create_topic("events", schema={"data": dict})
    for data in ("ping", 1, [1], True):
        assert front.code("POST", "/api/topics/events/value", json={"data": data})[1] == "schema_mismatch"
        assert (
            front.code("POST", "/api/topics/events/records", json={"records": [{"value": {"data": data}}]})[1]
            == "schema_mismatch"
        )
    for data in ({"a": 1}, '{"a":1}', None):
        front.json("POST", "/api/topics/events/value", json={"data": data})
    assert topic.read().read_all()["data"].to_pylist() == ['{"a":1}', '{"a":1}', None]
