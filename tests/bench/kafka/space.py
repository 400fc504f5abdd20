"""The disk that JSON events take at rest: as a log in jjq and Kafka, and as a keyed table in jjq and Delta Lake."""

import itertools
from pathlib import Path

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic

import jjq
from tests.bench.kafka.artifacts import Missing, fetch
from tests.bench.kafka.broker import broker
from tests.bench.kafka.steady import DirectoryStore
from tests.bench.orders import orders
from tests.bench.run import Run
from tests.bench.table import Row
from tests.support.brokers import serving
from tests.support.cluster import wait_until

PARTITIONS = 2
KAFKA = "Kafka, with zstd"


def send(address: str, count: int) -> None:
    producer = Producer(
        {
            "bootstrap.servers": address,
            "log_level": 0,
            "enable.idempotence": True,
            "linger.ms": 100,
            "queue.buffering.max.messages": 0,
            "compression.type": "zstd",
        }
    )
    for order, value in itertools.islice(orders(1), count):
        producer.produce("orders", value, b"%d" % order)
    assert not producer.flush(300)


def disk_bytes(folder: Path) -> int:
    return DirectoryStore(folder).size().bytes


def in_kafka(folder: Path, jars: Path, count: int) -> int:
    with broker(folder, jars) as address:
        admin = AdminClient({"bootstrap.servers": address, "log_level": 0})
        admin.create_topics([NewTopic("orders", PARTITIONS, 1)])["orders"].result()
        send(address, count)
    return sum(map(disk_bytes, folder.glob("kafka/orders-*")))


def at_rest(store: jjq.Store, name: str) -> int:
    """Return a topic's size once all its segments are sealed, and its obsolete files are gone."""
    topic = store.alter_topic(name, segment_age="1s")
    folder = store.path / "topics" / topic.id

    def is_sealed() -> bool:
        store.maintain(grace_us=0)
        return not any(folder.rglob("*.arrows"))

    wait_until(is_sealed, 300)
    store.maintain(grace_us=0)
    return disk_bytes(folder)


def space(run: Run) -> list[Row]:
    from deltalake import write_deltalake

    count = run.scaled(2_000_000, 1000)
    log = f"the log of {count:,} events"
    try:
        jars = fetch(run.cache).server
    except Missing as why:
        return [Row(log, KAFKA, "B", skipped=str(why))]
    with run.place() as folder, jjq.open(folder / "store", maintenance=False) as store:
        kafka_bytes = in_kafka(folder, jars, count)
        store.create_topic("orders", partitions=PARTITIONS)
        with serving(store.path, "--kafka-port", "0", "--no-maintenance") as served:
            send(served.ready["kafka"].partition("://")[2], count)
        log_bytes = at_rest(store, "orders")
        store.create_pipe("orders", "table", key="id")
        store.run_pipes()
        table_bytes = at_rest(store, "table")
        rows = store.topic("table").table()
        assert len(rows) == count * 7 // 10
        write_deltalake(folder / "delta", rows.select([name for name in rows.column_names if not name.startswith("_")]))
        delta_bytes = disk_bytes(folder / "delta")
    return [
        Row(log, KAFKA, "B", [log_bytes], [kafka_bytes]),
        Row("their keyed table, with its history", "Delta Lake, current rows only", "B", [table_bytes], [delta_bytes]),
    ]


BENCHMARKS = {"space": space}
