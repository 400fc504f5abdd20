"""Awaited calls in a database outage. Each retries until its own deadline, however many wait."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

import jjq
from jjq.base.backoff import retry_limit
from jjq.postgres import database
from tests.support.shared import values, wait_until

pytestmark = pytest.mark.slow


def test_waiting_calls_do_not_each_get_the_whole_retry_time(shared, database_proxy, monkeypatch):
    store = shared.open(database_proxy.port, retry_s=1)
    topic = store.create_topic("t")
    topic.push(b"first")
    appends = []
    send = store.context.storage.appender._send
    monkeypatch.setattr(store.context.storage.appender, "_send", lambda *args: appends.append(1) or send(*args))
    store.context.storage._backlog.may_have_grown = False

    async def main():
        return await asyncio.gather(*(topic.apush_many([b"late"]) for _ in range(320)), return_exceptions=True)

    with database_proxy.outage():
        errors = asyncio.run(main())
    assert set(map(type, errors)) == {jjq.StoreError}
    assert len(appends) < 20  # the number of groups, if each call were sent
    assert values(topic) == [b"first"]


def test_push_outlasts_the_deadline_of_an_older_call_that_shared_its_statement(shared, database_proxy, monkeypatch):
    store = shared.open(database_proxy.port, retry_s=600)
    topic = store.create_topic("t")
    topic.push(b"first")
    mutex, groups = store.context.storage.appender._groups[topic.id]
    has_given_up = threading.Event()
    cut_short = database._cut_short
    monkeypatch.setattr(database, "_cut_short", lambda error: has_given_up.set() or cut_short(error))

    def push_overdue():
        retry_limit.unsent_deadline = lambda: 0.0
        topic.push(b"overdue")

    with ThreadPoolExecutor(2) as threads:
        with database_proxy.outage():
            store.context.storage.database._distrusted_at = float("inf")  # no attempt uses a broken connection
            with mutex:
                overdue_push = threads.submit(push_overdue)
                wait_until(lambda: groups._open_group is not None)
                younger_push = threads.submit(topic.push, b"younger")
                wait_until(lambda: len(groups._open_group.requests) == 2)
            assert type(overdue_push.exception()) is jjq.StoreError
            store.context.storage.database._distrusted_at = 0.0
        assert has_given_up.is_set()
        assert younger_push.result().offset == 1
    assert values(topic) == [b"first", b"younger"]
