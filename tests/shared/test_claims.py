"""Processes share the maintenance of a store, and moving records to the bucket waits for no other work."""

import contextlib
import io
import random
import subprocess
import sys

import pyarrow as pa
import pytest

from jjq.engine.maintenance import claims, compactor, scheduler
from jjq.engine.maintenance.run import Maintenance
from jjq.engine.write import trimming
from jjq.postgres import sql
from jjq.server.run import Broker
from jjq.server.settings import load
from tests.support.costs import counting
from tests.support.maintenance import VALUES, needs_merge, needs_sealing, needs_snapshot, paused, rolled
from tests.support.shared import local_shared, values, wait_until
from tests.support.tables import pass_history

pytestmark = pytest.mark.slow


@pytest.fixture
def shared(shared_database, tmp_path):
    with local_shared(shared_database, tmp_path / "data") as created:
        yield created


def outputs(report):
    assert report.errors == []
    return report.compacted_into + report.snapshots


@pytest.mark.sampled(1)
@pytest.mark.parametrize("prepare", [needs_sealing, needs_merge, needs_snapshot])
def test_second_process_does_the_unclaimed_work_and_keeps_unfinished_output(shared, prepare):
    one, two = shared.open(), shared.open()
    topic = prepare(one, "a")
    rows = topic.read().read_all()
    with paused(one) as first:
        prepare(two, "b")
        second = two.maintain(grace_us=0)
    assert (outputs(first.result()), outputs(second), second.busy) == (1, 1, True)
    last = two.maintain(grace_us=0)
    assert (outputs(last), last.busy, shared.sql("SELECT * FROM heartbeats")) == (0, False, [])
    assert (topic.read().read_all(), two.verify().problems) == (rows, [])


@pytest.mark.sampled(1)
@pytest.mark.parametrize("prepare", [needs_merge, needs_snapshot])
def test_planned_work_that_another_process_finished_is_not_repeated(shared, prepare, monkeypatch):
    monkeypatch.setattr(compactor, "_CLAIM_BYTES", 1)
    one, two = shared.open(), shared.open()
    for name in "ab":
        prepare(one, name)
    before = len(shared.sql("SELECT key FROM uploads"))
    with paused(one) as first:
        assert outputs(two.maintain()) == 1
    assert (outputs(first.result()), len(shared.sql("SELECT key FROM uploads"))) == (1, before + 2)


@pytest.mark.sampled(1)
@pytest.mark.parametrize(("prepare", "name"), [(needs_merge, "slow"), (needs_snapshot, "other")])
def test_one_process_moves_records_during_its_own_slow_work(shared, prepare, name, monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.2)
    store = shared.open()
    prepare(store, "slow")
    with paused(store, store.begin_maintenance):
        topic = needs_sealing(store, name)
        wait_until(lambda: rolled(topic) == 0)
    wait_until(lambda: scheduler.last_run(store.context))
    assert values(topic) == VALUES * (2 if name == "slow" else 1)


def test_producer_is_not_refused_during_a_snapshot(shared):
    one, two = shared.open(), shared.open(max_backlog_bytes="1MiB")
    needs_snapshot(one, "users")
    with paused(one):
        topic = two.create_topic("clicks", segment_rows=1)
        for _ in range(8):
            topic.push(bytes(200_000))
    assert len(values(topic)) == 8


def test_broker_without_maintenance_only_moves_a_full_backlog(shared):
    flags = {"store": shared.url_with(max_backlog_bytes="500kB"), "http": False, "flight_port": 0}
    with Broker(load(flags, {"JJQ_MAINTENANCE": "false"})) as broker:
        store = broker._store
        needs_snapshot(store, "users")
        topic, waiting = store.create_topic("clicks", segment_rows=1), []
        for _ in range(6):
            topic.push(bytes(200_000))
            waiting.append(rolled(topic))
        assert (store.context.scheduler, store.context.catalog.snapshots.all()) == (None, [])
        assert (max(waiting), len(values(topic))) == (3, 6)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("is_maintained", [False, True])
def test_writer_builds_snapshots_only_if_no_process_maintains_the_store(shared, is_maintained):
    store = shared.open(max_backlog_bytes="1MiB")
    if is_maintained:
        store.context.catalog.set_meta(scheduler.LAST_RUN, f'{{"at": {store.context.now_us()}}}')
    needs_snapshot(store, "users")
    topic = store.create_topic("clicks", segment_rows=1)
    for _ in range(3):
        topic.push(bytes(200_000))
    assert (topic.segments()[0].state, len(store.context.catalog.snapshots.all())) == (
        "sealed",
        0 if is_maintained else 1,
    )


def test_compaction_reports_no_error_if_its_first_input_expires(shared, monkeypatch):
    one, two = shared.open(), shared.open()
    topic, run = needs_sealing(one, "t"), compactor.Compactor._run
    monkeypatch.setattr(compactor.Compactor, "_run", lambda *given: (two.topic("t").trim(1), run(*given)))
    assert (one.maintain().errors, values(topic)) == ([], VALUES[1:])


def test_trim_starts_again_if_its_segment_is_sealed_meanwhile(shared, monkeypatch):
    one, two = shared.open(), shared.open()
    topic, copy = one.create_topic("t"), trimming._copy_segment_suffix
    topic.push_many(VALUES)
    monkeypatch.setattr(trimming, "_copy_segment_suffix", lambda *given: (two.maintain(), copy(*given)))
    topic.trim(3)
    assert values(topic) == VALUES[3:]


