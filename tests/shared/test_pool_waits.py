"""A call waits for a pooled connection only while the pool makes progress."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import jjq
from jjq.postgres import database as database_module
from tests.support.shared import values, wait_until

pytestmark = pytest.mark.slow
LIMIT_S = 4  # of a wait, with the options below
IMPATIENT = {"pool_size": 1, "retry_s": 0, "connect_timeout": 2}


@pytest.fixture(autouse=True)
def short_replies(monkeypatch):
    monkeypatch.setattr(database_module, "MIN_REPLY_S", LIMIT_S / 2)


def test_call_fails_while_no_connection_returns_and_works_with_a_larger_pool(shared):
    shared.open().create_topic("t")
    small, large = shared.open(**IMPATIENT), shared.open(**IMPATIENT | {"pool_size": 2})
    with ThreadPoolExecutor(1) as pool, small.context.storage.driver.snapshot():
        error = pool.submit(small.create_topic, "refused").exception(5 * LIMIT_S)
    assert (error.code, error.retryable, error.outcome) == ("store_error", True, None)
    with ThreadPoolExecutor(1) as pool, large.context.storage.driver.snapshot():
        assert pool.submit(large.create_topic, "refused").result().name == "refused"
    assert small.topic("t").push(b"a").offset == 0


def test_queued_calls_do_not_each_wait_for_a_server_that_only_accepts_logins(shared):
    database = shared.open(**IMPATIENT).context.storage.database
    statement = f"SELECT FROM {shared.schema}.topics"
    with ThreadPoolExecutor(16) as pool, psycopg.connect(shared.database.url) as blocker:
        blocker.execute(f"LOCK {shared.schema}.topics")
        calls = [pool.submit(database.call, lambda connection: connection.execute(statement)) for _ in range(16)]
        deadline = time.monotonic() + 4 * LIMIT_S  # in turn, they would take twice as long
        errors = [call.exception(deadline - time.monotonic()) for call in calls]
    assert {type(error) for error in errors} == {jjq.StoreError}


def test_queue_that_moves_again_after_a_timeout_is_not_refused(shared):
    database = shared.open(**IMPATIENT).context.storage.database
    has_started = threading.Event()

    def time_out(connection):
        has_started.set()
        connection.execute("SELECT pg_sleep(%s)", [LIMIT_S])

    def pause(connection):
        return connection.execute("SELECT 1 FROM pg_sleep(%s)", [LIMIT_S / 8]).fetchone()

    with ThreadPoolExecutor(17) as pool:
        stalled_call = pool.submit(database.call, time_out)
        assert has_started.wait(5 * LIMIT_S)
        calls = [pool.submit(database.call, pause) for _ in range(16)]
    assert type(stalled_call.exception()) is jjq.StoreError
    assert [call.result() for call in calls] == [(1,)] * 16


def test_call_outwaits_a_long_transaction_that_gets_replies(shared):
    store = shared.open(**IMPATIENT)
    with ThreadPoolExecutor(1) as pool:
        with store.context.storage.driver.snapshot() as tx:
            created = pool.submit(store.create_topic, "t")
            for _ in range(3 * LIMIT_S):
                tx.connection.execute("SELECT pg_sleep(0.5)")
        assert created.result().name == "t"


@pytest.mark.exhaustive
def test_256_callers_outwait_a_queue_that_moves(shared):
    store = shared.open(**IMPATIENT)
    topic, barrier = store.create_topic("t"), threading.Barrier(256)

    def work(number):
        barrier.wait()
        store.context.storage.database.call(lambda each: each.execute("SELECT pg_sleep(%s)", [2 * LIMIT_S / 256]))
        topic.push(b"%d" % number)

    with ThreadPoolExecutor(256) as pool:
        list(pool.map(work, range(256)))
    assert sorted(map(int, values(topic))) == list(range(256))


def test_login_may_take_the_whole_connect_timeout(shared, database_proxy):
    database_proxy.hang()
    with ThreadPoolExecutor(1) as pool:
        opened = pool.submit(shared.open, database_proxy.port, **IMPATIENT | {"connect_timeout": 60})
        wait_until(lambda: database_proxy.connections)
        with pytest.raises(TimeoutError):
            opened.result(1.5 * LIMIT_S)
        database_proxy.flow()
        assert opened.result().create_topic("t").name == "t"
