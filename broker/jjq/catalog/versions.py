"""Records the versions of tables.

`postgres/additions/0008_versions.sql` has the same rules for a shared store's commits.

Pushes, trims and older releases record nothing. A write therefore first records the state that it found, if that
differs from the last version, so version N - 1 is always the table just before N. A listing records that state too.
"""

import json
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

from jjq.catalog.rows import MAX_OFFSET, Driver, Statements
from jjq.history.epochs import MIN_CLOCK_LINEAGE
from jjq.history.versions import UNKNOWN, Change, WriteDetails
from jjq.model import PartitionOffsets, TopicRow, is_hidden

DAMAGED = -1  # the `starts` of a state in which some end is unknown
REPAIR_LINEAGES = 1000  # what a rebuild of the catalog adds to each lineage
_THIN_EVERY = 100
_FOR_FEED = "#feed"  # stored as the writer of a version that only a change feed has asked for
_LISTED_FOR_FEEDS = 100


class VersionState(NamedTuple):
    topic_id: str
    schema_version: int
    starts: int  # the sum of the first offsets
    ends: list[int]
    lineages: list[int]

    @classmethod
    def of(cls, topic: TopicRow, offsets: Sequence[PartitionOffsets]) -> VersionState:
        start_sum = sum(bounds.start for bounds in offsets)
        end_offsets = [bounds.end for bounds in offsets]
        return cls(topic.id, topic.schema_version, start_sum, end_offsets, [bounds.lineage for bounds in offsets])

    @property
    def end_positions(self) -> tuple[tuple[int, int], ...]:
        return tuple(zip(self.ends, self.lineages, strict=True))

    @property
    def records(self) -> int:
        return sum(self.ends) - max(self.starts, 0)

    def includes(self, other: VersionState) -> bool:
        """Whether `other` has nothing new.

        A commit's version can have records that readers see only after their sync.
        """
        return self == other._replace(ends=self.ends) and all(map(operator.le, other.ends, self.ends, strict=False))


class VersionSummary(NamedTuple):
    operation: str
    added: int = 0
    removed: int | None = 0
    writer: str | None = None


class VersionRow(NamedTuple):
    number: int
    recorded_at: int
    summary: VersionSummary
    state: VersionState
    is_for_feed: bool = False


def closed_offsets(tx: Statements, topic_id: str) -> list[PartitionOffsets]:
    """The offsets of a topic whose active segments have been closed."""
    return [PartitionOffsets(row[1], row[2], row[3], row[6]) for row in tx.rows("partitions", topic_id=topic_id)]


def find(
    reads: Statements | Driver, table_id: str, count: int | None, max_number: int | None = None
) -> list[VersionRow]:
    """The last `count` versions up to a number, newest first."""
    rows = reads.rows(
        "versions", origin=table_id, count=count or MAX_OFFSET, newest=MAX_OFFSET if max_number is None else max_number
    )
    return list(map(_version_row, rows))


def find_latest(reads: Statements | Driver, table_id: str) -> VersionRow | None:
    return next(iter(find(reads, table_id, 1)), None)


def find_details(driver: Driver, table_id: str, oldest: int, statement_id: str | None) -> dict[int, WriteDetails]:
    """Returns the details of the versions from the number `oldest` on, or only those that one statement wrote."""
    rows = driver.rows("version_details", origin=table_id, oldest=oldest, statement_id=statement_id or "")
    if not rows:
        return {}
    first_number = min(row[0] for row in rows)
    texts = dict(driver.rows("version_user_metadata", origin=table_id, oldest=first_number))
    return {number: WriteDetails(*fields)._replace(user_metadata=texts.get(number)) for number, *fields in rows}


def _version_row(row: Sequence[Any]) -> VersionRow:
    is_for_feed = row[5] == _FOR_FEED
    summary = VersionSummary(row[2], row[3], row[4], None if is_for_feed else row[5])
    return VersionRow(row[0], row[1], summary, VersionState(*row[6:9], *map(json.loads, row[9:])), is_for_feed)


def _counts_rows(topic: TopicRow) -> bool:
    """Whether each record of the log is one row of the table."""
    return not (topic.settings.key or topic.has_bases)


def record_creation(tx: Statements, topic: TopicRow, lineage: int) -> None:
    if not (is_hidden(topic.name) or topic.settings.ephemeral):
        state = VersionState(topic.id, topic.schema_version, 0, [0] * topic.partitions, [lineage] * topic.partitions)
        tx.run("add_version", **_values(topic, VersionRow(0, topic.created_at, VersionSummary("create"), state)))


