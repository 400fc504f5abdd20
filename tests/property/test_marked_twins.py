"""A marked topic answers every call as its unmarked twin does, except for the offsets' numbers."""

import random

import pytest

import jjq
from jjq.engine.maintenance import snapshots
from jjq.engine.swaps import hidden_topics
from tests.support.connector_stores import close_stores
from tests.support.marked_twins import KINDS, Twin, random_history


def differences(folder, kind, seed, history):
    """Returns the unmarked and the marked topic's answers to the calls for which they differ."""
    answers = []
    for name in ("unmarked", "marked"):
        with pytest.MonkeyPatch.context() as patch, jjq.open(folder / name, maintenance=False) as store:
            patch.setattr(snapshots, "MIN_TAIL_ROWS", 4)
            patch.setattr(
                hidden_topics, "_MAX_EARLIER_TOPICS", len(history)
            )  # its choice depends on the speed of the run
            twin = Twin(store, kind, seed, patch)
            if name == "marked":
                twin.topic.keep_offsets()
            try:
                answers.append(twin.run(history))
            finally:
                close_stores()
    unmarked, marked = answers
    assert isinstance(unmarked["table"], list)
    return {call: (answer, marked[call]) for call, answer in unmarked.items() if answer != marked[call]}


@pytest.mark.sampled(len(KINDS), fast=1)
@pytest.mark.parametrize("kind", KINDS)
def test_twins_agree_after_a_write_back_and_a_revert(tmp_path, kind):
    history = ["push", "commit", "write_back", "push", "backfill", "swap", "revert", "erase"]
    assert differences(tmp_path, kind, 0, history) == {}


@pytest.mark.parametrize("kind", ["compacted", "producer"])
def test_twins_agree_on_a_time_before_an_emptying(tmp_path, kind):
    assert differences(tmp_path, kind, 0, ["push", "empty", "swap", "revert", "erase"]) == {}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("kind", KINDS)
def test_twins_agree_after_a_random_history(tmp_path, kind, seed):
    history = random_history(random.Random(f"{kind} {seed}"))
    assert differences(tmp_path, kind, seed, history) == {}, history
