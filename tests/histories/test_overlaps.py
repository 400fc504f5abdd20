"""One operation runs at a chosen step inside another."""

import pytest

from jjq.plans.plan import Swap
from jjq.scans.source import LogAccess
from tests.histories.overlaps import Interruption, before_next, two_writers
from tests.histories.rows import KEYED, RAW, TYPED
from tests.support.tiers import sample


@pytest.mark.parametrize(
    ("shape", "before", "step", "racer"),
    [
        (TYPED, "", "commit", "load_shared_day"),
        (TYPED, "", "commit", "load_shared_day delete_day"),
        (TYPED, "load_shared_day", "swap_topic", "load_shared_day"),
        (RAW, "load_shared_day", "swap_topic", "push_many send_to_kafka push"),
        (KEYED, "", "commit", "load_shared_day"),
    ],
)
def test_a_load_keeps_the_rules_beside_another_writer(sites, shape, before, step, racer):
    with two_writers(sites("directory", shape=shape, partitions=2)) as (owner, other):
        owner.run_now(before)
        with Interruption(step, lambda: other.run_now(racer)) as interruption:
            owner.run_now("load_shared_day")
        assert interruption.has_run, interruption.steps


@pytest.mark.parametrize("force", [False, True])
@pytest.mark.parametrize("append", ["push_many", "send_to_kafka"])
def test_a_revert_keeps_the_rules_beside_appends(sites, append, force):
    with two_writers(sites("directory", shape=TYPED, partitions=2)) as (owner, other):
        interruption = Interruption("plan_intact", lambda: other.run_now(append))
        owner.run_now("revert", force=force, beside=lambda: interruption)
        assert interruption.has_run, interruption.steps


@pytest.mark.parametrize(
    ("owner_of_step", "step", "racer"),
    [(LogAccess, "slices", "empty"), (LogAccess, "slices", "push_many trim"), (Swap, "tally", "erase_replaced")],
)
def test_a_delete_that_loses_its_records_or_draft_reports_a_conflict(sites, monkeypatch, owner_of_step, step, racer):
    with two_writers(sites("directory", shape=TYPED, partitions=1)) as (owner, other):
        before_next(monkeypatch, owner_of_step, step, lambda: owner.run_now(racer))
        other.run_now("delete_day")
    assert other.calls[-1].error == "commit_conflict"


@pytest.mark.parametrize("step", ["draft_topic", "swap_topic"])
@pytest.mark.parametrize("racer", ["maintain", "push_many", "delete_day", "redact", "trim", "empty"])
def test_an_added_key_keeps_the_rules_beside_another_writer(sites, step, racer):
    with two_writers(sites("directory", shape=TYPED, partitions=1)) as (owner, other):
        with Interruption(step, lambda: owner.run_now(racer)) as interruption:
            other.run_now("add_key")
        assert interruption.has_run, interruption.steps
        has_key = bool(owner.topic().key)
    assert has_key == (other.calls[-1].error is None)
    assert has_key or racer != "maintain"


RACES = [
    *((TYPED, "load_day", racer) for racer in ("erase_replaced", "add_partition", "redact", "empty", "overwrite")),
    (TYPED, "load_day", "load_day load_day"),
    (TYPED, "delete_day", "redact"),
    (TYPED, "delete_day", "erase_replaced"),
    (TYPED, "delete_day", "empty"),
    (TYPED, "delete_day", "push_many maintain"),
    (TYPED, "load_shared_day load_shared_day", "load_shared_day"),
    (TYPED, "commit_stage", "swap"),
    (TYPED, "commit_stage", "delete_day erase_replaced"),
    (RAW, "redact", "delete_day"),
    (KEYED, "load_day", "empty"),
    (KEYED, "load_day", "swap"),
    (KEYED, "delete_day", "empty"),
    (KEYED, "load_shared_day delete_shared_day", "load_shared_day"),
]


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize(("shape", "operation", "racer"), RACES)
def test_a_race_at_any_step_keeps_the_rules(sites, shape, operation, racer):
    def race(step):
        with two_writers(sites("directory", shape=shape, partitions=2)) as (owner, other):
            interruption = Interruption(step, lambda: owner.run_now(racer))
            with interruption:
                other.run_now(operation)
        return interruption.steps

    steps = race("never")
    for number in sample(range(1, len(steps) + 1), 5):
        race(number)
