"""The cold store on MinIO, behind a proxy that adds 20 ms to each request.

`JJQ_BENCH_HISTORY` sets the size of the history (default 1GB).
The proxy runs in this process, so timed work runs in child processes.
"""

import functools
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pyarrow as pa

import jjq
from jjq.base.checks import parse_size
from tests.bench import Benchmark
from tests.bench.memory import ROOT
from tests.bench.run import Run, percentile, rate, seconds
from tests.bench.table import Row, at_least, at_most
from tests.support.programs import MissingProgram
from tests.support.proxy import Proxy, proxy
from tests.support.services import Bucket, Minio

LATENCY_S = 0.02
VALUE_BYTES = 1000
SEGMENT_BYTES = 60_000_000


class Setup(NamedTuple):
    directory: Path
    bucket: Bucket
    proxy: Proxy
    history_bytes: int


def with_bucket(measure: Callable[[Run, Setup], list[Row]]) -> Benchmark:
    def benchmark(run: Run) -> list[Row]:
        history = run.amount(parse_size(os.environ.get("JJQ_BENCH_HISTORY", "1GB")), 1 << 20)
        try:
            server = Minio()
        except MissingProgram as error:
            return [Row(f"cold store: {measure.__name__}", "", "/s", skipped=str(error))]
        with server, proxy(server.port) as slow, run.place() as directory:
            slow.latency, slow.chunk_bytes = LATENCY_S, 4 << 20
            return measure(run, Setup(directory, server.new_bucket().through(slow.port), slow, history))

    return benchmark


def build(path: Path | str, total: int, url: str | None, *, maintain: bool = True) -> int:
    """Creates topic `t`, with one record per microsecond, and evicts it if there is a URL. Returns its records."""
    rows = min(total, SEGMENT_BYTES) // VALUE_BYTES
    table = pa.table({"value": [os.urandom(VALUE_BYTES) for _ in range(1000)] * (rows // 1000)})
    with jjq.open(path, maintenance=False) as store:
        if url:
            store.set_cold_store(url)
        topic = store.create_topic("t", timestamps="producer", local_retention_bytes=0)
        for number in range(max(1, total // SEGMENT_BYTES)):
            times = pa.array(range(number * len(table), (number + 1) * len(table)), pa.timestamp("us", "UTC"))
            topic.push_table(
                table.append_column("timestamp", times), timestamp="timestamp", writer_id="bench", batch_id=number
            )
            assert not (maintain and store.maintain(grace_us=0).errors)
        return topic.offsets()[0].end


def in_child(function: Callable[..., float], *arguments: object) -> float:
    command = [sys.executable, "-m", __name__, function.__name__, json.dumps(arguments, default=str)]
    return float(subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.PIPE).stdout)


def poll_rate(path: str) -> float:
    with jjq.open(path, maintenance=False) as store:
        subscriber, topic = store.create_subscriber("t", start="earliest"), store.topic("t")
        count = topic.offsets()[0].end
        topic.read(start=count - 1).read_all()  # imports and the first connection are not measured

        def drain() -> None:
            assert sum(map(len, iter(lambda: subscriber.poll(1000, timeout=0), []))) == count

        return rate(count, drain)


def polling(run: Run, setup: Setup) -> list[Row]:
    for name, url in (("cold", setup.bucket.url), ("local", None)):
        build(setup.directory / name, setup.history_bytes, url)
    sides = {name: functools.partial(in_child, poll_rate, setup.directory / name) for name in ("cold", "local")}
    found = run.interleave(sides, 3)
    return [Row("poll through cold history, 1 KB", "the same on local disk", "/s", *found.values(), at_least(0.7))]


def push_p99(path: str, total: int, url: str | None) -> float:
    """Pushes while another thread runs maintenance, for at least 2,000 pushes."""
    build(path, total, url, maintain=False)
    with jjq.open(path, maintenance=False) as store:
        push, times = functools.partial(store.create_topic("pushed").push, bytes(100)), []
        maintenance = threading.Thread(target=store.maintain)
        maintenance.start()
        while maintenance.is_alive() or len(times) < 2000:
            times.append(seconds(push))
        assert bool(store.cold_status()["cold_bytes"]) == bool(url)
    return percentile(times, 99)


def pushing(run: Run, setup: Setup) -> list[Row]:
    def measure(url: str | None) -> float:
        with run.place() as directory:
            return in_child(push_p99, directory / "store", min(setup.history_bytes, 3 * SEGMENT_BYTES), url)

    found = run.interleave({"cold": lambda: measure(setup.bucket.url), "none": lambda: measure(None)}, 3)
    return [Row("push p99 while archiving, sync=always", "no cold store", "s", *found.values(), at_most(1.5))]


BENCHMARKS = {"cold-poll": with_bucket(polling), "cold-push": with_bucket(pushing)}

if __name__ == "__main__":
    print(globals()[sys.argv[1]](*json.loads(sys.argv[2])))
