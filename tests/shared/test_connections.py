"""Poolers, forks, lost replies, restarts, failovers and expired heartbeats."""

import contextlib
import multiprocessing
import socket
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pyarrow as pa
import pytest
from psycopg_pool import PoolTimeout

import jjq
from jjq.postgres import heartbeats, notifications
from jjq.postgres.database import Database
from tests.support import readers, services
from tests.support.proxy import proxy
from tests.support.service_fixtures import required
from tests.support.shared import LARGE, Shared, values, wait_until

pytestmark = pytest.mark.slow


def test_everything_works_behind_pgbouncer_in_transaction_mode(database, bucket, pgbouncer):
    with Shared(database.through(pgbouncer.port), bucket) as shared:
        store = shared.open()
        topic, subscription, acked = store.create_topic("t", partitions=2, segment_rows=8), store.pubsub(), []
        subscription.subscribe("news")
        holder = store.create_subscriber("t", "s")
        holder.poll()

        def work(number):
            own = shared.open()
            with pytest.raises(jjq.SubscriberBusy):
                own.subscriber("s").poll()
            channel = own.channel("t", "c", create=True)
            for n in range(6):
                own.topic("t").push(b"%d %d" % (number, n) + LARGE * (n == 3), partition=n % 2)
                (delivery,) = channel.receive(1, timeout=120)
                delivery.ack()
                acked.append(delivery.record.value)
            assert own.maintain(grace_us=0).errors == []
            return own.publish("news", b"done")

        with ThreadPoolExecutor(10) as pool:  # more clients than the pooler has server connections
            assert list(pool.map(work, range(10))) == [1] * 10
        assert (len(set(acked)), sorted(acked)) == (60, sorted(values(topic)))
        assert store.verify().ok


def server_keepalives(store):
    names = ("tcp_keepalives_idle", "tcp_keepalives_interval", "tcp_keepalives_count", "tcp_user_timeout")
    query = "SELECT name, setting::int FROM pg_settings WHERE name LIKE 'tcp%' AND source = 'session'"
    found = store.context.storage.database.call(lambda each: dict(each.execute(query).fetchall()))
    return [found[name] for name in names if name in found]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({}, [10, 5, 4, 30_000]),
        ({"keepalives_idle": 60, "tcp_user_timeout": 0}, [60, 5, 4, 0]),
        ({"keepalives": 0}, []),
    ],
)
def test_the_server_probes_the_client_with_the_keepalives_of_the_url(shared, options, expected):
    assert server_keepalives(shared.open(**options)) == expected


def test_keepalives_are_not_set_in_the_sessions_of_a_pooler(shared, pgbouncer):
    assert server_keepalives(shared.open(pgbouncer.port)) == []


def test_a_notification_wakes_a_reader_of_another_handle(shared, monkeypatch):
    monkeypatch.setattr(notifications, "SAFETY_POLL_S", 3600.0)
    topic, reading = shared.open().create_topic("t"), shared.open()
    listener = reading.engine.listen(lambda: [topic])
    assert listener.sleep(armed := listener.arm(), 0) or wait_until(
        lambda: listener.was_woken(armed)
    )  # LISTEN is active
    for value in (b"a", LARGE):
        armed = listener.arm()
        topic.push(value)
        assert listener.sleep(armed, 120)


def test_threads_share_a_bounded_pool_whose_idle_connections_close(shared, database_proxy):
    topic = shared.open(database_proxy.port, pool_size=2).create_topic("t", partitions=8)
    with ThreadPoolExecutor(16) as pool:
        assert len(set(pool.map(topic.push, [b"x"] * 64))) == 64
    assert database_proxy.connections <= 2
    idle = shared.open(idle_s=1, application_name="idle")
    wait_until(lambda: not shared.sql("SELECT 1 FROM pg_stat_activity WHERE application_name = 'idle'"))
    assert len(values(idle.topic("t"))) == 64


