"""Inline rows, objects, compaction, collection and repair in a shared store."""

import contextlib
import dataclasses
import io
import os
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.base.clock import now_us
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.format.requests import MorePartitions
from jjq.postgres.bulk_reads import PostgresBulkReads
from jjq.storage.stage_writer import check_description
from tests.support.shared import LARGE, Shared, values

pytestmark = pytest.mark.slow


def staged(store, *records):
    with store.stage() as stage:
        stage.write("t", pa.table({"value": list(records)}))
        return stage.finish()


def maintain_in(store, days):
    with Maintenance(store.context, now=now_us() + days * DAY_US) as work:
        work.run()
    assert work.report.errors == []


def test_small_pushes_are_inline_until_compaction(shared):
    store, before = shared.open(), set(Path(tempfile.gettempdir()).iterdir())
    topic = store.create_topic("t", segment_rows=4)
    stamps = [topic.push(b"%d" % n).timestamp for n in range(10)]
    planned = topic.plan(0, 0, 10)
    assert [each.state for each in topic.segments()] == ["rolled", "rolled", "active"]
    assert (len(planned), shared.files()) == (3, [])
    topic.push(LARGE)
    assert len(shared.files()) == 1
    assert store.maintain().compacted == 3
    assert (len(shared.files()), shared.sql("SELECT count(*) FROM batches")) == (2, [(0,)])
    assert all(each.path.startswith("s3://") for each in topic.segments())
    read = pa.Table.from_batches(shared.open().read_slices(planned, metadata=["_timestamp"]))
    assert read["value"].to_pylist() == [b"%d" % n for n in range(10)]
    assert read["_timestamp"].cast(pa.int64()).to_pylist() == stamps
    assert set(Path(tempfile.gettempdir()).iterdir()) <= before


@pytest.mark.sampled(1)
@pytest.mark.parametrize("value", [b"a", LARGE], ids=["inline", "object"])
def test_a_resent_append_is_stored_once_by_any_handle(shared, value):
    stores = [shared.open() for _ in range(3)]
    topic = stores[0].create_topic("t", segment_rows=1)

    def send(store, sequence=1):
        return store.context.logs[topic.id, 0].append_value(1, value, 1, None, (b"client", sequence))

    with ThreadPoolExecutor(3) as pool:
        (first,) = set(pool.map(send, stores))
    assert send(stores[1], 2)[0] == 1
    stores[0].alter_topic("t", partitions=2)
    stores[0].maintain(grace_us=0)
    assert send(shared.open()) == first
    with pytest.raises(MorePartitions):
        send(stores[2], 3)
    assert values(topic) == [value] * 2


def test_timestamps_do_not_go_back_with_the_clock(shared):
    topic, future = shared.open().create_topic("t"), now_us() + DAY_US
    shared.sql("UPDATE partitions SET prefix_max_ts = %s", future)
    assert [topic.push(value).timestamp for value in (b"a", LARGE, b"b")] == [future] * 3


def test_concurrent_pushes_commits_and_maintenance_keep_every_record(shared):
    store = shared.open()
    topic = store.create_topic("t", segment_rows=25)

    def write(number):
        own, found = topic if number < 3 else shared.open().topic("t"), {}
        for n in range(60):
            value = b"%d %d" % (number, n)
            if n % 20:
                found[own.push(value).offset] = value
            else:
                found[own.push_table(pa.table({"value": [value]}), writer_id=f"w{number}", batch_id=n)[0].offset] = (
                    value
                )
        return found

    with ThreadPoolExecutor(5) as pool, store.create_subscriber("t", "s") as subscriber:
        writers, seen = [pool.submit(write, number) for number in range(5)], []
        while not all(each.done() for each in writers):
            assert store.maintain(grace_us=0).errors == []
            assert store.verify().problems == []
            seen += subscriber.poll(1000)
        seen += subscriber.poll(1000)
    acknowledged = {offset: value for each in writers for offset, value in each.result().items()}
    assert [each.value for each in seen] == values(topic) == [acknowledged[n] for n in range(300)]


