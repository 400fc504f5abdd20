"""PostgreSQL, Kafka Connect with Debezium, jjq and the cdc job together, while the broker and the job are killed."""

import contextlib
import time

import psycopg
import pytest
from psycopg.rows import dict_row

import jjq
from spark_jobs.submit import SubmittedJob
from tests.support import services
from tests.support.brokers import serving
from tests.support.kafka_connect import WAIT_S, WORKER, Shop, end_of, register
from tests.support.kafka_tools import CONNECT, DEBEZIUM, QUICK_START, java_command, running
from tests.support.ports import free_port
from tests.support.service_fixtures import required
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.spark, pytest.mark.timeout(900)]

EVENTS = "shop.public.orders"


def test_keyed_topic_equals_the_source_table(tmp_path):
    java, path = required(java_command, CONNECT, DEBEZIUM), tmp_path / "store"
    port, rest, log = free_port(), free_port(), tmp_path / "connect.log"
    job = ["--properties-file", "conf/spark-defaults.conf", "--master", "local[1]", "spark_jobs/cdc.py"]
    job += ["--store", str(path), "--topic", EVENTS, "--output", "orders", "--checkpoint", str(tmp_path / "checkpoint")]
    with contextlib.ExitStack() as opened:
        database = opened.enter_context(required(services.Postgres, wal_level="logical")).new_database()
        shop = Shop(opened.enter_context(psycopg.connect(database.url, autocommit=True, row_factory=dict_row)))
        store = opened.enter_context(jjq.open(path, maintenance=False))

        def start_broker():
            return opened.enter_context(serving(path, "--no-flight", "--no-http", "--kafka-port", str(port)))

        def wait_for(condition):
            deadline = time.monotonic() + WAIT_S
            while not condition():
                assert connect.poll() is None, log.read_text()[-5000:]
                assert time.monotonic() < deadline, log.read_text()[-5000:]
                time.sleep(0.02)

        def wait_for_events():
            key = b'{"id":%d}' % shop.insert()
            wait_for(lambda: any(key in each for each in store.topic(EVENTS).read().read_all()["_key"].to_pylist()))

        for _ in range(100):
            shop.insert()
        broker = start_broker()
        (tmp_path / "worker").write_text(WORKER.format(broker=port, rest=rest))
        command = [*java, *QUICK_START, "org.apache.kafka.connect.cli.ConnectDistributed", tmp_path / "worker"]
        connect = opened.enter_context(running(command, log))
        wait_for(lambda: register(rest, database))
        wait_for(lambda: end_of(store, EVENTS) >= 100)

        with SubmittedJob([*job, "--rows", "100", "--follow"]) as first:
            for _ in range(2):
                before = end_of(store, EVENTS)
                shop.change(60)
                wait_for(lambda before=before: end_of(store, EVENTS) > before)
                broker.kill()
                shop.change(20)
                broker = start_broker()
                wait_for_events()
            before = end_of(store, "orders")
            shop.change(60)
            first.kill_when(lambda: end_of(store, "orders") > before, WAIT_S)  # before Spark records the commit
        shop.change(20)
        wait_for_events()
        with SubmittedJob(job) as second:
            second.finish(WAIT_S)

        expected = shop.rows()
        table = store.topic("orders").read(latest_by_key=True).read_all()
        assert table.select(list(expected[0])).sort_by("id").to_pylist() == expected
        assert any(row["id"] < 0 and len(row["notes"]) > 8000 for row in expected)
        events = [each for each in store.topic(EVENTS).read().read_all()["value"].to_pylist() if each]
        assert len(events) == len(set(events))
    assert_intact(path)
