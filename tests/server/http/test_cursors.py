"""Streams and pages that resume after offsets were reused, or after their topic was recreated."""

import contextlib
import json
import shutil
from dataclasses import dataclass

import pytest

import jjq
from jjq.directory.log import linking
from jjq.server.http.cursors import TopicCursor, format_cursor, parse_cursor
from jjq.server.http.event_ids import event_id
from tests.support.http import http_serving

PAGES = ["/api/topics/t/records", "/api/records?topics=t*", "/api/topics/t/browse?order=oldest"]
PAGES += ["/api/topics/t/search?contains=-"]
FUTURE_US = 4_000_000_000_000_000
STREAMS = ["/api/topics/t/stream", "/api/stream?topics=t*"]


def at(path, start):
    return f"{path}{'&' if '?' in path else '?'}start={start}"


def labels(label, count):
    return [f"{label}-{number}" for number in range(count)]


def values(records):
    return [each["value"] for each in records]


def begin_lineage(store, name="t", partition=0, start=None):
    """Start a lineage, by default at the partition's end, as recovery does."""
    topic = store.topic(name)
    catalog = store.context.catalog
    row = catalog.partition(topic.id, partition)
    end = topic.offsets()[partition].end if start is None else start
    linking.roll(
        catalog,
        row,
        closed=None,
        active=row.active,
        active_schema=row.active_schema,
        boot_id=row.boot_id,
        lineage_start=end,
    )


@dataclass
class Directories:
    """A directory store, and a backup that stands for the same store after a power cut."""

    home: object

    def primary(self):
        return http_serving(self.home / "primary")

    def copy(self):
        shutil.copytree(self.home / "primary", self.home / "standby")

    @contextlib.contextmanager
    def standby(self):
        with http_serving(self.home / "standby") as server:
            for name in server.store.offsets():
                begin_lineage(server.store, name)
            yield server


@dataclass
class Databases:
    """A shared store, and a copy of its database that stands for a lagging standby."""

    database: object
    bucket: object

    def primary(self):
        return http_serving(self.database.url, options={"data": self.bucket.url})

    def copy(self):
        self.database.server.sql(f"CREATE DATABASE {self.database.name}_copy TEMPLATE {self.database.name}")

    def standby(self):
        return http_serving(f"{self.database.url}_copy")


@pytest.fixture(params=["directory", pytest.param("shared", marks=pytest.mark.slow)])
def stores(request, tmp_path):
    if request.param == "directory":
        return Directories(tmp_path)
    return Databases(request.getfixturevalue("database"), request.getfixturevalue("bucket"))


@pytest.mark.slow
@pytest.mark.sampled(1)
def test_every_route_reports_reused_offsets_and_where_to_resume(stores):
    with stores.primary() as server:
        server.store.create_topic("t").push_many(labels("old", 3))
        server.store.create_subscriber("t", "s").close()
        safe = {path: server.json("GET", path)["next"] for path in PAGES}
    stores.copy()
    with stores.primary() as server:
        server.store.topic("t").push_many(labels("lost", 3))
        cursors = {path: server.json("GET", path)["next"] for path in PAGES}
        polled = server.json("GET", "/api/subscribers/s/poll")["next"]
        for path in STREAMS:
            with server.stream(at(path, "earliest")) as events:
                cursors[path] = events.take(6)[-1].id

    with stores.standby() as server:
        new = []
        for count in (0, 5):  # before and after the new records pass the cursor
            new += labels("new", count)
            server.store.topic("t").push_many(labels("new", count))
            for path, cursor in cursors.items():
                error = server.json("GET", at(path, cursor), status=410)
                details = error["details"]
                assert (error["code"], details["asked"], details["earliest"], details["lost"]) == ("data_loss", 6, 3, 3)
                if path in PAGES:
                    assert values(server.json("GET", at(path, details["resume"]))["records"]) == new
                    assert values(server.json("GET", at(path, safe[path]))["records"]) == new
                    continue
                assert server.code("GET", path, headers={"Last-Event-ID": cursor}) == (410, "data_loss")
                with server.stream(at(path, details["resume"])) as events:
                    assert values(json.loads(each.data) for each in events.take(len(new))) == new

        cursor, arrow = cursors[PAGES[0]], {"accept": "application/vnd.apache.arrow.stream"}
        refused = [
            server.code("GET", at(PAGES[0], cursor), headers=arrow),
            server.code("GET", at(PAGES[0], cursor) + "&timeout=5"),
            server.code("GET", "/api/topics/t/offsets", params={"at": cursor}),
            server.code("GET", "/api/subscribers/s/poll", params={"after": polled}),
            server.code("POST", "/api/subscribers/s/commit", json={"next": polled}),
            server.code("POST", "/api/subscribers/s/seek", json={"start": cursor}),
            server.code("POST", "/api/subscribers", json={"topic": "t", "start": cursor}),
            server.code("PUT", "/api/topics/t/channels/c", json={"start": cursor}),
        ]
        assert refused == [(410, "data_loss")] * 8

        # Cursors of the new lineage work, and so do plain offsets.
        polled = server.json("GET", "/api/subscribers/s/poll?max=4")["next"]
        assert server.json("POST", "/api/subscribers/s/commit", json={"next": polled})["positions"] == {"0": 4}
        topic = server.store.topic("t")
        sixth = f"{topic.id[:12]}=0:6@{topic.offsets()[0].lineage}"
        assert server.json("POST", "/api/subscribers/s/commit", json={"next": sixth})["positions"] == {"0": 6}
        assert server.json("POST", "/api/subscribers/s/seek", json={"start": polled})["positions"] == {"0": 4}
        for path, cursor in zip(STREAMS, ("0:6", sixth), strict=True):
            with server.stream(path, headers={"Last-Event-ID": cursor}) as events:
                assert json.loads((event := events.next()).data)["value"] == "new-3"
            assert values(server.json("GET", at(PAGES[0], event.id))["records"]) == ["new-4"]


