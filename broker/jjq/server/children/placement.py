"""Decides which process runs each duty: a pipe, or maintenance. This module does no I/O.

Every duty starts in the broker. A load is a moving average of the share of a core that a duty takes.

- While the broker's duties together are busy, the heaviest moves to a child.
- It goes to the child with the least load, or to a new one if that is busy too and the limit allows.
- A crowded child passes a duty on, if that clearly evens out the load.
- A duty that has long been idle returns to the broker. A child without duties ends.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass

BUSY_LOAD = 0.1
IDLE_S = 600.0
_IDLE_LOAD = 0.02
_CROWDED_LOAD = 0.5
_AVERAGED_S = 20.0  # so two seconds of work at once count as busy, and the imports of a first batch do not


@dataclass
class _Duty:
    load: float = 0.0
    idle_s: float = 0.0
    child: int | None = None  # None for the broker


class Placement:
    """Places duties in at most `limit` children, which are numbered from 0."""

    def __init__(self, limit: int) -> None:
        self._max_children = limit
        self._duties: dict[str, _Duty] = {}

    def duties_by_child(self) -> dict[int, list[str]]:
        """Return the duties of each child that has any."""
        duties_by_child: dict[int, list[str]] = {}
        for name, duty in sorted(self._duties.items()):
            if duty.child is not None:
                duties_by_child.setdefault(duty.child, []).append(name)
        return duties_by_child

    def advance(self, elapsed_s: float, seconds: Mapping[str, float]) -> None:
        """Update the loads with the `seconds` that each duty used since the last call, and move duties as needed."""
        self._measure(elapsed_s, seconds)
        while self._load_of(None) > BUSY_LOAD:
            self._duties_by_load(None)[0].child = self._choose_child()
        for child in self.duties_by_child():
            if self._load_of(child) > _CROWDED_LOAD:
                self._relieve(child)

    def _measure(self, elapsed_s: float, seconds: Mapping[str, float]) -> None:
        """Update each duty's moving average of load. A long-idle duty is forgotten, which returns it to the broker."""
        for name in seconds:
            self._duties.setdefault(name, _Duty())
        decay = math.exp(-elapsed_s / _AVERAGED_S)
        for name, duty in list(self._duties.items()):
            duty.load = duty.load * decay + seconds.get(name, 0.0) / _AVERAGED_S
            duty.idle_s += elapsed_s
            if duty.load > _IDLE_LOAD:
                duty.idle_s = 0.0
            if duty.idle_s > IDLE_S:
                del self._duties[name]

    def _relieve(self, child: int) -> None:
        """Move one duty, other than the heaviest, from a crowded child to another child.

        A duty moves only if its new child then has clearly less load than the crowded child had before.
        """
        target = self._choose_child()
        room = self._load_of(child) - self._load_of(target) - BUSY_LOAD
        for duty in self._duties_by_load(child)[1:]:
            if _IDLE_LOAD < duty.load < room:
                duty.child = target
                return

    def _choose_child(self) -> int:
        """Choose the child with the least load, or a new one if that child is busy and the limit allows."""
        children = self.duties_by_child()
        lightest_child = min(children, key=self._load_of, default=0)
        if self._load_of(lightest_child) > BUSY_LOAD and len(children) < self._max_children:
            return min(set(range(self._max_children)) - children.keys())
        return lightest_child

    def _duties_by_load(self, child: int | None) -> list[_Duty]:
        duties = [duty for duty in self._duties.values() if duty.child == child]
        return sorted(duties, key=lambda duty: duty.load, reverse=True)

    def _load_of(self, child: int | None) -> float:
        return sum(duty.load for duty in self._duties.values() if duty.child == child)
