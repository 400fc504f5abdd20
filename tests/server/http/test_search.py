"""Finding a record: in headers, newest first, and with its Avro value decoded."""

import random
import re
from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pytest

from jjq.server.operations import displayed_text, search
from tests.support.console_fixtures import NEW_YEAR_US, browser, chromium, console  # noqa: F401
from tests.support.registry import record, serialized, serving

PRICE = {"type": "bytes", "logicalType": "decimal", "precision": 5, "scale": 2}


def pages(front, **parameters):
    while True:
        yield (page := front.json("GET", "/api/topics/t/search", params=parameters))["records"]
        if page["end"]:
            return
        parameters["start"] = page["next"]


@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.slow
def test_search_finds_names_and_values_of_headers(front, order):
    topic = front.store.create_topic("t")
    for headers in (None, {"a": None, "trace": b"\xff4bf92f"}, {"b": b"x"}):
        topic.push(b"v", headers=headers)
    for text in ("4bf92f", "trace"):
        assert [match["offset"] for page in pages(front, contains=text, order=order) for match in page] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("seconds", [-1, 100])
def test_pages_have_each_match_once_and_the_newest_of_all_partitions_first(front, monkeypatch, seconds):
    for name, value in {"_SEARCH_S": seconds, "_FIRST_ROWS": 8, "_BATCH_BYTES": 4096}.items():
        monkeypatch.setattr(search, name, value)
    topic = front.store.create_topic("t", partitions=4, timestamps="producer", segment_rows=50, sync="none")
    for n, partition in enumerate(random.Random(0).choices(range(3), [10, 3, 1], k=200)):
        topic.push(f"{'hay' if n % 9 else 'needle'} {n}", partition=partition, timestamp=1_700_000_000_000_000 + n)
    found = [match["value"] for page in pages(front, contains="needle", order="newest", max=4) for match in page]
    assert found == [f"needle {n}" for n in range(198, -1, -9)]


def test_a_late_record_does_not_delay_the_matches_of_its_partition(front, monkeypatch):
    monkeypatch.setattr(search, "_FIRST_ROWS", 2)
    topic = front.store.create_topic("t", partitions=2, timestamps="producer", sync="none")
    for value, partition, time in (("needle 1", 1, 1), ("needle 2", 0, 2), ("late", 0, 0), ("hay", 0, 3)):
        topic.push(value, partition=partition, timestamp=1_700_000_000_000_000 + time)
    found = [match["value"] for page in pages(front, contains="needle", order="newest") for match in page]
    assert found == ["needle 2", "needle 1"]


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize("order", ["oldest", "newest"])
@pytest.mark.parametrize(
    ("text", "offsets"),
    [
        ("01t10:00:00z", [1]),
        ("2026-01-01T00:00:02", [2]),
        ("null", [0, 2]),
        ("weight", [1, 2]),
        ("10000000000", [2]),
        ("/w==", [1]),
        ("000002a", [2]),
        ("trace: x", [1]),
    ],
)
def test_displayed_forms_are_searched_on_request(front, order, text, offsets):
    item = pa.struct({"weight": pa.float64(), "tags": pa.map_(pa.string(), pa.binary())})
    topic = front.store.create_topic("t", schema={"at": datetime, "items": pa.list_(item)}, timestamps="producer")
    first_item = {"weight": 1.5, "tags": [("k", b"\xff")]}
    topic.push_many(
        [{}, {"at": datetime(2026, 3, 1, 10, tzinfo=UTC), "items": [first_item]}, {"items": [{"weight": 1e10}]}],
        keys=[None, None, b"\0\0\0\x2a"],
        headers=[None, {"trace": "x"}, None],
        timestamps=[NEW_YEAR_US + seconds * 10**6 for seconds in range(3)],
    )

    def search_offsets(**parameters):
        found = pages(front, contains=text, order=order, ignore_case=True, **parameters)
        return sorted(match["offset"] for page in found for match in page)

    assert search_offsets(displayed=True) == offsets
    assert search_offsets() == []


@pytest.mark.slow
@pytest.mark.parametrize(("text", "offsets"), [("delete", [1]), ("Upsert", [0]), ("ups", [])])
def test_change_of_a_keyed_record_is_found_as_a_whole_word(front, text, offsets):
    topic = front.store.create_topic("t", schema={"id": int}, key="id")
    topic.push({"id": 1})
    topic.delete(1)
    found = pages(front, contains=text, ignore_case=True, displayed=True)
    assert [match["offset"] for page in found for match in page] == offsets


