"""Pipes mirror MySQL's tables through Kafka Connect and Debezium, with values and changes that are peculiar to it."""

import contextlib
import json
import time
import uuid
from datetime import date, datetime, timedelta
from decimal import Decimal

import httpx
import pytest

import jjq
from tests.support import services
from tests.support.brokers import serving
from tests.support.kafka_connect import WAIT_S, WORKER, configure, end_of
from tests.support.kafka_tools import CONNECT, DEBEZIUM_MYSQL, QUICK_START, java_command, running
from tests.support.mysql import MySql
from tests.support.ports import free_port
from tests.support.service_fixtures import required
from tests.support.stores import assert_intact

pytestmark = [pytest.mark.exhaustive, pytest.mark.timeout(1200)]

CONNECTOR = {
    "connector.class": "io.debezium.connector.mysql.MySqlConnector",
    "database.hostname": services.HOST,
    "database.user": "root",
    "database.password": "",
    "database.server.id": 2,
    "database.include.list": "shop",
    "topic.prefix": "db",
    "skipped.operations": "none",
    "enable.time.adjuster": "false",
    "schema.history.internal.kafka.topic": "schemas",
    "signal.data.collection": "shop.signals",
    "transforms": "route",
    "transforms.route.type": "io.debezium.transforms.ByLogicalTableRouter",
    "transforms.route.topic.regex": "(.*)_shard_.*",
    "transforms.route.topic.replacement": "$1",
}


class Capture:
    """A database, the connector that reads it, and a broker that runs a pipe for each table."""

    def __init__(self, opened, directory):
        java, port, rest = required(java_command, CONNECT, DEBEZIUM_MYSQL), free_port(), free_port()
        self.store, self._log = (
            opened.enter_context(jjq.open(directory / "store", maintenance=False)),
            directory / "log",
        )
        database = opened.enter_context(required(MySql))
        self.sql, self._url = database.sql, f"http://127.0.0.1:{rest}/connectors/db"
        self.sql("CREATE TABLE signals (id varchar(42) PRIMARY KEY, type varchar(32), data varchar(2048))")
        self.sql("CREATE TABLE first (id int PRIMARY KEY, active boolean)", "INSERT INTO first VALUES (1, true)")
        opened.enter_context(serving(directory / "store", "--no-flight", "--no-http", "--kafka-port", str(port)))
        (directory / "worker").write_text(WORKER.format(broker=port, rest=rest))
        command = [*java, *QUICK_START, "org.apache.kafka.connect.cli.ConnectDistributed", directory / "worker"]
        opened.enter_context(running(command, self._log))
        own = {"database.port": database.port, "schema.history.internal.kafka.bootstrap.servers": f"127.0.0.1:{port}"}
        self.wait_for(lambda: configure(rest, "db", CONNECTOR | own))
        self.mirror("first")

    def wait_for(self, condition):
        deadline = time.monotonic() + WAIT_S
        while not condition():
            assert "unrecoverable" not in self._log.read_text(), self._log.read_text()[-5000:]
            assert time.monotonic() < deadline, self._log.read_text()[-5000:]
            time.sleep(0.5)

    def request(self, method, path, body=None):
        return httpx.request(method, f"{self._url}/{path}", json=body, trust_env=False, timeout=WAIT_S)

    def stop(self):
        self.request("PUT", "stop").raise_for_status()
        self.wait_for(lambda: not self.request("GET", "status").json()["tasks"])

    def mirror(self, table, **settings):
        self.wait_for(lambda: end_of(self.store, f"db.shop.{table}"))
        self.store.create_pipe(f"db.shop.{table}", table, format="debezium", **settings)

    def snapshot(self, table):
        data = json.dumps({"type": "blocking", "data-collections": [f"shop.{table}"]})
        self.sql(f"INSERT INTO signals VALUES ('{uuid.uuid4()}', 'execute-snapshot', '{data}')")

    def problem(self, table):
        self.wait_for(lambda: self.store.pipe(table).state == "stopped")
        return self.store.pipe(table).problem

    def rebuilt(self, table):
        self.store.rebuild_pipe(table)
        return self.rows(table, 1)

    def rows(self, table, records):
        """The mirror's rows, once it has this many records."""
        self.wait_for(lambda: self.store.pipe(table).state == "stopped" or end_of(self.store, table) >= records)
        assert self.store.pipe(table).problem is None
        rows = self.store.topic(table).table().sort_by("id").to_pylist()
        return [tuple(value for name, value in row.items() if not name.startswith("_source")) for row in rows]


@pytest.fixture(scope="module")
def db(tmp_path_factory):
    directory = tmp_path_factory.mktemp("capture")
    with contextlib.ExitStack() as opened:
        yield Capture(opened, directory)
    assert_intact(directory / "store")


def test_booleans_keep_their_first_form(db):
    db.sql("ALTER TABLE first MODIFY active boolean", "INSERT INTO first VALUES (2, false)")
    assert repr(db.rows("first", 2)) == "[(1, 1), (2, 0)]"
    db.sql("CREATE TABLE flags (id int PRIMARY KEY, active boolean)", "INSERT INTO flags VALUES (1, true)")
    db.mirror("flags")
    db.snapshot("flags")
    assert repr(db.rows("flags", 2)) == repr(db.rebuilt("flags")) == "[(1, True)]"


