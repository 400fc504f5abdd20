"""Runs a channel's worker or a subscriber until a condition holds."""

import asyncio
import time
from multiprocessing.connection import Connection
from multiprocessing.synchronize import Event
from pathlib import Path

import pytest

import jjq


@pytest.fixture(params=["threads", "tasks"])
def run(request):
    """Runs a blocking handler through either method."""

    def in_tasks(channel, handler, **settings):
        asyncio.run(channel.arun(lambda delivery: asyncio.to_thread(handler, delivery), **settings))

    return jjq.Channel.run if request.param == "threads" else in_tasks


def jobs(store, count, **settings):
    store.create_topic("jobs", sync="none").push_many([b"%d" % n for n in range(count)])
    return store.channel("jobs", "work", create=True, **settings)


class When:
    """A stop event that is set once a condition holds."""

    def __init__(self, condition):
        deadline = time.monotonic() + 30
        self.is_set = lambda: condition() or time.monotonic() > deadline


def reasons(store, channel):
    letters = store.create_subscriber(channel.dead_letter).poll(10)
    return {each.value: dict(each.headers)["jjq-dead-reason"] for each in letters}


def pop_until(path: Path, done: Event, results: Connection) -> None:
    """Pops until the producers are done and nothing is left."""
    taken = []
    with jjq.open(path) as store:
        subscriber = store.subscriber("s")
        while True:
            over = done.is_set()
            record = subscriber.pop(timeout=0.01)
            if record is not None:
                taken.append((record.partition, record.offset, record.value))
            elif over:
                break
    results.send(taken)
