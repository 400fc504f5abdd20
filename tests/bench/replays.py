"""The CPU time and peak memory of replays from large compressed batches, against batches of 4,096 rows."""

import contextlib
import json
import re
import struct
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pyarrow as pa

import jjq
from tests.bench.run import Run
from tests.bench.table import Row, at_most
from tests.support.cold import evict_everything
from tests.support.layouts import old_files

PARTITIONS = 24


def fill(place: Path, rows: int, first: int, evicted: bool) -> None:
    """Write `rows` of 200 bytes to the `first` partitions, then add the others and give each its share of as many."""
    chance = np.random.default_rng(0)
    texts = pa.array([chance.bytes(24).hex().ljust(170, ".") for _ in range(rows // first)])
    table = pa.table({"n": np.arange(len(texts)), "text": texts})
    with jjq.open(place / "store", maintenance=False) as store:
        store.create_topic("t", schema=table.schema, partitions=first, compression="zstd", sync="none")
        for partition in range(PARTITIONS):
            if partition == first:
                store.alter_topic("t", partitions=PARTITIONS)
                table = table.slice(0, rows // PARTITIONS)
            store.topic("t").push_table(table, partition=partition, writer_id="bench", batch_id=partition)
        if evicted:
            store.set_cold_store((place / "cold").as_uri())
            evict_everything(store)


def subscriber(store: jjq.Store) -> tuple[int, float]:
    own, began = store.create_subscriber("t", start="earliest"), time.process_time()
    return sum(map(len, iter(lambda: own.poll(1000), []))), time.process_time() - began


def channel(store: jjq.Store) -> tuple[int, float]:
    own = store.channel("t", f"c{time.time_ns()}", create=True, start="earliest", max_in_flight=1000)
    count, began = 0, time.process_time()
    while deliveries := own.receive(1000):
        own.ack_many(deliveries)
        count += len(deliveries)
    return count, time.process_time() - began


def kafka(store: jjq.Store) -> tuple[int, float]:
    from tests.support.kafka import kafka_serving

    ends, offsets = [each.end for each in store.topic("t").offsets()], [0] * PARTITIONS
    with kafka_serving(store.location) as broker:
        wire, began = broker.wire(), time.process_time()
        while due := [partition for partition, end in enumerate(ends) if offsets[partition] < end]:
            for partition in due:
                data, at = bytes(wire.fetch("t", offsets[partition], partition).records), 0
                while at < len(data):
                    base, length, last = struct.unpack_from(">qi11xi", data, at)
                    offsets[partition], at = base + last + 1, at + 12 + length
        return sum(offsets), time.process_time() - began


CONSUMERS = {"subscriber": subscriber, "channel": channel, "Kafka broker": kafka}


def measure(place: Path, consumer: str) -> list[float]:
    return json.loads(subprocess.check_output([sys.executable, "-m", __spec__.name, place / "store", consumer]))


def replays(run: Run) -> list[Row]:
    found = []
    for first, evicted in [(PARTITIONS, False), (6, False), (6, True)][run.amount(0, 2) :]:
        with run.place() as large, run.place() as small:
            for place, files in (large, contextlib.nullcontext()), (small, old_files()):
                with files:
                    fill(place, run.scaled(480_000, 2400), first, evicted)
            for name in CONSUMERS:
                pairs = [(measure(large, name), measure(small, name)) for _ in range(run.amount(3, 1))]
                what = f"{name}, {PARTITIONS} partitions, at first {first}{', evicted' * evicted}"
                for index, (figure, unit) in enumerate([("CPU time", "s"), ("peak memory", "B")]):
                    sides = ([pair[side][index] for pair in pairs] for side in (0, 1))
                    found.append(Row(f"{figure}: {what}", "batches of 4,096 rows", unit, *sides, at_most(1.2)))
    return found


BENCHMARKS = {"compressed-replays": replays}

if __name__ == "__main__":
    with jjq.open(sys.argv[1], maintenance=False) as opened:
        records, cpu_s = CONSUMERS[sys.argv[2]](opened)
        assert records == sum(each.end for each in opened.topic("t").offsets())
    print([cpu_s, int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) << 10])
