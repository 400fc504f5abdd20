"""Fixtures and helpers for tests that add partitions to a topic."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

import jjq
from tests.support.stores import assert_intact

Reopen = Callable[[], jjq.Store]


@pytest.fixture
def topic(store: jjq.Store, location: Path | str) -> Iterator[jjq.Topic]:
    """Two partitions with two records each."""
    topic = store.create_topic("t", partitions=2, sync="none")
    for partition in range(2):
        topic.push_many([b"old %d %d" % (partition, i) for i in range(2)], partition=partition)
    yield topic
    assert_intact(location)


@pytest.fixture
def elsewhere(topic: jjq.Topic, reopen: Reopen) -> jjq.Store:
    """A second handle on the store that shares no cached state with the first."""
    return reopen()


def grow(store: jjq.Store, partitions: int = 5) -> jjq.Topic:
    return store.alter_topic("t", partitions=partitions)


def values(records: list[jjq.Record]) -> set[bytes]:
    return {record.value for record in records}


OLD = {b"old 0 0", b"old 0 1", b"old 1 0", b"old 1 1"}
