"""The requests, bytes and round trips with which a change feed reads one swap from a bucket."""

import contextlib

import numpy as np
import pyarrow as pa
import pytest

import jjq
from tests.support import images
from tests.support.cold import evict_everything
from tests.support.costs import counting
from tests.support.kept_segments import add_segment
from tests.support.proxy import proxy
from tests.support.shared import Shared

pytestmark = pytest.mark.slow
ROW_BYTES = 1008


def wide_rows(ids):
    payloads = pa.FixedSizeBinaryArray.from_buffers(
        pa.binary(1000), len(ids), [None, pa.py_buffer(np.random.default_rng(ids[0]).bytes(1000 * len(ids)))]
    )
    return pa.table({"id": ids, "payload": payloads.cast(pa.binary())})


@pytest.fixture
def counted(minio):
    with proxy(minio.port) as bucket_proxy:
        yield bucket_proxy


@pytest.fixture(params=["shared", "evicted"])
def location(request, counted, minio, tmp_path):
    bucket = minio.new_bucket().through(counted.port)
    if request.param == "shared":
        with Shared(request.getfixturevalue("shared_database"), bucket) as shared:
            yield shared.url
    else:
        with jjq.open(tmp_path / "store", maintenance=False) as store:
            store.set_cold_store(bucket.url)
        yield tmp_path / "store"


def settle(store, location):
    if isinstance(location, str):
        assert store.maintain().errors == []
    else:
        evict_everything(store)


@contextlib.contextmanager
def measuring(location, counted):
    """Yields a store that has cached nothing, and a dictionary that gets the costs."""
    with jjq.open(location, maintenance=False) as store:
        cost = {}
        downloaded = counted.downloaded
        requests = counted.requests
        with counting() as database:
            yield store, cost
        cost["bytes"] = counted.downloaded - downloaded
        cost["requests"] = counted.requests - requests
        cost["round_trips"] = database.round_trips


def test_read_downloads_only_the_changed_batches_and_the_asked_columns(location, counted):
    row_count = 40_000  # ten batches of one segment
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("t", schema=wide_rows([0]).schema, compression=None)
        add_segment(store, wide_rows(np.arange(row_count)))
        settle(store, location)
        store.delete_rows("t", f"id IN (1, 2, {row_count - 1})")
        parts, _ = images.plan(store)
    with measuring(location, counted) as (store, all_columns):
        assert [row["id"] for row in images.read(store, parts)] == [1, 2, row_count - 1]
    with measuring(location, counted) as (store, one_column):
        assert [row["id"] for row in images.read(store, parts, ["id"])] == [1, 2, row_count - 1]
    assert 0 < all_columns["bytes"] < row_count * ROW_BYTES / 4
    assert all_columns["requests"] <= 4
    assert one_column["bytes"] < 200_000


def test_scattered_changes_download_a_compressed_batch_only_once(location, counted):
    row_count = 20_000
    with jjq.open(location, maintenance=False) as store:
        store.create_topic("t", schema=wide_rows([0]).schema)
        add_segment(store, wide_rows(np.arange(row_count)))
        settle(store, location)
        images.edit(store, {(0, offset): None for offset in range(0, row_count, 1000)})
        parts, _ = images.plan(store)
    with measuring(location, counted) as (store, cost):
        assert [row["id"] for row in images.read(store, parts)] == list(range(0, row_count, 1000))
    assert 0 < cost["bytes"] < 1.1 * row_count * ROW_BYTES


@pytest.mark.sampled(1)
def test_round_trips_do_not_grow_with_the_changed_segments_or_partitions(location, counted):
    def costs_of(name, partitions):
        with jjq.open(location, maintenance=False) as store:
            store.create_topic(name, schema=wide_rows([0]).schema, partitions=partitions)
            for number in range(2 * partitions):
                with store.stage() as stage:
                    stage.write(name, wide_rows(np.arange(300 * number, 300 * number + 300)), partition=number // 2)
                    store.commit(stage.finish())
            settle(store, location)
            positions = [(partition, offset) for partition in range(partitions) for offset in (1, 5, 301, 305)]
            edits = {at: None if at[1] % 100 == 1 else {"id": -1, "payload": b""} for at in positions}
            images.edit(store, edits, name=name)
            settle(store, location)
            swap = images.last_swap(store, name)
        with measuring(location, counted) as (store, planning):
            removed_parts, added_parts = images.plan(store, swap, name=name)
        with measuring(location, counted) as (store, reading):
            assert len(images.read(store, [*removed_parts, *added_parts], name=name)) == 6 * partitions
        return planning, reading

    small_planning, small_reading = costs_of("small", 2)
    large_planning, large_reading = costs_of("large", 8)
    assert large_planning == small_planning
    assert large_planning["requests"] == 0
    assert large_reading["round_trips"] <= small_reading["round_trips"]
    changed_files = 2 * 16  # in both topics
    assert 0 < large_reading["requests"] <= 3 * changed_files
