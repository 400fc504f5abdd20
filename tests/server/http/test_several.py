"""Streams and pages over several topics by name or pattern: new topics, resuming, permissions, receiver counts and
limits.
"""

import json
import random
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import jjq
from jjq.server.auth.tokens import TokenFile
from jjq.server.settings import tokens_in
from tests.support.http import Events, HttpServerFactory, RunningServer, http_serving
from tests.support.stores import flip

pytestmark = pytest.mark.sampled(fast=1)


def values(events: Events, count: int) -> list[str]:
    return [json.loads(each.data)["value"] for each in events.take(count)]


def page(front: RunningServer, topics: str, **parameters: Any) -> Any:
    return front.json("GET", "/api/records", params={"topics": topics, **parameters})


def listening(store: jjq.Store) -> int:
    return len(store.stats()["subscriptions"])


def until_nobody_listens(front: RunningServer) -> None:
    """Wait until no listener is counted and its files are gone, which happens a moment later."""
    while listening(front.store) or list((front.store.path / "pubsub").iterdir()):
        front.json("GET", "/api/topics")


# --- following -------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_names_and_patterns_are_followed_with_topics_that_come_later(front: RunningServer) -> None:
    orders, web = front.store.create_topic("orders"), front.store.create_topic("log.web")
    front.store.create_topic("other")
    for topic in (orders, web):
        topic.push(b"before")
    with front.stream("/api/stream?topics=orders,later,log.*") as events:
        front.store.topic("other").push(b"not asked for")
        orders.push(b"by name")
        web.push(b"by pattern")
        for name in ("later", "log.new"):
            front.store.create_topic(name, partitions=2).push_many([b"1", b"2"], partition=1)
        found = [json.loads(each.data) for each in events.take(6)]
    assert sorted((each["topic"], each["value"]) for each in found) == [
        ("later", "1"), ("later", "2"), ("log.new", "1"), ("log.new", "2"), ("log.web", "by pattern"), ("orders", "by name"),
    ]  # fmt: skip


def test_a_record_that_matches_several_ways_comes_once(front: RunningServer) -> None:
    topic = front.store.create_topic("log.web")
    topic.push_many([b"1", b"2"])
    with front.stream("/api/stream?topics=log.web,log.*,*&start=earliest") as events:
        topic.push(b"3")
        assert values(events, 3) == ["1", "2", "3"]
    assert [each["value"] for each in page(front, "log.web, log.*, *")["records"]] == ["1", "2", "3"]


@pytest.mark.parametrize("start", ["earliest", "-3", "-1 hour"])
def test_history_of_all_topics_precedes_live_records(front: RunningServer, start: str) -> None:
    for name in ("a", "b"):
        front.store.create_topic(name).push_many([b"%d" % i for i in range(3)])
    with front.stream("/api/stream", params={"topics": "*", "start": start}) as events:
        assert sorted(values(events, 6)) == sorted(["0", "1", "2"] * 2)
        front.store.topic("b").push(b"new")
        assert values(events, 1) == ["new"]


@pytest.mark.slow
def test_client_resumes_from_any_id_in_all_topics(front: RunningServer) -> None:
    """Includes the ID sent before the first event, and topics created while the client was disconnected."""
    topics = [front.store.create_topic(f"t.{i}", partitions=1 + i) for i in range(3)]
    for i in range(30):
        topics[i % 3].push(b"%d" % i, key=b"%d" % i)
    with front.stream("/api/stream?topics=t.*&start=earliest") as events:
        begins_at = events.last_id
        taken = events.take(30)
    ids, first = [begins_at, *(each.id for each in taken)], [json.loads(each.data)["value"] for each in taken]
    front.store.create_topic("t.new").push(b"30")
    front.store.topic("t.0").push(b"31")
    for seen in (0, 1, 17, 30):
        with front.stream("/api/stream?topics=t.*&start=latest", headers={"Last-Event-ID": ids[seen]}) as events:
            rest = values(events, 32 - seen)
        assert sorted(first[:seen] + rest, key=int) == [str(i) for i in range(32)]


def test_resume_position_exists_while_no_topic_matches(front: RunningServer) -> None:
    with front.stream("/api/stream?topics=later.*") as events:
        place = events.last_id
    assert place == page(front, "later.*")["next"] == "none"
    front.store.create_topic("later.a").push(b"1")
    with front.stream("/api/stream?topics=later.*", headers={"Last-Event-ID": place}) as events:
        assert values(events, 1) == ["1"]
    assert [each["value"] for each in page(front, "later.*", start=place)["records"]] == ["1"]


