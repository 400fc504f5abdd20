"""A process downloads a snapshot once, and keeps its bytes only while the snapshot exists."""

import math
import os

import pytest

import jjq
from jjq.engine.snapshots import caching
from jjq.engine.snapshots.copies import demand
from jjq.storage.disk_cache import DISK
from tests.support.shared import Shared, wait_until

pytestmark = pytest.mark.slow


@pytest.mark.sampled(1)
@pytest.mark.parametrize("end", ["close", "empty", "delete"])
def test_cached_bytes_serve_later_reads_and_end_with_their_snapshot(
    shared_database, bucket, bucket_proxy, monkeypatch, end
):
    monkeypatch.setattr(caching, "CHECK_S", 0.05)
    monkeypatch.setattr(demand, "MIN_KEYS", math.inf)  # a decoded copy would take the place of these bytes
    DISK.reset()
    with Shared(shared_database, bucket.through(bucket_proxy.port)) as shared:
        writer, rows = shared.open(), [{"id": n, "body": os.urandom(100)} for n in range(5000)]
        writer.create_topic("t", schema={"id": int, "body": bytes}, key="id").push_many(rows)
        assert writer.maintain().snapshots == 1
        with jjq.open(shared.url, maintenance=False, hot_bytes=0) as store:
            topic, downloads = store.topic("t"), []
            for _ in range(2):
                before = bucket_proxy.downloaded
                assert topic.get_many(range(0, 5000, 50)).to_pylist() == rows[::50]
                downloads.append(bucket_proxy.downloaded - before)
            assert downloads[1] < 2000 < 500_000 < DISK.bytes <= downloads[0]
            {"close": store.close, "empty": writer.topic("t").empty, "delete": lambda: writer.delete_topic("t")}[end]()
            assert wait_until(lambda: DISK.bytes == 0)
