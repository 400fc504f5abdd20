"""The CPU time and peak memory of each reader, with zstd and without. As a program, it runs one: `READER STORE`."""

import json
import os
import sys
import time

import jjq
from tests.bench.memory import rss_anon
from tests.bench.run import Run
from tests.bench.table import Row, at_most
from tests.compat.harness import run_python
from tests.support import wide_readers

READERS = {
    "scan": wide_readers.scan,
    "pages by offset": wide_readers.pages,
    "300 random records": wide_readers.random_records,
    "browsing": wide_readers.browsing,
    "subscriber": wide_readers.subscriber,
    "four channels": wide_readers.channels,
    "fetches": wide_readers.fetches,
}


def measure(reader: str, path: str) -> dict[str, float]:
    """Memory is anonymous memory, sampled after each step, so it excludes mapped files."""
    with jjq.open(path, maintenance=False) as store:
        topic = store.topic("wide")
        started = time.process_time()
        peak_bytes = max(rss_anon(os.getpid()) for _ in READERS[reader](store, topic))
        return {"s": time.process_time() - started, "B": peak_bytes}


def compare(run: Run) -> list[Row]:
    rows = []
    with run.place() as compressed, run.place() as plain:
        for path, compression in ((compressed, "zstd"), (plain, None)):
            with jjq.open(path, maintenance=False) as store:
                wide_readers.fill(store, run.amount(4000, 20), compression=compression)
        for reader in READERS:
            ours, theirs = (json.loads(run_python("-m", __name__, reader, path)) for path in (compressed, plain))
            rows.append(Row(f"{reader}, CPU time", "no compression", "s", [ours["s"]], [theirs["s"]], at_most(2.5)))
            rows.append(Row(f"{reader}, peak memory", "no compression", "B", [ours["B"]], [theirs["B"]], None))
    return rows


if __name__ == "__main__":
    print(json.dumps(measure(*sys.argv[1:])))
