"""Idle queries. The readers are called as Spark calls them, without a JVM."""

import threading

import pytest

import jjq
from pyspark_jjq.read import idle_wait
from pyspark_jjq.stores import open_store
from tests.support.readers import ALL, close_stores, json_round_trip, rows, stream


@pytest.fixture
def endless_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make a pause outlast the test unless a write ends it."""
    for name in ("FIRST_PAUSE_S", "LONGEST_PAUSE_S", "SPARK_PAUSE_S"):
        monkeypatch.setattr(idle_wait, name, 3600.0)


@pytest.mark.slow
@pytest.mark.usefixtures("endless_pauses")
@pytest.mark.parametrize("partitions", [2, 40])
def test_an_idle_query_is_woken_by_a_push(store: jjq.Store, partitions: int) -> None:
    topic = store.create_topic("t", partitions=partitions)
    reader = stream(store, startingOffsets="earliest")
    at = json_round_trip(reader.initialOffset())
    assert reader.latestOffset(at, ALL) == at
    for partition in (0, partitions - 1, 0):
        threading.Timer(0.05, topic.push, args=(b"x",), kwargs={"partition": partition}).start()
        end = json_round_trip(reader.latestOffset(at, ALL))
        assert [row["partition"] for row in rows(reader, reader.partitions(at, end))] == [partition]
        at = end
        assert reader.latestOffset(at, ALL) == at


@pytest.mark.usefixtures("endless_pauses")
def test_a_push_between_a_poll_and_the_pause_ends_the_pause(store: jjq.Store) -> None:
    topic = store.create_topic("t")
    topic.push(b"before")
    reader = stream(store, startingOffsets="latest")
    at = json_round_trip(reader.initialOffset())
    assert reader.latestOffset(at, ALL) == at
    topic.push(b"x")
    assert json_round_trip(reader.latestOffset(at, ALL)) != at


class Query:
    """Polls a source on a simulated clock, and records its pauses instead of making them."""

    def __init__(self, store: jjq.Store, monkeypatch: pytest.MonkeyPatch, poll_s: float = 0.001) -> None:
        self.topic, self.now = store.create_topic("t"), 0.0
        self.reader = stream(store)
        self.reader._idle_wait = idle_wait.IdleWait(self.reader.options.path, lambda: self.now)
        schedule = self.reader._idle_wait.schedule
        monkeypatch.setattr(self.reader._idle_wait, "schedule", lambda _, **options: schedule(poll_s, **options))
        self.at = json_round_trip(self.reader.initialOffset())
        monkeypatch.setattr(jjq.Store, "await_records", lambda _, __, seconds: setattr(self, "now", self.now + seconds))

    def pauses(self, polls: int, gap: float = 0.01) -> list[float]:
        found = []
        for _ in range(polls):
            before = self.now = self.now + gap
            self.at = json_round_trip(self.reader.latestOffset(self.at, ALL))
            found.append(round(self.now - before, 3))
        return found


def test_pauses_grow_again_after_records_and_their_closing_batch(store, monkeypatch):
    query = Query(store, monkeypatch)
    assert query.pauses(8) == [0, 0.01, 0.02, 0.04, 0.08, 0.16, 0.3, 0.3]
    query.topic.push(b"x")
    for _ in range(2):
        query.pauses(1)
        query.reader.commit(query.at)
    assert query.pauses(2) == [0.01, 0.02]


def test_quiet_source_does_not_pause_while_another_has_records(store, monkeypatch):
    query = Query(store, monkeypatch)
    query.pauses(8)
    query.reader.commit(query.at)
    assert query.pauses(20) == [0] * 20
    assert query.pauses(1, gap=60) + query.pauses(1) == [0, 0.3]


def test_source_adds_no_pause_to_a_trigger_interval(store, monkeypatch):
    assert Query(store, monkeypatch).pauses(8, gap=0.1) == [0] * 8


@pytest.mark.parametrize(("sources", "poll_s"), [(2, 0.04), (10, 0.004)])
def test_source_pauses_although_other_sources_take_time_to_poll(store, monkeypatch, sources, poll_s):
    query, gap = Query(store, monkeypatch, poll_s), 0.01 + (sources - 1) * poll_s
    assert query.pauses(8, gap)[-1] == pytest.approx(0.3 - gap)
    assert query.pauses(1, gap=0.3) == [0]  # another source has made the pause


def test_partitions_stay_followed_between_waits_until_they_are_unused(store, monkeypatch):
    topic = store.create_topic("t", partitions=3)
    assert not store.await_records([(topic.id, partition, 0) for partition in range(3)], 0.01)
    assert len(store.context.tail_caches.all()) == 3
    monkeypatch.setattr("jjq.engine.awaited_end_offsets._LINGER_S", 0)
    store.topic("t")
    assert store.context.tail_caches.all() == []


def test_streams_of_one_process_poll_a_shared_store_without_probing_it(shared, monkeypatch):
    store, probes = shared.open(), []
    readers = [stream(store, subscribe=store.create_topic(name).name) for name in "ab"]
    starts = [json_round_trip(reader.initialOffset()) for reader in readers]
    monkeypatch.setattr(open_store(readers[0].options.path).engine, "probe", lambda: probes.append(1))
    for reader, at in [*zip(readers, starts, strict=True)] * 2:
        assert reader.latestOffset(at, ALL) == at
    close_stores()
    assert probes == []
