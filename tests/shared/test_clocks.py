"""Decisions about time follow the database's clock, however wrong the clock of the process is."""

import time
from datetime import datetime

import httpx
import pytest

import jjq
from jjq.server.operations.shared_tokens import SharedTokens
from tests.support import readers
from tests.support.cluster import Node
from tests.support.shared import LARGE, Shared, values, wait_until

DAY_S = 86_400
HOUR_US = 3_600_000_000
both_ways = pytest.mark.parametrize("skew_s", [30 * DAY_S, -30 * DAY_S], ids=["fast", "slow"])


@pytest.fixture
def local(shared_database, tmp_path):
    shared = Shared(shared_database, None)
    jjq.open(shared.url, data=tmp_path / "data", maintenance=False).close()
    with shared.handles:
        yield shared
    readers.close_stores()


@pytest.fixture
def set_clock(monkeypatch):
    real = time.time_ns
    return lambda skew_s: monkeypatch.setattr(time, "time_ns", lambda: real() + skew_s * 10**9)


@pytest.mark.sampled(1)
@both_ways
@pytest.mark.parametrize("set_while_open", [False, True])
def test_retention_and_the_deletion_grace(local, set_clock, skew_s, set_while_open):
    store = local.open()
    set_clock(skew_s)
    store = store if set_while_open else local.open()
    topic = store.create_topic("t", retention="1 hour")
    topic.push_many([LARGE])
    topic.push(b"small")
    store.create_topic("e", ephemeral=True).push(b"a")
    report = store.maintain()
    assert (report.errors, report.rolled, report.expired, report.reaped, len(values(topic))) == ([], 0, 0, 0, 2)

    local.sql("UPDATE segments SET appended_at = appended_at - %s", 2 * HOUR_US)
    report = store.maintain()
    assert (report.expired, report.removed) == (1, 0)
    set_clock(0)
    assert local.open().maintain().removed == 0
    set_clock(skew_s)
    local.sql("UPDATE uploads SET changed_at = changed_at - %s", 25 * HOUR_US)
    assert store.maintain().removed == 1


@pytest.mark.sampled(1)
@both_ways
def test_relative_times(local, set_clock, skew_s):
    topic = local.open().create_topic("t", timestamps="producer")
    now = time.time_ns() // 1000
    topic.push_many([b"old", b"new"], timestamps=[now - 2 * HOUR_US, now])
    set_clock(skew_s)
    store = local.open()
    assert values(store.topic("t"), start="-1 hour") == [b"new"]
    assert values(store.topic("t"), end="-1 hour") == [b"old"]
    assert store.create_subscriber("t", "s", start="-1 hour").pop().value == b"new"
    assert [each.record.value for each in store.channel("t", "c", create=True, start="-1 hour").receive(2)] == [b"new"]
    reader = readers.batch(store, startingTimestamp="-1 hour")
    assert readers.values(reader, reader.partitions()) == [b"new"]


@pytest.mark.slow
@both_ways
@pytest.mark.sampled(1)
def test_tokens_and_tickets(database, tmp_path, skew_s):
    with jjq.open(database.url, data=tmp_path / "data", maintenance=False) as store:
        store.create_topic("t", timestamps="producer")
        tokens = SharedTokens(store)
        valid, _ = tokens.create("valid", admin=("*",), expires_in_us=HOUR_US)
        expired, _ = tokens.create("expired", admin=("*",), expires_in_us=1)
        prelude = f"skew_ns = {skew_s} * 10**9"
        with (
            Node(database, tmp_path / "log", (), prelude, proxied=False) as node,
            httpx.Client(base_url=node.http) as http,
        ):
            bearer = {"authorization": f"Bearer {valid}"}
            assert http.get("/api/topics", headers=bearer).status_code == 200
            assert http.get("/api/topics", headers={"authorization": f"Bearer {expired}"}).status_code == 401

            def status(url):
                with http.stream("GET", url) as reply:
                    return reply.status_code

            lasting, brief = (
                http.post("/api/tickets", json={"url": "/api/topics/t/stream", "seconds": each}, headers=bearer).json()
                for each in (600, 1)
            )
            assert datetime.fromisoformat(lasting["expires_at"]).timestamp() == pytest.approx(time.time() + 600, abs=60)
            assert status(lasting["url"]) == 200
            assert wait_until(lambda: status(brief["url"]) == 401)

            with jjq.connect(node.url, token=valid) as remote:
                remote.topic("t").push(b"a")
                assert values(remote.topic("t"), start="-1 hour", end="+1 hour") == [b"a"]


@both_ways
def test_a_token_expires_by_the_time_of_the_database(local, set_clock, skew_s):
    now = time.time_ns() // 1000
    set_clock(skew_s)
    _, token = SharedTokens(local.open()).create("a", admin=("*",), expires_in_us=HOUR_US)
    assert token.expires_at == pytest.approx(now + HOUR_US, abs=60_000_000)
