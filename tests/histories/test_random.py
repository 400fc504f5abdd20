"""Random histories, with writers, readers and maintenance at the same time in several processes."""

import random

import pytest

from tests.histories.clients import KEYED, RAW, SHAPES, TYPED
from tests.histories.rules import violations
from tests.histories.running import Mix
from tests.support.tiers import by_soak, by_tier

pytestmark = pytest.mark.timeout(1200)  # a busy machine slows four processes more than one
BACKENDS = ["directory", "directory-broker", "postgres", "postgres-broker"]


def check(processes, site, mix):
    history = processes.run(site, mix)
    if found := violations(history):
        print(site, mix, history, sep="\n")
    assert not found, "\n".join(map(str, found[:10]))


def check_seed(processes, sites, backend, shape, seed, **size):
    seed = f"{backend} {shape} {seed}"
    draw = random.Random(seed)
    site = sites(backend, shape=shape, partitions=draw.choice([1, 2, 3, 5]), is_marked=draw.random() < 0.4)
    check(processes, site, Mix.draw(site, seed, **size))


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.parametrize(("backend", "shape"), [("directory", TYPED), ("directory-broker", KEYED), ("directory", RAW)])
def test_a_short_history_keeps_the_rules(processes, sites, backend, shape):
    check_seed(processes, sites, backend, shape, 0, steps=8)


@pytest.mark.slow
@pytest.mark.sampled(6)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("backend", BACKENDS)
def test_a_history_keeps_the_rules(processes, sites, pytestconfig, backend, shape):
    check_seed(processes, sites, backend, shape, pytestconfig.option.sample_seed)


@pytest.mark.soak
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("number", range(by_soak(default=3, long=50)))
def test_many_histories_keep_the_rules(processes, sites, pytestconfig, backend, shape, number):
    check_seed(processes, sites, backend, shape, f"{pytestconfig.option.sample_seed} {number}", rounds=3)


RACES = {
    "commits": (8, ["push_atomically"], ["Table", "Table", "PointFeed", "PointFeed", "Slices"]),
    "pushes": (8, ["push", "push_many"], ["Table", "PointFeed", "TimeFeed", "NightlyFeed", "Slices"]),
    "corrections": (2, ["delete_and_push_day"], ["HttpCursor", "HttpCursor", "Kafka", "Table"]),
}


@pytest.mark.slow
@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize("backend", [pytest.param("directory", marks=pytest.mark.core), "postgres"])
def test_readers_that_hardly_pause_keep_the_rules(processes, sites, backend, race):
    partitions, operations, readers = RACES[race]
    site = sites(backend, shape=TYPED, partitions=partitions, is_marked=True)
    steps = by_tier(default=6, full=30)
    check(processes, site, Mix(0, [*operations, "maintain"], readers, rounds=1, steps=steps, rest=0.2))