def record_commit(
    tx: Statements,
    topic: TopicRow,
    before: VersionState,
    after: VersionState,
    change: Change,
    writer: str | None,
    now: int,
) -> None:
    """Records the table version of a commit. In a keyed topic, deletion records do not count as added rows."""
    removed_rows = change.removed if topic.settings.key else 0
    added_rows = max(0, after.records - before.records - (removed_rows or 0))
    summary = VersionSummary(change.operation, added_rows, removed_rows, writer)
    _record_version(tx, topic, before, after, summary, change.details, now)


def record_swap(
    tx: Statements,
    old: tuple[TopicRow, VersionState] | None,
    new: tuple[TopicRow, VersionState],
    change: Change,
    writer: str | None,
) -> None:
    """Records the table version in which the topic `new` replaces `old`, or is created if `old` is None.

    If `change.removed` is None, all rows of the old topic count as removed.
    """
    (topic, after) = new
    before = old and old[1]
    summary = VersionSummary(change.operation if old else "create", after.records, None if old else 0, writer)
    if old and before and _counts_rows(old[0]):
        removed_rows = before.records if change.removed is None else min(change.removed, before.records)
        summary = summary._replace(added=max(0, after.records - before.records + removed_rows), removed=removed_rows)
    _record_version(tx, topic, before, after, summary, change.details, topic.named_at)


def record_rename(
    tx: Statements, topic: TopicRow, before: VersionState, after: VersionState, min_number: int = 0
) -> int:
    """Records the version of a rename and returns its number, which is at least `min_number`."""
    last_version = find_latest(tx, topic.table_id)
    return _add_version(
        tx, topic, last_version, before, after, VersionSummary("rename"), topic.named_at, min_number=min_number
    )


def record_observed_state(
    tx: Statements,
    topic: TopicRow,
    last_version: VersionRow | None,
    state: VersionState,
    now: int,
    *,
    for_feed: bool = False,
    time: int | None = None,
) -> bool:
    """Records a table version for a state that the caller read after `last_version`.

    Returns False, without changes, if a later version has been recorded since. `for_feed` marks a version that only a
    change feed needs. Such versions leave the table's history early, because a polling reader would otherwise displace
    all others. `time` backdates a state that is no longer the current one.
    """
    newest_version = find_latest(tx, topic.table_id)
    has_later_version = (newest_version and newest_version.number) != (last_version and last_version.number)
    if has_later_version:
        return False
    row = _catch_up_version(topic, last_version, state, now)
    if last_version and time:
        row = row._replace(recorded_at=max(last_version.recorded_at, min(time, now)))
    if for_feed and row.summary.operation in ("push", "trim"):
        row = row._replace(summary=row.summary._replace(writer=_FOR_FEED))
        tx.run("unlist_feed_versions", origin=topic.table_id, writer=_FOR_FEED, kept=_LISTED_FOR_FEEDS - 1)
    _save(tx, topic, [row])
    return True


def save_alteration(tx: Statements, old_topic: TopicRow, new_topic: TopicRow, update: dict[str, Any], now: int) -> None:
    """Runs the statement `update_topic` with the values in `update`.

    The same round trip records a table version if the topic's schema or partition count changes, or it is emptied.
    """
    is_emptied = old_topic.state.emptied != new_topic.state.emptied
    is_altered = (old_topic.schema_version, old_topic.partitions) != (new_topic.schema_version, new_topic.partitions)
    if is_hidden(new_topic.name) or not (is_emptied or is_altered):
        tx.run("update_topic", **update)
        return
    rows = tx.rows("offsets_and_last_version", topic_id=new_topic.id, origin=new_topic.table_id)
    offsets = [PartitionOffsets(*row[:4]) for row in rows]
    last_version = _version_row(rows[0][5:]) if rows[0][4] else None
    before = VersionState.of(old_topic, offsets[: old_topic.partitions])
    summary = VersionSummary("alter")
    # Emptying has already moved the start offsets, so their earlier sum comes from the topic's state.
    if is_emptied and (emptying := new_topic.state.emptied):
        before = before._replace(starts=emptying.removed_before)
        now = emptying.at
        summary = VersionSummary("empty", 0, before.records if _counts_rows(new_topic) else None)
    _add_version(tx, new_topic, last_version, before, VersionState.of(new_topic, offsets), summary, now, update)


