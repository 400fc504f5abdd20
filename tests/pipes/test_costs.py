"""What pipes cost on a shared store, in round trips."""

import json

import pytest

import jjq
from jjq.engine.pipes.runner import PipeRunner
from tests.support.costs import WIDTHS, counting

pytestmark = pytest.mark.slow


@pytest.mark.exhaustive
def test_idle_pipes_cost_as_much_as_one(shared):
    """A runner repeats this cycle once a second."""
    costs = []
    with jjq.open(shared.url, maintenance=False) as store:
        runner = PipeRunner(store.context, lambda *_: True)
        for numbers in (range(1), range(1, 100)):
            for number in numbers:
                store.create_topic(f"source{number}", partitions=2)
                store.create_pipe(f"source{number}", f"table{number}")
            cycles = []
            for _ in range(4):  # the first loads the pipes, and a timer may add a check to another
                with counting() as cost:
                    runner._refresh()
                    runner._run_round(list(runner._active_pipes.values()), 0.02)
                cycles.append(cost.round_trips)
            costs.append((len(runner._active_pipes), min(cycles)))
    assert costs == [(1, costs[0][1]), (100, costs[0][1])]
    assert costs[0][1] <= 4


@pytest.mark.sampled(1)
@pytest.mark.parametrize("key", [None, "id"])
def test_batch_costs_the_same_at_any_width(shared, key):
    costs = []
    with jjq.open(shared.url, maintenance=False) as store:
        for width in WIDTHS:
            source = store.create_topic(f"source{width}", partitions=width)
            store.create_pipe(source.name, f"table{width}", key=key)
            runner = PipeRunner(store.context, lambda pipe, name=f"table{width}": pipe.name == name)
            for _ in range(3):
                source.push_many([json.dumps({"id": n}) for n in range(1000)], keys=list(range(1000)))
                runner._refresh()
                with counting() as cost:
                    runner._run_round(list(runner._active_pipes.values()), 0)
            assert store.pipe(f"table{width}").rows == 3000
            costs.append(cost)
    assert costs[0] == costs[1]
    assert (costs[0].round_trips <= 14, costs[0].store_wide_locks) == (True, 0), costs