@pytest.mark.slow
def test_the_event_bus_resumes_at_the_events_that_replaced_lost_ones(stores):
    with stores.primary() as server:
        server.event("t", "old")
    stores.copy()
    with stores.primary() as server:
        last = [server.event("t", "lost") for _ in range(2)][-1]
    ahead = event_id(FUTURE_US, 0, 2)  # as if the standby's clock were behind
    with stores.standby() as server:
        ids = [server.event("t", "new") for _ in range(4)]
        for each in (last, ahead):
            with server.stream("/api/events", headers={"Last-Event-ID": each}) as events:
                assert [event.id for event in events.take(4)] == ids


def test_a_lost_event_resumes_in_the_latest_lineage_before_it(front):
    for _ in range(3):
        front.event("t", "old")
        begin_lineage(front.store, "events")
    lost = event_id(FUTURE_US, 0, 5)
    with front.stream("/api/events", headers={"Last-Event-ID": lost}) as events:
        posted = front.event("t", "new")
        assert events.next().id == posted


@pytest.mark.parametrize("path", STREAMS)
@pytest.mark.slow
def test_a_stream_continues_into_a_lineage_that_lost_nothing(front, path):
    topic = front.store.create_topic("t", partitions=2, segment_rows=1)
    topic.push(b"a", partition=1)
    with front.stream(at(path, "earliest")) as events:
        before = events.next().id
        begin_lineage(front.store, partition=1)
        topic.push(b"b", partition=1)
        after = events.next().id
    assert (before[12:], after[12:]) == ("=0:0,1:1@0", "=0:0,1:2@0.1")
    topic.push(b"c", partition=1)
    assert values(front.json("GET", at(PAGES[0], before))["records"]) == ["b", "c"]
    assert values(front.json("GET", at(PAGES[0], after))["records"]) == ["c"]


@pytest.mark.slow
@pytest.mark.parametrize("path", STREAMS)
def test_an_open_stream_ends_when_its_offsets_are_reused(front, path):
    topic = front.store.create_topic("t", segment_rows=1)
    topic.push(b"kept")
    topic.push(b"lost")
    with front.stream(at(path, "earliest")) as events:
        last = events.take(2)[-1].id
        begin_lineage(front.store, start=1)
        topic.push(b"new")
        end = events.next()
    assert (end.type, json.loads(end.data)["code"]) == ("jjq-end", "data_loss")
    assert front.json("GET", at(path, last), status=410)["details"]["resume"] == f"{topic.id[:12]}=0:1@1"


def test_a_cursor_from_a_lineage_that_a_restore_undid_resumes_at_the_start(front):
    topic = front.store.create_topic("t")
    topic.push_many(labels("new", 3))
    error = front.json("GET", at(PAGES[0], f"{topic.id[:12]}=0:2@1"), status=410)
    assert (error["code"], error["details"]["resume"]) == ("data_loss", f"{topic.id[:12]}=0:0@0")


def test_a_recreated_topic_is_not_resumed_at_the_old_offsets(front):
    def create(label, count):
        front.store.create_topic("t").push_many(labels(label, count))
        front.store.create_subscriber("t", "s").close()

    create("old", 2)
    cursor, polled = (front.json("GET", path)["next"] for path in (PAGES[0], "/api/subscribers/s/poll"))
    front.store.delete_topic("t")
    create("new", 3)
    for path in (PAGES[0], *PAGES[2:], STREAMS[0]):
        error = front.json("GET", at(path, cursor), status=410)
        assert (error["code"], error["details"]["resume"]) == (jjq.TopicDeleted.code, "earliest")
    assert front.code("POST", "/api/subscribers/s/commit", json={"next": polled}) == (410, "topic_deleted")
    assert values(front.json("GET", at(PAGES[1], cursor))["records"]) == labels("new", 3)


def test_cursors_round_trip():
    text = format_cursor({"b" * 32: {0: (3, 0), 1: (8, 1)}, "a" * 32: {0: (17, 2), 1: (4, 2)}})
    assert text == "aaaaaaaaaaaa=0:17,1:4@2;bbbbbbbbbbbb=0:3,1:8@0.1"
    assert parse_cursor(text) == {
        "a" * 12: TopicCursor({0: 17, 1: 4}, {0: 2, 1: 2}),
        "b" * 12: TopicCursor({0: 3, 1: 8}, {0: 0, 1: 1}),
    }


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("rest", ["0:0@0.0", "0:0,0:0@0", "0:0@", f"0:0@{'9' * 30}", "@0"])
def test_a_malformed_cursor_is_refused(front, rest):
    topic = front.store.create_topic("t")
    for path in PAGES + STREAMS:
        assert front.code("GET", at(path, f"{topic.id[:12]}={rest}"))[0] == 400


@pytest.mark.slow
@pytest.mark.parametrize("path", [*STREAMS, "/api/events"])
def test_only_a_relative_start_opens_with_an_event(front, path):
    front.store.create_topic("t")

    def opening(url, **options):
        with front.stream(url, **options) as events:
            return events.opening

    first = opening(path)
    assert (first["event"], first["data"]) == ("jjq-start", "")
    assert "data" in opening(at(path, "-1"))
    assert "data" not in opening(at(path, "earliest"))
    assert "data" not in opening(path, headers={"Last-Event-ID": first["id"]})