def _record_version(
    tx: Statements,
    topic: TopicRow,
    before: VersionState | None,
    after: VersionState,
    summary: VersionSummary,
    details: WriteDetails | None,
    now: int,
) -> None:
    number = _add_version(tx, topic, find_latest(tx, topic.table_id), before, after, summary, now)
    if details is not None:
        tx.run("add_version_details", origin=topic.table_id, number=number, **details._asdict())
        if details.user_metadata is not None:
            text = details.user_metadata
            tx.run("add_version_user_metadata", origin=topic.table_id, number=number, user_metadata=text)


def _add_version(
    tx: Statements,
    topic: TopicRow,
    last_version: VersionRow | None,
    before: VersionState | None,
    after: VersionState,
    summary: VersionSummary,
    now: int,
    update: dict[str, Any] | None = None,
    min_number: int = 0,
) -> int:
    """Records the table version for a change from `before` to `after`, and returns its number.

    If `before` differs from the last recorded state, it first gets a version of its own. `update` has the values of an
    `update_topic` statement to send in the same round trip.
    """
    rows = []
    if before is not None and (last_version is None or last_version.state != before):
        rows.append(last_version := _catch_up_version(topic, last_version, before, now - 1))
    number, min_time = (last_version.number + 1, last_version.recorded_at) if last_version else (0, 0)
    number = max(number, min_number)
    _save(tx, topic, [*rows, VersionRow(number, max(min_time, now), summary, after)], update)
    return number


def _catch_up_version(topic: TopicRow, last_version: VersionRow | None, state: VersionState, now: int) -> VersionRow:
    """Builds a table version for the changes since `last_version` that recorded no version, such as pushes."""
    number = last_version.number + 1 if last_version else 0
    min_time = last_version.recorded_at if last_version else 0
    earlier_state = last_version.state if last_version and last_version.state.topic_id == state.topic_id else None
    earlier_lineage = earlier_state.lineages[0] if earlier_state else 0
    if may_have_lost_versions(earlier_lineage, state.lineages[0]):
        # The time in milliseconds is higher than any lost version's number, so no number is used twice.
        number = max(number, now // 1000)
    if last_version and not earlier_state:  # the last version is that of another topic
        summary = VersionSummary(UNKNOWN, state.records, None)
    else:
        summary = _infer_summary(topic, earlier_state, state)
    return VersionRow(number, max(min_time, now), summary, state)


def _save(tx: Statements, topic: TopicRow, rows: Sequence[VersionRow], update: dict[str, Any] | None = None) -> None:
    if update is None:
        tx.run_many("add_version", [_values(topic, row) for row in rows])
    else:  # both statements take `schema_version`, and the last row has the new one
        tx.run_both("update_topic", "add_version", [update | _values(topic, row) for row in rows])
    is_thinning_due = rows[-1].number % _THIN_EVERY < len(rows) < rows[-1].number
    if is_thinning_due:
        tx.run("thin_versions", origin=topic.table_id)


def may_have_lost_versions(last_lineage: int, lineage: int) -> bool:
    """Whether a lineage shows a repair, a restore from a backup or a failover. A reboot adds only one."""
    return lineage != last_lineage and (lineage >= MIN_CLOCK_LINEAGE or lineage - last_lineage >= REPAIR_LINEAGES)


def _infer_summary(topic: TopicRow, old_state: VersionState | None, new_state: VersionState) -> VersionSummary:
    """Infers the operation that led from `old_state` to `new_state`."""
    added_rows = max(0, sum(new_state.ends) - sum(old_state.ends)) if old_state else new_state.records
    trimmed_rows = max(0, new_state.starts - max(old_state.starts, 0)) if old_state else 0
    if added_rows:
        operation = "push"
    elif old_state is None:
        operation = "create"
    elif trimmed_rows:
        operation = "trim"
    elif sum(old_state.lineages) != sum(new_state.lineages):
        operation = "recover"
    else:
        operation = "alter"
    removed_rows = None if topic.settings.key else trimmed_rows
    return VersionSummary(operation, added_rows, removed_rows)


def _values(topic: TopicRow, row: VersionRow) -> dict[str, Any]:
    arrays = {name: json.dumps(getattr(row.state, name), separators=(",", ":")) for name in ("ends", "lineages")}
    identity = {"origin": topic.table_id, "number": row.number, "recorded_at": row.recorded_at}
    return identity | row.summary._asdict() | row.state._asdict() | arrays