@pytest.mark.slow
def test_digits_are_found_without_formatting_times_plain_doubles_or_text_keys(front, monkeypatch):
    generator = random.Random(1)
    times = [NEW_YEAR_US + generator.randrange(10**9) * generator.choice([1, 1000, 10**6]) for _ in range(200)]
    doubles = [
        round(generator.uniform(1, 9), generator.randrange(17)) * 10.0 ** generator.randrange(-5, 9) for _ in times
    ]
    table = pa.table({"at": pa.array(times, pa.timestamp("us", "UTC")), "x": doubles})
    rows = table.to_pylist()
    front.store.create_topic("t", schema=table.schema).push_many(rows, keys=["key"] * len(rows))
    texts = [" ".join(map(displayed_text.format_value, row.values())) for row in rows]
    monkeypatch.setattr(displayed_text, "to_values", None)
    for digits in [generator.choice(re.findall(r"[1-9][-.:\d]*", text))[-8:] for text in texts[:30]]:
        found = pages(front, contains=digits, displayed=True)
        expected_offsets = [offset for offset, text in enumerate(texts) if digits in text]
        assert set(expected_offsets) <= {match["offset"] for page in found for match in page}


def test_a_number_is_not_searched_in_the_times_of_records(front):
    front.store.create_topic("t", timestamps="producer").push_many(["a", "2026"], timestamps=[NEW_YEAR_US] * 2)
    assert [match["value"] for page in pages(front, contains="2026", displayed=True) for match in page] == ["2026"]


def push_avro(store, registry):
    rows = [{"title": "<b>Hat</b>", "price": Decimal("9.50")}]
    (value,) = serialized(registry.url, record("Item", title="string", price=PRICE), rows, topic="t")
    topic = store.create_topic("t")
    for data, key in ((value, b"\0\0\0\x2a"), (value[:-1], b"\xff\x10"), (b"text", "é")):
        topic.push(data, key=key, headers={"trace": "4bf92f"})


@pytest.mark.slow
def test_avro_is_decoded_on_request_once_a_pipe_names_the_registry(front):
    def decoded(route):
        return [shown.get("decoded") for shown in front.json("GET", f"/api/topics/t/{route}")["records"]]

    with serving() as registry:
        push_avro(front.store, registry)
        assert decoded("records?decode=true") == [None] * 3
        front.store.create_pipe("t", "items", format="avro", registry=registry.url, start="latest")
        registry.status = 500
        assert decoded("records?decode=true") == [None] * 3
        registry.status, registry.requests = None, []
        for route in ("records?max=9", "browse?order=oldest", "search?contains=trace"):
            assert decoded(route) == [None] * 3
            assert decoded(f"{route}&decode=true") == [{"title": "<b>Hat</b>", "price": "9.50"}, None, None]
        assert len(registry.requests) == 1


@pytest.mark.slow
def test_console_shows_newest_matches_with_decoded_values_and_hex_keys(console, front):  # noqa: F811
    with serving() as registry:
        push_avro(front.store, registry)
        front.store.create_pipe("t", "items", format="avro", registry=registry.url, start="latest")
        console.open("topic/t")
        console.type("contains", "4BF92F", "Enter")
        console.see("#records-note", "3 records found")
        console.expect_column("Key", ["é", "hex ff10", "hex 0000002a"])
        console.see("#records", 'Decoded {"title":"<b>Hat</b>","price":"9.50"}')
        console.type("contains", '"price":"9.50"', "Enter")
        console.expect_column("Offset", ["0"])


@pytest.mark.slow
def test_decoded_values_stay_within_the_size_of_a_page(front, monkeypatch):
    monkeypatch.setattr("jjq.server.operations.avro_values.RESPONSE_BYTES", 2500)
    row = {"n" * 1000: 1}
    with serving() as registry:
        values = serialized(registry.url, record("Item", **dict.fromkeys(row, "int")), [row] * 3, topic="t")
        front.store.create_topic("t").push_many(values)
        front.store.create_pipe("t", "items", format="avro", registry=registry.url, start="latest")
        page = front.json("GET", "/api/topics/t/records?decode=true")["records"]
    assert [shown.get("decoded") for shown in page] == [row, row, None]