def test_a_caller_stays_in_the_pools_queue_longer_only_while_it_moves(shared, monkeypatch):
    database = Database(shared.open().context.storage.database.url)
    pool, waits = database._open_pool(False), []
    getconn = pool.getconn

    def time_out_three_times(seconds):
        waits.append(seconds)
        monkeypatch.setattr(pool, "getconn", getconn)
        if len(waits) == 1:
            database.call(lambda connection: None)  # another caller is served first
        if len(waits) < 3:
            monkeypatch.setattr(pool, "getconn", time_out_three_times)
        raise PoolTimeout

    monkeypatch.setattr(pool, "getconn", time_out_three_times)
    with contextlib.closing(database):
        assert database.call(lambda connection: list(connection.execute("SELECT 1"))) == [(1,)]
    assert waits == [0.25, 3.0, 0.25]


def test_a_forked_child_leaves_the_parents_connections_and_locks(shared):
    store = shared.open()
    topic, subscriber = store.create_topic("t"), store.create_subscriber("t", "s")
    subscriber.poll()

    def work():
        topic.push(b"child")
        store.close()

    child = multiprocessing.get_context("fork").Process(target=work)
    child.start()
    child.join()
    assert child.exitcode == 0
    assert [each.value for each in subscriber.poll()] == [b"child"]
    with pytest.raises(jjq.SubscriberBusy):
        shared.open().subscriber("s").poll()


@pytest.fixture
def cut(monkeypatch):
    """`cut(text, applied)` breaks the connection at the next matching statement, after or before it takes effect."""
    execute, planned = psycopg.Connection.execute, []

    def faulty(connection, query, *args, **kwargs):
        if planned and planned[0][0] in query:
            if planned.pop(0)[1]:
                execute(connection, query, *args, **kwargs)
            with socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as duplicate:
                duplicate.shutdown(socket.SHUT_RDWR)
        return execute(connection, query, *args, **kwargs)

    monkeypatch.setattr(psycopg.Connection, "execute", lambda c, query, *a, **k: faulty(c, f"{query};", *a, **k))

    def plan(text, applied):
        assert planned == []
        planned.append((text, applied))

    yield plan
    assert planned == []


@pytest.mark.sampled(1)
@pytest.mark.parametrize("applied", [True, False])
def test_a_lost_reply_neither_repeats_nor_skips_a_record(shared, cut, applied):
    store = shared.open()
    topic, subscriber = store.create_topic("t"), store.create_subscriber("t", "s")
    cut("append_topic", applied)
    assert [topic.push(value).offset for value in (b"a", b"b")] == [0, 1]
    cut("COMMIT;", applied)
    assert [subscriber.pop().value, subscriber.pop().value, subscriber.pop()] == [b"a", b"b", None]
    with store.stage() as stage:
        stage.write("t", pa.table({"value": [b"c"]}))
        files = stage.finish()
    cut("commit_files", applied)
    assert store.commit(files).positions == {"t": {0: (2, 3)}}
    cut("ORDER BY base", applied)
    assert values(topic) == [b"a", b"b", b"c"]
    cut("append_uploads", applied)
    assert topic.push(LARGE).offset == 3
    store.maintain(grace_us=0)
    assert values(topic) == [b"a", b"b", b"c", LARGE]


def test_the_outcome_is_unknown_only_if_the_append_was_sent(shared, cut, database_proxy):
    topic = shared.open(database_proxy.port, retry_s=0, pool_size=1).create_topic("t")
    database_proxy.refusing = True
    cut("append_topic", True)
    for outcome in ("unknown", None):
        with pytest.raises(jjq.StoreError) as caught:
            topic.push(b"a")
        assert caught.value.outcome == outcome
    assert values(shared.open().topic("t")) == [b"a"]


def test_a_stalled_consumer_loses_its_subscriber_and_deliveries(shared, monkeypatch):
    monkeypatch.setattr(heartbeats, "LIFETIME_S", 3600.0)
    stalled, other = shared.open(), shared.open()
    stalled.create_topic("t").push_many([b"a", b"b"])
    old, channel = stalled.create_subscriber("t", "s"), stalled.channel("t", "c", create=True)
    held = channel.receive(2)
    assert len(old.poll()) == len(held) == 2
    shared.sql("UPDATE heartbeats SET expires_at = 0")
    new = other.subscriber("s")
    assert len(new.poll(1)) == 1
    assert [each.attempts for each in other.channel("t", "c").receive(2)] == [2, 2]
    with pytest.raises(jjq.SubscriberBusy):
        old.commit()
    with pytest.raises(jjq.DeliveryExpired):
        held[0].ack()
    assert new.positions() == {0: 0}


