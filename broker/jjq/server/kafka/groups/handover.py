"""Ends the transactions of a partition's former owner before another member gets that partition.

A processor restores its state up to the end of a changelog, and then continues from the committed offset. That end
excludes pending records, so a commit in between would lose an update.
"""

import contextlib
import time
from collections.abc import Collection

from jjq.server.kafka.state import ServerState, log
from jjq.server.operations.internals import Phase, TransactionConflict

WAIT_S = 25.0  # clients wait 30 s for an assignment
POLL_S = 0.1


def has_pending_offsets(
    state: ServerState, group: str, partitions: Collection[tuple[str, int]], is_overdue: bool
) -> bool:
    """Return whether open transactions have offsets of a group in these partitions. This call blocks.

    With `is_overdue`, also end those transactions, so that the next call does not find them. A commit that has begun is
    completed, and any other transaction is aborted.
    """
    transactions = state.transactions

    def find_pending_ids() -> set[str]:
        return {name for partition, name in transactions.unstable_offsets(group).items() if partition in partitions}

    pending_ids = find_pending_ids()
    for row in map(transactions.find, pending_ids if is_overdue else ()):
        with contextlib.suppress(TransactionConflict):
            if row.phase == Phase.COMMITTING:
                transactions.commit(row)
            # Check again, because the row may by now belong to the producer's next transaction.
            elif row.is_open and row.id in find_pending_ids():
                transactions.save(row._replace(phase=Phase.CANCELLED))
                log.warning(
                    "aborted the Kafka transaction %r, because the group %r has reassigned its input", row.id, group
                )
    return bool(pending_ids)


def withhold_partitions(
    state: ServerState, group: str, withheld_since: dict[tuple[str, int], float], free_partitions: set[tuple[str, int]]
) -> set[tuple[str, int]]:
    """Return the free partitions that cannot be granted yet, because open transactions have offsets in them.

    `withheld_since` is updated with the time at which each partition began to wait. After WAIT_S, the transactions of a
    waiting partition are ended.
    """
    unstable_partitions = free_partitions.intersection(state.transactions.unstable_offsets(group))
    now = time.monotonic()
    for partition in free_partitions - unstable_partitions:
        withheld_since.pop(partition, None)
    overdue_partitions = {
        partition for partition in unstable_partitions if now - withheld_since.setdefault(partition, now) > WAIT_S
    }
    if overdue_partitions:
        has_pending_offsets(state, group, overdue_partitions, True)
    return unstable_partitions
