"""Large JSON bodies are charged what parsing them costs, and text columns are not parsed at all."""

import contextlib
import json
import threading
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pyarrow as pa
import pytest

import jjq
from jjq.columns.json_rows import JsonRow
from jjq.columns.rows import rows_to_table
from jjq.server.http.routes import push as push_routes
from jjq.server.memory import RequestMemory
from jjq.server.operations import large_json_rows
from jjq.server.operations.json_memory import ParsingBudget, parsing_bytes, splitting_bytes
from jjq.server.operations.large_json_rows import to_json_row
from tests.support.http import RunningServer
from tests.support.kafka import until
from tests.support.pushed import all_records

SCHEMA = pa.schema({"id": pa.int64(), "text": pa.string(), "prices": pa.list_(pa.decimal128(9, 2))})
LINES = "application/x-ndjson"
ROW = json.dumps({"id": 1, "text": [{"x": 1.5, "y": 2}] * 4000}).encode()


def peak_bytes_of(call):
    tracemalloc.start()
    try:
        call()
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@contextlib.contextmanager
def parsing_blocked(monkeypatch):
    """Make pushes of lines wait after they have been admitted."""
    release = threading.Event()
    push = push_routes._push_lines
    monkeypatch.setattr(push_routes, "_push_lines", lambda *arguments: release.wait() and push(*arguments))
    try:
        yield
    finally:
        release.set()


def push_lines(server, topic):
    return server.client.post(f"/api/topics/{topic}/records", content=b"{}\n" * 30_000, headers={"content-type": LINES})


def convert(row):
    try:
        return rows_to_table([row], SCHEMA).to_pylist()
    except jjq.SchemaMismatch as error:
        return error.message


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    ("path", "media_type", "body"),
    [
        ("/api/topics/t/records", LINES, b'{"id": 1}\n' * 7000),
        ("/api/topics/t/records", "application/json", b'{"value": %b}' % ROW),
        ("/api/topics/t/value", "application/json", ROW),
        ("/api/topics/t/deletes", "application/json", json.dumps({"keys": [10**17] * 4000}).encode()),
        ("/pub?topic=t", "text/plain", ROW),
        ("/mpub?topic=t", "text/plain", ROW),
    ],
    ids=["lines", "document", "value", "deletes", "pub", "mpub"],
)
def test_push_waits_if_its_parsed_body_exceeds_the_budget(serve, monkeypatch, path, media_type, body):
    budget = ParsingBudget(1 << 20)
    monkeypatch.setattr("jjq.server.http.state.ParsingBudget", lambda _: budget)
    server = serve("small")
    topic = server.store.create_topic("t", schema=SCHEMA, key="id")
    with ThreadPoolExecutor() as pool:
        with parsing_blocked(monkeypatch):
            first_push = pool.submit(push_lines, server, "first")
            until(lambda: budget.used_bytes > 1 << 20)
            push = pool.submit(server.client.post, path, content=body, headers={"content-type": media_type})
            until(lambda: budget.waiting_count or push.done())
            assert topic.read().read_all().num_rows == 0
        assert (first_push.result().status_code, push.result().status_code) == (200, 200)
    until(lambda: budget.used_bytes == 0)


@pytest.mark.slow
def test_upload_does_not_wait_for_the_parsing_of_others(serve, monkeypatch):
    memory = RequestMemory(1 << 20)
    monkeypatch.setattr("jjq.server.auth.guard.RequestMemory", lambda _: memory)
    server = serve("small")
    with ThreadPoolExecutor() as pool:
        with parsing_blocked(monkeypatch):
            pushes = [pool.submit(push_lines, server, "rows") for _ in range(3)]
            until(lambda: "jjq_request_memory_waiting 2" in server.client.get("/metrics").text)
            assert memory.shortage_s() == 0  # so no client counts as too slow
            assert server.client.post("/api/topics/photos/value", content=bytes(200_000)).status_code == 200
        assert [push.result().status_code for push in pushes] == [200] * 3


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(
    "body",
    [
        b"{}\n" * 2000,
        b'{"ID":1}\n' * 2000,
        b'{"text":[%b]}' % b",".join([b"1e1"] * 2000),
        b'{"text":[%b]}' % b",".join([b"[" * 50 + b"]" * 50] * 100),
        b'{"text":[%b]}' % b",".join([b'{"":' * 50 + b"1" + b"}" * 50] * 100),
        b'{"prices":[%b]}' % b",".join([b"1"] * 2000),
    ],
    ids=["empty rows", "other case", "numbers", "nested lists", "nested objects", "decimals"],
)
def test_estimate_covers_the_parsed_body(body):
    convert(JsonRow(body.splitlines()[0]))  # imports whatever it needs
    peak_bytes = peak_bytes_of(lambda: rows_to_table(list(map(JsonRow, body.splitlines())), SCHEMA))
    assert peak_bytes <= splitting_bytes(body) + parsing_bytes(body, len(SCHEMA))


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("path", ["/api/topics/t/records", "/api/topics/t/value", "/mpub?topic=t"])
@pytest.mark.parametrize("kind", [str, dict[str, Any]])
def test_large_value_of_a_text_column_is_not_parsed(front: RunningServer, path, kind):
    topic = front.store.create_topic("t", schema={"track": kind})
    track = json.dumps({"points": [{"x": 1.5, "y": 2}] * 8000}, separators=(",", ":"))
    body = f'{{"track": {track}}}'.encode()
    front.client.post(path, content=b'{"track": {}}', headers={"content-type": LINES})
    peak_bytes = peak_bytes_of(lambda: front.client.post(path, content=body, headers={"content-type": LINES}))
    assert all_records(topic)[-1].value == {"track": track}
    if kind is str:  # a JSON column may have to check its value
        assert peak_bytes < 15 * len(body)


def test_large_row_gets_the_values_and_errors_of_a_small_one(monkeypatch):
    monkeypatch.setattr(large_json_rows, "LARGE_ROW_BYTES", 0)
    quoted_values = [
        rb'[ 1.50, 1E+3, -0.0, 12345678901234567890123, true, null, { "a b" : [ ] } ]',
        rb'{"\u00e9\/": "\ud83d\ude00 \u0022\u005C\u000a\u001F\u007f\u003a \\u0041 \\\u0041 \"\b\n"}',
        '["é 😀 \u2028"]'.encode(),
    ]
    other_values = [b"[-0]", b'{"a": 1, "a": 2}', rb'["\ud83d"]', b'["\xff"]', b"[NaN]", b"[1,]", b"[01]", b'["\n"]']
    other_values += [b"[1e9999999999999999999999]", b"[%b]" % (b"1" * 5000), b'"[ 1 ]"', b"1.0", b'[], "text": []']
    for value in quoted_values + other_values:
        row = b'{"id": 1, "prices": [0.10], "text": %b}' % value
        large_row = to_json_row(row, SCHEMA)
        assert (large_row != row) == (value in quoted_values)
        assert convert(large_row) == convert(JsonRow(row))
