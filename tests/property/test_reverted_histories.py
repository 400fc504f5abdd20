"""After any history, a replacement and its revert change no read of the table or of its past."""

import random

import pytest

import jjq
from jjq.engine.maintenance import snapshot_rules
from tests.support.connector_stores import close_stores
from tests.support.random_histories import KINDS, RandomTable, random_history


def differences(folder, kind, seed, history):
    """Returns the answers before the replacement and after its revert, for the reads in which they differ."""
    with pytest.MonkeyPatch.context() as patch, jjq.open(folder, maintenance=False) as store:
        patch.setattr(snapshot_rules, "MIN_TAIL_ROWS", 4)
        table = RandomTable(store, kind, seed, patch)
        try:
            table.run([*history, "erase"])
            before = table.answers()
            table.replace_and_revert()
            after = table.answers()
        finally:
            close_stores()
    assert isinstance(before["table"], list)
    return {call: (answer, after[call]) for call, answer in before.items() if answer != after[call]}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("kind", KINDS)
def test_revert_changes_no_read_after_a_write_back(tmp_path, kind):
    assert differences(tmp_path, kind, 0, ["push", "commit", "write_back", "push", "backfill"]) == {}


@pytest.mark.sampled(fast=1)
@pytest.mark.parametrize("kind", ["compacted", "producer"])
def test_revert_changes_no_read_at_a_time_before_an_emptying(tmp_path, kind):
    assert differences(tmp_path, kind, 0, ["push", "empty"]) == {}


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("kind", KINDS)
def test_revert_changes_no_read_after_a_random_history(tmp_path, kind, seed):
    history = random_history(random.Random(f"{kind} {seed}"))
    assert differences(tmp_path, kind, seed, history) == {}, history
