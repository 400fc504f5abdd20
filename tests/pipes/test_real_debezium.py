"""Pipes mirror a PostgreSQL table from each form of Debezium's events, while their broker is killed."""

import contextlib
import time

import psycopg
import pytest
from psycopg.rows import dict_row

import jjq
from tests.support import services
from tests.support.apicurio import apicurio
from tests.support.brokers import serving
from tests.support.kafka_connect import WAIT_S, WORKER, Shop, end_of, register
from tests.support.kafka_tools import AVRO_CONVERTER, CONNECT, DEBEZIUM, QUICK_START, java_command, running
from tests.support.ports import free_port
from tests.support.service_fixtures import required
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.exhaustive, pytest.mark.crash, pytest.mark.timeout(900)]

FLAT = {"transforms": "flat", "transforms.flat.type": "io.debezium.transforms.ExtractNewRecordState"}
FLAT["transforms.flat.replace.null.with.default"] = "false"
REWRITE = {"transforms.flat.delete.tombstone.handling.mode": "rewrite"}
SPREAD = {"topic.creation.default.partitions": 3}
COLUMNS = {"id": int, "name": str, "price": "decimal(10,2)", "born": "date", "at": "timestamp", "notes": str}
COLUMNS |= {"ratio": "decimal(20,4)", "seen": "timestamp_ntz"}


def converters(kind, settings):
    named = {"": kind} | {f".{name}": value for name, value in settings.items()}
    return {f"{part}.converter{name}": value for part in ("key", "value") for name, value in named.items()}


def avro(registry):
    url = registry.replace("ccompat/v6", "registry/v2")
    options = {"url": url, "auto-register": True, "as-confluent": True, "use-id": "contentId", "headers.enabled": False}
    return converters(
        "io.apicurio.registry.utils.converter.AvroConverter",
        {f"apicurio.registry.{name}": value for name, value in options.items()},
    )


def forms(first, second):
    """The settings of the connector and of the pipe, by name. One registry would fail at concurrent registrations."""
    bare = converters(
        "org.apache.kafka.connect.json.JsonConverter", {"schemas.enable": False, "replace.null.with.default": False}
    )
    return {
        "envelope": ({}, {}),
        "spread": (SPREAD, {}),
        "bare": (bare, {"schema": COLUMNS, "epoch_unit": "us"}),
        "avro": (avro(first), {"registry": first}),
        "flat": (FLAT | REWRITE, {}),
        "flat_spread": (FLAT | REWRITE | SPREAD | {"transforms.flat.add.fields": "op,lsn"}, {}),
        "flat_avro": (FLAT | avro(second), {"registry": second}),
    }


