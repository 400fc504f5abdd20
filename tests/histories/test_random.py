"""Histories in several processes: random ones, with writers, readers and maintenance at the same time, and kills."""

import itertools
import random

import pytest

from tests.histories.erasure import check_erasure
from tests.histories.kills import run_and_kill
from tests.histories.overlaps import two_writers
from tests.histories.rows import KEYED, RAW, SHAPES, TYPED
from tests.histories.rules import check
from tests.histories.running import Mix, run_mix
from tests.support.tiers import by_soak, by_tier

pytestmark = pytest.mark.timeout(1200)  # a busy machine slows four processes more than one
BACKENDS = ["directory", "directory-broker", "postgres", "postgres-broker"]


def check_mix(processes, site, mix):
    print(site, mix, sep="\n")
    history = run_mix(processes, site, mix)
    check(history)
    check_erasure(site, history)


def check_seed(processes, sites, backend, shape, seed, **size):
    seed = f"{backend} {shape} {seed}"
    draw = random.Random(seed)
    partitions = draw.choice([1, 2, 3, 5])
    is_cold = backend.startswith("directory") and draw.random() < 0.4
    has_history = shape != KEYED and draw.random() < 0.5
    site = sites(backend, shape=shape, partitions=partitions, is_cold=is_cold, has_history=has_history)
    check_mix(processes, site, Mix.draw(site, seed, **size))


@pytest.mark.slow
@pytest.mark.core
@pytest.mark.parametrize(("backend", "shape"), [("directory", TYPED), ("directory-broker", KEYED), ("directory", RAW)])
def test_a_short_history_keeps_the_rules(processes, sites, backend, shape):
    check_seed(processes, sites, backend, shape, 0, steps=8)


@pytest.mark.sampled(2)
@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.crash
@pytest.mark.sampled(1)
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize("number", range(by_soak(default=2, long=50)))
def test_a_history_with_kills_keeps_the_rules(processes, sites, pytestconfig, shape, number):
    seed = f"{pytestconfig.option.sample_seed} kills {number}"
    check_seed(processes, sites, "directory", shape, seed, has_kills=True, rest=8)


@pytest.mark.slow
@pytest.mark.crash
@pytest.mark.parametrize(
    ("shape", "operation"),
    [
        pytest.param(KEYED, "empty", marks=pytest.mark.core),
        pytest.param(TYPED, "load_day"),
        *(pytest.param(KEYED, name, marks=pytest.mark.exhaustive) for name in ("load_day", "revert")),
        *(pytest.param(TYPED, name, marks=pytest.mark.exhaustive) for name in ("overwrite", "trim", "redact")),
    ],
)
def test_a_kill_after_each_transaction_keeps_the_rules(processes, sites, shape, operation):
    site = sites("directory", shape=shape, partitions=2)
    with processes.pipes() as (*_, forks), two_writers(site) as (owner, _):
        for step in itertools.count(1):
            if not run_and_kill(forks, owner, operation, step, only_commits=True):
                break
            owner.run("push_atomically")
        assert step > 1
        owner.run_now("maintain verify")


RACES = {
    "commits": (8, ["push_atomically"], ["Table", "Table", "PointFeed", "PointFeed", "Slices"]),
    "pushes": (8, ["push", "push_many"], ["Table", "PointFeed", "TimeFeed", "NightlyFeed", "Slices"]),
    "corrections": (2, ["delete_and_push_day"], ["HttpCursor", "HttpCursor", "Kafka", "Table"]),
    "feeds": (2, ["load_day", "delete_and_push_day"], ["PointFeed", "TimeFeed", "VersionFeed", "SparkFeed"]),
}


@pytest.mark.sampled(5)
@pytest.mark.slow
@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize("backend", [pytest.param("directory", marks=pytest.mark.core), "postgres"])
def test_readers_that_hardly_pause_keep_the_rules(processes, sites, backend, race):
    partitions, operations, readers = RACES[race]
    site = sites(backend, shape=TYPED, partitions=partitions, has_history=race == "feeds")
    steps = by_tier(default=6, full=30)
    check_mix(processes, site, Mix(0, [*operations, "maintain"], readers, rounds=1, steps=steps, rest=0.2))
