"""Keys, deletes and the current table over HTTP and NSQ's routes."""

import json
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

from tests.support.dated_rows import create_backdated, day

ARROW = {"accept": "application/vnd.apache.arrow.stream"}
JSON = {"content-type": "application/json"}


@pytest.fixture
def users(front):
    return front.store.create_topic("t", schema={"id": int, "name": str}, key="id", partitions=4, sync="none")


def rows(front, **query):
    page = front.json("GET", "/api/topics/t/table", params=query)
    assert page["next"] is None
    return sorted((each["value"] for each in page["records"]), key=repr)


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(("key", "declared"), [("id", ("id",)), (["name", "id"], ("name", "id")), (None, None)])
def test_create_with_a_key(front, key, declared):
    body = {"name": "t", "schema": {"id": "int64", "name": "string"}, "key": key}
    assert front.client.post("/api/topics", json=body).status_code == 201
    assert front.store.topic("t").key == declared
    assert front.code("POST", "/api/topics", json=body | {"name": "u", "key": "other"})[1] == "schema_mismatch"


def test_change_feed_is_an_arrow_stream(front, users):
    users.push({"id": 1, "name": "Ann"})
    users.delete(1)
    path = "/api/topics/t/records?change_feed=true&columns=name"
    found = pa.ipc.open_stream(front.client.get(path, headers=ARROW).content).read_all()
    assert found.to_pydict() == {"name": ["Ann", "Ann"], "_change_type": ["insert", "delete"]}
    assert front.code("GET", path)[0] == front.code("GET", f"{path}&latest_by_key=true", headers=ARROW)[0] == 400


@pytest.mark.slow
def test_rows_and_deletes_in_every_body_format(front, users):
    path = "/api/topics/t/records"
    front.json("POST", path, json={"records": [{"value": {"id": n, "name": "old"}} for n in range(7)]})
    before = front.json("GET", path, params={"start": "latest"})["next"]
    lines = b'{"id": 0, "name": "new"}\n{"id": 1, "_deleted": true}'
    front.json("POST", path, content=lines, headers={"content-type": "application/x-ndjson"})
    assert front.client.post("/pub?topic=t", content=b'{"id": 2, "_deleted": true}').text == "OK"
    assert front.json("POST", "/api/topics/t/deletes", json={"keys": [3, {"id": 4}, [5]]})["records"] == 3
    expected = [{"id": 0, "name": "new"}, {"id": 6, "name": "old"}]
    assert rows(front) == expected
    assert rows(front, columns="name") == [{"name": "new"}, {"name": "old"}]
    assert len(rows(front, end=before)) == 7
    body = front.client.get(path, params={"latest_by_key": "true"}, headers=ARROW).content
    assert pa.ipc.open_stream(body).read_all().sort_by("id").to_pylist() == expected
    assert sum(each["value"]["_deleted"] for each in front.json("GET", path)["records"]) == 5


@pytest.mark.slow
def test_pages_show_one_state_of_the_table(front, users):
    for name in ("first", "second"):
        users.push_many([{"id": n, "name": name} for n in range(40)])
    users.delete_many(range(0, 40, 4))
    found, start = [], "earliest"
    while start is not None:
        page = front.json("GET", "/api/topics/t/table", params={"start": start, "max": 7})
        found, start = found + [each["value"] for each in page["records"]], page["next"]
        users.push_many([{"id": n, "name": "later"} for n in range(50)])
    assert sorted(found, key=lambda row: row["id"]) == [{"id": n, "name": "second"} for n in range(40) if n % 4]


def test_deletes_keep_every_digit_and_byte_of_a_key(front):
    schema = {"price": pa.decimal128(30, 10), "raw": pa.binary()}
    topic = front.store.create_topic("t", schema=schema, key=["price", "raw"])
    topic.push({"price": Decimal("12345678901234567890.0000000001"), "raw": b"\xff"})
    body = b'{"keys": [[12345678901234567890.0000000001, {"base64": "/w=="}]]}'
    front.json("POST", "/api/topics/t/deletes", content=body, headers={"content-type": "application/json"})
    assert rows(front) == []


def test_topic_without_a_schema(front):
    topic = front.store.create_topic("t")
    topic.push_many(["a", "b", "c", "d"], keys=["x", 1, b"\xff", "x"])
    front.json("POST", "/api/topics/t/deletes", json={"keys": [1, {"base64": "/w=="}]})
    assert rows(front) == ["d"]
    topic.push("keyless")
    assert front.code("GET", "/api/topics/t/table") == (400, "invalid_argument")
    assert rows(front, on_data_loss="skip") == ["d"]


def test_uncertain_tables_are_errors(front):
    topic = front.store.create_topic("t", partitions=2)
    topic.push("a", key="k", partition=0)
    topic.push("b", key="k", partition=1)
    assert front.code("GET", "/api/topics/t/table", params={"partition": 0}) == (400, "key_moved")
    topic.empty()
    assert rows(front) == []
    assert front.code("GET", "/api/topics/t/table", params={"end": "2020-01-01T00:00:00Z"})[1] == "data_loss"


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("keys", [[], [None], [1, "x"], [{"name": "a"}], [[1, 2]], [{"id": 1, "other": 2}], 1])
def test_invalid_deletes_write_nothing(front, users, keys):
    assert front.code("POST", "/api/topics/t/deletes", content=json.dumps({"keys": keys}), headers=JSON)[0] == 400
    assert users.read().read_all().num_rows == 0


