"""Ranged reads of a sealed file in a bucket, with no catalog."""

import random

import pyarrow as pa
import pytest

import jjq
from jjq.columns.schema import physical_schema_of
from jjq.format import sealed
from jjq.model import Segment
from jjq.storage.bucket import reader as cold
from jjq.storage.bucket.object_store import OWNER, ObjectStore

pytestmark = pytest.mark.slow
SCHEMA = physical_schema_of(None)
BATCHES, ROWS = 40, 20
VALUES = [random.Random(row).randbytes(1000) for row in range(BATCHES * ROWS)]


@pytest.fixture(autouse=True)
def four_batches_per_run(monkeypatch):
    monkeypatch.setattr(cold, "_RUN_BYTES", 90_000)


@pytest.fixture
def objects(bucket, bucket_proxy):
    bucket.put(OWNER, b"{}")
    return ObjectStore(bucket.through(bucket_proxy.port).url)


def upload(objects, directory, compression=None):
    """Uploads a segment in which each record's timestamp equals its offset."""
    writer = sealed.SealedWriter(directory, "file", SCHEMA, compression)
    for start in range(0, len(VALUES), ROWS):
        rows = [{"_timestamp": row, "value": VALUES[row]} for row in range(start, start + ROWS)]
        writer.write(pa.RecordBatch.from_pylist(rows, SCHEMA))
    writer.finish()
    objects.put_file("key", writer.path)
    return Segment(
        "file", "arrow", 0, writer.rows, writer.length, writer.crc, writer.meta_crc, 1, 0, 0, 0, 0, key="key"
    )


def values(reader, start=0, end=BATCHES * ROWS):
    return [value for _, batch in reader.scan(start, end) for value in batch["value"].to_pylist()]


@pytest.mark.parametrize(("compression", "schema"), [(None, SCHEMA), ("zstd", None)], ids=["plain", "zstd"])
def test_scan_merges_requests_and_frees_what_it_has_passed(objects, tmp_path, bucket_proxy, compression, schema):
    segment = upload(objects, tmp_path, compression)
    reader = cold.ColdReader(objects, segment, schema)
    bucket_proxy.requests = 0
    assert values(reader) == VALUES
    assert bucket_proxy.requests == BATCHES // 4
    assert reader.schema == SCHEMA
    assert reader.mapped_bytes < segment.length / 5


def test_pruning_needs_only_the_footer_and_reads_stay_in_range(objects, tmp_path, bucket_proxy):
    segment = upload(objects, tmp_path)
    bucket_proxy.requests = 0
    reader = cold.ColdReader(objects, segment, SCHEMA)
    assert reader.ranges_within(0, segment.end, 405, 425) == [(400, 440)]
    assert bucket_proxy.requests == 2
    assert values(reader, 400, 440) == VALUES[400:440]
    assert reader.seek_time(411) == 411
    assert bucket_proxy.requests == 3


def test_footer_without_batch_summaries(objects, tmp_path, monkeypatch):
    monkeypatch.setattr(sealed, "BATCH_SUMMARIES", b"unknown")
    monkeypatch.setattr(cold, "_TAIL_BYTES", 100)  # the footer and the head also exceed the first request
    reader = cold.ColdReader(objects, upload(objects, tmp_path))
    assert reader.ranges_within(0, len(VALUES), 405, 425) == [(400, 440)]
    assert values(reader) == VALUES


def test_no_flipped_bit_yields_a_wrong_row(objects, tmp_path, bucket):
    segment, intact = upload(objects, tmp_path), bucket.get("key")
    for position in (3, 9, 14, 40, intact.index(b"ampz"), len(intact) // 2, -200, -9, -7, -1):
        data = bytearray(intact)
        data[position] ^= 1
        bucket.put("key", data)
        with pytest.raises(jjq.DamagedSegment) as raised:
            values(cold.ColdReader(objects, segment))
        assert raised.value.path == objects.location("key")
    bucket.put("key", intact[:-1])
    with pytest.raises(jjq.DamagedSegment):
        cold.ColdReader(objects, segment)


def test_object_is_missing_only_while_the_owner_is_visible(objects, tmp_path, bucket):
    reader, intact = cold.ColdReader(objects, upload(objects, tmp_path)), bucket.get("key")
    bucket.delete("key")
    with pytest.raises(FileNotFoundError):
        values(reader, 0, 1)
    bucket.delete(OWNER)
    with pytest.raises(jjq.ObjectStoreUnavailable):
        values(reader, 0, 1)
    bucket.put("key", intact)
    assert values(reader) == VALUES
