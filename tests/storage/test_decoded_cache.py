"""What each kind of reader decodes and retains, and that the cache never changes a row."""

import collections
import functools
import random
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.base.environment import DISK_CACHE_BYTES
from jjq.engine.read import PartitionRead, PartitionRequest
from jjq.format.sealed import SealedReader
from jjq.storage import batch_size, decoded_cache, decoded_rows, disk_cache
from jjq.storage.disk_cache import DISK
from tests.support import wide_readers
from tests.support.space import commit, maintain_after
from tests.support.wide_readers import PARTITIONS

MB = 1 << 20
ROWS = 1600  # in each partition
HOT_BYTES = 48 * MB  # less than one batch of each partition
UNCOUNTED_BYTES = 6 * MB  # for the step in progress, and for the results that the reader keeps
SEQUENTIAL_READERS = {
    "scan": wide_readers.scan,
    "pages": wide_readers.pages,
    "subscriber": wide_readers.subscriber,
    "channel": functools.partial(wide_readers.channels, count=1),
    "fetches": wide_readers.fetches,
    "polls": wide_readers.polls,
}


@pytest.fixture(autouse=True)
def empty_disk_tier(monkeypatch):
    monkeypatch.setattr(disk_cache, "_FREE_BYTES", 0)
    DISK.reset()


@pytest.fixture
def decoded(monkeypatch):
    """The size of each decoding, by segment and batch."""
    sizes = collections.defaultdict(list)
    decode = SealedReader.batch

    def counted(file, number, columns):
        batch = decode(file, number, columns)
        sizes[file.segment.uuid, number].append(batch.nbytes)
        return batch

    monkeypatch.setattr(SealedReader, "batch", counted)
    return sizes


@pytest.fixture(scope="module", params=[batch_size.SMALLEST_BYTES, 4 * MB], ids=["current", "0.13.0"])
def wide_path(request, tmp_path_factory):
    path = tmp_path_factory.mktemp("wide") / "store"
    with jjq.open(path, maintenance=False) as store, mock.patch.object(batch_size, "SMALLEST_BYTES", request.param):
        wide_readers.fill(store, ROWS)
    return path


def read_within_budget(path, reader, hot_bytes=HOT_BYTES, steps=10_000):
    """Return the number of records. After each step, the heap must match the reported size."""
    count = 0
    with jjq.open(path, hot_bytes=hot_bytes, maintenance=False) as store:
        heap_before = pa.total_allocated_bytes()
        for step, records in zip(range(steps), reader(store, store.topic("wide")), strict=False):
            count += records
            if step % 5 == 0:
                assert store.hot.await_prefetches(60)
                assert pa.total_allocated_bytes() - heap_before <= store.hot.decoded.bytes + UNCOUNTED_BYTES
                assert store.hot.decoded.bytes <= store.hot.stats()["bytes"] <= hot_bytes + MB
    assert DISK.bytes == 0
    return count


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize("reader", SEQUENTIAL_READERS)
def test_sequential_reader_decodes_each_batch_once_within_the_budget(wide_path, decoded, reader):
    assert read_within_budget(wide_path, SEQUENTIAL_READERS[reader]) == PARTITIONS * ROWS
    assert collections.Counter(map(len, decoded.values())) == {1: len(decoded)}
    assert sum(map(sum, decoded.values())) < 1100 * PARTITIONS * ROWS


@pytest.mark.exhaustive
def test_four_channels_with_a_backlog_share_their_batches(wide_path, decoded):
    assert read_within_budget(wide_path, wide_readers.channels, steps=400) == 40_000
    assert max(map(len, decoded.values())) == 1


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_random_records_retain_only_themselves(wide_path, decoded):
    assert read_within_budget(wide_path, wide_readers.random_records) == 300
    assert sum(map(len, decoded.values())) <= 300


@pytest.mark.sampled(1)
@pytest.mark.slow
def test_browsing_decodes_each_batch_once(wide_path, decoded):
    assert read_within_budget(wide_path, wide_readers.browsing, steps=5) == 250
    assert max(map(len, decoded.values())) == 1


