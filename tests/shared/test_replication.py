"""With synchronous replication, no write is acknowledged before a standby has confirmed it."""

import json
from concurrent.futures import ThreadPoolExecutor, wait

import psycopg
import pyarrow as pa
import pytest

import jjq
from tests.support import services
from tests.support.service_fixtures import required
from tests.support.shared import LARGE, Shared, values, wait_until

pytestmark = pytest.mark.slow
SYNCHRONOUS = "-csynchronous_commit%3Don%20-cclient_min_messages%3Derror"
WAITING = "FROM pg_stat_activity WHERE wait_event = 'SyncRep'"


@pytest.fixture(scope="module")
def primary():
    """Its standby never connects. Only sessions with the option SYNCHRONOUS wait for it."""
    with required(services.Postgres, synchronous_commit="local") as server:
        yield server.new_database()


def require_standby(database, name):
    database.sql(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'", "SELECT pg_reload_conf()")


@pytest.fixture
def admin(primary):
    with psycopg.connect(primary.url, autocommit=True) as connection:
        yield connection


@pytest.fixture
def shared(primary, bucket, admin):
    def commit():
        with psycopg.connect(f"{primary.url}?options={SYNCHRONOUS}") as connection:
            connection.execute("CREATE TABLE probe (); DROP TABLE probe")

    require_standby(primary, "absent")
    wait_until(lambda: interrupted(admin, commit)[1])  # the setting takes a moment to apply
    with Shared(primary, bucket) as created:
        yield created


def interrupted(admin, call, how="pg_cancel_backend"):
    """Ends every wait for the standby while a call runs. Returns its future and the number of waits."""
    waits = 0
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(call)
        while wait([future], 0.01).not_done:
            waits += admin.execute(f"SELECT {how}(pid) {WAITING}").rowcount
    return future, waits


def assert_unknown(admin, call, how="pg_cancel_backend"):
    future, waits = interrupted(admin, call, how)
    assert isinstance(future.exception(), jjq.StoreError)
    assert (future.exception().outcome, waits > 0) == ("unknown", True)


@pytest.mark.sampled(1)
@pytest.mark.parametrize("how", ["pg_cancel_backend", "pg_terminate_backend"])
def test_an_interrupted_wait_is_not_a_success(shared, admin, how):
    local = shared.open()
    local.create_topic("t").push(b"a")
    store = shared.open(options=SYNCHRONOUS, retry_s=0, pool_size=1)
    assert_unknown(admin, lambda: store.topic("t").push(b"b"), how)
    assert_unknown(admin, lambda: store.create_topic("u"), how)
    assert values(local.topic("t")) == [b"a", b"b"]


def test_a_repeated_request_waits_although_it_changes_nothing(shared, admin):
    local, store = shared.open(), shared.open(options=SYNCHRONOUS, retry_s=0)
    topic = local.create_topic("t")

    def append(handle):
        handle.context.logs[topic.id, 0].append_value(1, b"a", 1, None, (b"client", 1))

    append(local)
    topic.push(LARGE)  # closes the active segment, so that a repetition has no row to lock
    receipt = f"{b'client'.hex()} 1 {topic.id} 0"
    local.commit([], writer_id="w", batch_id=1)
    driver = store.context.storage.driver
    uploads = json.dumps([{"partition": 0, "request": receipt, "first_ts": 0, "files": []}])
    for repeat in (
        lambda: append(store),
        lambda: driver.call("append_uploads", topic_id=topic.id, partition_count=1, requests=uploads),
        lambda: driver.rows("receipts", ids=[receipt]),
        lambda: driver.row("receipt", id=receipt),
        lambda: store.commit([], writer_id="w", batch_id=1),
    ):
        assert_unknown(admin, repeat)
    assert driver.row("receipt", id="other") is None


@pytest.mark.sampled(1)
@pytest.mark.parametrize("write", ["push", "push_table"])
def test_a_write_succeeds_once_the_standby_confirms_it(shared, admin, primary, write):
    shared.open().create_topic("t").push(b"a")
    topic = shared.open(options=SYNCHRONOUS).topic("t")
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(getattr(topic, write), b"b" if write == "push" else pa.table({"value": [b"b"]}))
        for _ in range(2):
            wait_until(lambda: admin.execute(f"SELECT pg_cancel_backend(pid) {WAITING}").rowcount or future.done())
        wait_until(lambda: admin.execute(f"SELECT {WAITING}").rowcount or future.done())
        early = future.done()
        require_standby(primary, "")
        future.result()
    assert (early, values(topic)) == (False, [b"a", b"b"])
