"""The search, the live tail and the download in the web console's list of records, in Chromium."""

from datetime import UTC, datetime, time, timedelta
from decimal import Decimal

import pyarrow as pa
import pytest

import jjq
from tests.support.console import Console
from tests.support.console_fixtures import NEW_YEAR_US, browser, chromium, console, orders, store

__all__ = ["browser", "chromium", "console", "store"]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def follow(console: Console, topic: str) -> None:
    console.open(f"topic/{topic}")
    console.type("live", "Space")
    console.see("#records-note", "Following")


def test_search_finds_each_cell_as_it_is_displayed(console: Console, store: jjq.Store) -> None:
    at = datetime(2026, 3, 1, 10, tzinfo=UTC)
    cells = [
        (pa.timestamp("us", "UTC"), at),
        (pa.timestamp("us"), datetime.fromisoformat("2026-04-01T10:00:00.250")),
        (pa.time64("us"), time(1, 2)),
        (pa.float64(), 123456789012.0),
        (pa.float64(), 1.5e-7),
        (pa.float32(), 0.1),
        (pa.decimal128(10, 3), Decimal("77.500")),
        (pa.binary(), b"\xff\xfe\xfd"),
        (pa.string(), "a\0\u202eb"),
        (pa.list_(pa.float64()), [1.0, 1e21, None]),
        (pa.struct({"at": pa.timestamp("us", "UTC"), "é": pa.string()}), {"at": at, "é": 'say "hi"'}),
        (pa.map_(pa.string(), pa.binary()), [("k", b"\xff")]),
    ]
    schema = pa.schema([(f"c{number}", kind) for number, (kind, _) in enumerate(cells)])
    topic = store.create_topic("t", schema=schema, timestamps="producer")
    row = dict(zip(schema.names, (value for _, value in cells), strict=True))
    topic.push(row, key=b"\0\0\0\x2a", headers={"trace": b"\xff\x10"}, timestamp=NEW_YEAR_US + 123_456)
    topic.push({"c8": "other"}, timestamp=NEW_YEAR_US + 10**6)
    console.open("topic/t")
    console.expect_column("Offset", ["1", "0"])
    displayed_texts = console.texts("#records tr:last-child td")[2:]
    assert len(displayed_texts) == len(cells) + 3
    for text in displayed_texts:
        console.type("contains")
        console.browser.devtools("Input.insertText", text=text)
        console.press("Show")
        console.see("#records-note", "found")
        assert console.texts("#records td[data-title='Offset']") == ["0"], text


def test_live_tail_merges_partitions_by_time(console: Console, store: jjq.Store) -> None:
    topic = store.create_topic("t", partitions=3, timestamps="producer")
    follow(console, "t")
    for count, partitions in ((10, [2]), (30, [0, 1])):
        for partition in partitions:
            times = [NEW_YEAR_US + number for number in range(partition, 30, 3)]
            topic.push_many(orders(partition, 30, 3), timestamps=times, partition=partition)
        console.browser.until("return document.querySelectorAll('#records tr').length === arguments[0]", count)
    assert console.texts("#records td[data-title='Value']") == orders(29, -1, -1)


@pytest.mark.parametrize("odd_time", [-1, 10**15], ids=["late", "future"])
def test_live_tail_lists_a_record_with_an_odd_time_above_its_predecessor(console, store, odd_time) -> None:
    topic = store.create_topic("t", partitions=3, timestamps="producer")
    follow(console, "t")
    for partition in range(3):
        times = [NEW_YEAR_US + (odd_time if number == 16 else number) for number in range(partition, 30, 3)]
        topic.push_many(orders(partition, 30, 3), timestamps=times, partition=partition)
    console.expect_column("Value", [*orders(29, 16, -1), *orders(15, 13, -1), *orders(16, 17), *orders(13, -1, -1)])


@pytest.mark.sampled(2)
@pytest.mark.parametrize(
    "shifts_s",
    [(0, -600), (-3600, -600, 0, -600), (0, 3600), (0, -300, 0, -300), (30, 0, 0, 0)],
    ids=["late", "late-after-late", "future", "lagging-partition", "slightly-ahead"],
)
def test_live_tail_shows_a_new_record_at_the_top_whatever_its_clock(console, store, shifts_s) -> None:
    topic = store.create_topic("t", partitions=2, timestamps="producer")
    follow(console, "t")
    for number, shift_s in enumerate(shifts_s):
        at = datetime.now(UTC) + timedelta(seconds=shift_s)
        topic.push_many(orders(number, number + 1), timestamps=[at], partition=number % 2)
        console.expect_column("Value", orders(number, -1, -1))


@pytest.mark.sampled(1)
@pytest.mark.parametrize("followed_count", [3, 480])
def test_load_more_continues_below_a_stopped_live_tail(console: Console, store: jjq.Store, followed_count: int) -> None:
    topic = store.create_topic("t")
    topic.push_many(orders(200))
    follow(console, "t")
    end = 200 + followed_count
    shown_count = min(50 + followed_count, 500)
    topic.push_many(orders(200, end))
    console.expect_column("Value", orders(end - 1, end - 1 - shown_count, -1))
    console.type("live", "Space")
    topic.push("after the stop")
    for added_count in (50, 100):
        console.press("Load more")
        console.expect_column("Value", orders(end - 1, end - 1 - shown_count - added_count, -1))


def test_download_is_above_the_list_on_a_phone(console: Console) -> None:
    console.browser.resize(400, 800)
    console.open("topic/orders")
    console.type("Download shown records")
    bottom = console.browser.run("return document.activeElement.getBoundingClientRect().bottom")
    assert bottom <= console.browser.run("return document.querySelector('#records').getBoundingClientRect().top")
