"""Listing the jobs costs the same at any width."""

import pytest

import jjq
from jjq.engine.maintenance import vacuum_readers
from tests.support.costs import counting
from tests.support.job_commits import commit_query, offsets_in, record_export


def test_jobs_are_listed_in_a_fixed_number_of_round_trips(shared):
    store = shared.open()
    for number in range(10):
        topic = store.create_topic(f"t{number}", partitions=100)
        record_export(store, topic.name, f"/copy{number}")
        commit_query(store, f"job{number}", [offsets_in(topic, *[0] * 100)], ["out"])
        topic.push(b"x")
    with counting() as cost:
        jobs = store.backend.jobs().all(None)
    assert [job["lag"] for job in jobs] == [1] * 20
    assert cost.round_trips <= 5  # four, and sometimes one for the store's clock
    assert cost.store_wide_locks == 0


def test_vacuum_checks_more_readers_in_the_same_round_trips(shared, monkeypatch):
    monkeypatch.setattr(vacuum_readers, "READER_WAIT_S", 0.0)
    store = shared.open()
    topic = store.create_topic("t", schema={"id": int}, key="id", partitions=100)
    topic.push_many([{"id": 1}, {"id": 1}])

    def refuse_with_more_readers(numbers):
        for number in numbers:
            commit_query(store, f"job{number}", [offsets_in(topic, *[0] * 100)], [f"out{number}"])
            store.create_subscriber("t", f"subscriber{number}").close()
        with counting() as cost, pytest.raises(jjq.TopicInUse) as refusal:
            store.vacuum("t", 0)
        return cost.round_trips, len(refusal.value.details["users"])

    few_trips, few_users = refuse_with_more_readers([0])
    many_trips, many_users = refuse_with_more_readers(range(1, 6))
    assert (few_users, many_users) == (2, 12)
    assert many_trips <= few_trips + 1  # sometimes, one is for the store's clock


@pytest.mark.exhaustive
def test_waiting_times_cost_the_same_for_more_readers(shared):
    store = shared.open()

    def add_lagging_readers(number):
        topic = store.create_topic(f"t{number}", partitions=20, timestamps="producer")
        commit_query(store, f"job{number}", [offsets_in(topic, 0)], ["out"])
        store.create_subscriber(topic.name, f"subscriber{number}").close()
        store.channel(topic.name, "channel", create=True).close()
        store.reset_group(f"group{number}", "earliest", topic=topic.name, create=True)
        topic.push_many([b"x"] * 100, keys=[str(key) for key in range(100)])

    add_lagging_readers(0)
    with counting() as few:
        store.stats()
    for number in range(1, 8):
        add_lagging_readers(number)
    with counting() as many:
        readers = store.stats()["readers"]
    assert [reader["lag"] for reader in readers] == [100] * 32
    assert many.round_trips <= few.round_trips + 1  # sometimes, one is for the store's clock


@pytest.mark.exhaustive
def test_delays_and_dead_letters_cost_the_same_for_more_channels(shared, monkeypatch):
    monkeypatch.setattr("jjq.engine.jobs.channel_waiting._SHORT_WAIT_S", 0)
    store = shared.open()

    def add_channel(number):
        topic = store.create_topic(f"t{number}", partitions=20)
        topic.push(b"x")
        with store.channel(topic.name, "channel", create=True) as channel:
            channel.reject_many(channel.receive())
        topic.push_many([b"x"] * 100, keys=[str(key) for key in range(100)], delay=3600)

    add_channel(0)
    with counting() as few:
        store.stats()
    for number in range(1, 6):
        add_channel(number)
    with counting() as many:
        readers = store.stats()["readers"]
    assert [(reader["lag"], reader["waiting_seconds"]) for reader in readers] == [(100, 0)] * 6
    assert many.round_trips <= few.round_trips + 1


def test_parked_records_cost_the_same_for_more_channels(shared, monkeypatch):
    monkeypatch.setattr("jjq.engine.jobs.channel_waiting._SHORT_WAIT_S", 0)
    store = shared.open()
    channels = []

    def add_channel(number):
        topic = store.create_topic(f"t{number}", partitions=4)
        topic.push_many([b"x"] * 40, keys=[str(key % 8) for key in range(40)])
        channels.append(store.channel(topic.name, "channel", create=True, ordered=True, ack_timeout=3600))
        deliveries = channels[-1].receive(100)
        if number % 2:
            channels[-1].requeue_many(deliveries, delay=3600)

    add_channel(0)
    with counting() as few:
        store.stats()
    for number in range(1, 4):
        add_channel(number)
    with counting() as many:
        readers = store.stats()["readers"]
    assert [reader["lag"] for reader in readers] == [32] * 4
    assert [reader["waiting_seconds"] > 0 for reader in readers] == [True] * 4
    assert many.round_trips <= few.round_trips + 1
