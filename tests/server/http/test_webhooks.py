"""The route that takes a request's whole body as a value."""

import json
import re

import pytest

from jjq.base.shared_calls import SharedCalls
from jjq.columns.deferral import deferred_until
from jjq.columns.json_rows import JsonRow
from jjq.model import Position
from jjq.server.http.batching import PendingRecord, RecordPushes
from tests.support.callers import together
from tests.support.http import RunningServer
from tests.support.pushed import all_records

JSON = {"content-type": "application/json"}
URL = "/api/topics/t/value"


def test_refused_object_is_stored_unchanged_at_the_url_in_the_error(front: RunningServer):
    bodies = [b'{\n "celsius": 21.50\n}\n', b'{"value": 21.5}', b'{"id": 1, "value": "on"}', b'{"records": 3}', b"[1]"]
    for body in bodies:
        error = front.json("POST", "/api/topics/t/records", status=400, content=body, headers=JSON)
        url = re.search(r"/api/\S+", error["message"])[0]
        assert front.json("POST", url, content=body, headers=JSON)["records"] == 1
    assert [record.value for record in all_records(front.store.topic("t"))] == bodies


@pytest.mark.slow
def test_topic_with_a_schema_takes_the_object_as_a_row(front: RunningServer):
    topic = front.store.create_topic("t", schema={"id": int, "value": float}, key="id")
    front.json("POST", URL, json={"id": 1, "value": 21.5})
    for body in (b"", b"[1]", b"id=1", b"\xff", b'{"id": "x"}', b'{"id": 1, "id": 2}', b'{"id": 2, "unit": "C"}'):
        assert front.code("POST", URL, content=body) == (400, "schema_mismatch")
    front.store.alter_topic("t", add_columns={"unit": str})
    front.json("POST", URL, content=json.dumps({"id": 2, "unit": "C"}, indent=1))
    topic.refresh()
    assert topic.table().to_pydict() == {"id": [1, 2], "value": [21.5, None], "unit": [None, "C"]}


def test_key_partition_and_delay_apply_with_and_without_a_schema(front: RunningServer):
    for schema, body, value in (({"id": int}, b'{"id": 1}', {"id": 1}), (None, b"\xff", b"\xff")):
        topic = front.store.create_topic("t", schema=schema, partitions=3)
        front.json("POST", f"{URL}?key=k&partition=2&delay=3600", content=body)
        (record,) = all_records(topic)
        assert (record.key, record.partition, record.value) == (b"k", 2, value)
        assert round((deferred_until(record.headers) - record.timestamp) / 60e6) == 60
        front.store.delete_topic("t")


def test_concurrent_bodies_share_a_write_that_raw_values_do_not_join():
    batch_sizes = []

    def push(_topic, records):
        batch_sizes.append(len(records))
        return [Position(0, 0, 0)] * len(records)

    pushes = RecordPushes(push, SharedCalls)
    values = [JsonRow(b"{}")] * 5 + [b"{}"]
    together(*(pushes.push("t", PendingRecord(value, None, None, 2)) for value in values))
    assert batch_sizes == [5, 1]
