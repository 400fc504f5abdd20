"""TIMESTAMP AS OF on a table without a key gives the rows that it had then, or refuses the time."""

import json
from datetime import UTC, datetime

import pyarrow as pa
import pytest

import jjq
from jjq.base.clock import MINUTE_US, to_us
from jjq.catalog import commit_times
from jjq.server.run import Broker
from jjq.server.settings import ServerSettings
from tests.readers.model import moment
from tests.support.adapter_requests import Adapter
from tests.support.cold import maintain
from tests.support.readers import close_stores
from tests.support.tables import pass_history


@pytest.fixture
def topic(store):
    created = store.create_topic("t", schema={"id": int})
    created.push({"id": 0})
    return created


def ids(store, time, location=None, column="id", **options):
    adapter = Adapter(store)
    adapter.store = location or adapter.store
    table = adapter.table("t", timestamp=time if isinstance(time, int) else to_us(time))
    return [row[0] for row in adapter.scan(table, columns=[column], options=options)]


def commit_two_rows(store, inline_bytes=0):
    """Returns a time between the two writes of one commit."""
    with store.stage(inline_bytes=inline_bytes) as stage:
        stage.write("t", pa.table({"id": [1]}))
        between = moment()
        stage.write("t", pa.table({"id": [2]}))
        store.commit(stage.finish())
    return between


def run_statements(store, name, values):
    with store.context.catalog.driver.write(durable=True) as tx:
        tx.run_many(name, values)


@pytest.mark.parametrize("inline_bytes", [0, 1 << 20], ids=["files", "rows"])
def test_a_commit_counts_as_a_whole_but_seeks_use_timestamps(store, topic, inline_bytes):
    between = commit_two_rows(store, inline_bytes)
    assert (ids(store, between), ids(store, moment())) == ([0], [0, 1, 2])
    assert topic.offset_for_timestamp(to_us(between)) == topic.resolve(between, end=True) == {0: 2}


@pytest.mark.embedded
def test_time_travel_works_through_a_broker(store, topic):
    between, broker = commit_two_rows(store), Broker(ServerSettings(store=store.path, flight_port=0, http=False))
    location = {"broker": broker.start().flight}
    try:
        assert ids(store, between, location) == [0]
    finally:
        close_stores()
        broker.stop()


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("removal", ["trim", "retention", "empty"])
def test_only_times_since_the_last_removal_are_complete(store, timestamps, removal):
    topic = store.create_topic("t", schema={"id": int}, timestamps=timestamps, segment_rows=1)
    for each in range(3):
        topic.push({"id": each})
    before = moment()
    if removal == "retention":
        store.alter_topic("t", retention_segments=2)
        maintain(store)
        store.alter_topic("t", retention_segments=None)
    else:
        topic.empty() if removal == "empty" else topic.trim(1)
    after, remaining = moment(), list(range(topic.offsets()[0].start, 3))
    topic.push({"id": 3})
    for _ in range(2):
        with pytest.raises(jjq.DataLoss):
            ids(store, before)
        assert ids(store, after) == ids(store, before, failOnDataLoss="false") == remaining
        maintain(store)


def test_a_removal_by_an_older_version_counts_from_the_next_maintenance(store, topic):
    topic.empty()
    topic.push({"id": 1})
    run_statements(store, "drop_removal_time", [{"topic_id": topic.id}])
    with pytest.raises(jjq.DataLoss):
        ids(store, moment())
    maintain(store)
    assert ids(store, moment()) == [1]


@pytest.mark.parametrize("timestamps", ["broker", "producer"])
def test_a_compacted_topic_reaches_back_to_its_base(store, timestamps):
    topic = store.create_topic("t", cleanup_policy="compact", history="1 day", timestamps=timestamps)
    topic.push(b"1", key="k")
    early = moment()
    topic.push(b"2", key="k")
    pass_history(store)
    later = moment()
    topic.push(b"3", key="k")
    assert ids(store, later, column="value") == [b"2"]
    with pytest.raises(jjq.DataLoss):
        ids(store, early, column="value")


@pytest.mark.slow
def test_a_stream_keeps_its_recent_commits_and_one_for_each_older_minute(store, monkeypatch):
    """Simulates five minutes of commits. Row N was staged just before second N, and committed just after it."""
    monkeypatch.setattr(commit_times, "RECENT_COMMITS", 20)
    start, second = to_us(datetime(2024, 1, 1, tzinfo=UTC)), 1_000_000
    times = range(start, start + 5 * MINUTE_US, second)
    topic = store.create_topic("t", schema={"id": int}, timestamps="producer")
    topic.push_many([{"id": n} for n in range(300)], timestamps=[each - 10 for each in times])
    store.alter_topic("t", timestamps="broker")
    keyed = store.create_topic("keyed", schema={"id": int}, key="id")
    commits = [{"committed_at": at + 10, "delay": 20, "offsets": json.dumps({0: n})} for n, at in enumerate(times)]
    run_statements(
        store, "add_commit_time", [each | {"topic_id": own.id} for own in (topic, keyed) for each in commits]
    )
    for _ in range(2):
        assert [len(ids(store, times[n])) for n in (0, 60, 240, 280, 299)] == [0, 60, 240, 280, 299]
        for n in (61, 279):
            with pytest.raises(jjq.InvalidArgument):
                ids(store, times[n])
        maintain(store)

    def kept(own):
        driver = store.context.catalog.driver
        return [n for n, at in enumerate(times) if commit_times.uncommitted_offsets_at(driver, own.id, at, as_of=True)]

    assert (kept(topic), len(kept(keyed))) == ([0, 60, 120, 180, 240, *range(279, 300)], 300)
