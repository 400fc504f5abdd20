"""The size of compressed batches, and what consumers decode and keep of large ones."""

from unittest import mock

import pyarrow as pa
import pytest

import jjq
from jjq.engine.read import PartitionRead, PartitionRequest
from jjq.format.sealed import SealedReader

ROWS = 64_000  # about 14 MiB


def fill(store, columns=("n", "text"), partitions=1, filled=1, width=200, **settings):
    count = ROWS * 200 // width
    rows = pa.table([pa.arange(0, count), pa.repeat("x" * width, count)], list(columns))
    topic = store.create_topic("t", schema=rows.schema, compression="zstd", partitions=partitions, **settings)
    with store.stage() as stage:
        for partition in range(filled):
            stage.write(topic, rows, **({} if topic.key else {"partition": partition}))
        store.commit(stage.finish())
    return topic


@pytest.fixture
def decoded():
    with mock.patch.object(SealedReader, "batch", autospec=True, side_effect=SealedReader.batch) as spy:
        yield spy


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "least", "most"),
    [
        ({}, ROWS, ROWS),
        ({"partitions": 24}, 15_000, 22_000),
        ({"partitions": 48}, 7000, 10_000),
        ({"partitions": 200}, 4000, 5200),
        ({"width": 8000}, 400, 600),
        ({"key": "n"}, 3500, 4096),
        ({"key": "n", "width": 1000}, 900, 1100),
        ({"columns": ("body", "type")}, 3500, 4096),
    ],
    ids=str,
)
def test_batches_are_smaller_with_many_partitions_long_rows_or_lookups(store, settings, least, most):
    [path] = fill(store, **settings).directory(0).glob("*.arrow")
    assert least <= len(pa.ipc.open_file(path).get_batch(0)) <= most


@pytest.mark.slow
def test_consumers_decode_each_batch_once(store, decoded):
    topic, positions = fill(store, partitions=2, filled=2), [0, 0]
    while positions[0] < ROWS:
        for partition, at in enumerate(positions):
            batch = PartitionRead(PartitionRequest(topic, partition, at, max_rows=3000)).read()
            assert batch["n"] == batch["_offset"] == pa.arange(at, at + len(batch))
            positions[partition] += len(batch)
    assert decoded.call_count == 2


@pytest.mark.sampled(1)
@pytest.mark.slow
@pytest.mark.parametrize(("hot_bytes", "most"), [(256 << 20, 2), (24 << 20, 2 * 5)])  # chunks of 3 MiB
def test_subscriber_decodes_a_batch_again_only_if_its_cache_is_small(store, decoded, monkeypatch, hot_bytes, most):
    monkeypatch.setenv("JJQ_DISK_CACHE_BYTES", "0")
    fill(store, partitions=2, filled=2)
    with jjq.open(store.location, hot_bytes=hot_bytes, maintenance=False) as other:
        subscriber, found = other.create_subscriber("t", start="earliest"), [[], []]
        while records := subscriber.poll(2000):
            for record in records:
                found[record.partition].append(record.value["n"])
    assert found == [list(range(ROWS))] * 2
    assert decoded.call_count <= most


def test_consecutive_ranges_share_one_decoded_batch_without_holding_it(store, decoded):
    topic = fill(store)
    for start in range(0, 500, 100):
        found = topic.read(start, start + 100).read_all()
        assert found["n"].to_pylist() == list(range(start, start + 100))
        assert found.get_total_buffer_size() < 100_000
    assert decoded.call_count == 1
