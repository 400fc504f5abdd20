"""Ends the transactions of a partition's former owner before another member gets that partition.

A processor restores its state up to the end of a changelog, and then continues from the committed offset. That end
excludes held records, so a commit in between would lose an update.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Collection

from jjq.server.kafka.state import State, log
from jjq.server.operations.internals import Overtaken, Phase

WAIT_S = 25.0  # clients wait 30 s for an assignment
POLL_S = 0.1


def is_held(state: State, group: str, partitions: Collection[tuple[str, int]], is_overdue: bool) -> bool:
    """Whether transactions hold offsets of the partitions. If overdue, it also ends them for the next call. It blocks."""
    held = state.transactions

    def holders() -> set[str]:
        return {name for partition, name in held.unstable_offsets(group).items() if partition in partitions}

    names = holders()
    for row in map(held.find, names if is_overdue else ()):
        with contextlib.suppress(Overtaken):
            if row.phase == Phase.COMMITTING:
                held.commit(row)
            elif row.is_open and row.id in holders():  # the row may be that of the producer's next transaction
                held.save(row._replace(phase=Phase.CANCELLED))
                log.warning(
                    "aborted the Kafka transaction %r, because the group %r has reassigned its input", row.id, group
                )
    return bool(names)


def withheld(
    state: State, group: str, since: dict[tuple[str, int], float], free: set[tuple[str, int]]
) -> set[tuple[str, int]]:
    """The free partitions that the consumer protocol must grant later. It notes in `since` when each began to wait."""
    held = free.intersection(state.transactions.unstable_offsets(group))
    now = time.monotonic()
    for partition in free - held:
        since.pop(partition, None)
    if overdue := {partition for partition in held if now - since.setdefault(partition, now) > WAIT_S}:
        is_held(state, group, overdue, True)
    return held
