"""Single requests that write and fetch records, and that ask for epochs and topic IDs."""

import json
from dataclasses import replace

import pyarrow as pa

from jjq.catalog.rows import start_lineage, update_partition
from jjq.server.kafka.codes import Code
from tests.support.kafka import batch, records_in
from tests.support.kafka_transactions import Transactor

SCHEMA = pa.schema([("id", pa.int32()), ("name", pa.string())])
LONG_MS = 60_000
PRODUCER = (1 << 62) - (1 << 23)  # its encoded ID ends in a zero byte


def rows(*ids):
    return [json.dumps({"id": number, "name": f"n{number}"}).encode() for number in ids]


def column(store, name="id"):
    return store.topic("t").read().read_all()[name].to_pylist()


def holding(broker):
    """A transaction with the rows 3 and 4 for a topic that has 1 and 2, and an offset in another topic."""
    broker.store.create_topic("in")
    broker.store.create_topic("t", schema=SCHEMA, partitions=2).push_many([{"id": 1}, {"id": 2}], partition=0)
    job = Transactor.started(broker.wire())
    job.write("t", rows(3))
    job.write("t", rows(4), 1)
    assert job.hold_offset("g", "in", 7) == 0
    return job


class Consumer:
    """A Kafka connection at the end of the topic `t`, whose next fetch takes the live path."""

    def __init__(self, broker, wire=None):
        self.wire = wire or broker.wire()
        self.offsets = {each.partition: each.end for each in broker.store.topic("t").offsets()}
        assert self.fetch() + self.fetch() == []

    def send(self, wait_ms):
        asked = [{"partition": p, "fetch_offset": at, "partition_max_bytes": 1 << 20} for p, at in self.offsets.items()]
        self.wire.send("Fetch", max_wait_ms=wait_ms, min_bytes=1, topics=[{"topic": "t", "partitions": asked}])

    def records(self):
        found = []
        for reply in self.wire.receive().responses[0].partitions:
            found += [Code(reply.error_code)] if reply.error_code else []
            for each in records_in(reply.records or b""):
                assert each.offset == self.offsets[reply.partition_index]
                self.offsets[reply.partition_index] += 1
                found.append((each.timestamp, each.timestamp_type, each.key, each.headers, each.value))
        return found

    def values(self):
        return [each if isinstance(each, Code) else each[-1] for each in self.records()]

    def fetch(self, wait_ms=5):
        self.send(wait_ms)
        return self.values()


def send(wire, sequence, values, epoch=0, producer=PRODUCER, topic="t"):
    reply = wire.produce(topic, batch(values, producer=(producer, epoch, sequence)))
    return reply.error_code or ("at", reply.base_offset)


def end_of_epoch(wire, epoch):
    asked = [{"topic": "t", "partitions": [{"partition": 0, "leader_epoch": epoch}]}]
    return wire.call("OffsetForLeaderEpoch", topics=asked).topics[0].partitions[0].end_offset


def begin_lineage(store, number, offset):
    """Does what a reboot, repair or restore does to the catalog."""
    topic, catalog = store.alter_topic("t", comment="closes the active file"), store.context.catalog
    row = replace(catalog.partition(topic.id, 0), lineage=number - 1)
    with catalog.driver.write(durable=False) as tx:
        update_partition(tx, start_lineage(tx, row, offset))


def ids(wire, version=None):
    return {each.name: each.topic_id for each in wire.call("Metadata", version, topics=None).topics}