def test_dropped_objects_are_deleted_after_the_grace_period(shared):
    store = shared.open()
    kept, deleted = store.create_topic("t", retention_segments=1), store.create_topic("deleted")
    for topic in (kept, deleted):
        topic.push_file(io.BytesIO(topic.name.encode()))
        topic.push(LARGE)
        topic.push(LARGE)
    deleted.push(b"inline")
    store.delete_topic("deleted")
    shared.bucket.put(f"{store.id}/data/foreign", b"x")
    assert store.maintain().objects == 2
    assert len(shared.files()) == 7
    maintain_in(store, days=2)
    assert (len(shared.files()), values(kept)) == (2, [LARGE])
    assert shared.sql("SELECT count(*) FROM batches") == [(0,)]
    assert [each.rpartition("/")[2] for each in store.verify().unknown] == ["foreign"]


def test_only_pending_uploads_can_be_committed_or_discarded(shared):
    store = shared.open()
    topic = store.create_topic("t")
    committed, discarded, expired, cut = (staged(store, name) for name in (b"a", b"b", b"c", b"d"))
    store.commit(committed)
    store.discard(committed + discarded)
    shared.bucket.put(next(key for key in shared.files() if cut[0].uuid in key), b"short")
    for files in (discarded, cut):
        with pytest.raises(jjq.StagedFileMissing):
            store.commit(expired + files)
    maintain_in(store, days=8)
    with pytest.raises(jjq.StagedFileMissing):
        store.commit(expired)
    assert (values(topic), len(shared.files())) == ([b"a"], 1)


def test_ephemeral_topics_are_bounded_and_never_uploaded(shared):
    store = shared.open()
    topic = store.create_topic("t", ephemeral=True, max_records=10)
    for value in [b"x"] * 30 + [LARGE]:
        topic.push(value)
    store.maintain()
    assert values(shared.open().topic("t")) == [b"x"] * 9 + [LARGE]
    assert (shared.files(), shared.sql("SELECT count(*) FROM batches")) == ([], [(10,)])


def test_a_bucket_outage_cannot_fill_the_database(shared_database, bucket, bucket_proxy):
    with Shared(shared_database, bucket.through(bucket_proxy.port)) as shared:
        topic, value = shared.open(max_backlog_bytes=15_000).create_topic("t", segment_rows=1), bytes(20_000)
        with bucket_proxy.outage():
            topic.push(value)
            topic.push(value)
            with pytest.raises(jjq.ObjectStoreUnavailable, match="max_backlog_bytes") as caught:
                topic.push(value)
            assert caught.value.retryable
        assert topic.push(value).offset == 2
        assert (len(shared.files()), values(topic)) == (1, [value] * 3)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "damage", ["UPDATE batches SET body = set_byte(body, 40, 255) WHERE base = 1", "DELETE FROM batches WHERE base = 1"]
)
def test_repair_keeps_the_intact_rows(shared, damage):
    store = shared.open()
    topic = store.create_topic("t")
    for value in (b"a", b"b", b"c"):
        topic.push(value)
    shared.sql(damage)
    with pytest.raises(jjq.DamagedSegment):
        values(topic)
    assert [(each.code, each.start, each.end) for each in store.verify().problems] == [("damaged", 1, 2)]
    report = recovery.repair(shared.url)
    assert (report.saved, [(each.start, each.end) for each in report.lost]) == (2, [(1, 2)])
    assert values(topic, on_data_loss="skip") == [b"a", b"c"]
    assert store.verify().ok


def test_repair_keeps_the_intact_batches_of_objects(shared):
    store = shared.open()
    topic, records = store.create_topic("t", compression="lz4"), [os.urandom(40) for _ in range(3 * 4096)]
    topic.push(LARGE)
    shared.bucket.delete(*shared.files())
    topic.push_many(records)
    data = bytearray(shared.bucket.get(*shared.files()))
    data[len(data) // 2] ^= 1
    shared.bucket.put(*shared.files(), bytes(data))
    assert [each.code for each in store.verify().problems] == ["missing", "damaged"]
    report = recovery.repair(shared.url)
    assert [(each.start, each.end) for each in report.lost] == [(0, 1), (4097, 8193)]
    assert values(topic, on_data_loss="skip") == records[:4096] + records[8192:]
    assert store.maintain(grace_us=0).errors == store.verify().problems == []
    assert [shared.bucket.get(key) for key in shared.bucket.sizes() if "quarantine" in key] == [data]


def test_a_copy_on_the_same_server_deletes_no_objects(database, bucket):
    with jjq.open(database.url, data=bucket.url, maintenance=False) as store:
        store.create_topic("t").push(LARGE)
    database.server.sql(f"CREATE DATABASE {database.name}_copy TEMPLATE {database.name}")
    with jjq.open(f"{database.url}_copy", maintenance=False) as copy:
        assert copy.topic("t").push(b"a").offset == 1
        lineage = copy.topic("t").offsets()[0].lineage
        copy.delete_topic("t")
        assert copy.maintain(grace_us=0).removed == 0
        assert lineage > 0
    with jjq.open(database.url, maintenance=False) as store:
        assert values(store.topic("t")) == [LARGE]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("default", "used"), [("off", "on"), ("remote_apply", "remote_apply")])
