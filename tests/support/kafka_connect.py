"""Configures Kafka Connect, and changes the database that Debezium captures."""

import itertools
import random
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import httpx

import jjq
from tests.support import services

WAIT_S = 300
TABLE = """CREATE TABLE orders (
    id int PRIMARY KEY, name text DEFAULT 'unnamed', price numeric(10, 2), born date, at timestamptz, notes text
)"""
WORKER = """
bootstrap.servers=127.0.0.1:{broker}
listeners=http://127.0.0.1:{rest}
rest.advertised.host.name=127.0.0.1
group.id=connect
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
config.storage.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
offset.flush.interval.ms=1000
scheduled.rebalance.max.delay.ms=0
plugin.discovery=service_load
key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
value.converter.replace.null.with.default=false
producer.enable.idempotence=true
"""


class Shop:
    """Changes the source table at random."""

    def __init__(self, connection):
        self.sql, self.random, self.ids = connection.execute, random.Random(0), itertools.count(1)
        self.sql(TABLE)

    def insert(self):
        number = next(self.ids)
        name = self.random.choice([None, "", f'näme "{number}"'])
        at = datetime(2024, 1, 1, tzinfo=UTC) + timedelta(microseconds=self.random.getrandbits(44))
        # PostgreSQL stores a long value out of line, and leaves it out of the event of an update that keeps it.
        notes = self.random.randbytes(8000 if number % 5 == 0 else 4).hex()
        row = (number, name, Decimal(number - 50) / 100, date(1960, 1, 1) + timedelta(number * 40), at, notes)
        self.sql("INSERT INTO orders VALUES (%s, %s, %s, %s, %s, %s)", row)
        return number

    def change(self, rounds):
        for _ in range(rounds):
            newest = self.insert()
            first, second, third = (self.random.randint(1, newest) for _ in range(3))
            self.sql("UPDATE orders SET price = price + 1.01 WHERE id = %s", [first])
            self.sql("UPDATE orders SET id = -id WHERE id = %s", [second])
            self.sql("DELETE FROM orders WHERE id = %s", [third])

    def rows(self):
        return self.sql("SELECT * FROM orders ORDER BY id").fetchall()


def register(rest, database, name="shop", settings=()):
    config = {
        "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
        "database.hostname": services.HOST,
        "database.port": database.port,
        "database.dbname": database.name,
        "database.user": "postgres",
        "plugin.name": "pgoutput",
        "topic.prefix": name,
        "slot.name": name,
        "skipped.operations": "none",
        "topic.creation.default.partitions": 1,
        "topic.creation.default.replication.factor": 1,
    }
    return configure(rest, name, config | dict(settings))


def configure(rest, name, config):
    """Create a connector. Returns False if the worker is not ready."""
    try:
        reply = httpx.put(f"http://127.0.0.1:{rest}/connectors/{name}/config", json=config, trust_env=False, timeout=60)
    except httpx.TransportError:
        return False
    assert reply.status_code != 400, reply.text
    return reply.is_success


def end_of(store, name):
    try:
        return sum(each.end for each in store.topic(name).offsets())
    except jjq.TopicNotFound:
        return 0
