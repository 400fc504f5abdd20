"""A trim that proceeds in steps, for lack of space or for backdated rows, can be killed at any of them and repeated."""

import itertools
from functools import partial

import pytest

import jjq
from jjq.directory.space import DiskSpace
from tests.support.cold import values
from tests.support.continued_topics import numbers
from tests.support.crashes import copy_store, dies
from tests.support.dated_rows import create_backdated, day
from tests.support.stores import assert_intact, roll
from tests.support.tiers import by_tier


def records_of(partition):
    return [b"%d:%d" % (partition, offset) for offset in range(6)]


def trim(path):
    with jjq.open(path, maintenance=False) as store:
        store.topic("t").trim(4)


def checked_start_offsets(path):
    """Return the start offsets, after checking that all records from there on are intact."""
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic("t")
        first, second = (bounds.start for bounds in topic.offsets())
        assert sorted(values(topic)) == records_of(0)[first:] + records_of(1)[second:]
        assert_intact(store)
    return first, second


@pytest.mark.slow
def test_stepwise_trim_survives_a_kill_at_any_step(place, monkeypatch):
    template = place / "template"
    with jjq.open(template, maintenance=False) as store:
        topic = store.create_topic("t", partitions=2)
        for partition in range(2):
            topic.push_many(records_of(partition)[:3], partition=partition)
            roll(store, "t", partition)
            topic.push_many(records_of(partition)[3:], partition=partition)
    monkeypatch.setattr(DiskSpace, "is_exhausted", lambda _: True)
    seen_starts = set()
    for number in itertools.count(1, by_tier(default=3, full=1)):
        path = copy_store(template, place / f"killed-{number}")
        was_killed = dies(partial(trim, path), number, 0.5 * (number % 2))
        seen_starts.add(checked_start_offsets(path))
        trim(path)
        assert checked_start_offsets(path) == (4, 4)
        if not was_killed:
            break
    assert {tuple(sorted(starts)) for starts in seen_starts} == {(0, 0), (3, 3), (3, 4), (4, 4)}


def trim_to_day_3(path):
    with jjq.open(path, maintenance=False) as store:
        store.topic("t").trim(day(3))


def checked_numbers(path):
    with jjq.open(path, maintenance=False) as store:
        assert_intact(store)
        return tuple(numbers(store))


@pytest.mark.slow
def test_trim_of_backdated_rows_survives_a_kill_at_any_step(place):
    template = place / "template"
    with jjq.open(template, maintenance=False) as store:
        create_backdated(store)
    seen_states = set()
    for number in itertools.count(1, by_tier(default=7, full=1)):
        path = copy_store(template, place / f"killed-{number}")
        was_killed = dies(partial(trim_to_day_3, path), number, 0.5 * (number % 2))
        seen_states.add(checked_numbers(path))
        trim_to_day_3(path)
        assert checked_numbers(path) == (30, 40, 31, 50)
        if not was_killed:
            break
    assert seen_states == {(10, 30, 40, 21, 22, 31, 50), (10, 30, 40, 31, 50), (30, 40, 31, 50)}
