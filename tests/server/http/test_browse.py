"""Paging through partitions merged by time."""

import random
import re
from pathlib import Path

import pytest

import jjq
from jjq.recovery import repair
from jjq.server.operations import browsing
from tests.support.dated_rows import create_backdated, day
from tests.support.http import HttpServerFactory, RunningServer
from tests.support.stores import roll

pytestmark = pytest.mark.slow


def pages(server: RunningServer, **query: object) -> list[list[int]]:
    found = []
    while True:
        page = server.json("GET", "/api/topics/t/browse", params=query)
        found.append([int(each["value"]) for each in page["records"]])
        if page["end"]:
            return found
        query["start"] = page["next"]


@pytest.mark.parametrize(("order", "step"), [("oldest", 1), ("newest", -1)])
def test_pages_hold_every_record_once_in_time_order(front: RunningServer, order: str, step: int) -> None:
    topic = front.store.create_topic("t", partitions=4, timestamps="producer", segment_rows=17, sync="none")
    partitions = random.Random(0).choices(range(3), weights=[10, 3, 1], k=90)
    for number, partition in enumerate(partitions):
        topic.push(str(number), partition=partition, timestamp=10**15 + number)
    numbers = list(range(90))[::step]
    assert pages(front, order=order, max=30) == [numbers[:30], numbers[30:60], numbers[60:]]
    assert pages(front, order=order, partition=1) == [[each for each in numbers if partitions[each] == 1]]
    assert pages(front, order=order, partition=3) == [[]]


def test_expired_records_are_skipped(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push_many(["0", "1"])
    topic.empty()
    topic.push_many(["2", "3"])
    assert pages(front) == [[3, 2]]
    assert pages(front, start=1) == [[]]
    assert pages(front, start=0, order="oldest") == [[2, 3]]


def test_lost_records_are_skipped(serve: HttpServerFactory, tmp_path: Path) -> None:
    with jjq.open(tmp_path / "store", maintenance=False) as store:
        topic = store.create_topic("t")
        for numbers in (range(3), range(3, 1000), range(1000, 1002)):
            topic.push_many([str(each) for each in numbers])
            roll(store, "t")
        Path(topic.segments()[1].path).unlink()
    repair(tmp_path / "store")
    server = serve()
    assert pages(server) == [[1001, 1000, 2, 1, 0]]
    assert pages(server, order="oldest") == [[0, 1, 2, 1000, 1001]]


@pytest.mark.core
def test_the_byte_limit_ends_a_page(front: RunningServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(browsing, "RESPONSE_BYTES", 1500)
    front.store.create_topic("t").push_many([str(number).zfill(1000) for number in range(3)])
    assert pages(front) == [[2, 1], [0]]


@pytest.mark.parametrize("query", ["order=random", "start=soon", "partition=1", "max=0"])
def test_invalid_queries_are_rejected(front: RunningServer, query: str) -> None:
    front.store.create_topic("t")
    assert front.code("GET", f"/api/topics/t/browse?{query}")[0] == 400


@pytest.mark.sampled(2)
@pytest.mark.parametrize("size", [1, 100])
@pytest.mark.parametrize(
    ("route", "options", "expected"),
    [
        ("browse", {"start": day(2).isoformat()}, [10]),
        ("browse", {"start": day(3).isoformat()}, [22, 21, 10]),
        ("browse", {"start": day(4).isoformat()}, [31, 22, 21, 30, 10]),
        ("search", {"start": day(3).isoformat(), "contains": "1", "order": "newest"}, [21, 10]),
    ],
)
def test_pages_before_a_time_include_its_backdated_rows(front, route, options, expected, size):
    create_backdated(front.store)
    page = {"next": options["start"], "end": False}
    numbers = []
    while not page["end"]:
        page = front.json("GET", f"/api/topics/t/{route}", params=options | {"start": page["next"], "max": size})
        numbers += [record["value"]["n"] for record in page["records"]]
        assert re.fullmatch(r"\w+=0:\d+@\d+", page["next"])
        options = options | {"before": page["before"]}
    assert numbers == expected
    following = front.json("GET", "/api/topics/t/records", params={"start": page["next"]})
    assert following["records"][0]["value"] == {"n": 10}


def test_pages_without_before_miss_no_backdated_row(front):
    create_backdated(front.store)
    first = front.json("GET", "/api/topics/t/browse", params={"start": day(3).isoformat(), "max": 1})
    second = front.json("GET", "/api/topics/t/browse", params={"start": first["next"]})
    assert [record["value"]["n"] for record in first["records"] + second["records"]] == [22, 21, 40, 30, 10]


@pytest.mark.parametrize("query", ["before=3", "before=soon", "before=2020-01-03T00:00:00Z&order=oldest"])
def test_before_needs_a_time_and_the_newest_first(front, query):
    front.store.create_topic("t")
    assert front.code("GET", f"/api/topics/t/browse?{query}")[0] == 400
