"""Everyday traffic between services: many topics and consumers, and single records at a steady rate.

`python -m tests.bench.services SIDE` measures one side alone, for profiling.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.bench.run import Run
from tests.bench.services.sides import SIDES, Side, started
from tests.bench.shared import needs_servers
from tests.bench.table import Row, at_most

ROOT = Path(__file__).resolve().parents[3]
SECONDS = 8
FIGURES = {"median_s": ("median", "s"), "p99_s": ("p99", "s"), "cores": ("broker's CPU", " cores")}
# The highest ratios to Kafka, by side, rate and figure.
TARGETS = {
    ("jjq-kafka", 0, "cores"): 1,
    ("jjq-kafka", 500, "median_s"): 1.5,
    ("jjq-kafka", 500, "cores"): 1.75,
    ("jjq-synced", 500, "median_s"): 4,
    ("jjq-shared", 500, "median_s"): 4,
} | {
    (side, rate, figure): ratio
    for side in ("jjq-nsq", "jjq-subscribers", "jjq-channels")
    for rate, figure, ratio in ((100, "median_s", 2), (100, "cores", 2.5), (500, "median_s", 10))
}


def measure(run: Run, side: Side, rates: Sequence[int], seconds: float, profiler: str = "") -> Iterator[dict]:
    """Start a broker and a process of clients, and yield the figures of each rate."""
    with run.place() as directory, started(run, side, directory) as endpoint:
        warm_up = (40, 1) if run.quick else side.warm_up
        plan = {"endpoint": endpoint, "warm_up": warm_up, "rates": rates, "seconds": seconds, "profiler": profiler}
        command = [sys.executable, "-m", "tests.bench.services.clients", json.dumps(plan)]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as clients:
            yield from map(json.loads, clients.stdout)
        assert clients.returncode == 0, f"the clients of {side.label} failed"


@needs_servers
def services(run: Run) -> list[Row]:
    found = {
        (name, figures["rate"]): figures
        for name, side in SIDES.items()
        for figures in measure(run, side, side.rates, 0.2 if run.quick else SECONDS)
    }
    rows = []
    for (name, rate), figures in found.items():
        load = f"{rate:,} records/s" if rate else "idle"
        for figure in filter(figures.__contains__, FIGURES):
            label, unit = FIGURES[figure]
            for peer in SIDES[name].peers:
                ratio = TARGETS.get((name, rate, figure)) if peer == "kafka" else None
                compared = [figures[figure]], [found[peer, rate][figure]]
                what = f"{SIDES[name].label}, {load}: {label}"
                rows.append(Row(what, SIDES[peer].label, unit, *compared, at_most(ratio) if ratio else None))
    return rows


BENCHMARKS = {"services": services}
