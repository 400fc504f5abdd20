"""The route `table` at an earlier time or version, across corrections."""

import pytest

from tests.readers.model import moment
from tests.support.versions import staged


def pages(front, **query):
    """Only the first request has the time or version. Returns the IDs and the names of the columns."""
    found, whole = [], {"all_records": query.get("all_records", False), "max": 2}
    while True:
        page = front.json("GET", "/api/topics/t/table", params=query | whole)
        found += [record["value"]["id"] for record in page["records"]]
        if page["next"] is None:
            return sorted(found), [column["name"] for column in page["columns"]][:2]
        query = {"start": page["next"]}


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "id"])
def test_earlier_table_has_its_own_rows_and_columns_on_every_page(front, key):
    store, everything = front.store, {"all_records": key is None}
    topic = store.create_topic("t", schema={"id": int, "day": int}, key=key, partitions=2, sync="none")
    for n in range(5):
        topic.push({"id": n})
    first = moment().isoformat()
    store.delete_rows("t", "id = 1")
    second = moment().isoformat()
    store.swap_topic(store.draft_topic("t", schema={"name": str, "id": int}, key=key)).push({"id": 9})
    for when in ({"end": first}, {"version": 1}):
        assert pages(front, **when, **everything) == ([0, 1, 2, 3, 4], ["id", "day"])
    for when in ({"end": second}, {"version": 2}):
        assert pages(front, **when, **everything) == ([0, 2, 3, 4], ["id", "day"])
    assert pages(front, **everything) == ([9], ["name", "id"])
    assert front.code("GET", "/api/topics/t/table", params={"version": 1, "end": first})[1] == "invalid_argument"
    store.erase_replaced("t")
    for when in ({"end": first}, {"version": 1}):
        assert front.code("GET", "/api/topics/t/table", params=when | everything)[1] == "data_loss"


def test_earlier_table_has_the_remaining_records_unless_it_must_be_exact(front):
    topic = front.store.create_topic("t", schema={"id": int})
    topic.push_many([{"id": n} for n in range(3)])
    query = {"end": moment().isoformat(), "all_records": True}
    topic.push({"id": 3})
    topic.trim(1)
    assert pages(front, **query)[0] == pages(front, **query, on_data_loss="error")[0] == [1, 2]
    query["exact"] = True
    assert front.code("GET", "/api/topics/t/table", params=query)[1] == "data_loss"
    assert pages(front, **query, on_data_loss="skip")[0] == [1, 2]
    topic.trim(4)
    assert pages(front, **query, on_data_loss="skip")[0] == []


def test_only_an_exact_table_selects_whole_commits(front):
    store = front.store
    store.create_topic("t", schema={"id": int, "day": int}).push({"id": 0})
    files = staged(store, 1)
    query = {"end": moment().isoformat(), "all_records": True}
    store.commit(files)
    assert (pages(front, **query)[0], pages(front, **query, exact=True)[0]) == ([0, 1], [0])


def test_range_with_a_start_selects_the_current_records_after_a_correction(front):
    front.store.create_topic("t", schema={"id": int}).push_many([{"id": n} for n in range(3)])
    query = {"start": "-1 hour", "end": moment().isoformat(), "all_records": True}
    front.store.delete_rows("t", "id = 1")
    front.store.erase_replaced("t")
    assert pages(front, **query)[0] == [0, 2]