def test_heartbeats_are_renewed(shared, monkeypatch):
    monkeypatch.setattr(heartbeats, "LIFETIME_S", 1.0)
    with shared.open().pubsub() as subscription:
        subscription.psubscribe("*")
        shared.sql("DELETE FROM heartbeats")
        wait_until(shared.open().pubsub_numpat)
    assert shared.sql("SELECT 1 FROM heartbeats") == []


def test_a_restart_loses_nothing_and_a_lagging_standby_raises_data_loss(bucket):
    with (
        required(services.Postgres) as primary,
        proxy(primary.port) as address,
        proxy(primary.port) as replication,
        Shared(primary.new_database().through(address.port), bucket) as shared,
    ):
        store = shared.open()
        topic, typed = store.create_topic("t"), store.create_topic("typed", schema=pa.schema({"a": pa.int64()}))
        ahead, behind = store.create_subscriber("t", "ahead"), store.create_subscriber("t", "behind")
        topic.push(b"a")
        primary.restart()
        topic.push(b"b")
        assert (topic.offsets()[0].lineage, len(behind.poll())) == (0, 2)
        with services.Postgres(standby_of=replication.port) as standby, replication.outage():
            topic.push_many([b"lost", b"lost"])
            store.alter_topic("typed", add_columns=pa.schema({"lost": pa.int64()})).push({"lost": 1})
            planned = topic.plan(0, 0, 4)
            assert len(ahead.poll()) == 4
            query = readers.stream(store, startingOffsets="earliest")
            checkpoint, _ = readers.drain(query, query.initialOffset())
            primary.stop()
            standby.promote()
            address.target = standby.port

            with pytest.raises(jjq.DataLoss):  # even before the first write
                list(store.read_slices(planned))
            assert topic.push_many([b"x", b"y", b"z"])[0].offset == 2
            with pytest.raises(jjq.DataLoss):
                readers.advance(query, checkpoint)
            readers.close_stores()
            for read in (ahead.poll, lambda: list(store.read_slices(planned))):
                with pytest.raises(jjq.DataLoss) as caught:
                    read()
                assert (caught.value.earliest, caught.value.lost) == (2, 2)
            assert [each.value for each in behind.poll()] == [b"x", b"y", b"z"]
            shared.open().alter_topic("typed", add_columns=pa.schema({"new": pa.float64()})).push({"new": 1.5})
            assert store.topic(typed.name).read().read_all().to_pylist() == [{"a": None, "new": 1.5}]

            # A promoted standby looks like a restored copy, which must not delete objects.
            topic.push(LARGE)
            store.delete_topic("t")
            assert store.maintain(grace_us=0).removed == 0
            assert "adopt" in store.verify().notes[0]
            store.set_cold_store(bucket.url, adopt=True)
            assert store.maintain(grace_us=0).removed == 1
            shared.handles.close()


def test_a_server_that_withholds_its_identity_still_works(database, bucket):
    database.sql("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    with Shared(database, bucket) as shared:
        store = shared.open()
        assert store.create_topic("t").push(b"a").offset == 0
        assert "pg_control_system" in store.verify().notes[0]
        store.maintain()
        assert "pg_control_system" in store.stats()["cold"]["warning"]


@pytest.mark.exhaustive
def test_closing_a_channel_does_not_wait_out_an_outage(shared, monkeypatch):
    monkeypatch.setattr("jjq.engine.channels.channel._CLOSE_S", 0.2)
    with proxy(shared.database.port) as link, ThreadPoolExecutor(1) as pool:
        store = shared.open(link.port, retry_s=60)
        store.create_topic("t").push(b"a")
        channel = store.channel("t", "c", create=True)
        assert channel.receive()
        with link.outage():
            pool.submit(channel.close).result(30)
            pool.submit(store.close).result(30)
    assert [each.attempts for each in shared.open().channel("t", "c").receive(1, 60)] == [2]
