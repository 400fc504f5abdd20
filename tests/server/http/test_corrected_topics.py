"""Cursors and streams across a correction of some rows."""

import json

import pytest

from jjq.server.http.requests import Request
from jjq.server.http.routes import multi_topic, push
from jjq.system.notification import Listener
from tests.support.interference import erase_before

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("path", ["/api/topics/t/records", "/api/records", "/api/subscribers/s/poll"])
def test_a_cursor_past_the_removed_row_stays_valid(front, path):
    (topic := front.store.create_topic("t")).push_many([b"a", b"b", b"c"])
    front.store.create_subscriber("t", "s", start=2).close()
    query = {"topics": "t"} if path == "/api/records" else {}
    cursor = front.json("GET", path, params=query)["next"]
    front.store.delete_rows("t", "_offset = 1")
    topic.push(b"d")
    page = front.json("GET", path, params=query | {"after" if "poll" in path else "start": cursor})
    assert [(record["offset"], record["value"]) for record in page["records"]] == [(3, "d")]


@pytest.mark.parametrize("path", ["/api/topics/t/records", "/api/records"])
def test_a_cursor_before_the_removed_row_moves_with_its_record(front, path):
    front.store.create_topic("t").push_many(list("abcd"))
    front.store.create_subscriber("t", "s", start="latest").close()
    query = {"topics": "t"} if path == "/api/records" else {}
    cursor = front.json("GET", path, params=query | {"max": 1})["next"]
    for value in "db":
        front.store.delete_rows("t", f"value = '{value}'")
    assert [record["value"] for record in front.json("GET", path, params=query | {"start": cursor})["records"]] == ["c"]


@pytest.mark.parametrize("path", ["/api/topics/t/records", "/api/records"])
def test_a_cursor_outlasts_any_number_of_corrections(front, monkeypatch, path):
    def page(start, **query):
        return front.json("GET", path, params=query | {"start": start} | ({} if "/t/" in path else {"topics": "t"}))

    monkeypatch.setattr("jjq.engine.swaps.continuation._EARLIER_IDS", 1)
    front.store.create_topic("t", sync="none").push_many(list("abxyzc"))
    cursors = []
    for value in "xyz":
        cursors.append(page("earliest", max=1)["next"])
        front.store.delete_rows("t", f"value = '{value}'")
    front.store.erase_replaced("t")
    assert [[record["value"] for record in page(cursor)["records"]] for cursor in cursors] == [["b", "c"]] * 3


def test_a_waiting_read_outlasts_a_correction(front, monkeypatch):
    front.store.create_topic("t").push_many(list("abc"))

    async def correct_and_sleep(*arguments, sleep=Listener.sleep_async):
        monkeypatch.setattr(Listener, "sleep_async", sleep)
        front.store.delete_rows("t", "value = 'b'")
        front.store.topic("t").push("d")
        await sleep(*arguments)

    monkeypatch.setattr(Listener, "sleep_async", correct_and_sleep)
    path, query = "/api/topics/t/records", {"start": "latest", "timeout": 60}
    page = front.json("GET", path, params=query)
    assert [(record["offset"], record["value"]) for record in page["records"]] == [(3, "d")]
    assert front.json("GET", path, params={"start": page["next"]})["records"] == []


def test_the_cursor_of_another_corrected_topic_is_refused(front, monkeypatch):
    monkeypatch.setattr("jjq.engine.swaps.continuation._EARLIER_IDS", 1)
    for name, values in (("t", "abc"), ("u", "a")):
        front.store.create_topic(name, sync="none").push_many(list("abcd"))
        for value in values:
            front.store.delete_rows(name, f"value = '{value}'")
    for cursor in (front.json("GET", "/api/topics/u/records")["next"], "no_hex_digit=0:3@0", "a=0:3@0"):
        assert front.code("GET", "/api/topics/t/records", params={"start": cursor})[1] == "topic_deleted"


@pytest.mark.parametrize("path", ["/api/topics/t/records", "/api/topics/t/table"])
@pytest.mark.parametrize("change", ["delete", "overwrite"])
def test_a_saved_offset_gets_every_later_record(front, path, change):
    front.store.create_topic("t").push_many(list("abc"), keys=list("abc"))
    if change == "delete":
        front.store.delete_rows("t", "value = 'a'")
    else:
        front.store.overwrite_topic("t", [])
    front.store.topic("t").push_many(list("def"), keys=list("def"))
    assert [record["value"] for record in front.json("GET", path, params={"start": 3})["records"]] == list("def")


