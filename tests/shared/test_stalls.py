"""A frozen client, a silent or read-only database, and a full pool harm nobody else."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import jjq
from jjq.postgres import database as database_module
from jjq.postgres import driver, heartbeats, sql
from jjq.server.http import health
from tests.support.shared import Shared, values, wait_until

pytestmark = pytest.mark.slow
LOCKS = "SELECT granted FROM pg_locks JOIN pg_stat_activity USING (pid) WHERE locktype = 'advisory' AND application_name = %s"


def locks(shared, name):
    return sorted(granted for (granted,) in shared.sql(LOCKS, name))


@pytest.mark.exhaustive
def test_the_queued_sessions_of_a_frozen_client_never_get_the_lock(shared, database_proxy, monkeypatch):
    monkeypatch.setattr(driver, "IDLE_MS", 600_000)
    frozen, other = shared.open(database_proxy.port, application_name="frozen"), shared.open()
    with ThreadPoolExecutor(4) as pool:
        with other.context.storage.driver.write():
            queued = [pool.submit(frozen.create_topic, f"t{n}") for n in range(4)]
            wait_until(lambda: len(locks(shared, "frozen")) >= 2)
            database_proxy.hang()
            wait_until(lambda: not locks(shared, "frozen"))
        other.create_topic("other").push(b"a")
        assert locks(shared, "frozen") == []
        database_proxy.flow()
        assert [each.result().name for each in queued] == ["t0", "t1", "t2", "t3"]


@pytest.mark.sampled(1)
@pytest.mark.parametrize("moment", ["idle", "sending", "sending many", "receiving"])
def test_a_client_that_freezes_in_a_transaction_loses_the_lock(shared, database_proxy, monkeypatch, moment):
    frozen, other = shared.open(database_proxy.port, application_name="frozen", retry_s=600), shared.open()
    monkeypatch.setitem(sql._QUERIES, "large_result", "SELECT repeat('x', 1000000) FROM generate_series(1, 200)")
    locked, resume = threading.Event(), threading.Event()

    def transaction():
        with frozen.context.storage.driver.write() as tx:
            if moment.startswith("sending"):
                database_proxy.hang_after = 200_000
            else:
                database_proxy.hang(answers_only=True)
            locked.set()
            if moment == "idle":
                resume.wait()
            elif moment == "receiving":
                tx.rows("large_result")
            elif moment == "sending":
                tx.run("set_meta", key="k", value="x" * 1_000_000)
            else:
                tx.run_many("set_meta", [{"key": "k", "value": "x" * 1000}] * 1000)

    monkeypatch.setattr(driver, "IDLE_MS", 1500)
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(transaction)
        locked.wait()
        try:
            assert other.create_topic("t").push(b"a").offset == 0
        finally:
            resume.set()
            database_proxy.flow()
        assert isinstance(future.exception(), jjq.StoreError)
    assert shared.sql("SELECT 1 FROM meta WHERE key = 'k'") == []


def test_a_silent_database_fails_a_push(shared, database_proxy, monkeypatch):
    store = shared.open(database_proxy.port, retry_s=0)
    topic = store.create_topic("t")
    for _ in range(2):  # the push after a new segment starts with a read
        topic.push(b"a")
    with monkeypatch.context() as patch:
        patch.setattr(store.context.storage.driver.database, "reply_s", 0.5)
        database_proxy.hang(answers_only=True)
        with pytest.raises(jjq.StoreError) as caught:
            topic.push(b"b")
    database_proxy.flow()
    assert (caught.value.outcome, topic.push(b"c").offset) == ("unknown", 3)


def test_a_statement_that_is_given_up_does_not_stay_on_the_server(shared, monkeypatch):
    monkeypatch.setattr(database_module, "MIN_REPLY_S", 2.0)
    topic = shared.open().create_topic("t")
    topic.push(b"a")
    impatient = shared.open(retry_s=0, application_name="impatient").topic("t")
    with psycopg.connect(shared.database.url) as blocker:
        blocker.execute(f"LOCK {shared.schema}.receipts")
        with pytest.raises(jjq.StoreError):
            impatient.push(b"b")
        wait_until(
            lambda: (
                not shared.sql(
                    "SELECT 1 FROM pg_stat_activity WHERE application_name = 'impatient' AND state = 'active'"
                )
            )
        )
    assert values(topic) == [b"a"]


def test_read_only_connections_fail_readiness_and_leave_the_pool(database, bucket):
    def make_sessions_read_only():
        database.server.sql(
            f"ALTER DATABASE {database.name} SET default_transaction_read_only = on",
            f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{database.name}'",
        )
        wait_until(lambda: not health.probe(store).ok)
        assert values(topic)[0] == b"a"  # leaves a read-only connection in the pool

    with Shared(database, bucket) as shared:
        store, reset = shared.open(), f"ALTER DATABASE {database.name} RESET ALL"
        topic = store.create_topic("t")
        topic.push(b"a")
        make_sessions_read_only()
        with pytest.raises(jjq.StoreReadOnly):
            topic.push(b"refused")
        with jjq.open(shared.url, read_only=True) as reader:
            assert health.probe(reader).ok
        database.server.sql(reset)
        assert health.probe(store).ok
        make_sessions_read_only()
        database.server.sql(reset)
        assert topic.push(b"b").offset == 1


def test_heartbeats_continue_while_the_pool_is_full(shared, monkeypatch):
    monkeypatch.setattr(heartbeats, "LIFETIME_S", 1.0)
    store, expiry = shared.open(pool_size=1), "SELECT max(expires_at) FROM heartbeats"
    store.create_topic("t")
    subscriber = store.create_subscriber("t", "s")
    subscriber.poll()
    with store.context.storage.driver.snapshot():
        for _ in range(2):
            before = shared.sql(expiry)
            wait_until(lambda before=before: shared.sql(expiry) > before)


def test_a_frozen_commit_does_not_hold_up_the_heartbeats_of_a_rival(shared, monkeypatch):
    monkeypatch.setattr(heartbeats, "LIFETIME_S", 3600.0)
    shared.open().create_topic("t")
    holder = shared.open().create_subscriber("t", "s")
    holder.poll()
    with psycopg.connect(shared.database.url) as frozen:
        frozen.execute(f"SELECT FROM {shared.schema}.heartbeats FOR SHARE")
        with pytest.raises(jjq.SubscriberBusy):
            shared.open(retry_s=0).subscriber("s").poll()


def test_appends_do_not_scan_the_row_versions_that_a_snapshot_keeps(shared):
    counts = """SELECT n_tup_upd, seq_scan, i.idx_scan, idx_tup_read FROM pg_stat_user_tables
    JOIN pg_stat_user_indexes i USING (relid) WHERE relid = 'tails'::regclass"""
    with shared.open() as store, psycopg.connect(shared.database.url) as dump:
        topic = store.create_topic("t", segment_rows=4)
        topic.push(b"a")
        shared.sql("ANALYZE tails, partitions")
        dump.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        for _ in range(119):
            topic.push(b"a")
    wait_until(lambda: shared.sql(counts)[0][0] >= 120)
    ((_, table_scans, lookups, entries),) = shared.sql(counts)
    assert table_scans < 10
    assert entries < 1.5 * lookups


def test_busy_workers_fail_readiness_but_not_liveness(shared, monkeypatch):
    monkeypatch.setattr(health, "_PATIENCE_S", 0.05)
    checks, release = health.HealthChecker(shared.open()), threading.Event()

    async def verdicts():
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, release.wait)
        try:
            return (await checks.check()).ok, (await checks.check_alive()).ok
        finally:
            release.set()

    assert asyncio.run(verdicts()) == (False, True)
