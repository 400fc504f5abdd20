"""Reviving chosen dead letters, and the reasons by which users choose them."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import jjq


@pytest.fixture
def channel(store):
    """A channel with eight dead letters, whose column `n` is their offset."""
    store.create_topic("t", schema={"n": int}).push_many([{"n": n} for n in range(8)])
    with store.channel("t", "c", create=True, dead_letter="dead") as channel:
        channel.reject_many(channel.receive(8))
        yield channel


def drain(channel):
    numbers = []
    while deliveries := channel.receive(100):
        numbers += [delivery.record.value["n"] for delivery in deliveries]
        channel.ack_many(deliveries)
    return sorted(numbers)


def test_others_stay_revivable_and_none_is_revived_twice(channel):
    assert channel.revive([]) == 0
    assert channel.revive(pa.array([5, 0, 5])) == 2
    assert drain(channel) == [0, 5]
    assert channel.revive([0, 5, 6]) == 1
    assert drain(channel) == [6]
    assert channel.revive() == 5
    assert drain(channel) == [1, 2, 3, 4, 7]
    assert channel.revive([5, 7]) == 0


def test_invalid_choice_revives_none(store, channel):
    with store.channel("t", "other", create=True, dead_letter="dead") as other_channel:
        other_channel.reject_many(other_channel.receive(1))  # at offset 8
    for offsets in ([1, 8], [1, 9], [1, -1], [1, "2"], [True], "1", 1):
        with pytest.raises(jjq.InvalidArgument):
            channel.revive(offsets)
    with pytest.raises(jjq.InvalidArgument):
        store.channel("t", "healthy", create=True).revive([0])
    assert channel.revive() == 8


@pytest.mark.parametrize("timestamps", ["broker", "producer"])
def test_choice_outlasts_a_correction_that_moves_the_dead_letters(store, request, timestamps):
    store.create_topic("dead", schema={"n": int}, timestamps=timestamps)
    channel = request.getfixturevalue("channel")
    channel.revive([2, 4])
    fails_again, succeeds = channel.receive(2)
    fails_again.reject()
    succeeds.ack()
    store.delete_rows("dead", "n IN (1, 6)")
    assert channel.revive() == 5
    assert drain(channel) == [0, 2, 3, 5, 7]


@pytest.mark.slow
def test_concurrent_calls_revive_each_dead_letter_once(store, channel, monkeypatch):
    monkeypatch.setattr("jjq.engine.channels.revival._READ_AT_ONCE", 3)
    choices = [random.Random(seed).sample(range(8), 2) for seed in range(7)]
    with ThreadPoolExecutor(8) as pool:
        counts = list(pool.map(lambda offsets: store.channel("t", "c").revive(offsets), [*choices, None]))
    assert sum(counts) == 8
    assert drain(channel) == list(range(8))


@pytest.mark.slow
@pytest.mark.embedded
def test_reason_begins_with_the_errors_inside_a_group(store):
    stop = threading.Event()

    def handle(delivery):
        stop.set()
        raise ExceptionGroup("outer", [ExceptionGroup("inner", [ValueError("declined")] * 200), KeyError("id")])

    store.create_topic("t").push(b"order")
    with store.channel("t", "c", create=True, max_attempts=1) as channel:
        channel.run(handle, stop=stop)
    reason = dict(store.create_subscriber("t.c.dead").pop().headers)["jjq-dead-reason"]
    assert reason.startswith(b"ValueError: declined (200 times); KeyError: 'id'")


@pytest.mark.parametrize("discard", ["empty_topic", "delete_topic"])
def test_revival_ends_the_problem_of_discarded_dead_letters(store, channel, discard):
    getattr(store, discard)("dead")
    assert channel.revive() == 0
    (reader,) = store.stats()["readers"]
    assert (reader["problems"], reader["dead_letter"]) == ([], None)