@pytest.mark.exhaustive
def test_readers_do_not_evict_each_other_without_a_disk_tier(wide_path, decoded, monkeypatch):
    monkeypatch.setenv(DISK_CACHE_BYTES, "0")
    assert read_within_budget(wide_path, wide_readers.pages, 96 * MB) == PARTITIONS * ROWS
    assert sum(map(sum, decoded.values())) < 6 * 1100 * PARTITIONS * ROWS  # for 16 pages


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["pages", "fetches"])
def test_passed_batches_leave_although_there_is_room(store, monkeypatch, reader):
    monkeypatch.setattr(decoded_cache, "_SPARE_BYTES", MB)
    wide_readers.fill(store, 6000, partitions=1)
    assert max(store.hot.decoded.bytes for _ in SEQUENTIAL_READERS[reader](store, store.topic("wide"))) < 4 * MB


def test_small_fetches_of_a_base_decode_it_once(store, decoded):
    topic = store.create_topic("t", schema={"id": int, "text": str}, key="id", history="1s")
    commit(store, "t", id=range(500), text=["x" * 1000] * 500)
    maintain_after(store, 60)
    assert topic.offsets()[0].start == 500
    decoded.clear()
    for offset in range(0, 500, 50):
        batch = PartitionRead(PartitionRequest(topic, 0, offset, max_rows=50, with_base=True)).read()
        assert batch["id"].to_pylist() == list(range(offset, offset + 50))
    assert list(map(len, decoded.values())) == [1]


def test_read_ahead_counts_until_its_consumer_closes(store):
    wide_readers.fill(store, 500, partitions=1)
    with store.channel("wide", "c", create=True, start="earliest") as channel:
        channel.receive(1, 0)
        with store.create_subscriber("wide", start="earliest") as subscriber:
            subscriber.pop()
            assert 1_000_000 < store.hot.stats()["consumer_bytes"] < 1_200_000
    assert store.hot.stats()["consumer_bytes"] == 0


def test_damaged_batch_on_disk_is_decoded_again(store, decoded, monkeypatch):
    values = wide_readers.fill(store, 500, partitions=1)
    store.hot.decoded.budget_bytes = 0
    store.topic("wide").read(0, 1).read_all()
    assert DISK.bytes > 500_000
    monkeypatch.setattr(decoded_rows, "crc32c", lambda _: 0)
    assert store.topic("wide").read(1, 500).read_all()["value"].to_pylist() == values[1:]
    assert list(map(len, decoded.values())) == [2]


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize(("hot_bytes", "disk_bytes"), [(0, "0"), (100_000, "0"), (100_000, "100KB"), (MB, "1GB")])
def test_concurrent_reads_equal_the_written_rows(tmp_path, monkeypatch, hot_bytes, disk_bytes):
    monkeypatch.setenv(DISK_CACHE_BYTES, disk_bytes)
    monkeypatch.setattr(disk_cache, "_PROTECTED_S", 0)
    monkeypatch.setattr(batch_size, "TOPIC_BYTES", 0)
    monkeypatch.setattr(batch_size, "SMALLEST_BYTES", 40_000)
    monkeypatch.setattr(decoded_rows, "_CHUNK_BYTES", 5000)
    monkeypatch.setattr(decoded_cache, "_SMALLEST_CHUNK_BYTES", 2000)
    monkeypatch.setattr(decoded_cache, "_SMALLEST_STEP_BYTES", 2000)
    columns = {
        "text": [str(n) * (5000 if n % 701 == 0 else n % 20) if n % 11 else None for n in range(3000)],
        "tags": [[{"even": n % 2 == 0}] * (n % 3) if n % 7 else None for n in range(3000)],
    }
    rows = pa.table(columns)

    def read_at_random(seed):
        chance = random.Random(seed)
        for _ in range(40):
            start = chance.randrange(len(rows))
            end = min(len(rows), start + chance.choice([1, 30, 900]))
            names = chance.choice([["text"], ["text", "tags"]])
            expected = rows.select(names)[start:end]
            assert topic.read(start, end, columns=names).read_all() == expected
            batches = PartitionRead(PartitionRequest(topic, 0, start, max_rows=end - start, max_bytes=3000)).batches(
                names, ()
            )
            assert pa.Table.from_batches(batches) == expected

    with jjq.open(tmp_path / "store", hot_bytes=hot_bytes, maintenance=False) as store:
        topic = store.create_topic("t", schema=rows.schema)
        commit(store, "t", **columns)
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(read_at_random, range(3)))
        assert store.hot.decoded.bytes <= hot_bytes
    assert (store.hot.decoded.bytes, DISK.bytes) == (0, 0)
