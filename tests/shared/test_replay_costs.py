"""Consumers of many topics download each large batch about once, however few of them fit in memory."""

import itertools

import numpy as np
import pyarrow as pa
import pytest

import jjq
from jjq.base.environment import DISK_CACHE_BYTES
from jjq.engine.read import PartitionRead, PartitionRequest
from jjq.storage import decoded_cache, disk_cache
from jjq.storage.disk_cache import DISK
from tests.support.layouts import fetches
from tests.support.shared import local_shared, wait_until

pytestmark = pytest.mark.slow
TOPICS, PARTITIONS, COUNT, HOT_BYTES = 20, 2, 6000, 16 << 20
_RANDOM = np.random.default_rng(0)
ROWS = pa.table({"n": range(COUNT), "data": [[_RANDOM.bytes(400)] for _ in range(COUNT)]})  # one batch of 2.5 MiB


@pytest.fixture(scope="module")
def filled(shared_database, tmp_path_factory):
    with local_shared(shared_database, tmp_path_factory.mktemp("replay")) as shared:
        store = shared.open()
        for number in range(TOPICS):
            topic = store.create_topic(f"t{number}", schema=ROWS.schema, partitions=PARTITIONS)
            for partition in range(PARTITIONS):
                topic.push_table(ROWS, partition=partition)
        yield shared


@pytest.fixture
def store(filled, monkeypatch):
    monkeypatch.setattr(disk_cache, "_FREE_BYTES", 0)
    DISK.reset()
    with jjq.open(filled.url, hot_bytes=HOT_BYTES, maintenance=False) as opened:
        yield opened
    assert DISK.bytes == 0


def fetching(_, topic):
    """Reads as channels, pipes and Kafka's consumers do."""
    positions = [0] * PARTITIONS
    for _ in range(COUNT // 2000):
        for partition, start in enumerate(positions):
            while (at := positions[partition]) < start + 2000:
                batch = PartitionRead(PartitionRequest(topic, partition, at, max_rows=start + 2000 - at)).read()
                assert pa.table(batch.select(ROWS.column_names)) == ROWS.slice(at, len(batch))
                positions[partition] += len(batch)
        yield


def subscribing(store, topic):
    subscriber, count = store.create_subscriber(topic.name, start="earliest"), 0
    while records := subscriber.poll(2000):
        assert records[-1].value == ROWS.slice(records[-1].offset, 1).to_pylist()[0]
        count += len(records)
        yield
    assert count == PARTITIONS * COUNT


@pytest.mark.sampled(1)
@pytest.mark.parametrize("consumer", [fetching, subscribing])
def test_a_replay_of_twenty_topics_downloads_each_byte_about_once(store, consumer):
    topics = store.topics()
    with fetches() as lengths:
        for _ in itertools.zip_longest(*(consumer(store, topic) for topic in topics)):
            assert store.context.hot.stats()["bytes"] <= HOT_BYTES
    assert sum(lengths) < 1.1 * sum(segment.bytes for topic in topics for segment in topic.segments())


def test_a_replay_continues_when_the_disk_cache_is_lost_or_too_small(store, monkeypatch):
    store.hot.decoded.budget_bytes = 4 << 20
    steps = fetching(store, store.topic("t0"))
    next(steps)
    assert DISK.bytes
    DISK.reset()
    monkeypatch.setenv(DISK_CACHE_BYTES, "1MB")
    assert [DISK.bytes for _ in steps] == [0] * 2


def test_unused_batches_leave_the_disk(store, monkeypatch):
    monkeypatch.setattr(decoded_cache, "_IDLE_S", 0.3)
    store.hot.decoded.budget_bytes = 4 << 20
    next(fetching(store, store.topic("t0")))
    assert wait_until(lambda: DISK.bytes == 0)