@pytest.mark.core
@pytest.mark.parametrize(("removed", "expected"), [(0, "cde"), (3, "ce")])
def test_a_cursor_of_several_topics_continues_after_a_correction(front, removed, expected):
    front.store.create_topic("t").push_many(list("abcde"))
    cursor = front.json("GET", "/api/records?topics=t&max=2")["next"]
    front.store.delete_rows("t", f"_offset = {removed}")
    page = front.json("GET", "/api/records", params={"topics": "t", "start": cursor})
    assert [record["value"] for record in page["records"]] == list(expected)


def test_a_stream_of_several_topics_repeats_no_record(front):
    (topic := front.store.create_topic("t")).push_many([b"a", b"b", b"c"])
    with front.stream("/api/stream?topics=t*&start=earliest") as events:
        events.take(3)
        front.store.delete_rows("t", "_offset = 1")
        topic.push(b"d")
        assert json.loads(events.next().data)["value"] == "d"


@pytest.mark.parametrize("has_subscriber", [False, True])
def test_a_stream_of_one_topic_continues_until_the_topic_is_deleted(front, has_subscriber):
    (topic := front.store.create_topic("t")).push_many([b"a", b"b", b"c"], keys=["d", "e", "f"])
    if has_subscriber:
        front.store.create_subscriber("t", "s", start="latest").close()
    with front.stream("/api/topics/t/stream?start=earliest") as events:
        events.take(3)
        for value in "de":
            front.store.delete_rows("t", f"_key = '{value}'")
            offset = topic.push(value).offset
            record = json.loads((event := events.next()).data)
            assert (record.get("offset"), record.get("value")) == (offset, value)
            assert front.json("GET", "/api/topics/t/records", params={"start": event.id})["records"] == []
        front.store.delete_topic("t")
        assert json.loads(events.next().data)["code"] == "topic_deleted"


@pytest.mark.parametrize("route", ["records", "browse", "search", "table"])
def test_a_request_outlasts_a_correction_just_after_it_has_opened_the_topic(front, monkeypatch, route):
    front.store.create_topic("t").push_many(["xa", "xb", "xc"], keys=list("abc"))
    cursor = front.json("GET", "/api/topics/t/records", params={"max": 1})["next"]

    def open_and_correct(request, open_topic=Request.topic):
        opened = open_topic(request)
        front.store.delete_rows("t", "value = 'xb'")
        return opened

    monkeypatch.setattr(Request, "topic", open_and_correct)
    query = {"browse": {"order": "oldest"}, "search": {"contains": "x"}}.get(route, {}) | {"start": cursor}
    assert [record["value"] for record in front.json("GET", f"/api/topics/t/{route}", params=query)["records"]] == [
        "xc"
    ]


def test_a_push_outlasts_several_corrections(front, monkeypatch):
    front.store.create_topic("t").push_many(list("abc"))
    erase_before(monkeypatch, push, "_push_documents", front.store, ["value = 'a'", "value = 'b'"])
    front.json("POST", "/api/topics/t/records", json={"value": "d"})
    assert front.store.topic("t").read().read_all()["value"].to_pylist() == [b"c", b"d"]


@pytest.mark.parametrize("uses_cursor", [False, True])
def test_a_read_of_several_topics_keeps_its_start_across_corrections(front, monkeypatch, uses_cursor):
    front.store.create_topic("t").push_many(list("abcde"))
    cursor = front.json("GET", "/api/records?topics=t&max=4")["next"]
    front.store.delete_rows("t", "value = 'a'")
    erase_before(monkeypatch, type(front.store), "topic_by_id", front.store, ["value = 'b'", "value = 'c'"])
    page = front.json("GET", "/api/records", params={"topics": "t", "start": cursor if uses_cursor else "-1"})
    assert [record["value"] for record in page["records"]] == ["e"]


def test_a_poll_of_several_topics_keeps_its_position_across_two_corrections(front, monkeypatch):
    front.store.create_topic("t").push_many(list("abcd"))
    erase_before(monkeypatch, multi_topic._MultiTopicPage, "poll", front.store, ["value = 'a'"])
    erase_before(monkeypatch, multi_topic, "_find_start_positions", front.store, ["value = 'b'"])
    page = front.json("GET", "/api/records?topics=t&start=-1")
    assert [record["value"] for record in page["records"]] == ["d"]


@pytest.mark.core
def test_a_stream_of_several_topics_keeps_its_start_across_a_correction(front, monkeypatch):
    front.store.create_topic("t").push_many(list("abc"))
    erase_before(monkeypatch, multi_topic._MultiTopicSource, "_open_member", front.store, ["value = 'a'"])
    with front.stream("/api/stream?topics=t&start=-1") as events:
        (event,) = events.take(1)
    assert json.loads(event.data)["value"] == "c"
