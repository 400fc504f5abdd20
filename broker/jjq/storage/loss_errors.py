"""The errors for a read whose records are no longer in the log."""

from jjq.base.checks import counted
from jjq.errors import DataLoss


def reassigned_offsets_error(topic: str, partition: int, start: int, end: int, reused_from: int) -> DataLoss:
    return DataLoss(
        f"partition {partition} of topic {topic!r} lost its end in a power cut or failover: offsets from {reused_from} on "
        f"were reassigned after [{start}, {end}) was planned",
        topic=topic,
        partition=partition,
        asked=start,
        earliest=reused_from,
        lost=end - max(start, reused_from),
    )


def missing_records_error(topic: str, partition: int, asked_offset: int, earliest: int, end: int) -> DataLoss:
    lost_count = min(earliest, end) - asked_offset
    return DataLoss(
        f"partition {partition} of topic {topic!r}: offset {asked_offset} was asked for, the earliest left is "
        f"{earliest}; {counted(lost_count, 'record is gone', 'records are gone')}",
        topic=topic,
        partition=partition,
        asked=asked_offset,
        earliest=earliest,
        lost=lost_count,
    )
