"""Concurrent appends to different topics share a statement, but not their failures or their waits."""

import contextlib
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

import jjq
from jjq.format.requests import Append
from jjq.format.sequences import ProducerSequence
from jjq.postgres import shared_appends
from jjq.postgres.driver import PostgresDriver
from tests.support.costs import Costs, counting
from tests.support.shared import values, wait_until


@pytest.fixture
def store(shared):
    return shared.open()


@pytest.fixture
def pool():
    with ThreadPoolExecutor(20) as threads:
        yield threads


def warm_topics(store, count):
    topics = [store.create_topic(f"t{number}") for number in range(count)]
    for topic in topics * 2:
        topic.push(b"old")
    return topics


def push_together(store, pool, topics):
    """Pushes each topic's name to it, while another statement seems to be in flight. Returns the futures."""
    groups = store.context.storage.appender._shared_appends._groups
    with contextlib.ExitStack() as in_flight:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shared_appends, "_WAIT_S", 600)
            in_flight.enter_context(groups._mutex)
        pushes = [pool.submit(topic.push, topic.name) for topic in topics]
        wait_until(lambda: groups._open_group is not None and len(groups._open_group.requests) == len(topics))
    return pushes


@contextlib.contextmanager
def locked(shared, topic):
    with psycopg.connect(shared.database.url, options=f"-c search_path={shared.schema}") as connection:
        connection.execute("SELECT lock_end(%s, 0)", [topic.id])
        yield


def refuse(shared, topic):
    ((active,),) = shared.sql("SELECT active FROM partitions WHERE topic_id = %s", topic.id)
    shared.sql(f"ALTER TABLE tails ADD CHECK (uuid <> '{active}') NOT VALID")


@pytest.mark.sampled(1)
@pytest.mark.parametrize("count", [2, 20])
def test_pushes_to_many_topics_take_one_round_trip(store, pool, count):
    topics = warm_topics(store, count)
    with counting() as costs:
        assert [push.result().offset for push in push_together(store, pool, topics)] == [2] * count
    assert costs == Costs(round_trips=1, store_wide_locks=0)
    assert [values(topic)[2:] for topic in topics] == [[topic.name.encode()] for topic in topics]


def test_a_failure_stays_with_its_topic(shared, store, pool):
    topics = warm_topics(store, 3)
    refuse(shared, topics[0])
    with counting() as costs:
        error, *others = (push.exception() for push in push_together(store, pool, topics))
    assert (type(error), others, costs.round_trips) == (jjq.StoreError, [None, None], 2)
    assert error.details.get("outcome") != "unknown"
    assert [values(topic)[2:] for topic in topics] == [[], [b"t1"], [b"t2"]]


def test_a_locked_topic_leaves_the_shared_statement(shared, store, pool):
    topics = warm_topics(store, 3)
    with counting() as costs:
        with locked(shared, topics[0]):
            blocked, *others = push_together(store, pool, topics)
            assert [push.result().offset for push in others] == [2, 2]
            assert not blocked.done()
        assert blocked.result().offset == 2
    assert costs.round_trips == 2


def test_a_slow_statement_does_not_hold_back_other_topics(shared, store, pool):
    slow, other = warm_topics(store, 2)
    with locked(shared, slow):
        blocked = pool.submit(slow.push, b"new")
        wait_until(store.context.storage.appender._shared_appends._groups._mutex.locked)
        assert other.push(b"new").offset == 2
        assert not blocked.done()
    assert blocked.result().offset == 2


def fail_after_commit(monkeypatch, error):
    checked, errors = PostgresDriver._execute_checked, [error]

    def failing(driver, connection, text, arguments=None):
        cursor = checked(driver, connection, text, arguments)
        if "append_topics" in text and errors:
            raise errors.pop()
        return cursor

    monkeypatch.setattr(PostgresDriver, "_execute_checked", failing)


def test_a_lost_reply_repeats_nothing_and_makes_a_failure_uncertain(shared, store, pool, monkeypatch):
    topics = warm_topics(store, 3)
    refuse(shared, topics[0])
    fail_after_commit(monkeypatch, psycopg.OperationalError("connection lost"))
    failed, *others = push_together(store, pool, topics)
    assert failed.exception().details["outcome"] == "unknown"
    assert [push.result().offset for push in others] == [2, 2]
    assert [values(topic)[2:] for topic in topics] == [[], [b"t1"], [b"t2"]]


def test_an_interrupt_fails_only_the_interrupted_thread(store, pool, monkeypatch):
    topics = warm_topics(store, 3)
    fail_after_commit(monkeypatch, KeyboardInterrupt())
    assert [push.exception() for push in push_together(store, pool, topics)].count(None) == 2
    assert [values(topic)[2:] for topic in topics] == [[b"t0"], [b"t1"], [b"t2"]]


@pytest.mark.sampled(1)
@pytest.mark.parametrize(
    "identity", [{"producer": b"abc", "sequence": 1}, {"sequenced": ProducerSequence(7, 0, 0, False)}]
)
def test_a_resent_batch_is_not_handed_to_followers(store, monkeypatch, identity):
    (topic,), appender, handed = warm_topics(store, 1), store.context.storage.appender, []
    monkeypatch.setattr(appender, "_add_to_tail_cache", lambda _, batch, *__: handed.extend(batch.requests))
    requests = [Append(topic.row.schema_version, [None], [b"v"], **identity) for _ in range(3)]
    for together in (requests[:2], requests[2:]):
        appender.append(topic.id, [(0, request) for request in together], 0)
    assert ([request.offset for request in requests], handed) == ([2, 2, 2], requests[:1])


def test_a_committed_push_succeeds_if_its_schema_cannot_be_read_for_followers(store, monkeypatch):
    (topic,), context = warm_topics(store, 1), store.context
    subscriber = store.create_subscriber(name="live", topic=topic.name, start="latest")
    wait_until(lambda: not subscriber.poll(timeout=0.05) and context.tail_caches.get(topic.id, 0))

    def unreachable(_):
        raise jjq.StoreError("the database is unreachable")

    with monkeypatch.context() as patch:
        context.storage.metadata.forget()  # as after a failover
        patch.setattr(context.catalog, "schemas", unreachable)
        assert topic.push(b"v").offset == 2
    assert [record.value for record in subscriber.poll(timeout=30)] == [b"v"]
