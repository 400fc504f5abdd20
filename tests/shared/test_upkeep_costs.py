"""Maintenance and statistics cost the same at any width, overlap their requests, and take no store-wide lock."""

import io
import math
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest

import jjq
from jjq import recovery
from jjq.base.clock import now_us
from jjq.catalog.objects import copy_references
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance
from jjq.postgres.driver import PostgresTransaction
from tests.support import clouds
from tests.support.costs import WIDTHS, counting
from tests.support.http import http_serving
from tests.support.shared import LARGE, Shared, values, wait_until

at_both_widths = pytest.mark.parametrize("partitions", WIDTHS)


@pytest.fixture
def local(shared_database, tmp_path):
    """A shared store whose bucket is a directory, which is the quickest."""
    shared = Shared(shared_database, None)
    jjq.open(shared.url, data=tmp_path / "data", maintenance=False).close()
    with shared.handles:
        yield shared


@pytest.fixture
def relayed(shared_database, minio, bucket):
    with clouds.Relay(minio.port) as relay, Shared(shared_database, bucket.through(relay.port)) as shared:
        yield shared.open(), relay


def keyed():
    return pa.table({"value": [b"key %d" % number for number in range(1000)]})


def push_everywhere(topic, times=1):
    for _ in range(times):
        topic.push_table(keyed(), key="value")


def commit_files(store, topic, times=1, **options):
    with store.stage(**options) as stage:
        stage.write(topic, keyed(), key="value")
        store.commit(stage.finish())
    if times > 1:
        commit_files(store, topic, times - 1, **options)


def maintain(store, days=0, **options):
    with Maintenance(store.context, now=now_us() + days * DAY_US, **options) as work:
        work.run()
    assert work.report.errors == []
    return work.report


def populate(store, topics, partitions):
    """Topics with a lagging subscriber and channel, and with expired segments that are kept for those."""
    for number in range(topics):
        name = f"t{number}"
        topic = store.create_topic(name, partitions=partitions, retention_segments=1, retention_waits=True)
        commit_files(store, topic)
        push_everywhere(topic)
        store.create_subscriber(name, f"s{number}")
        yield store.channel(name, "work#ephemeral", create=True).receive(5)
        store.create_topic(f"e{number}", ephemeral=True).push(b"a")


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("topics", "partitions"), [(1, 4), (12, 4), (2, 100)])
def test_idle_maintenance_and_statistics_have_a_fixed_cost(local, topics, partitions):
    store = local.open()
    held = list(populate(store, topics, partitions))
    store.maintain()
    with counting() as idle:
        report = store.maintain()
    assert (report.errors, report.expired, len(report.waiting)) == ([], 0, topics * partitions)
    with counting() as reading:
        stats = store.stats()
    assert [each["records"] for each in stats["subscribers"]] == [2000] * topics
    assert [(each["depth"], each["in_flight"]) for each in stats["channels"]] == [(1995, 5)] * len(held)
    assert idle.round_trips <= 60
    assert reading.round_trips <= 30
    assert idle.store_wide_locks == reading.store_wide_locks == 0


@pytest.mark.exhaustive
@pytest.mark.parametrize(("topics", "partitions"), [(6, 4), (1, 100)])
def test_metrics_and_the_console_have_a_fixed_cost(local, topics, partitions):
    held = list(populate(local.open(), topics, partitions))
    overview = ["/metrics", "/stats?format=json", "/api/stats", "/api/topics", "/api/writers", "/api/cluster"]
    topic_page = ["/api/topics/t0", "/api/topics/t0/segments", "/api/subscribers?topic=t0", "/api/channels?topic=t0"]
    costs = {}
    with http_serving(local.url) as server:
        for path in overview + topic_page:
            with counting() as counted:
                server.client.get(path).raise_for_status()
            costs[path] = counted.round_trips
        assert len(server.json("GET", "/api/stats")["channels"]) == len(held)
    assert {path: count for path, count in costs.items() if count > 50} == {}


