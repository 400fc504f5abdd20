"""A simulation of `DispatchState`: pushes, receives, cancellations and acknowledgements arrive at any point of a dispatch."""

import random
from collections import Counter
from dataclasses import dataclass

import pytest

from jjq.engine.channels.dispatch_state import DispatchState, divide_records

LIMITS = {"a": 1, "b": 3, "c": 1000, "d": 1000}  # each consumer's max_in_flight


@dataclass(eq=False)
class Receive:
    consumer: str
    most: int


class Simulation:
    """It never runs the periodic check, so a lost wake-up leaves records undelivered."""

    def __init__(self, seed):
        self.random, self.dispatch_state = random.Random(seed), DispatchState()
        self.available = self.pushed = self.delivered = 0
        self.in_flight, self.waiting, self.dispatch = Counter(), [], None

    def push(self):
        count = self.random.choice([1, 1, 1, 7])
        self.available, self.pushed = self.available + count, self.pushed + count
        self.dispatch_state = self.dispatch_state.notify()

    def join(self):
        self.waiting.append(Receive(self.random.choice(list(LIMITS)), self.random.choice([1, 1, 5])))
        self.dispatch_state = self.dispatch_state.join(self.waiting[-1])

    def cancel(self):
        if self.waiting:
            self.dispatch_state = self.dispatch_state.leave(
                [self.waiting.pop(self.random.randrange(len(self.waiting)))]
            )

    def ack(self):
        if holders := sorted(+self.in_flight):
            self.in_flight[consumer := self.random.choice(holders)] -= 1
            self.dispatch_state = self.dispatch_state.free(consumer)

    def step(self):
        """Advances the running dispatch, or begins one. Returns False if there is nothing to do."""
        if self.dispatch is None:
            if not self.dispatch_state.needs_dispatch(is_watching=True):
                return False
            self.dispatch = self.run_dispatch()
        if not next(self.dispatch, False):
            self.dispatch = None
        return True

    def run_dispatch(self):
        ready, self.dispatch_state = self.dispatch_state.ready_receives, self.dispatch_state.begin_dispatch()
        yield True
        offered, served, full = self.available, {}, []
        yield True
        for receive, share in zip(ready, divide_records([each.most for each in ready], offered), strict=False):
            room = LIMITS[receive.consumer] - self.in_flight[receive.consumer]
            if count := min(share, room, offered):
                served[receive], offered, self.available = count, offered - count, self.available - count
                self.in_flight[receive.consumer] += count
            elif offered and not room:
                full.append(receive.consumer)
        yield True
        self.dispatch_state = self.dispatch_state.end_dispatch(served, full, at_end=not offered)
        for receive, count in served.items():
            assert count <= receive.most
            if receive in self.waiting:
                self.waiting.remove(receive)
                self.delivered += count
            else:  # it was cancelled during the dispatch, so its records are released
                self.in_flight[receive.consumer] -= count
                self.available += count
                self.dispatch_state = self.dispatch_state.free(receive.consumer).notify()


@pytest.mark.slow
def test_no_record_waits_while_a_consumer_has_room():
    for seed in range(100):
        run = Simulation(seed)
        for _ in range(30):
            for _ in range(10):
                run.random.choice([run.push, run.join, run.join, run.cancel, run.ack, *[run.step] * 5])()
                assert list(run.dispatch_state.queue) == run.waiting, seed  # in the order of arrival
            assert not all(run.step() for _ in range(200)), seed  # it does not spin
            has_room = any(run.in_flight[each.consumer] < LIMITS[each.consumer] for each in run.waiting)
            assert not (run.available and has_room), seed
            assert run.delivered + run.available == run.pushed, seed


def test_only_a_periodic_check_makes_a_process_on_standby_dispatch():
    idle = DispatchState().join(Receive("a", 1)).begin_dispatch().end_dispatch([], [], at_end=True)
    assert [idle.notify().needs_dispatch(is_watching=each) for each in (True, False)] == [True, False]
    assert [idle.needs_dispatch(is_watching=True), idle.check().needs_dispatch(is_watching=False)] == [False, True]


@pytest.mark.parametrize(
    ("wanted", "available", "expected"),
    [
        ([5, 5, 5], 0, [5]),
        ([5, 5, 5], 1, [5]),
        ([5, 5, 5], 2, [1, 5]),
        ([100, 100, 100], 31, [11, 10, 100]),
        ([100, 1, 100], 21, [10, 1, 100]),
        ([2, 3, 4], 1000, [2, 3, 4]),
    ],
)
def test_records_are_divided_evenly(wanted, available, expected):
    assert divide_records(wanted, available) == expected


def test_owner_wakes_at_the_earliest_deadline_that_applies():
    receive = Receive("a", 1)
    idle = DispatchState().join(receive).begin_dispatch().end_dispatch([], [], at_end=True).check_later(5, 9)
    assert [idle.wake_at(is_watching=each) for each in (True, False)] == [5, 9]
    assert [idle.check_if_due(now, is_watching=True).may_have_more for now in (4, 5)] == [False, True]
    acking = idle.acknowledge_by(2).acknowledge_by(3)
    assert [acking.is_due(now, is_watching=True) for now in (1, 2)] == [False, True]
    ended = [acking.end_transaction(needs_thread=False, has_acks=each) for each in (True, False)]
    assert [each.wake_at(is_watching=True) for each in ended] == [2, 5]
    served = idle.leave([receive]).collect_by(receive, 7)
    assert [each.wake_at(is_watching=True) for each in (served, served.collect(receive))] == [7, float("inf")]