def test_commits_are_durable_whatever_the_default(shared, default, used):
    shared.sql("ALTER TABLE receipts ADD mode text DEFAULT current_setting('synchronous_commit')")
    shared.sql("DELETE FROM receipts")
    topic = shared.open(options=f"-csynchronous_commit%3D{default}").create_topic("t")
    topic.push(b"a")
    topic.push(LARGE)
    assert shared.sql("SELECT DISTINCT mode FROM receipts") == [(used,)]


def test_a_dead_letter_keeps_any_reason(shared):
    store, reason = shared.open(), "bad \0 byte in \\x00 é"
    store.create_topic("t").push(b"a")
    channel = store.channel("t", "work", create=True, max_attempts=2)
    for _ in range(2):
        channel.receive(timeout=60)[0].requeue(reason=reason)
    assert reason.encode() in dict(store.create_subscriber("t.work.dead").pop().headers).values()


def test_new_topics_are_compressed_unless_told_otherwise(shared):
    store = shared.open()
    packed, plain = store.create_topic("packed"), store.create_topic("plain", compression=None)
    for topic in (packed, plain):
        topic.push(LARGE)
        assert values(topic) == [LARGE]
    assert packed.describe()["bytes"] < len(LARGE) // 10 < len(LARGE) < plain.describe()["bytes"]
    assert (packed.config.compression, store.create_topic("plain", exist_ok=True).config.compression) == ("zstd", None)


def test_a_full_topic_counts_the_records_that_it_drops(shared):
    store = shared.open()
    topic = store.create_topic("t#ephemeral", max_records=10, when_full="drop_newest")
    with store.pubsub() as subscription:
        subscription.subscribe(topic.name)
        assert [topic.push(b"v").offset for _ in range(15)] == [*range(10), *[-1] * 5]
        assert shared.open().stats(topic.name)["topics"][0]["dropped"] == 5


def test_a_time_is_found_in_rows_that_the_bulk_seek_missed(shared, monkeypatch):
    topic = shared.open().create_topic("t", timestamps="producer")
    topic.push_many([b"a", b"b", b"c"], timestamps=[10**15, 2 * 10**15, 3 * 10**15])
    monkeypatch.setattr(PostgresBulkReads, "seek", lambda *_: {})
    assert [topic.offset_for_timestamp(n * 10**15 - 1)[0] for n in (1, 2, 3, 4)] == [0, 1, 2, None]


def test_verification_of_a_sample_notices_every_missing_object(shared):
    store = shared.open()
    store.create_topic("t", compression=None).push(LARGE)
    assert store.verify(sample=1e-12).problems == []
    (key,) = shared.files()
    shared.bucket.delete(key)
    assert [each.code for each in shared.open().verify(sample=1e-12).problems] == ["missing"]


def test_a_stage_that_fails_while_writing_a_file_leaves_nothing(shared, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    store = shared.open()
    topic = store.create_topic("t")
    with contextlib.suppress(ZeroDivisionError), store.stage() as stage:
        stage.write(topic, pa.table({"value": [os.urandom(1 << 19) for _ in range(40)]}))
        assert list(tmp_path.rglob("*.arrow*"))
        raise ZeroDivisionError
    assert not list(tmp_path.rglob("*.arrow*"))
    assert (values(topic), shared.files()) == ([], [])


def test_a_broker_checks_the_description_of_a_staged_object(shared):
    store = shared.open()
    topic = store.create_topic("t", compression=None)
    with store.stage() as stage:
        stage.write(topic, pa.table({"value": [os.urandom(1 << 19) for _ in range(8)]}))
        (file,) = stage.finish()
    metadata = store.context.metadata(topic.row.id)
    check_description(store.context.sink, file, metadata)
    with pytest.raises(jjq.StagedFileMissing):
        check_description(store.context.sink, dataclasses.replace(file, rows=9), metadata)