@pytest.mark.exhaustive
def test_statistics_read_together_equal_those_read_one_by_one(local, monkeypatch):
    store, start = local.open(), now_us()
    monkeypatch.setattr(store.context.storage.database, "now_us", lambda: start + 30_000_000)
    for name, timestamps in (("b", "broker"), ("p", "producer")):
        topic = store.create_topic(name, partitions=2, segment_rows=6, timestamps=timestamps)
        for step in range(8):
            stamps = [start - 1000 * (50 - 3 * step - n) for n in range(3)] if name == "p" else None
            topic.push_many([b"a", b"bb", LARGE if step in (1, 5) else b"c"], partition=0, timestamps=stamps)
        for offset in (0, 1, 4, 7, 10, 13, 16, 19, 22, 24):
            store.create_subscriber(name, f"{name}{offset}", start={0: offset})
        channel = store.channel(name, "work", create=True, start={0: 7})
        first, second, _ = channel.receive(3)
        first.ack()
        second.requeue(delay=3600)
        local.handles.callback(channel.close)
        local.sql("UPDATE channel_leases SET due_at = due_at + %s", DAY_US)
        store.context.catalog.advance_start(topic.id, 0, 3, [], 0)
        local.sql("DELETE FROM batches WHERE segment = %s", topic.segments(0)[1].id)
    recovery.repair(local.url)
    for name in "bp":
        store.topic(name).push_many([b"x", b"y"], partition=0)
        store.topic(name).push(b"z", partition=0)
        store.create_subscriber(name, f"{name}25", start={0: 25})
        store.topic(name).pause()
    local.sql("UPDATE partitions SET lineage = 1")
    local.sql("INSERT INTO lineages SELECT topic_id, partition, 1, 20 FROM partitions WHERE partition = 0")
    local.sql("UPDATE cursors SET lineage = 1 WHERE next_offset > 22")
    together = [store.stats(), store.stats("p")]
    monkeypatch.setattr(store.context.storage, "figures", lambda _: None)
    for found, expected in zip(together, [store.stats(), store.stats("p")], strict=True):
        for part in ("topics", "subscribers", "channels", "cold"):
            assert found[part] == expected[part]
    assert [each["segments"]["lost"] for each in together[0]["topics"]] == [1, 1]


def test_totals_follow_every_change(local):
    store = local.open()
    topic = store.create_topic("t", partitions=2, segment_rows=100, retention_segments=3)
    for change in (lambda: commit_files(store, topic, 9), store.maintain, topic.empty, lambda: store.delete_topic("t")):
        push_everywhere(topic, 2)
        change()
        kept = "SELECT partition, sealed + rolled, sealed_bytes + rolled_bytes FROM segment_totals ORDER BY 1"
        assert local.sql(kept) == local.sql(
            "SELECT partition, count(*), sum(length) FROM segments GROUP BY 1 ORDER BY 1"
        )


def test_retention_fetches_only_the_rows_that_are_due(local, monkeypatch):
    store, fetched, rows = local.open(), [], PostgresTransaction.rows
    topic = store.create_topic("t", segment_bytes=4096, compression=None, retention="365d")
    with store.stage() as stage:
        for _ in range(40):
            stage.write(topic, pa.table({"value": [bytes(4096)]}))
        store.commit(stage.finish())
    monkeypatch.setattr(PostgresTransaction, "rows", lambda *a, **k: fetched.extend(found := rows(*a, **k)) or found)
    assert maintain(store).expired == 0
    assert len(fetched) <= 3
    store.alter_topic("t", retention_segments=38)
    fetched.clear()
    assert (maintain(store).expired, topic.offsets()[0].start) == (2, 2)
    assert len(fetched) <= 3 + 1 + 2


@pytest.mark.exhaustive
@at_both_widths
def test_retention_and_emptying_cost_the_same_at_any_width(local, partitions):
    store = local.open()
    topic = store.create_topic("t", partitions=partitions, segment_rows=1, retention_segments=2)
    store.create_subscriber("t", "s")
    push_everywhere(topic, 4)
    with Maintenance(store.context) as work, counting() as expiring:
        assert work.expire(topic.row) == 2 * partitions
    assert expiring.round_trips <= 13
    assert (expiring.store_wide_locks, len(values(topic))) == (0, 2000)
    with counting() as emptying:
        topic.empty()
    assert emptying.round_trips <= 20
    assert (values(topic), store.stats()["subscribers"][0]["lost"]) == ([], 0)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("files", [8, 40])
def test_a_swap_costs_the_same_for_any_number_of_segments(local, files):
    store = local.open()
    topic = store.create_topic("t")
    for number in range(files):
        with store.stage() as stage:
            stage.write(topic, pa.table({"value": [b"%d" % number]}))
            store.commit(stage.finish())
    with Maintenance(store.context) as work, counting() as costs:
        work.compact(topic.row, 0)
    assert (work.report.compacted, work.report.compacted_into, costs.store_wide_locks) == (files, 1, 0)
    assert costs.round_trips <= 24
    assert values(topic) == [b"%d" % number for number in range(files)]


def test_routine_writes_take_no_store_wide_lock(local):
    store = local.open()
    topic = store.create_topic("t", segment_rows=1, retention_segments=1)
    bounded = store.create_topic("e", ephemeral=True, max_records=2)
    with counting() as costs:
        for number in range(4):
            topic.push_file(io.BytesIO(b"%d" % number))
            bounded.push(b"a")
        store.context.catalog.set_meta("key", "value")
        report = store.maintain(grace_us=0)
    assert (report.expired, report.objects, report.removed, len(values(bounded))) == (3, 3, 3, 2)
    assert costs.store_wide_locks == 0


