"""The change feed over HTTP: polling with cursors, and crossing corrections."""

import random
from collections import Counter

import pyarrow as pa
import pytest

from jjq.base.clock import format_iso

ARROW = {"accept": "application/vnd.apache.arrow.stream"}
PATH = "/api/topics/t/records"


@pytest.fixture
def topic(front):
    topic = front.store.create_topic("t", schema={"n": int}, sync="none")
    topic.push_many([{"n": 1}, {"n": 2}])
    return topic


def poll(front, **query):
    """Return the changes, and the cursor after them."""
    response = front.client.get(PATH, params={"change_feed": "true", **query}, headers=ARROW)
    assert response.status_code == 200, response.text
    rows = pa.ipc.open_stream(response.content).read_all().to_pylist()
    return [tuple(row.values()) for row in rows], response.headers["jjq-next"]


def refusal(front, **query):
    response = front.client.get(PATH, params={"change_feed": "true", **query}, headers=ARROW)
    return response.status_code, response.json()["code"]


@pytest.mark.slow
@pytest.mark.parametrize("form", ["feed_cursor", "page_cursor", "time", "version"])
def test_feed_crosses_corrections_and_gives_the_next_cursor(front, topic, form):
    version = topic.versions(1)[0]
    starts = {
        "feed_cursor": {"start": poll(front, start="latest")[1]},
        "page_cursor": {"start": front.json("GET", PATH)["next"]},
        "time": {"start": format_iso(version.timestamp + 1)},
        "version": {"starting_version": version.version + 1},
    }
    topic.push({"n": 3})
    front.store.overwrite_topic("t", pa.table({"n": [-1]}), "n < 2")
    topic.push({"n": 4})
    front.store.delete_rows("t", "n = 2")
    changes, cursor = poll(front, **starts[form])
    assert changes == [(3, "insert"), (1, "delete"), (-1, "insert"), (4, "insert"), (2, "delete")]
    assert poll(front, start=cursor) == ([], cursor)


@pytest.mark.slow
def test_response_that_ends_in_a_replaced_topic_is_continued_by_its_cursor(front, topic):
    _, first_cursor = poll(front)
    front.store.delete_rows("t", "n = 1")
    version = front.store.topic("t").versions(1)[0].version
    front.store.overwrite_topic("t", pa.table({"n": [5]}))

    changes, cursor = poll(front, start=first_cursor, ending_version=version, metadata="_commit_version")
    assert changes == [(1, "delete", version)]
    assert poll(front, start=first_cursor, end=cursor) == ([(1, "delete")], cursor)
    assert poll(front, start=cursor)[0] == [(2, "delete"), (5, "insert")]


def test_cursor_passes_the_rows_that_a_filter_leaves_out(front, topic):
    changes, cursor = poll(front, where="n > 5")
    assert changes == []
    assert poll(front, start=cursor)[0] == []


@pytest.mark.slow
@pytest.mark.parametrize("by_partition", [False, True])
def test_replica_that_polls_equals_the_table(front, by_partition):
    choices = random.Random(7)
    store = front.store
    store.create_topic("t", schema={"n": int}, partitions=2, sync="none", history="1 day")
    selections = [{"partition": 0}, {"partition": 1}] if by_partition else [{}]
    cursors = ["earliest"] * len(selections)
    replica = Counter()
    for step in range(6):
        for partition in range(2):
            store.topic("t").push_many([{"n": choices.randrange(5)} for _ in range(3)], partition=partition)
            if choices.random() < 0.7:
                store.delete_rows("t", f"n = {choices.randrange(5)}")
        if step == 3:
            store.overwrite_topic("t", pa.table({"n": [1, 2]}))
        for index, selection in enumerate(selections):
            changes, cursors[index] = poll(front, start=cursors[index], **selection)
            for number, change_type in changes:
                replica[number] += 1 if change_type == "insert" else -1
        assert replica == Counter(store.topic("t").read().read_all()["n"].to_pylist())


@pytest.mark.slow
@pytest.mark.parametrize("keeps_versions", [True, False])
def test_cursor_in_a_replaced_topic_that_is_gone_is_a_loss(front, topic, keeps_versions):
    _, cursor = poll(front)
    front.store.delete_rows("t", "n = 1")
    front.store.erase_replaced("t")
    if not keeps_versions:
        front.store.backend.context.catalog.driver.run("drop_versions", durable=False, origin=topic.id)
    response = front.client.get(PATH, params={"change_feed": "true", "start": cursor}, headers=ARROW)
    assert (response.status_code, response.json()["code"]) == (410, "data_loss")
    assert "`history`" in response.json()["message"]

    changes, cursor = poll(front, start=cursor, on_data_loss="skip")
    assert changes == [(2, "insert")]
    assert poll(front, start=cursor)[0] == []


def test_cursor_from_before_an_added_key_is_a_loss(front, topic):
    _, cursor = poll(front)
    front.store.alter_topic("t", key="n")
    assert refusal(front, start=cursor) == (410, "data_loss")


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "n"])
def test_emptying_stops_earlier_cursors_but_not_later_ones(front, key):
    topic = front.store.create_topic("t", schema={"n": int}, key=key, sync="none")
    topic.push({"n": 1})
    earlier_cursors = [poll(front)[1], front.json("GET", PATH)["next"]]
    topic.empty()
    for cursor in earlier_cursors:
        assert refusal(front, start=cursor) == (410, "data_loss")

    _, cursor = poll(front, start="earliest")
    topic.push({"n": 2})
    assert poll(front, start=cursor)[0] == [(2, "insert")]
    assert poll(front, start=front.json("GET", PATH)["next"])[0] == []


@pytest.mark.slow
@pytest.mark.parametrize("is_corrected", [False, True])
def test_cursor_of_a_deleted_topic_is_refused(front, topic, is_corrected):
    _, cursor = poll(front)
    front.store.delete_topic("t")
    front.store.create_topic("t", schema={"n": int}).push_many([{"n": 3}, {"n": 4}, {"n": 5}])
    if is_corrected:
        front.store.delete_rows("t", "n = 3")
    assert refusal(front, start=cursor) == (410, "topic_deleted")


def test_feed_cursor_also_starts_a_page_of_records(front, topic):
    _, cursor = poll(front)
    topic.push({"n": 3})
    assert [record["value"] for record in front.json("GET", PATH, params={"start": cursor})["records"]] == [{"n": 3}]


@pytest.mark.slow
@pytest.mark.parametrize(
    "query",
    [
        "starting_version=1",
        "ending_version=1",
        "change_feed=true&starting_version=-1",
        "change_feed=true&starting_version=1&start=1",
        "change_feed=true&starting_version=1&ending_version=0",
        "change_feed=true&starting_version=99",
        "change_feed=true&partition=3",
        "change_feed=true&columns=missing",
    ],
)
def test_invalid_range_or_selection_is_refused(front, topic, query):
    assert front.code("GET", f"{PATH}?{query}", headers=ARROW)[0] == 400