@pytest.mark.slow
def test_recreated_topic_is_read_from_its_start(front: RunningServer) -> None:
    front.store.create_topic("t").push_many([b"old"] * 5)
    front.store.create_topic("stays")
    with front.stream("/api/stream?topics=t,stays&start=earliest") as events:
        assert values(events, 5) == ["old"] * 5
        place = events.last_id
        front.store.delete_topic("t")
        front.store.topic("stays").push(b"1")
        assert values(events, 1) == ["1"]
        front.store.create_topic("t").push(b"new")
        assert values(events, 1) == ["new"]
    with front.stream("/api/stream?topics=t,stays", headers={"Last-Event-ID": place}) as events:
        assert sorted(values(events, 2)) == ["1", "new"]
    assert sorted(each["value"] for each in page(front, "t,stays", start=place)["records"]) == ["1", "new"]


def test_added_partitions_are_included(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    with front.stream("/api/stream?topics=*") as events:
        place = events.last_id
        front.store.alter_topic("t", partitions=2)
        topic.push(b"x", partition=1)
        assert values(events, 1) == ["x"]
    assert [each["partition"] for each in page(front, "*", start=place)["records"]] == [1]


@pytest.mark.exhaustive
def test_no_gaps_or_duplicates_despite_repeated_disconnects(front: RunningServer) -> None:
    """Several producers push and topics are created in the meantime."""
    names = [f"t.{i}" for i in range(4)]
    each, chance = 150, random.Random(7)

    def push(name: str) -> None:
        topic = front.store.create_topic(name, partitions=2)
        for i in range(each):
            topic.push(b"%d" % i, key=b"%d" % i)

    seen: list[tuple[str, int]] = []
    last = {"Last-Event-ID": "none"}
    with ThreadPoolExecutor(len(names)) as pushing:
        done = [pushing.submit(push, name) for name in names]
        while len(seen) < each * len(names):
            with front.stream("/api/stream?topics=t.*", headers=last) as events:
                for _ in range(min(chance.randrange(1, 60), each * len(names) - len(seen))):
                    record = json.loads(events.next().data)
                    seen.append((record["topic"], int(record["value"])))
                last = {"Last-Event-ID": events.last_id}
        for future in done:
            future.result()
    assert sorted(seen) == sorted((name, i) for name in names for i in range(each))


@pytest.mark.slow
@pytest.mark.parametrize(("lost", "said"), [(1, "1 record is gone"), (4, "4 records are gone")])
def test_expired_records_are_reported_and_skipped(lost: int, said: str, front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    front.store.create_topic("u").push(b"u")
    topic.push_many([b"x"] * (lost + 1))
    place = page(front, "*", start="earliest", max=2)["next"]
    topic.empty()
    topic.push(b"y")
    with front.stream("/api/stream?topics=*", headers={"Last-Event-ID": place}) as events:
        assert values(events, 1) == ["y"]
        assert events.comments[1:] == [said]
    found = page(front, "*", start=place)
    assert [each["value"] for each in found["records"]] == ["y"]
    assert found["lost"] == [{"topic": "t", "partition": 0, "lost": lost, "earliest": lost + 1}]
    assert page(front, "*", start=found["next"])["lost"] == []


def test_read_only_store_can_be_followed(tmp_path: Path) -> None:
    with jjq.open(tmp_path / "s") as store:
        store.create_topic("t").push(b"x")
    with http_serving(tmp_path / "s", options={"read_only": True}) as front:
        with front.stream("/api/stream?topics=*&start=earliest") as events:
            assert values(events, 1) == ["x"]
        found = page(front, "*")
        assert [each["value"] for each in found["records"]] == ["x"]
        assert page(front, "*", start=found["next"], timeout=0.01)["records"] == []


# --- pages -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_pages_are_shared_among_topics_and_cover_all_records(front: RunningServer) -> None:
    for name, count in (("a", 200), ("b", 10), ("c", 10)):
        front.store.create_topic(name).push_many([b"%d" % i for i in range(count)])
    first = page(front, "*", max=30)
    assert {name: sum(each["topic"] == name for each in first["records"]) for name in "abc"} == dict.fromkeys("abc", 10)
    seen, start, single = [], "earliest", []
    while records := (found := page(front, "a,[bc]", start=start, max=7))["records"]:
        assert len(records) == min(7, 220 - len(seen))
        seen += [(each["topic"], each["offset"]) for each in records]
        start = found["next"]
    assert sorted(seen) == sorted((name, i) for name, count in (("a", 200), ("b", 10), ("c", 10)) for i in range(count))
    start = "earliest"
    for _ in range(6):
        found = page(front, "*", start=start, max=1)
        single += [each["topic"] for each in found["records"]]
        start = found["next"]
    assert set(single) == set("abc")


@pytest.mark.slow
def test_wait_ends_with_a_record_of_a_newly_created_topic(
    front: RunningServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "jjq.system.notification._SAFETY_POLL_S", 1000.0
    )  # only a notification can end the wait in time
    front.store.create_topic("t.a").push(b"before")
    start = page(front, "t.*", start="latest")["next"]
    with ThreadPoolExecutor(1) as waiting:
        found = waiting.submit(page, front, "t.*", start=start, timeout=60)
        while not listening(front.store):
            assert not found.done()
        front.store.create_topic("t.b").push(b"x")
        assert [(each["topic"], each["value"]) for each in found.result()["records"]] == [("t.b", "x")]
        again = waiting.submit(page, front, "t.*", start=found.result()["next"], timeout=60)
        while not listening(front.store):
            assert not again.done()
        front.store.topic("t.a").push(b"y")
        assert [each["value"] for each in again.result()["records"]] == ["y"]
    assert page(front, "t.*", start=again.result()["next"], timeout=0.01)["records"] == []


def test_damage_in_one_topic_holds_up_no_other(front: RunningServer) -> None:
    bad, good = front.store.create_topic("bad"), front.store.create_topic("good")
    for topic in (bad, good):
        topic.push_many([b"x" * 100] * 3)
    (path,) = (front.store.path / "topics" / bad.id / "0").glob("*.arrows")
    whole = path.read_bytes()
    flip(path, len(whole) - 60)
    found = page(front, "*")
    assert [each["topic"] for each in found["records"]] == ["good"] * 3
    answer = front.client.get("/api/records", params={"topics": "*", "start": found["next"]})
    assert (answer.status_code, answer.json()["code"]) == (500, "damaged_segment")
    good.push(b"more")
    assert [each["value"] for each in page(front, "*", start=found["next"])["records"]] == ["more"]
    path.write_bytes(whole)


# --- what is asked for -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("path", ["/api/stream", "/api/records"])
@pytest.mark.parametrize(
    ("parameters", "error"),
    [
        ({}, (400, "invalid_request")),
        ({"topics": ""}, (400, "invalid_request")),
        ({"topics": "a,,b"}, (400, "invalid_name")),
        ({"topics": "a b"}, (400, "invalid_name")),
        ({"topics": "*\0x"}, (400, "invalid_argument")),
        ({"topics": "*" * 251}, (400, "invalid_request")),
        ({"topics": ",".join(f"t{i}" for i in range(101))}, (400, "invalid_request")),
        ({"topics": "t", "start": "0"}, (400, "invalid_request")),
        ({"topics": "t", "start": "17"}, (400, "invalid_request")),
        ({"topics": "t", "start": "0:17"}, (400, "invalid_request")),
        ({"topics": "t", "start": "tomorrow"}, (400, "invalid_argument")),
    ],
)
def test_invalid_requests_are_refused(
    front: RunningServer, path: str, parameters: dict[str, str], error: tuple[int, str]
) -> None:
    front.store.create_topic("t")
    assert front.code("GET", path, params=parameters) == error


@pytest.mark.parametrize("path", ["/api/stream", "/api/records"])
def test_position_beyond_the_end_is_refused(front: RunningServer, path: str) -> None:
    topic = front.store.create_topic("t")
    topic.push(b"x")
    assert front.code("GET", path, params={"topics": "t", "start": f"{topic.id[:12]}=0:2@0"}) == (410, "data_loss")


def test_cursor_without_a_lineage_works_once_it_has_one(front: RunningServer) -> None:
    topic = front.store.create_topic("t")
    topic.push_many(["a", "b"])
    cursor = f"{topic.id[:12]}=0:1"
    assert front.code("GET", "/api/records", params={"topics": "t", "start": cursor}) == (400, "invalid_request")
    page = front.json("GET", "/api/records", params={"topics": "t", "start": f"{cursor}@0"})
    assert [record["value"] for record in page["records"]] == ["b"]


def test_position_drops_nonexistent_partitions(front: RunningServer) -> None:
    """They would otherwise appear in every event ID."""
    topic = front.store.create_topic("t", partitions=2)
    topic.push(b"x", partition=1)
    start = f"{topic.id[:12]}=0:0,1:0,2:0,9999:0@0"
    with front.stream("/api/stream", params={"topics": "t", "start": start}) as stream:
        assert stream.next().id == f"{topic.id[:12]}=0:0,1:1@0"


@pytest.mark.sampled(1)
@pytest.mark.parametrize("path", ["/api/stream", "/api/records"])
@pytest.mark.slow
def test_total_partitions_are_limited_to_the_maximum_of_one_topic(front: RunningServer, path: str) -> None:
    front.store.create_topic("wide", partitions=1024, sync="none")
    assert front.client.head("/api/stream?topics=wide").status_code == 200
    front.store.create_topic("narrow")
    answer = front.client.get(path, params={"topics": "*"})
    assert (answer.status_code, answer.json()["code"]) == (400, "invalid_request")
    assert "1,025" in answer.json()["message"]


@pytest.mark.slow
def test_stream_ends_when_too_many_topics_match(front: RunningServer) -> None:
    with front.stream("/api/stream?topics=*") as events:
        front.store.create_topic("narrow")
        front.store.create_topic("wide", partitions=1024, sync="none")
        said = events.next()
    assert (said.type, json.loads(said.data)["code"]) == ("jjq-end", "invalid_request")


@pytest.mark.slow
def test_streams_of_several_topics_are_counted_with_the_others(serve: HttpServerFactory) -> None:
    front = serve(max_subscriptions=1)
    front.store.create_topic("t")
    with front.stream("/api/stream?topics=*") as events:
        for path in ("/api/topics/t/stream", "/api/stream?topics=t"):
            assert front.code("GET", path) == (429, "too_many_requests")
        assert listening(front.store) == 1
        front.store.topic("t").push(b"x")
        assert values(events, 1) == ["x"]


# --- who may ---------------------------------------------------------------------------------------------------------


@pytest.fixture
def locked(tmp_path: Path, serve: HttpServerFactory) -> tuple[RunningServer, dict[str, Any]]:
    """The server, and the headers of a token that may read `mine*`."""
    with jjq.open(tmp_path / "store") as store:
        store.create_topic("mine").push(b"1")
        store.create_topic("secret").push(b"2")
    token, _ = TokenFile(tokens_in(tmp_path / "store")).create("reader", read=("mine*",), write=("secret",))
    return serve(heartbeat_s=0.1), {"headers": {"authorization": f"Bearer {token}"}}


@pytest.mark.parametrize("path", ["/api/stream", "/api/records"])
def test_a_name_that_may_not_be_read_is_refused(locked: tuple[RunningServer, dict[str, Any]], path: str) -> None:
    front, token = locked
    for topics in ("secret", "mine,secret", "mine*,not-there"):
        assert front.code("GET", path, params={"topics": topics}, **token) == (403, "forbidden")
    assert front.code("GET", path, params={"topics": "mine"}) == (401, "unauthorized")


def test_pattern_matches_only_readable_topics(locked: tuple[RunningServer, dict[str, Any]]) -> None:
    front, token = locked
    with front.stream("/api/stream?topics=*&start=earliest", **token) as events:
        assert values(events, 1) == ["1"]  # there is no order across topics
        front.store.topic("secret").push(b"3")
        front.store.create_topic("secret.too").push(b"4")
        front.store.create_topic("mine.too").push(b"5")
        assert values(events, 1) == ["5"]
        assert front.store.topic("secret").id[:12] not in events.last_id
    found = front.json("GET", "/api/records?topics=*", **token)
    assert sorted(each["value"] for each in found["records"]) == ["1", "5"]
    assert len(found["next"].split(";")) == 2


@pytest.mark.slow
def test_streams_and_waits_end_when_the_token_is_revoked(locked: tuple[RunningServer, dict[str, Any]]) -> None:
    front, token = locked
    start = front.json("GET", "/api/records?topics=*&start=latest", **token)["next"]
    with ThreadPoolExecutor(1) as waiting, front.stream("/api/stream?topics=*", **token) as events:
        path = "/api/records"
        asked = waiting.submit(front.code, "GET", path, params={"topics": "*", "start": start, "timeout": 60}, **token)
        while listening(front.store) < 2:
            assert not asked.done()
        TokenFile(tokens_in(front.store.path)).revoke("reader")
        said = events.next()
        front.store.topic("mine").push(b"after")
        assert asked.result() == (401, "unauthorized")
    assert (said.type, json.loads(said.data)["code"]) == ("jjq-end", "unauthorized")


# --- who is reached --------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_publishing_counts_streams_and_waits(front: RunningServer) -> None:
    def publish(name: str) -> int:
        return int(front.json("POST", f"/api/topics/{name}/publish", content=name.encode())["receivers"])

    assert publish("news") == 0
    with ThreadPoolExecutor(1) as waiting, front.stream("/api/stream?topics=news,log.*") as events:
        assert [publish(name) for name in ("news", "log.web", "other")] == [1, 1, 0]
        assert sorted(values(events, 2)) == ["log.web", "news"]
        found = waiting.submit(page, front, "log.*", start="latest", timeout=60)
        while listening(front.store) < 2:
            assert not found.done()
        assert publish("log.web") == 2
        assert [each["value"] for each in found.result()["records"]] == ["log.web"]
    until_nobody_listens(front)
    assert publish("news") == 0
    assert list((front.store.path / "pubsub").iterdir()) == []


@pytest.mark.slow
def test_ephemeral_topic_is_deleted_when_its_stream_ends(front: RunningServer) -> None:
    front.store.create_topic("stays")
    with front.stream("/api/stream?topics=*") as events:
        for i in range(3):
            assert front.store.publish("goes", b"%d" % i) == 1
        assert values(events, 3) == ["0", "1", "2"]
    while len(front.store.topics()) > 1:
        front.json("GET", "/api/topics")
    assert [each.name for each in front.store.topics()] == ["stays"]


@pytest.mark.slow
def test_records_read_by_a_stream_free_room_in_a_full_topic(front: RunningServer) -> None:
    topic = front.store.create_topic("t", ephemeral=True, max_records=10, when_full="refuse")
    with front.stream("/api/stream?topics=*") as events:
        for i in range(50):
            topic.push(b"%d" % i)
            assert values(events, 1) == [str(i)]


def test_shutdown_notifies_the_stream_and_cleans_up(front: RunningServer) -> None:
    with front.stream("/api/stream?topics=*") as events:
        front.store.publish("goes", b"x")
        assert values(events, 1) == ["x"]
        front.http.stop(5.0)
        assert json.loads(events.next().data)["code"] == "stopping"
    assert list((front.store.path / "pubsub").iterdir()) == []
    assert front.store.topics() == []


@pytest.mark.slow
def test_streams_share_one_feed_per_topic_and_need_no_threads(front: RunningServer) -> None:
    for name in ("a", "b", "c"):
        front.store.create_topic(name)
    streams = 20
    ready, got = threading.Barrier(streams + 1), []

    def follow() -> None:
        with front.stream("/api/stream?topics=*") as events:
            events.take(1)
            ready.wait(60)
            got.append(events.next().id)

    followers = [threading.Thread(target=follow) for _ in range(streams)]
    for each in followers:
        each.start()
    while listening(front.store) < streams:
        assert all(each.is_alive() for each in followers)
    front.store.topic("a").push(b"x")
    ready.wait(60)
    hub = front.http._state.hub
    assert len(hub._broadcasters) == 3
    assert sum(each.name.startswith("jjq-http") for each in threading.enumerate()) <= 26
    front.store.topic("b").push(b"y")
    for each in followers:
        each.join(60)
    assert len(got) == streams
    assert len(set(got)) == 1


@pytest.mark.parametrize("path", ["/api/stream?topics=t,u&start=earliest", "/api/topics/t/stream?start=earliest"])
def test_lagging_partitions_take_turns(front: RunningServer, monkeypatch: pytest.MonkeyPatch, path: str) -> None:
    monkeypatch.setattr("jjq.server.http.broadcasters._CHUNK_ROWS", 2)
    topic = front.store.create_topic("t", partitions=3)
    for partition, count in enumerate((8, 2, 4)):
        topic.push_many([str(partition)] * count, partition=partition)
    with front.stream(path) as events:
        assert "".join(values(events, 14)) == "00112200220000"


@pytest.mark.slow
@pytest.mark.parametrize(("path", "names"), [("/api/stream?topics=t,u&", "tu"), ("/api/topics/t/stream?", "t")])
def test_client_that_keeps_reconnecting_starves_no_partition(front: RunningServer, path: str, names: str) -> None:
    for name in names:
        topic = front.store.create_topic(name, partitions=2)
        for partition in range(2):
            topic.push_many([f"{name}{partition}"] * 100, partition=partition)
    offsets: dict[str, list[int]] = {}
    headers: dict[str, str] = {}
    for _ in range(100):
        with front.stream(f"{path}start=earliest", headers=headers) as events:
            (event,) = events.take(1)
        record, headers = json.loads(event.data), {"Last-Event-ID": event.id}
        offsets.setdefault(record["value"], []).append(record["offset"])
        if len(offsets) == 2 * len(names):
            break
    assert len(offsets) == 2 * len(names)
    assert all(each == list(range(len(each))) for each in offsets.values())
