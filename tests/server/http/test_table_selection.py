"""The route `/table` selects rows by a key in an earlier table, and by times without a zone."""

from datetime import UTC, date, datetime
from typing import Any

import pyarrow as pa
import pytest

from tests.readers.model import moment
from tests.support.http import RunningServer


def read_values(front: RunningServer, **parameters: Any) -> list[Any]:
    page = front.json("GET", "/api/topics/t/table", params=parameters)
    assert page["next"] is None
    return [record["value"] for record in page["records"]]


@pytest.mark.slow
def test_key_is_read_in_the_columns_of_the_earlier_table(front: RunningServer) -> None:
    store = front.store
    topic = store.create_topic("t", schema={"day": date, "id": int, "name": str}, key=["day", "id"], partitions=3)
    for name in ("old", "new"):
        topic.push_many([{"day": date(2026, 1, 31), "id": number, "name": f"{name} {number}"} for number in range(9)])
    topic.delete((date(2026, 1, 31), 8))
    version = topic.versions()[0].version
    before = moment().isoformat()
    store.swap_topic(store.draft_topic("t", schema={"name": str}, key="name")).push({"name": "other"})
    for past in ({"version": version}, {"end": before}):
        assert read_values(front, key='["2026-01-31", 7]', columns="name", **past) == [{"name": "new 7"}]
        assert read_values(front, key='["2026-01-31", 8]', **past) == []
        assert front.code("GET", "/api/topics/t/table", params={"key": "other"} | past) == (400, "invalid_argument")


@pytest.mark.sampled(fast=2)
@pytest.mark.parametrize(
    ("where", "ids"),
    [
        ("at = '2026-03-01 10:00:00.000'", [10]),
        ('"2026-03-01T10:00" < (AT)', [11]),
        ("at BETWEEN '2026-03-01' AND '2026-03-01 10:00'", [9, 10]),
        ("at IN ('2026-03-01 09:00', '2026-03-01 12:00:00+01:00')", [9, 11]),
        ("at > TIMESTAMP '2026-03-01 09:00' AND at < CAST('2026-03-01 11:00' AS TIMESTAMP)", [10]),
        ("item.at <=> '2026-03-01 10:00' AND _timestamp > '2020-01-01'", [10]),
        ("text = '2026-03-01 10:00' AND at = '2026-03-01 10:00' AND local = '2026-03-01 10:00'", [10]),
        ("text != 'é😀\\'' AND at > '2026-03-01 10:00' ':00Z' AND at > '2026-03-01'", [11]),
    ],
)
def test_time_zone_applies_only_to_times_that_need_one(front: RunningServer, where: str, ids: list[int]) -> None:
    zoned = pa.timestamp("us", "UTC")
    schema = {"id": int, "at": zoned, "local": pa.timestamp("us"), "text": str, "item": pa.struct({"at": zoned})}
    topic = front.store.create_topic("t", schema=schema)
    for hour in (9, 10, 11):
        at = datetime(2026, 3, 1, hour, tzinfo=UTC)
        topic.push({"id": hour, "at": at, "local": at.replace(tzinfo=None), "text": f"{at:%F %R}", "item": {"at": at}})
    assert [row["id"] for row in read_values(front, where=where, all_records=True, time_zone="UTC")] == ids
    assert front.code("GET", "/api/topics/t/table", params={"where": where, "all_records": True})[0] == 400


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize(
    "where", ["at >", "other > '2026-03-01'", "at > '2026-13-01'", "f(f(at))", ";", "'", "at.* = '1'"]
)
def test_invalid_filter_is_refused_with_a_time_zone_too(front: RunningServer, where: str) -> None:
    front.store.create_topic("t", schema={"id": int, "at": datetime}, key="id").push({"id": 1})
    parameters = {"where": where, "time_zone": "UTC"}
    assert front.code("GET", "/api/topics/t/table", params=parameters) == (400, "invalid_argument")
