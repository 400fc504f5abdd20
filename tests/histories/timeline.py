"""The states that a table may have had during a history.

A write takes effect at some moment between its start and its end, so overlapping writes have several possible orders, and
a killed write may have no effect. A later read of the table settles what happened, and all reads after it must agree.
"""

import bisect
import math
from typing import NamedTuple

from tests.histories.history import Call, Effect, History, Read, State, View, Write


class _World(NamedTuple):
    state: State
    pending: frozenset[Effect]


class Timeline:
    def __init__(self, history: History) -> None:
        writes = [write for write in history.writes if write.effects]
        events = [(write.began, _begin, write) for write in writes]
        events += [(write.ended, _end, write) for write in writes]
        for read in history.reads:
            is_quiet = not any(write.overlaps(read.began, read.ended) for write in writes)
            if read.view is View.TABLE and is_quiet and not read.error:
                events.append((read.ended, _settle, read))
        worlds = {_World(frozenset(), frozenset())}
        self._times = [-math.inf]
        self._states: list[set[State]] = [{frozenset()}]
        for at, step, call in sorted(events, key=lambda event: event[0]):
            worlds = step(worlds, call)
            self._times.append(at)
            self._states.append({world.state for world in worlds})

    def during(self, call: Call) -> set[State]:
        first = bisect.bisect_left(self._times, call.began) - 1
        last = bisect.bisect_right(self._times, call.ended)
        return set().union(*self._states[first:last])


def _begin(worlds: set[_World], write: Write) -> set[_World]:
    """Adds a write's effects to the pending ones, and applies any of them in any order."""
    reached: set[_World] = set()
    new = {_World(state, pending.union(write.effects)) for state, pending in worlds}
    while new:
        reached |= new
        new = {_World(effect.apply(state), pending - {effect}) for state, pending in new for effect in pending}
        new -= reached
    return reached


def _end(worlds: set[_World], write: Write) -> set[_World]:
    if write.is_uncertain:
        return {_World(state, pending.difference(write.effects)) for state, pending in worlds}
    return {world for world in worlds if world.pending.isdisjoint(write.effects)}


def _settle(worlds: set[_World], read: Read) -> set[_World]:
    """Keeps the state that a read saw. If it saw an impossible one, the rules report that."""
    seen = frozenset(read.rows)
    return {world for world in worlds if world.state == seen} or worlds
