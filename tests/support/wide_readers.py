"""Each kind of reader of a topic with many partitions and records of 1 KB. A reader yields each step's record count."""

import json
import random

import pyarrow as pa

from jjq.engine.consume.fetcher import Fetcher
from jjq.engine.read import PartitionRequest, read
from jjq.server.operations.browsing import browse

PARTITIONS = 100


def fill(store, rows, partitions=PARTITIONS, **settings):
    """Create the topic `wide`, with a sealed file of `rows` JSON values in each partition."""
    chance = random.Random(0)
    words = [chance.randbytes(4).hex() for _ in range(50)]
    values = [json.dumps({"n": n, "words": chance.choices(words, k=82)}).encode() for n in range(rows)]
    topic = store.create_topic("wide", partitions=partitions, sync="none", **settings)
    with store.stage() as stage:
        for partition in range(partitions):
            stage.write(topic, pa.table({"value": values}), partition=partition)
        store.commit(stage.finish())
    return values


def scan(store, topic):
    yield from map(len, topic.read())


def pages(store, topic):
    end = topic.offsets()[0].end
    for start in range(0, end, 100):
        starts = dict.fromkeys(range(topic.partitions), start)
        yield sum(map(len, topic.read(starts, dict.fromkeys(starts, min(end, start + 100)))))


def random_records(store, topic):
    """Keep 300 results of one record."""
    chance = random.Random(0)
    end = topic.offsets()[0].end
    tables = []
    for _ in range(300):
        partition = chance.randrange(topic.partitions)
        offset = chance.randrange(end)
        tables.append(topic.read({partition: offset}, {partition: offset + 1}, partitions=[partition]).read_all())
        yield len(tables[-1])


def subscriber(store, topic):
    with store.create_subscriber(topic.name, start="earliest") as handle:
        while records := handle.poll(500):
            yield len(records)


def channels(store, topic, count=4):
    handles = [store.channel(topic.name, f"c{random.random()}", create=True, start="earliest") for _ in range(count)]
    while handles:
        channel = handles.pop(0)
        if deliveries := channel.receive(100, 0):
            channel.ack_many(deliveries)
            handles.append(channel)
            yield len(deliveries)


def fetches(store, topic):
    """Read as pipes and Kafka's consumers do."""
    positions = dict.fromkeys(range(topic.partitions), 0)
    while positions:
        for part in read([PartitionRequest(topic, *position, max_bytes=256 << 10) for position in positions.items()]):
            batch = part.read()
            if batch is None:
                del positions[part.request.partition]
            else:
                positions[part.request.partition] += len(batch)
                yield len(batch)


def polls(store, topic):
    """Read as HTTP's pages do, with nothing but a cursor between them."""
    places = {offsets.partition: (0, offsets.lineage) for offsets in topic.offsets()}
    while count := len((fetcher := Fetcher(topic, places)).take_many(10_000)):
        places = fetcher.positions()
        yield count


def browsing(store, topic):
    """Read the newest 30 pages."""
    positions = {offsets.partition: offsets.end for offsets in topic.offsets()}
    for _ in range(30):
        page = browse(topic, positions, 50, backwards=True)
        positions = page.next
        yield len(page.records)
