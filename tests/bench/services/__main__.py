"""Measure sides of the benchmark `services` alone, and print a line of JSON for each rate."""

import argparse
import dataclasses
import json

from tests.bench.run import Run
from tests.bench.services import ROOT, SECONDS, measure
from tests.bench.services.sides import SIDES

parser = argparse.ArgumentParser(prog="python -m tests.bench.services", description=__doc__)
parser.add_argument("sides", nargs="+", choices=SIDES)
parser.add_argument("--rate", type=int, action="append", help="records a second; repeat it for several rates")
parser.add_argument("--seconds", type=float, default=SECONDS, help="the duration of each rate")
parser.add_argument("--quick", action="store_true", help="shorten the warm-up to a second")
parser.add_argument("--profiler", default="", metavar="COMMAND", help="run at each rate, with {pid} for the broker")
for setting in ("topics", "partitions", "pipes"):
    parser.add_argument(f"--{setting}", type=int)
parser.add_argument("--sync", choices=("always", "interval", "none"))
parser.add_argument("--shared", action="store_true", default=None, help="use PostgreSQL and MinIO")
options = parser.parse_args()

for name in options.sides:
    changes = {key: value for key, value in vars(options).items() if value is not None and hasattr(SIDES[name], key)}
    side = dataclasses.replace(SIDES[name], **changes)
    run = Run(ROOT / "out" / "bench", quick=options.quick)
    for figures in measure(run, side, options.rate or side.rates, options.seconds, options.profiler):
        print(json.dumps({"side": name} | {key: round(value, 4) for key, value in figures.items()}), flush=True)
