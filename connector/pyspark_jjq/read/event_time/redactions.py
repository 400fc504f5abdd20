"""Reports the records of a backlog whose time was erased too late for its first range, which reads all null times.

Only the erased time could tell whether such a record has been read, so delivering it might repeat it.
"""

from collections.abc import Sequence

from jjq import Topic
from jjq.access.erased_times import erased_times
from pyspark_jjq.read.event_time.blocks import TopicTimes
from pyspark_jjq.read.event_time.column import NULL_TIME, TimeRange, find_column
from pyspark_jjq.read.ranges import LossPolicy
from pyspark_jjq.read.stream_losses import START_OVER


def report_erased_times(
    topic: Topic, times: TimeRange, unread_ranges: Sequence[tuple[int, int, int]], policy: LossPolicy
) -> None:
    """Report a loss if a redaction since the backlog was fixed has left null times among the unread records.

    `unread_ranges` has (partition, start, end) tuples. `topic` must have been opened after those ranges were planned or
    read, so that it knows of the redaction.
    """
    column = find_column(topic, times.column)
    last_known_redaction = times.redaction_times.get(topic.id, 0)
    for redaction in erased_times(topic.row, column.path[0], last_known_redaction):
        erased_ranges = {partition: (low, high) for partition, low, high in redaction.offset_ranges}
        for partition, start, end in unread_ranges:
            low, high = erased_ranges.get(partition, (0, 0))
            if _has_null(topic, times.column, partition, max(start, low), min(end, high)):
                finish_advice = (
                    "" if redaction.finished_at else "let the redaction finish, or repeat it if it has stopped. Then "
                )
                policy.report_loss(
                    f"a redaction erased {times.column!r} in topic {topic.name!r} while eventTimeOrder was reading its "
                    f"backlog, so any redacted records that were unread are skipped. To get each record once, {finish_advice}"
                    f"{START_OVER}",
                    topic=topic.name,
                    redacted_at=redaction.finished_at,
                )
                break


def _has_null(topic: Topic, column: str, partition: int, start: int, end: int) -> bool:
    if start >= end:
        return False
    source = TopicTimes(topic, column)
    blocks = source.batch_blocks([topic.reader.plan(partition, start, end, skip_lost=True)])
    block_times = source.read([block for block in blocks if block.overlaps(NULL_TIME, NULL_TIME)])
    return any(times is not None and NULL_TIME in times for _, times in block_times)
