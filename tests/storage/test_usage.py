"""The statistics report the space that a store takes."""

import os
from unittest import mock

import pyarrow as pa
import pytest

from jjq.directory import usage
from tests.support.cold import maintain
from tests.support.space import commit, du, noise
from tests.support.sync_rounds import store

__all__ = ["store"]

MB = 1_000_000


def fill(store):
    """Leave 2 MB of records, and 1 MB each of full snapshots, replaced topics and obsolete files."""
    columns = {"id": range(4100), "data": noise(4100, 230)}
    for name, key in {"table": "id", "replaced": None, "deleted": None}.items():
        store.create_topic(name, schema={"id": int, "data": bytes}, key=key, segment_bytes=1_500_000, compression=None)
        commit(store, name, **columns)
    assert store.maintain().errors == []
    store.overwrite_topic("replaced", pa.table(columns))
    store.delete_topic("deleted")
    assert store.maintain().errors == []


def megabytes(parts):
    return [round(parts[f"{name}_bytes"] / MB) for name in ("records", "snapshot", "replaced", "obsolete")]


@pytest.mark.slow
def test_the_parts_add_up_to_what_the_directory_takes(store):
    fill(store)
    found = store.stats()["store"]
    assert found["disk_bytes"] == pytest.approx(du(store.location), rel=0.01)
    assert found["disk_bytes"] == sum(found["disk"].values())
    assert megabytes(found["disk"]) == [2, 1, 1, 1]
    assert found["bucket_bytes"] is None
    maintain(store)
    assert store.stats()["store"]["disk"]["obsolete_bytes"] == 0


def test_files_that_a_correction_keeps_count_once(store):
    store.create_topic("t", schema={"id": int, "data": bytes})
    commit(store, "t", id=range(2000), data=noise(2000))
    commit(store, "t", id=[-1], data=[b""])
    store.delete_rows("t", "id = -1")
    assert megabytes(store.stats()["store"]["disk"]) == [2, 0, 0, 0]


def test_growing_files_are_measured_without_listing_their_directories(store, monkeypatch):
    monkeypatch.setattr(usage, "_TICK_NS", -(10**9))
    topic = store.create_topic("t")
    topic.push(b"first")
    before = store.stats()["store"]["disk_bytes"]
    topic.push_many(noise(500))
    with mock.patch.object(os, "scandir", side_effect=AssertionError):
        after = sum(store.context.storage.usage().disk)
    assert after - before == pytest.approx(500_000, rel=0.1)


@pytest.mark.slow
def test_a_cold_store_is_reported_beside_the_disk(store, tmp_path):
    store.set_cold_store((tmp_path / "cold").as_uri())
    fill(store)
    found = store.stats()["store"]
    assert found["bucket_bytes"] == pytest.approx(du(tmp_path / "cold"), rel=0.1)
    assert megabytes(found["bucket"]) == [2, 0, 1, 1]  # caches are not archived


@pytest.mark.slow
def test_a_shared_store_reports_its_bucket(shared, bucket):
    opened = shared.open()
    fill(opened)
    found = opened.stats()["store"]
    assert found["bucket_bytes"] == pytest.approx(sum(bucket.sizes().values()), rel=0.01)
    assert megabytes(found["bucket"]) == [2, 1, 1, 1]
    assert found["disk_bytes"] is None