def test_tables_equal_the_source_table(tmp_path):
    java, path = required(java_command, CONNECT, DEBEZIUM, AVRO_CONVERTER), tmp_path / "store"
    port, rest, log = free_port(), free_port(), tmp_path / "connect.log"
    with contextlib.ExitStack() as opened:
        database = opened.enter_context(required(services.Postgres, wal_level="logical")).new_database()
        shop = Shop(opened.enter_context(psycopg.connect(database.url, autocommit=True, row_factory=dict_row)))
        shop.sql("ALTER TABLE orders ALTER name DROP DEFAULT")  # this Avro converter would write it in place of null
        store = opened.enter_context(jjq.open(path, maintenance=False))
        pipes = forms(*(required(opened.enter_context, apicurio(tmp_path)) for _ in range(2)))

        def start_broker():
            return opened.enter_context(serving(path, "--no-flight", "--no-http", "--kafka-port", str(port)))

        def wait_for(condition, *arguments):
            deadline = time.monotonic() + WAIT_S
            while not condition(*arguments):
                assert [(each.name, each.problem) for each in store.pipes() if each.state == "stopped"] == []
                assert "unrecoverable" not in log.read_text(), log.read_text()[-5000:]
                assert time.monotonic() < deadline, log.read_text()[-5000:]
                time.sleep(0.1)

        def is_equal(name, expected):
            rows = store.topic(name).table().sort_by("id").to_pylist() if end_of(store, name) else []
            return [{column: row.get(column) for column in expected[0]} for row in rows] == expected

        def compare(names):
            for name in names:
                wait_for(is_equal, name, shop.rows())

        for _ in range(100):
            shop.insert()
        broker = start_broker()
        (tmp_path / "worker").write_text(WORKER.format(broker=port, rest=rest).replace("service_load", "only_scan"))
        command = [*java, *QUICK_START, "org.apache.kafka.connect.cli.ConnectDistributed", tmp_path / "worker"]
        opened.enter_context(running(command, log))
        for name, (connector, settings) in pipes.items():
            wait_for(register, rest, database, name, connector)
            wait_for(end_of, store, f"{name}.public.orders")
            store.create_pipe(f"{name}.public.orders", name, format="debezium", **settings)
        compare(pipes)

        for added, value in (("ratio numeric", "id * 0.125"), ("seen timestamp", "at")):
            before = end_of(store, "envelope")
            shop.change(60)
            wait_for(lambda count: end_of(store, "envelope") > count, before)
            broker.kill()
            shop.sql(f"ALTER TABLE orders ADD {added}")
            shop.change(20)  # a first value for `numeric` would need allow_new_columns, since it may be a default
            shop.sql(f"UPDATE orders SET {added.split()[0]} = {value} WHERE id % 2 = 0")
            broker = start_broker()
            compare(pipes)
        for name in pipes:
            shop.change(5)
            store.rebuild_pipe(name)
        compare(pipes)
        assert any(row["id"] < 0 and len(row["notes"]) > 8000 for row in shop.rows())

        shop.change(10)
        shop.sql("TRUNCATE orders")
        shop.change(10)
        compare(name for name in pipes if "flat" not in name)  # the transformation drops truncates

        limits = [{"id": n, "day": text, "us": text, "ms": text} for n, text in enumerate(["infinity", "-infinity"])]
        shop.sql("CREATE TABLE limits (id int PRIMARY KEY, day date, us timestamp, ms timestamp(3))")
        for row in limits:
            shop.sql("INSERT INTO limits VALUES (%s, %s, %s, %s)", list(row.values()))
        wait_for(lambda: end_of(store, "envelope.public.limits") == 2)
        texts = dict.fromkeys(["day", "us", "ms"], str)
        store.create_pipe("envelope.public.limits", "limits", format="debezium", schema=texts)
        wait_for(end_of, store, "limits")
        assert store.topic("limits").table().select(list(limits[0])).sort_by("id").to_pylist() == limits
    assert_intact(path)


def test_second_snapshot_after_a_crash_of_connect_is_reported_and_repaired(tmp_path):
    java = required(java_command, CONNECT, DEBEZIUM)
    port = free_port()
    rest_port = free_port()
    log = tmp_path / "connect.log"
    with contextlib.ExitStack() as opened:
        database = opened.enter_context(required(services.Postgres, wal_level="logical")).new_database()
        shop = Shop(opened.enter_context(psycopg.connect(database.url, autocommit=True, row_factory=dict_row)))
        store = opened.enter_context(jjq.open(tmp_path / "store", maintenance=False))
        opened.enter_context(serving(store.path, "--no-flight", "--no-http", "--kafka-port", str(port)))
        never_saves_offsets = "offset.flush.interval.ms=3600000\n"
        (tmp_path / "worker").write_text(WORKER.format(broker=port, rest=rest_port) + never_saves_offsets)
        command = [*java, *QUICK_START, "org.apache.kafka.connect.cli.ConnectDistributed", tmp_path / "worker"]

        def wait_for(condition):
            deadline = time.monotonic() + WAIT_S
            while not condition():
                assert time.monotonic() < deadline, log.read_text()[-5000:]
                time.sleep(0.2)

        for _ in range(10):
            shop.insert()
        with running(command, log):
            wait_for(lambda: register(rest_port, database))
            wait_for(lambda: end_of(store, "shop.public.orders") == 10)
        store.create_pipe("shop.public.orders", "orders", format="debezium")
        assert store.run_pipes()[0].warnings == ()
        shop.sql("DELETE FROM orders WHERE id IN (1, 5)")
        with running(command, log):
            wait_for(lambda: end_of(store, "shop.public.orders") >= 18)
            wait_for(lambda: register(rest_port, database, "fresh"))  # the other repair: a snapshot into a new topic
            wait_for(lambda: end_of(store, "fresh.public.orders") == 8)
        (warning,) = store.run_pipes()[0].warnings
        assert store.delete_rows("orders", warning.split('"')[1]) == 2
        expected = shop.rows()
        assert store.topic("orders").table().select(list(expected[0])).sort_by("id").to_pylist() == expected
        store.create_pipe("fresh.public.orders", "fresh", format="debezium")
        assert store.run_pipes(["fresh"])[0].warnings == ()
        assert store.topic("fresh").table().select(list(expected[0])).sort_by("id").to_pylist() == expected