def test_rounded_rows_are_corrected_by_a_snapshot(db):
    db.sql("CREATE TABLE prices (id int PRIMARY KEY, price decimal(10,4))", "INSERT INTO prices VALUES (1, 1.2567)")
    db.sql("ALTER TABLE prices MODIFY price decimal(10,2)", "INSERT INTO prices VALUES (2, 2)")
    db.mirror("prices")
    assert "allow_new_columns" in db.problem("prices")
    db.store.alter_pipe("prices", allow_new_columns=True)
    db.store.resume_pipe("prices")
    db.snapshot("prices")
    expected = [(int(key), Decimal(price)) for key, price in db.sql("SELECT * FROM prices")]
    assert db.rows("prices", 4) == db.rebuilt("prices") == expected


def test_declared_types_hold_large_values(db):
    db.sql("CREATE TABLE large (id int PRIMARY KEY, amount decimal(65,30), spent time, text time(6))")
    db.sql("INSERT INTO large VALUES (1, 150000000.5, '30:00:00', '-838:59:58.000001')")
    db.mirror("large")
    assert "declared type" in db.problem("large")
    db.store.rebuild_pipe("large", schema={"id": int, "amount": "decimal(38,10)", "spent": "duration", "text": str})
    assert db.rows("large", 1) == [(1, Decimal("150000000.5"), timedelta(hours=30), "-838:59:58.000001")]


def test_routed_tables_keep_their_own_rows(db):
    for name in ("sales_shard_a", "sales_shard_b"):
        db.sql(f"CREATE TABLE {name} (id int PRIMARY KEY)", f"INSERT INTO {name} VALUES (1), (2)")
    db.sql("TRUNCATE sales_shard_a", "DELETE FROM sales_shard_b WHERE id = 1")
    db.mirror("sales")
    assert db.rows("sales", 7) == db.rebuilt("sales") == [(2, "db.shop.sales_shard_b")]


def test_debezium_has_the_faults_that_the_reference_lists(db):
    create = (
        "CREATE TABLE faults (id int PRIMARY KEY, n bigint unsigned, b boolean) PARTITION BY HASH (id) PARTITIONS 2"
    )
    db.sql(create, f"INSERT INTO faults VALUES (1, {2**64 - 1}, 2), (2, 0, 0)")
    db.sql(
        "ALTER TABLE faults TRUNCATE PARTITION p0", "DROP TABLE faults", create, "INSERT INTO faults VALUES (3, 0, 0)"
    )
    db.mirror("faults")
    assert db.rows("faults", 3) == [(1, -1, True), (2, 0, False), (3, 0, False)]


def test_early_years_are_kept_but_zero_dates_change(db):
    db.sql(
        "SET sql_mode = ''",
        "CREATE TABLE days (id int PRIMARY KEY, a datetime, b date NOT NULL, c date NOT NULL DEFAULT '2011-11-11', y year)",
        "INSERT INTO days VALUES (1, '0001-01-01', '0001-01-01', '0099-01-01', 1999), (2, 0, 0, '2020-05-00', 0)",
    )
    db.mirror("days")
    early = (1, datetime.fromisoformat("0001-01-01"), date(1, 1, 1), date(99, 1, 1), 1999)
    zero = (2, None, date(1970, 1, 1), date(2011, 11, 11))
    assert db.rows("days", 2) == [early, (*zero, 1900)]
    db.snapshot("days")
    assert db.rows("days", 4) == [early, (*zero, 2000)]


def test_cascades_reach_the_mirror_from_mysql_9_6(db):
    db.sql(
        "CREATE TABLE parents (id int PRIMARY KEY)",
        "CREATE TABLE children (id int PRIMARY KEY, a int, b int,"
        " FOREIGN KEY (a) REFERENCES parents (id) ON DELETE CASCADE ON UPDATE CASCADE,"
        " FOREIGN KEY (b) REFERENCES parents (id) ON DELETE SET NULL)",
        "INSERT INTO parents VALUES (1), (2), (3)",
        "INSERT INTO children VALUES (1, 1, NULL), (2, 2, 3)",
        "DELETE FROM parents WHERE id <> 2",
        "UPDATE parents SET id = 9",
        "INSERT INTO children VALUES (3, 9, 9)",
    )
    db.mirror("children")
    db.wait_for(lambda: (3, 9, 9) in db.rows("children", 3))
    logged = ["innodb_native_foreign_keys", "OFF"] in db.sql("SHOW VARIABLES LIKE '%foreign%'")  # the default since 9.6
    assert db.rows("children", 3)[:-1] == ([(2, 9, None)] if logged else [(1, 1, None), (2, 2, 3)])


def test_events_resent_across_alter_table_leave_the_mirror_correct(db):
    db.sql("CREATE TABLE repeats (id int PRIMARY KEY, old int, price decimal(10,2))")
    db.sql("INSERT INTO repeats VALUES (1, 5, 0)")
    db.mirror("repeats")
    db.stop()
    saved = db.request("GET", "offsets").json()
    db.request("PUT", "resume")
    db.sql(
        "UPDATE repeats SET price = 1.25",
        "ALTER TABLE repeats DROP old, MODIFY price decimal(12,4)",
        "INSERT INTO repeats VALUES (2, 2.1234)",
        "FLUSH BINARY LOGS",
        "ALTER TABLE repeats ADD new int",
        "INSERT INTO repeats VALUES (3, 3, 7)",
    )
    expected = [(1, 5, Decimal("1.25"), None), (2, None, Decimal("2.1234"), None), (3, None, 3, 7)]
    assert db.rows("repeats", 4) == expected
    db.stop()
    db.request("PATCH", "offsets", saved).raise_for_status()
    db.request("PUT", "resume")
    assert db.rows("repeats", 7) == db.rebuilt("repeats") == expected
