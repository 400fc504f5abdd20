"""A subscriber misses no records when it moves from history to live data."""

import asyncio
import random
from collections.abc import Iterator
from multiprocessing.synchronize import Event
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from tests.support.child_processes import CONTEXT
from tests.support.stores import assert_intact
from tests.support.tiers import by_soak, by_tier

LIVE = 25  # maximum number of live records to read after the history


def push_without_end(path: Path, stop: Event, seed: int) -> None:
    """Push consecutive numbers by every method, with pauses. Small segments are rolled, linked and compacted."""
    chance = random.Random(seed)
    number = 0
    with jjq.open(path) as store:
        topic = store.topic("t")
        while not stop.wait(chance.choice((0, 0, 0.0005, 0.002, 0.005))):
            count = chance.choice((1, 1, 1, 2, 7, 20))
            values = [b"%d" % each for each in range(number, number + count)]
            match chance.randrange(12):
                case 0:
                    topic.push_table(pa.table({"value": values}), writer_id="w", batch_id=number)
                case 1:
                    topic.push_many(values)
                case _:
                    for value in values:
                        topic.push(value)
            number += count
            if chance.random() < 0.002:
                store.maintain()


def take(subscriber: jjq.Subscriber, count: int, chance: random.Random) -> Iterator[jjq.Record]:
    """Consume this many records with one of the consuming methods."""
    way = chance.choice(("poll", "pop", "iterate", "async"))
    if way == "poll":
        while count > 0:
            records = subscriber.poll(min(count, chance.choice((1, 3, 50, 500))), timeout=60)
            yield from records
            count -= len(records)
    elif way == "pop":
        for _ in range(count):
            record = subscriber.pop(timeout=60)
            assert record is not None
            yield record
    elif way == "iterate":
        for record, _ in zip(subscriber, range(count), strict=False):
            yield record
    else:
        yield from asyncio.run(asyncio.wait_for(take_async(subscriber, count), 60))


async def take_async(subscriber: jjq.Subscriber, count: int) -> list[jjq.Record]:
    taken = []
    async for record in subscriber:
        taken.append(record)
        if len(taken) == count:
            break
    return taken


def join_often(path: Path, times: int, seed: int) -> None:
    stop = CONTEXT.Event()
    chance = random.Random(seed)
    with jjq.open(path) as store:
        topic = store.create_topic("t", sync="none", segment_rows=40)
        producer = CONTEXT.Process(target=push_without_end, args=(path, stop, seed))
        producer.start()
        try:
            for _ in range(times):
                end = topic.offsets()[0].end
                start = max(0, end - chance.choice((0, 1, 30, 200)))
                with store.create_subscriber("t", start=start) as subscriber:
                    count = end - start + chance.randint(1, LIVE)
                    taken = list(take(subscriber, count, chance))
                    store.delete_subscriber(subscriber.name)
                assert [record.offset for record in taken] == list(range(start, start + count))
                assert [int(record.value) for record in taken] == list(range(start, start + count))
        finally:
            stop.set()
            producer.join()
        assert producer.exitcode == 0
        assert_intact(store)


@pytest.mark.slow
def test_no_gaps_or_duplicates_between_history_and_live_records(tmp_path: Path) -> None:
    join_often(tmp_path / "store", times=by_tier(default=15, full=100), seed=1)


@pytest.mark.soak
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", by_soak(default=[2], long=range(2, 5)))
def test_many_transitions_from_history_to_live_records(tmp_path: Path, seed: int) -> None:
    join_often(tmp_path / "store", times=by_soak(default=300, long=1000), seed=seed)
