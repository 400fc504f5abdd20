"""Finds a topic's versions for its change feed, including those that have left the list; see decision 95.

A keyed topic keeps them all while their records remain. Any other topic keeps its recent ones, and of the older ones
only the first and last of each minute.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from jjq.catalog import commit_times
from jjq.catalog.rows import MAX_OFFSET, Driver, Statements, topic_row
from jjq.model import TopicRow

_RECENT_VERSIONS = 4  # most searches end among this many versions
_THINNED_AT_ONCE = 100_000


class FeedVersionRow(NamedTuple):
    number: int
    recorded_at: int
    operation: str
    ends: list[int]
    lineages: list[int]
    current_until: int


def _read_versions(
    reads: Statements | Driver, statement: str, topic: TopicRow, number: int, count: int
) -> list[FeedVersionRow]:
    """Reads versions, oldest first. Of a version that is in both tables, it takes the row with `current_until`."""
    rows = reads.rows(statement, topic_id=topic.id, origin=topic.table_id, number=number, count=count)
    by_number = {row[0]: row for row in sorted(rows, key=lambda row: (row[0], row[5]))}
    return [FeedVersionRow(*row[:3], json.loads(row[3]), json.loads(row[4]), row[5]) for row in by_number.values()]  # type: ignore[call-arg]


def read_up_to(reads: Driver, topic: TopicRow, number: int, count: int = 1) -> list[FeedVersionRow]:
    return _read_versions(reads, "feed_versions_up_to", topic, number, count)[-count:]


def read_after(reads: Statements | Driver, topic: TopicRow, number: int, count: int) -> list[FeedVersionRow]:
    return _read_versions(reads, "feed_versions_after", topic, number, count)[:count]


def find_last(reads: Driver, topic: TopicRow, matches: Callable[[FeedVersionRow], bool]) -> FeedVersionRow | None:
    """Returns the last version for which `matches` is true, or None.

    If `matches` is true for a version, it must be true for all earlier versions. The search goes back from the newest
    version in growing steps, and then bisects.
    """
    recent_versions = read_up_to(reads, topic, MAX_OFFSET, _RECENT_VERSIONS)
    best_match = next(filter(matches, reversed(recent_versions)), None)
    if best_match is not None or len(recent_versions) < _RECENT_VERSIONS:
        return best_match
    # The answer is `best_match`, or lies between `low` and `high`.
    low = -1
    high = recent_versions[0].number
    step = _RECENT_VERSIONS
    while high - low > 1:
        step *= 4
        middle = max((low + high) // 2, high - step)
        if (rows := read_up_to(reads, topic, middle)) and not matches(rows[0]):
            high = rows[0].number
        else:
            low = middle
            best_match = rows[0] if rows else None
    return best_match


def is_within(end_offsets: Sequence[int], offsets: Mapping[int, int]) -> bool:
    """Whether a version has no record from these offsets on."""
    return all(
        end_offsets[partition] <= offset for partition, offset in offsets.items() if partition < len(end_offsets)
    )


def maintain(driver: Driver) -> None:
    """Deletes the versions that change feeds can no longer read, and thins out old versions of unkeyed topics.

    A version has expired when all its records are gone. The newest expired version of each topic is kept.
    """
    work_rows = driver.rows("feed_version_work", recent=commit_times.RECENT_COMMITS)
    for topic_id, start_sum, second_end_offsets, last_old_number in work_rows:
        may_have_expired = (
            second_end_offsets is not None and start_sum > 0 and sum(json.loads(second_end_offsets)) <= start_sum
        )
        if not may_have_expired and not last_old_number:
            continue
        row = driver.row("topic_by_id", id=topic_id)
        if row is None:
            continue
        topic = topic_row((*row[:6], None))  # the schema is not needed, so it is not parsed
        if may_have_expired and (expired_version := _last_expired(driver, topic)) is not None:
            driver.run("drop_feed_versions_before", durable=False, topic_id=topic_id, number=expired_version.number)
        if last_old_number and not topic.settings.key:
            after_number = last_old_number - _THINNED_AT_ONCE
            driver.run(
                "thin_feed_versions", durable=False, topic_id=topic_id, after=after_number, number=last_old_number
            )


def _last_expired(reads: Driver, topic: TopicRow) -> FeedVersionRow | None:
    start_offsets = {row[1]: row[2] for row in reads.rows("partitions", topic_id=topic.id)}
    return find_last(reads, topic, lambda row: is_within(row.ends, start_offsets))
