"""A host that does not answer delays no connection to the others for as long as a heartbeat lives."""

import time
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import jjq
from jjq.postgres.database import Database
from jjq.postgres.url import DatabaseUrl
from tests.support.proxy import proxy
from tests.support.shared import values, wait_until

pytestmark = pytest.mark.slow
EXPIRY = "SELECT min(expires_at) FROM heartbeats"
NOW_US = "SELECT now_us()"


@pytest.fixture
def first(postgres):
    with proxy(postgres.port) as running:
        yield running


@pytest.fixture
def second(postgres):
    with proxy(postgres.port) as running:
        yield running


@pytest.fixture
def url(shared, first, second):
    return shared.url_with(second.port).replace("@", f"@127.0.0.1:{first.port},", 1)


def hold_delivery(store):
    store.create_topic("jobs").push(b"job")
    channel = store.channel("jobs", "work", create=True, ack_timeout="10 minutes")
    (delivery,) = channel.receive(timeout=60)
    return channel, delivery


def assert_renewed_in_time(shared):
    """Wait until the heartbeats are renewed, and fail if they expire first."""
    ((expiry,),) = shared.sql(EXPIRY)
    wait_until(lambda: shared.sql(EXPIRY) != [(expiry,)])
    assert shared.sql(NOW_US) < [(expiry,)]


def test_reconnection_tries_the_last_working_host_first(shared, url, first, second):
    first.hang()
    with jjq.open(url, maintenance=False) as store:
        _channel, delivery = hold_delivery(store)
        second.cut()
        assert_renewed_in_time(shared)
        delivery.ack()
    assert first.connections == 1


def test_delivery_is_kept_when_the_working_host_falls_silent(shared, url, first, second):
    with jjq.open(url, maintenance=False) as store:
        _channel, delivery = hold_delivery(store)
        assert second.connections == 0
        first.hang()
        first.cut()
        assert_renewed_in_time(shared)
        delivery.ack()


@pytest.mark.exhaustive
def test_delivery_is_kept_when_the_working_host_restarts_beside_a_silent_one(shared, url, first, second):
    first.hang()
    with jjq.open(url, maintenance=False) as store:
        _channel, delivery = hold_delivery(store)
        with second.outage():
            # Both pools fail to connect: that of the heartbeats, and that of this call.
            attempts = first.connections
            with ThreadPoolExecutor(1) as pool:
                opened = pool.submit(store.topic, "jobs")
                wait_until(lambda: first.connections >= attempts + 2)
                second.refusing = False
                assert_renewed_in_time(shared)
                assert opened.result().name == "jobs"
        delivery.ack()


def test_slow_host_is_awaited_while_the_others_refuse(url, first, second):
    first.latency = 1.5
    second.refusing = True
    with ThreadPoolExecutor(1) as pool:
        opened = pool.submit(jjq.open, url, maintenance=False)
        wait_until(lambda: first.requests >= 2)
        first.latency = 0
        with opened.result() as store:
            assert store.create_topic("t").push(b"a").offset == 0
    assert first.connections <= 2


def test_connection_that_is_made_too_late_is_closed(shared, url, first):
    sessions = "SELECT pid FROM pg_stat_activity WHERE application_name = 'late'"
    first.hang(answers_only=True)
    with jjq.open(f"{url}&application_name=late&sslmode=disable&gssencmode=disable", maintenance=False):
        pass
    wait_until(lambda: len(shared.sql(sessions)) == 1)
    first.flow()
    wait_until(lambda: not shared.sql(sessions))


def test_random_load_balancing_still_uses_every_host(url, first, second):
    with jjq.open(f"{url}&load_balance_hosts=random", maintenance=False) as store:
        topic = store.create_topic("t")
        for _ in range(30):
            first.cut()
            second.cut()
            topic.push(b"a")
        assert len(values(topic)) == 30
    assert min(first.connections, second.connections) > 1


def test_opening_reports_the_failure_of_every_host(url, first, second):
    first.hang()
    second.refusing = True
    started_at = time.monotonic()
    with pytest.raises(jjq.StoreError) as caught:
        jjq.open(f"{url}&connect_timeout=3")
    assert time.monotonic() - started_at < 10
    reason = caught.value.message.rpartition("connect_timeout=3")[2]
    assert caught.value.retryable
    assert str(first.port) in reason
    assert str(second.port) in reason


def test_rejected_login_is_sent_once_to_each_host(url, first, second):
    first.hang()
    database = Database(DatabaseUrl.parse(f"{url}&connect_timeout=5&user=nobody&sslmode=disable&gssencmode=disable"))
    with pytest.raises(psycopg.OperationalError) as caught:
        database.connector.connect()  # without the pool, which would make attempts of its own
    assert not database.translate(caught.value).retryable
    assert second.connections == 1
