"""The time at which each topic last lost records from its beginning, to retention, a history, a trim or `empty`."""

from jjq.catalog.rows import Driver, Statements


def record_removal(tx: Statements, topic_id: str, now: int) -> None:
    """Saves the time of a removal, if the start of a partition has moved since the last call."""
    tx.run_many("record_removal", [{"topic_id": topic_id, "now": now}])


def last_removal(reads: Driver, topic_id: str) -> int | None:
    """Returns the time of the last removal, or None if the topic has all its records.

    A removal by an older version counts as happening now until it is recorded.
    """
    removed_records = sum(row[2] for row in reads.rows("partitions", topic_id=topic_id))
    if not removed_records:
        return None
    row = reads.row("removal_time", topic_id=topic_id)
    return row[1] if row is not None and row[0] == removed_records else reads.now_us()