@pytest.mark.slow
def test_pages_at_a_producer_time_include_records_that_arrived_late(front):
    topic = front.store.create_topic(
        "t", schema={"id": int, "year": int}, key="id", partitions=2, timestamps="producer"
    )

    def push(ids, years):
        changes = [{"id": n, "year": year} for n in ids for year in years]
        topic.push_many(changes, timestamps=[datetime(each["year"], 1, 1, tzinfo=UTC) for each in changes])

    push(range(9), (2020, 2021, 2022))
    found, query = [], {"end": "2022-01-01T00:00:00Z"}
    while query.get("start", "earliest") is not None:
        page = front.json("GET", "/api/topics/t/table", params=query | {"max": 2})
        found, query = found + [each["value"] for each in page["records"]], {"start": page["next"]}
        push(range(12), (2019,))
    assert sorted(found, key=lambda row: row["id"]) == [{"id": n, "year": 2021} for n in range(9)]


@pytest.mark.slow
def test_look_up_a_key(front):
    body = {"name": "t", "schema": {"day": "date", "id": "int64", "n": "int64"}, "key": ["day", "id"]}
    front.json("POST", "/api/topics", json=body | {"sequence_by": "n", "history": "30d"}, status=201)
    assert front.store.topic("t").config.history_us == 30 * 86_400_000_000
    row = {"day": "2026-01-31", "id": 7, "n": 2}
    front.json("POST", "/api/topics/t/records", json={"records": [{"value": row}, {"value": row | {"n": 1}}]})
    assert rows(front, key='["2026-01-31", 7]') == rows(front, key='{"id": 7, "day": "2026-01-31"}') == [row]
    assert (rows(front, key='["2026-01-31", 7]', columns="n"), rows(front, key='["2026-01-31", 8]')) == ([{"n": 2}], [])
    for query in (
        {"key": "7"},
        {"key": "2026-01-31,7"},
        {"key": '[1.5, "x"]'},
        {"key": '["2026-01-31", 7]', "partition": 0},
    ):
        assert front.code("GET", "/api/topics/t/table", params=query)[0] in (400, 422)
    front.json("POST", "/api/topics/t/deletes", json={"keys": [row]})
    assert rows(front, key='["2026-01-31", 7]') == []
    assert front.json("PATCH", "/api/topics/t", json={"history": None})["config"]["history_us"] is None


@pytest.mark.slow
def test_where_filters_pages_and_arrow_streams(front, users):
    users.push_many([{"id": n, "name": "old"} for n in range(12)] + [{"id": 3, "name": "new"}])
    for where in ("name = 'old' AND id < 9", "id IN (0, 1, 2, 4, 5, 6, 7, 8)"):
        found, start = [], "earliest"
        while start:
            page = front.json("GET", "/api/topics/t/table", params={"where": where, "start": start, "max": 1})
            found, start = found + [each["value"]["id"] for each in page["records"]], page["next"]
        assert sorted(found) == [0, 1, 2, 4, 5, 6, 7, 8]
    reply = front.client.get("/api/topics/t/records", params={"where": "id = 3"}, headers=ARROW)
    assert pa.ipc.open_stream(reply.content).read_all()["name"].to_pylist() == ["old", "new"]
    for query in ("table?where=id>", "table?where=id>1&key=1", "records?where=id>1"):
        assert front.code("GET", f"/api/topics/t/{query}")[0] == 400


@pytest.mark.parametrize(("query", "first"), [({}, 0), ({"where": "n >= 4"}, 4)])
@pytest.mark.slow
def test_all_records_of_a_topic_without_keys_are_paged(front, query, first):
    topic = front.store.create_topic("t", schema={"n": int}, partitions=3, sync="none")
    for partition in range(3):
        topic.push_many([{"n": n} for n in range(partition, 30, 3)], partition=partition)
    found, start = [], "earliest"
    while start:
        page = front.json("GET", "/api/topics/t/table", params=query | {"all_records": True, "start": start, "max": 7})
        found, start = found + [each["value"]["n"] for each in page["records"]], page["next"]
        topic.push({"n": 99}, partition=2)
    assert sorted(found) == list(range(first, 30))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("days", "expected"),
    [({"start": 1, "end": 3}, [10, 21, 22]), ({"start": 3, "end": 4}, [30, 31]), ({"start": 3}, [30, 40, 31, 50])],
)
def test_pages_of_a_range_of_time_have_its_backdated_rows(front, days, expected):
    create_backdated(front.store)
    query = {name: day(number).isoformat() for name, number in days.items()}
    found = []
    while query["start"] is not None:
        page = front.json("GET", "/api/topics/t/table", params=query | {"all_records": True, "max": 1})
        found += [record["value"]["n"] for record in page["records"]]
        query = {"start": page["next"]}
    assert found == expected


def test_history_needs_no_key(front):
    body = {"name": "t", "schema": {"id": "int64"}, "history": "30d", "retention": "1d"}
    config = front.json("POST", "/api/topics", json=body, status=201)["config"]
    assert (config["replaced_history_us"], config["history_us"]) == (30 * 86_400_000_000, None)
    assert front.json("PATCH", "/api/topics/t", json={"history": None})["config"]["replaced_history_us"] is None