def test_dropping_a_base_that_was_just_replaced_keeps_the_large_objects(shared):
    store = shared.open()
    topic, bases = store.create_topic("t", schema={"id": int}, key="id", history="1d"), []
    for number in range(2):
        topic.push_file(io.BytesIO(b"%d" % number), {"id": number})
        pass_history(store)
        bases += store.context.catalog.snapshots.base_snapshots()
    assert [base.end for base in bases] == [1, 2]
    store.context.catalog.snapshots.drop(bases[:1], 0)
    assert (store.maintain(grace_us=0).objects, len(store.list_objects())) == (0, 2)


def test_large_backlog_moves_to_the_bucket_between_maintenance_runs(shared, monkeypatch):
    monkeypatch.setattr(scheduler, "INTERVAL_S", 0.05)
    monkeypatch.setattr(scheduler.MaintenanceScheduler, "_maintain", lambda *_: None)
    topic = needs_sealing(shared.open(), "t")
    shared.open(max_backlog_bytes=10_000).begin_maintenance()
    wait_until(lambda: rolled(topic) == 0)
    assert values(topic) == VALUES


def test_large_rolled_segment_is_sealed_before_it_is_merged(shared):
    store = shared.open()
    topic = needs_merge(store, "t")
    store.alter_topic("t", segment_rows=6)
    for _ in range(7):
        topic.push(bytes(200_000))
    assert rolled(topic) == 1
    with claims.claim_topic(store.context, topic.row, 0):
        assert (outputs(store.maintain()), rolled(topic)) == (1, 0)


def test_topic_locked_for_a_rewrite_is_sealed_but_not_merged(shared):
    one, two = shared.open(), shared.open()
    topic = needs_merge(one, "t")
    with claims.claim_topic(one.context, topic.row, 0) as held, claims.claim_topic(two.context, topic.row, 0) as rival:
        assert (held, rival, outputs(two.maintain())) == (True, False, 0)
        needs_sealing(one, "t")
        with Maintenance(two.context) as work:
            work.seal()
        assert rolled(topic) == 0
    with paused(two), claims.claim_topic(one.context, topic.row, 0) as held:
        assert not held


def test_claim_of_many_partitions_takes_two_statements(shared):
    one, two = shared.open().context.coordinator, shared.open().context.coordinator
    names = set(map(str, range(100)))
    with one.claim("seal", ["6"]), two.claim("seal", ["7"]):
        with one.heartbeats._mutex, two.heartbeats._mutex, counting() as costs, one.claim("seal", names) as held:
            assert held == names - {"6", "7"}
        assert costs.round_trips == 2


STOPS_BEFORE_ITS_SWAP = """
import sys, jjq
from jjq.catalog.history import HistoryCatalog
from jjq.postgres import heartbeats
heartbeats.LIFETIME_S = 4
HistoryCatalog.swap = lambda *_: (print("uploaded", flush=True), input())
jjq.open(sys.argv[1], maintenance=False).maintain()
"""


def test_work_of_a_killed_process_is_taken_over(shared):
    store = shared.open()
    topic, command = needs_sealing(store, "t"), [sys.executable, "-c", STOPS_BEFORE_ITS_SWAP, shared.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.readline() == b"uploaded\n"
        assert outputs(store.maintain(grace_us=0)) == 0
        other.kill()
    wait_until(lambda: not store.context.coordinator.heartbeats.members(f"maintenance seal {sql.FORMAT}"))
    assert (outputs(store.maintain(grace_us=0)), rolled(topic)) == (1, 0)
    assert (values(topic), store.verify().problems) == (VALUES, [])


BUSY_SERVICE = """
import sys, jjq.cli, jjq.storage.bucket.cold
from jjq.engine.maintenance import scheduler, snapshot_rules
scheduler.INTERVAL_S, snapshot_rules.MIN_TAIL_ROWS, jjq.storage.bucket.cold.GRACE_US = 0.1, 10, 0
sys.exit(jjq.cli.main(["maintain", "--follow", "--store", sys.argv[1]]))
"""


@pytest.mark.exhaustive
def test_services_keep_tables_intact_beside_a_producer_and_after_a_kill(shared):
    store, rng, expected = shared.open(), random.Random(1), {}
    settings = {"schema": {"id": int, "step": int}, "key": "id", "partitions": 2, "segment_rows": 10}
    topics = [store.create_topic("cached", **settings), store.create_topic("based", history="1s", **settings)]
    command, pipe = [sys.executable, "-c", BUSY_SERVICE, shared.url], subprocess.PIPE
    with contextlib.ExitStack() as stack:
        services = [stack.enter_context(subprocess.Popen(command, stdout=pipe, stderr=pipe)) for _ in range(2)]
        for service in services:
            stack.callback(service.kill)
        assert all(service.stdout.readline() for service in services)
        for step in range(120):
            changes = dict.fromkeys(rng.sample(range(300), 20), step)
            expected |= changes
            for topic in topics:
                topic.push_table(pa.table({"id": list(changes), "step": list(changes.values())}))
                assert {
                    row["id"]: row["step"] for row in topic.read(latest_by_key=True).read_all().to_pylist()
                } == expected
            if step == 90:
                services[0].kill()
        wait_until(lambda: not any(map(rolled, topics)) and store.context.catalog.snapshots.base_snapshots())
        services[1].terminate()
        assert [service.communicate()[1] for service in services] == [b"", b""]
    for topic in topics:
        assert {row["id"]: row["step"] for row in topic.read(latest_by_key=True).read_all().to_pylist()} == expected
    assert store.verify().problems == []
