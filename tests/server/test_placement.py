"""Which process runs each pipe, and maintenance."""

import random

import pytest

from jjq.server.children.placement import IDLE_S, Placement


def run(placement, seconds, **loads):
    """Returns the duties of each child after a period of constant loads."""
    for _ in range(int(seconds)):
        placement.advance(1, loads)
    return sorted(placement.duties_by_child().values())


def test_light_work_and_one_slow_batch_stay_in_the_broker():
    placement = Placement(4)
    assert run(placement, 1, a=1.5) == []
    assert run(placement, 1000, a=0.05, maintenance=0.01) == []


def test_each_busy_duty_gets_a_child():
    assert run(Placement(4), 60, a=0.8, b=0.7, maintenance=0.3, light=0.01) == [["a"], ["b"], ["maintenance"]]


def test_duties_share_children_beyond_the_limit():
    assert run(Placement(2), 60, a=0.9, b=0.3, c=0.3) == [["a"], ["b", "c"]]


def test_many_light_pipes_leave_the_broker_too():
    children = run(Placement(2), 200, **{f"p{number}": 0.0095 for number in range(50)})
    assert sum(map(len, children)) == 40


def test_pipes_that_become_busy_in_one_child_are_separated():
    placement = Placement(2)
    run(placement, 10, a=0.8)
    run(placement, 100)
    assert run(placement, 10, b=0.8) == [["a", "b"]]
    assert run(placement, 60, a=0.5, b=0.5) == [["a"], ["b"]]


def test_child_outlasts_a_pause_but_not_long_idleness():
    placement = Placement(2)
    run(placement, 10, a=1)
    assert run(placement, IDLE_S / 2) == [["a"]]
    assert run(placement, IDLE_S) == []


@pytest.mark.parametrize("seed", range(5))
def test_constant_loads_settle(seed):
    draw = random.Random(seed)
    loads = {f"p{number}": draw.uniform(0.03, 0.6) for number in range(8)}
    placement = Placement(3)
    settled = run(placement, 300, **loads)
    assert len(settled) == 3
    assert all(run(placement, 1, **loads) == settled for _ in range(20))
