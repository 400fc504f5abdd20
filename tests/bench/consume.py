"""Subscribers: the throughput of polls, and the cost of waiting."""

import os
import subprocess
import sys
from typing import Any

import jjq
from tests.bench.channels import VALUE_BYTES, fill, redis_server
from tests.bench.run import Run, rate
from tests.bench.table import Row

MANY = 1000


def xadd_all(client: Any, stream: str, count: int, value: bytes) -> None:
    """Add `count` entries in pipelines of 1,000."""
    for start in range(0, count, MANY):
        pipe = client.pipeline(transaction=False)
        for _ in range(min(MANY, count - start)):
            pipe.xadd(stream, {"value": value})
        pipe.execute()


# --- history -----------------------------------------------------------------------------------------------------------


def poll(run: Run) -> list[Row]:
    count = run.amount(200_000, 2000)
    with run.place() as place, jjq.open(place / "store") as store, redis_server(place) as (client, why):
        topic = store.create_topic("measured", sync="none")
        fill(topic, count)
        subscriber = store.create_subscriber("measured")

        def ours() -> None:
            subscriber.seek("earliest")
            left = count
            while left:
                left -= len(subscriber.poll(MANY))

        def theirs() -> None:
            last: Any = "0"
            left = count
            while left:
                [[_, entries]] = client.xread({"measured": last}, count=MANY)
                last = entries[-1][0]
                left -= len(entries)

        sides = {"jjq": lambda: rate(count, ours)}
        if client is not None:
            xadd_all(client, "measured", count, os.urandom(VALUE_BYTES))
            sides["redis"] = lambda: rate(count, theirs)
        figures = run.interleave(sides, rounds=11)
    return [
        Row(
            "poll(1000) of 100 B to Python records",
            "Redis XREAD COUNT 1000, via redis-py and hiredis",
            "/s",
            figures["jjq"] if client is not None else (),
            figures.get("redis", ()),
            skipped=why,
        ),
    ]


# --- waiting -----------------------------------------------------------------------------------------------------------


_WAITERS = """
import os, sys, threading, time
import jjq

count, duration = int(sys.argv[2]), float(sys.argv[3])
with jjq.open(sys.argv[1], maintenance=False) as store:
    def wait(number):
        try:
            store.subscriber(f"s{number}").pop(timeout=None)
        except jjq.StoreClosed:
            pass
    threads = [threading.Thread(target=wait, args=(number,)) for number in range(count)]
    for thread in threads:
        thread.start()
    time.sleep(min(1.0, duration))  # lets all threads start waiting
    used, began = time.process_time(), time.perf_counter()
    time.sleep(duration)
    print((time.process_time() - used) / (time.perf_counter() - began))
for thread in threads:
    thread.join()
"""


def waiting(run: Run) -> list[Row]:
    count, duration = run.amount(100, 5), 0.05 if run.quick else 5.0
    with run.place() as place:
        with jjq.open(place / "store") as store:
            store.create_topic("measured", sync="none").push(b"x")
            for number in range(count):
                store.create_subscriber("measured", f"s{number}", start="latest").close()
        ours = []
        for _ in range(run.amount(3, 1)):
            done = subprocess.run(
                [sys.executable, "-c", _WAITERS, str(place / "store"), str(count), str(duration)],
                check=True,
                capture_output=True,
                text=True,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
            )
            ours.append(max(1e-6, float(done.stdout)))
    return [
        Row(f"{count} waiting subscribers, CPU time per second", "one core", "s", ours, [1.0] * len(ours)),
    ]


# --- compressed segment boundaries ------------------------------------------------------------------------------------


# --- batching producers -----------------------------------------------------------------------------------------------


BENCHMARKS = {"poll": poll, "waiting": waiting}
