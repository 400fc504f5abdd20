"""One status for everything that reads a topic."""

from datetime import UTC, datetime, timedelta

import pytest

from tests.support.job_commits import READER_KINDS, add_readers, backdated, commit_query, offsets_in

ROW = b'{"n": 1}'


def by_name(store, key):
    return {reader["name"]: reader[key] for reader in store.stats()["readers"]}


def seal(store):
    """Rewrite the records into files that do not have the time of each append."""
    store.pause_pipe("pipe")
    store.alter_topic("t", segment_rows=10_000)
    store.maintain()
    store.resume_pipe("pipe")
    [topic] = store.stats("t")["topics"]
    assert topic["segments"]["sealed"] == topic["partitions"]


def codes(store):
    return {name: [problem["code"] for problem in problems] for name, problems in by_name(store, "problems").items()}


def test_each_kind_has_the_same_lag_and_keys(store):
    topic = store.create_topic("t", partitions=2)
    add_readers(store, topic)
    store.pause_pipe("pipe")
    topic.push_many([ROW] * 3, partition=1)
    readers = store.stats("t")["readers"]
    assert {reader["kind"]: reader["lag"] for reader in readers} == dict.fromkeys(READER_KINDS, 3)
    assert all(reader.keys() == readers[0].keys() for reader in readers)
    assert all(reader["waiting_seconds"] > 0 for reader in readers)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok") | {"pipe": "paused"}


@pytest.mark.embedded
@pytest.mark.parametrize("timestamps", ["broker", "producer"])
@pytest.mark.parametrize("is_sealed", [False, True])
def test_each_kind_is_behind_by_its_oldest_record_while_new_ones_arrive(store, timestamps, is_sealed):
    with backdated(601):
        topic = store.create_topic("t", partitions=2, timestamps=timestamps)
    add_readers(store, topic)
    with backdated(600):
        topic.push(ROW, partition=1)
    topic.push(ROW, partition=0)
    topic.push(ROW, partition=1)
    if is_sealed:
        seal(store)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "behind")
    assert by_name(store, "waiting_seconds") == dict.fromkeys(READER_KINDS, pytest.approx(36_000, abs=100))

    commit_query(store, "query", [offsets_in(topic, 0, 1)], ["out"], batch=1)
    store.reset_group("group", {1: 1})
    store.run_pipes()
    assert {name for name, state in by_name(store, "state").items() if state == "ok"} == {"query", "group", "pipe"}


@pytest.mark.embedded
@pytest.mark.parametrize("ages_in_hours", [(1, 1), (90_000, 80_000)])
def test_old_event_times_are_not_waiting_time(store, ages_in_hours):
    with backdated(600):
        topic = store.create_topic("t", timestamps="producer")
    add_readers(store, topic)
    for hours in ages_in_hours:
        topic.push(ROW, timestamp=datetime.now(UTC) - timedelta(hours=hours))
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")
    seal(store)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")


@pytest.mark.embedded
def test_job_that_was_idle_is_behind_only_once_its_next_record_has_waited(store):
    with backdated():
        topic = store.create_topic("t")
        add_readers(store, topic)
    topic.push(ROW)
    assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "ok")
    assert [job["state"] for job in store.stats()["jobs"]] == ["idle", "idle"]
    with backdated(-11):
        assert by_name(store, "state") == dict.fromkeys(READER_KINDS, "behind")
        assert [job["state"] for job in store.stats()["jobs"]] == ["behind", "behind"]


@pytest.mark.embedded
def test_deferred_record_does_not_make_its_channel_behind(store):
    with backdated():
        topic = store.create_topic("t")
        topic.push(ROW)
    with store.channel("t", "mailer", create=True) as channel:
        [delivery] = channel.receive()
        delivery.requeue(delay=3000)
    topic.push(ROW)
    assert by_name(store, "lag") == {"mailer": 1}
    assert by_name(store, "state") == {"mailer": "ok"}


@pytest.mark.embedded
def test_silent_query_with_a_foreign_source_is_not_caught_up(store):
    own = offsets_in(store.create_topic("t"), 0)
    kafka = '{"clicks":{"0":7}}'
    commit_query(store, "running", [kafka], ["out"])
    with backdated():
        commit_query(store, "kafka", [kafka], ["out"])
        commit_query(store, "both", [own, kafka], ["out"])
        commit_query(store, "quiet", [own], ["out"])
    assert codes(store) == {"running": [], "kafka": ["unknown"], "both": ["unknown"], "quiet": []}
    assert {job["name"] for job in store.stats()["jobs"] if job["state"] == "unknown"} == {"kafka", "both"}
    store.topic("t").push(ROW)
    assert codes(store) == {"running": [], "kafka": ["unknown"], "both": ["unknown"], "quiet": []}


@pytest.mark.embedded
def test_losses_stops_and_warnings_are_problems(store):
    store.create_topic("bad").push(b"not JSON")
    store.create_pipe("bad", "stopped", on_error="stop")
    store.create_topic("soft").push(b'{"id": 1, "__deleted": "true"}')
    store.create_pipe("soft", "warned", key="id")
    store.run_pipes()
    topic = store.create_topic("t")
    commit_query(store, "query", [offsets_in(topic, 0)], ["out"])
    topic.push(ROW)
    topic.trim(1)
    assert codes(store) == {"stopped": ["stopped"], "warned": ["warning"], "query": ["lost"]}