def test_an_object_survives_a_reference_that_is_copied_during_its_removal(local):
    store = local.open()
    source, target, driver = store.create_topic("t"), store.create_topic("dead"), store.context.catalog.driver
    source.push_file(io.BytesIO(b"content"))
    target.push(b"the dead letter")
    (digest,) = [each.hash for each in store.list_objects()]
    with ThreadPoolExecutor(1) as pool:
        with driver.scoped("channel").write() as tx:
            copy_references(tx, source.id, target.id, 0, 0, [digest], now_us())
            local.sql("UPDATE partitions SET start_offset = 1 WHERE topic_id = %s", source.id)
            sweep = pool.submit(maintain, store, grace_us=0)
            wait_until(lambda: sweep.done() or local.sql("SELECT 1 FROM pg_locks WHERE NOT granted"))
        assert sweep.result().objects == 0
    assert local.sql("SELECT topic_id, record_offset FROM object_references") == [(target.id, 0)]


def test_retention_beside_rolling_appends_keeps_the_ends(local):
    store, stop = local.open(), threading.Event()
    topic = store.create_topic("t", partitions=4, segment_rows=1, retention_segments=3)

    def retain():
        other = local.open()
        while not stop.is_set():
            maintain(other, grace_us=0)

    with ThreadPoolExecutor(1) as pool:
        retaining = pool.submit(retain)
        for number in range(30):
            commit_files(store, topic) if number % 5 == 0 else push_everywhere(topic)
        stop.set()
        retaining.result()
    assert (sum(each.end for each in topic.offsets()), store.verify().problems) == (30_000, [])


def rounds(relay, call):
    relay.intercept = counted = clouds.Rounds(quiet_s=0.25)
    try:
        return call(), counted.count
    finally:
        relay.intercept = lambda _: None


@pytest.mark.exhaustive
@pytest.mark.parametrize("partitions", [4, *(pytest.param(each, marks=pytest.mark.exhaustive) for each in (12, 100))])
def test_requests_overlap_across_partitions(relayed, partitions, monkeypatch):
    monkeypatch.setattr("jjq.storage.bucket.packs.MEMBER_BYTES", 0)  # an object for each file
    store, relay = relayed
    topic, files = store.create_topic("t", partitions=partitions), 10 * partitions
    store.maintain()
    _, staging = rounds(relay, lambda: commit_files(store, topic))
    commit_files(store, topic, 9)
    verified, verifying = rounds(relay, store.verify)
    compacted, compacting = rounds(relay, store.maintain)
    deleted, deleting = rounds(relay, lambda: store.maintain(grace_us=0))
    assert (verified.segments, verified.problems, compacted.compacted, deleted.removed) == (files, [], files, files)
    assert len(values(topic)) == 10_000
    assert staging <= 2 + 4 * math.ceil(partitions / 32)
    # One at a time, reading a file takes two requests, and deleting it took four.
    assert verifying <= max(16, 2 * files // 16 + 8)
    assert compacting <= max(16, (2 * files + 2 * partitions) // 16)
    assert deleting <= max(16, 4 * files // 16)


def test_a_small_object_costs_seven_requests_in_its_life(relayed):
    store, relay = relayed
    topic = store.create_topic("t")
    commit_files(store, topic, 8)
    name = topic.segments()[0].id
    assert store.maintain(grace_us=0).removed == 8
    methods = Counter(each.method for each in relay.requests if name in each.target)
    assert methods == {"PUT": 1, "HEAD": 4, "GET": 1, "DELETE": 1}


def test_small_micro_batches_become_one_object_per_partition(local):
    store = local.open()
    topic = store.create_topic("t", partitions=4)
    for _ in range(5):
        commit_files(store, topic, 10, inline_bytes=1 << 20)
        assert maintain(store).compacted == 0
    assert (maintain(store, days=2).compacted_into, len(values(topic))) == (4, 50_000)


def test_rows_between_files_get_no_objects_of_their_own(local):
    store = local.open()
    topic = store.create_topic("t", partitions=4)
    for _ in range(5):
        commit_files(store, topic, inline_bytes=1 << 20)
        commit_files(store, topic)
    before = values(topic)
    report = maintain(store)
    assert (report.compacted, report.compacted_into, values(topic)) == (40, 4, before)


@pytest.mark.exhaustive
def test_maintenance_keeps_up_with_a_micro_batch_of_files_each_second(relayed):
    """A run every ten seconds has time for 200 requests in sequence at 50 ms each."""
    store, relay = relayed
    topic, counts = store.create_topic("t", partitions=24), []
    for _ in range(9):  # the eighth run also merges the outputs of the earlier ones
        commit_files(store, topic, 10)
        counts.append(rounds(relay, lambda: store.maintain(grace_us=0))[1])
    assert max(counts) <= 100
    assert len(topic.segments()) == 2 * 24
