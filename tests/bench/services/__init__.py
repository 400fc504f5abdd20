"""Everyday traffic between services: many topics and consumers, and single records at a steady rate.

`python -m tests.bench.services SIDE` measures one side alone, for profiling.
"""

import json
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path

from tests.bench.run import Run
from tests.bench.services.sides import SIDES, Load, Side, started
from tests.bench.shared import needs_servers
from tests.bench.table import Row, at_most

ROOT = Path(__file__).resolve().parents[3]
SECONDS = 4
FIGURES = {"median_s": ("median", "s"), "p99_s": ("p99", "s"), "cores": ("broker's CPU", " cores")}
# The highest ratios to Kafka, by side, rate and figure.
TARGETS = {
    ("jjq-kafka", 0, "cores"): 1,
    ("jjq-kafka", 500, "median_s"): 1.5,
    ("jjq-kafka", 500, "cores"): 1.75,
    ("jjq-synced", 500, "median_s"): 4,
    ("jjq-shared", 500, "median_s"): 4,
    ("jjq-subscribers", 500, "median_s"): 1.25,
    ("jjq-subscribers", 500, "cores"): 1.5,
    ("jjq-subscribers", 2000, "median_s"): 3,
    ("jjq-subscribers-synced", 500, "median_s"): 2,
    ("jjq-channels", 500, "median_s"): 3,
    ("jjq-nsq", 500, "median_s"): 10,
} | {
    (side, 100, figure): ratio
    for side in ("jjq-nsq", "jjq-subscribers", "jjq-channels")
    for figure, ratio in (("median_s", 2), ("cores", 2.5))
}


def measure(run: Run, side: Side, loads: Sequence[Load], seconds: float, profiler: str = "") -> Iterator[dict]:
    """Start a broker and a process of clients, and yield the figures of each load."""
    with run.place() as directory, started(run, side, directory) as endpoint:
        warm_up = (40, 1) if run.quick else side.warm_up
        plan = {"endpoint": endpoint, "warm_up": warm_up, "loads": loads, "seconds": seconds, "profiler": profiler}
        command = [sys.executable, "-m", "tests.bench.services.clients", json.dumps(plan)]
        with subprocess.Popen(command, cwd=ROOT, stdout=subprocess.PIPE) as clients:
            try:
                yield from map(json.loads, clients.stdout)
            except GeneratorExit:  # the caller needs no further loads
                clients.kill()
                raise
        assert clients.returncode == 0, f"the clients of {side.label} failed"


@needs_servers
def services(run: Run) -> list[Row]:
    found = {
        (name, load): figures
        for name, side in SIDES.items()
        for load, figures in zip(side.loads, measure(run, side, side.loads, 0.2 if run.quick else SECONDS), strict=True)
    }
    rows = []
    for (name, load), figures in found.items():
        for figure in filter(figures.__contains__, FIGURES):
            label, unit = FIGURES[figure]
            for peer in SIDES[name].peers:
                ratio = TARGETS.get((name, load.rate, figure)) if (peer, load.mode) == ("kafka", "linger") else None
                compared = [figures[figure]], [found[peer, load][figure]]
                what = f"{SIDES[name].label}, {load.label}: {label}"
                rows.append(Row(what, SIDES[peer].label, unit, *compared, at_most(ratio) if ratio else None))
    return rows


BENCHMARKS = {"services": services}
