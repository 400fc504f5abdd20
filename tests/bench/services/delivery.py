"""Delivery times at a rate that fills no queue, and the highest rate at which each broker keeps those times."""

import contextlib
import itertools
import statistics
from collections.abc import Iterator

from tests.bench.run import Run
from tests.bench.services import FIGURES, SECONDS, measure
from tests.bench.services.sides import SIDES, Load
from tests.bench.table import Row

COMPARED = ("jjq-subscribers-synced", "jjq-channels-synced", "jjq-synced")
BASE_RATE, BASE_RUNS = 100, 5
STEPS, STEP_RUNS = (150, 200, 300, 400, 600, 800, 1200, 1600, 2400, 3200, 4800, 6400), 3
SLOWDOWN = 2  # a broker is saturated once its median delivery time has grown by this factor


def saturation_rate(base: list[dict], later: Iterator[dict]) -> int:
    """The last rate before the first saturated one. `later` has the figures of each step's runs."""
    limit, passed = SLOWDOWN * statistics.median(figures["median_s"] for figures in base), BASE_RATE
    for rate in STEPS:
        if statistics.median(figures["median_s"] for figures in itertools.islice(later, STEP_RUNS)) > limit:
            break
        passed = rate
    return passed


def _ramp(run: Run, name: str) -> tuple[list[dict], int]:
    loads = [Load(BASE_RATE)] * BASE_RUNS + [Load(rate) for rate in STEPS for _ in range(STEP_RUNS)]
    with contextlib.closing(measure(run, SIDES[name], loads, 0.2 if run.quick else SECONDS)) as runs:
        base = list(itertools.islice(runs, BASE_RUNS))
        return base, saturation_rate(base, runs)


def delivery(run: Run) -> list[Row]:
    (kafka, kafka_rate), rows = _ramp(run, "kafka"), []
    for name in COMPARED:
        (ours, rate), side = _ramp(run, name), SIDES[name].label.removesuffix(", synced")
        for figure, (label, unit) in FIGURES.items():
            compared = ([figures[figure] for figures in runs] for runs in (ours, kafka))
            rows.append(Row(f"{side}, {Load(BASE_RATE).label}: {label}", "Kafka", unit, *compared))
        rows.append(Row(f"{side}: saturation rate", "Kafka", "/s", [rate], [kafka_rate]))
    return rows


BENCHMARKS = {"delivery": delivery}
