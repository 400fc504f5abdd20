"""An error about a JSON body names the invalid field and its value."""

from typing import Any

import pytest

from tests.support.http import RunningServer


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize(
    ("path", "body", "field", "value"),
    [
        ("topics", {"name": "u", "partitions": 2000}, "partitions", 2000),
        ("topics", {"name": "u", "schema": {"a": 1}}, "schema", {"a": 1}),
        ("topics", ["a"], "body", ["a"]),
        ("topics/t/records", {"records": [{"value": "a"}, {"value": 7}]}, "records[1].value", 7),
        ("pipes", {"source": "t", "target": "u", "format": "x - at `$.other`"}, "format", "x - at `$.other`"),
    ],
)
def test_error_names_the_field_and_its_value(
    front: RunningServer, path: str, body: Any, field: str, value: Any
) -> None:
    front.store.create_topic("t")
    error = front.json("POST", f"/api/{path}", status=400, json=body)
    assert error["code"] == "invalid_request"
    assert f"{field} {value!r}" in error["message"]
