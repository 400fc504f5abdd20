"""Finds which version has a topic's records, and when they became visible; see decision 95."""

import json
from collections.abc import Mapping, Sequence

from jjq.base.clock import MINUTE_US
from jjq.catalog import commit_times, feed_versions
from jjq.catalog.feed_versions import FeedVersionRow
from jjq.catalog.rows import MAX_OFFSET
from jjq.catalog.versions import may_have_lost_versions
from jjq.engine.past import record_current_version
from jjq.errors import StoreError, StoreReadOnly
from jjq.history.versions import FeedPage, FeedVersion
from jjq.model import TopicRow
from jjq.scans.history import visible_from
from jjq.storage.context import Context
from jjq.storage.lifecycle import keeping_format

_EARLY_US = 10_000_000  # a write can take its time this long before the previous version is recorded
_TIMES_AT_ONCE = 1000


class FeedCommits:
    """Answers one request about a topic."""

    def __init__(self, context: Context, topic: TopicRow) -> None:
        self._context = context
        self._topic = topic
        self._driver = context.catalog.driver
        self._reader = context.reader(topic.id, topic.name)
        self._lineages = self._driver.rows("topic_lineage_starts", topic_id=topic.id)

    def _valid_end_offsets(self, row: FeedVersionRow) -> list[int]:
        """Returns a version's end offsets, without the offsets that were reused after it lost its last records."""
        end_offsets = row.ends + [0] * (self._topic.partitions - len(row.ends))
        for partition, lineage, start in self._lineages:
            if partition < len(row.lineages) and lineage > row.lineages[partition]:
                end_offsets[partition] = min(end_offsets[partition], start)
        return end_offsets

    def _directly_follows(self, previous: FeedVersionRow | None, row: FeedVersionRow) -> bool:
        """Whether no version with records was dropped between the two."""
        if may_have_lost_versions(previous.lineages[0] if previous else 0, row.lineages[0]):
            return True  # the numbers have jumped
        if previous is None:
            return row.number == 0 or row.operation == "unknown" or row.recorded_at <= self._topic.named_at
        return row.number == previous.number + 1 or row.ends == previous.ends

    def page(self, after: int | Mapping[int, int], count: int, record: bool, with_times: bool) -> FeedPage:
        """Returns up to `count` table versions that follow `after`, a version number or offsets by partition.

        With `record`, the latest pushes get a version first. With `with_times`, the page includes commit times. See
        `TopicLog.feed_versions`.
        """
        driver = self._driver
        topic = self._topic
        if record:
            record_current_version(
                self._context, topic, for_feed=True, end_offsets=None if isinstance(after, int) else after
            )
        if isinstance(after, int):
            start_row = next(iter(feed_versions.read_up_to(driver, topic, after)), None)
        else:
            start_row = feed_versions.find_last(
                driver, topic, lambda row: feed_versions.is_within(self._valid_end_offsets(row), after)
            )
        rows = feed_versions.read_after(driver, topic, start_row.number if start_row else -1, count) if count else []
        times = []
        thinned_until = -1
        if with_times and rows and commit_times.has_commit_times(topic.settings):
            times = self._commit_times(
                start_row.recorded_at - _EARLY_US if start_row else 0, self._valid_end_offsets(rows[-1])
            )
            thinned_until = self._thinned_until()
        later_versions = [
            self._feed_version(
                row, self._directly_follows(previous, row) and (previous or row).recorded_at > thinned_until
            )
            for previous, row in zip([start_row, *rows], rows, strict=False)
        ]
        return FeedPage(start_row and self._feed_version(start_row, True), later_versions, times)

    def _feed_version(self, row: FeedVersionRow, is_exact: bool) -> FeedVersion:
        return FeedVersion(row.number, row.recorded_at, row.operation == "push", is_exact, self._valid_end_offsets(row))

    def _thinned_until(self) -> int:
        if commit_times.seeks_by_commit(self._topic.settings):
            return -1
        return commit_times.thinned_until(self._driver, self._topic.id) or -1

    def _commit_times(self, since: int, end_offsets: Sequence[int]) -> list[tuple[int, int, int]]:
        """Returns the partition, offset and time of each commit from the time `since` on and before `end_offsets`."""
        count = _TIMES_AT_ONCE
        while True:
            rows = self._driver.rows("commit_times_since", topic_id=self._topic.id, ts=since, count=count)
            commits = [(int(p), offset, time) for time, offsets in rows for p, offset in json.loads(offsets).items()]
            needed_commits = [
                commit for commit in commits if commit[0] < len(end_offsets) and commit[1] < end_offsets[commit[0]]
            ]
            # Stop if no more commits exist, or if the last one fetched is already beyond `end_offsets`.
            if len(rows) < count or needed_commits[-1:] != commits[-1:]:
                return needed_commits
            count *= 4

    def end_offsets_before(self, ts: int) -> tuple[list[int], bool]:
        """Returns each partition's end offset just before the time `ts`, and whether those offsets are exact.

        Commit times give the answer if the topic has them. Otherwise the table's versions give lower and upper limits,
        and the records' timestamps decide in between. See `TopicLog.visible_ends`.
        """
        partitions = range(self._topic.partitions)
        if ts <= visible_from(self._topic):
            return [0] * len(partitions), True
        min_offsets = [0] * len(partitions)
        max_offsets = [MAX_OFFSET] * len(partitions)
        is_exact = True
        if has_times := commit_times.has_commit_times(self._topic.settings):
            self._reader.await_time(partitions, ts)
            is_exact = ts > self._thinned_until() or ts % MINUTE_US == 0
        else:
            self._reader.source.await_writes(partitions, ts)
            if ts > self._context.now_us():
                return [bounds.end for bounds in self._reader.source.offsets(partitions)], True
            min_offsets, max_offsets, is_exact = self._end_offset_limits(ts)
            if min_offsets != max_offsets:  # the version may have pushes that are not visible yet
                self._reader.source.await_writes(partitions, ts)
        end_offsets = [bounds.end for bounds in self._reader.source.offsets(partitions)]
        min_offsets = list(map(min, min_offsets, end_offsets, strict=False))
        max_offsets = list(map(min, max_offsets, end_offsets, strict=False))
        # Broker timestamps are the times of pushes. Producer timestamps only divide the pushes of one version.
        undecided_partitions = [p for p in partitions if min_offsets[p] < max_offsets[p]]
        seek_offsets = (
            self._reader.seek_times(undecided_partitions, ts, by_commit=has_times, as_of=True)
            if undecided_partitions
            else []
        )
        for partition, offset in zip(undecided_partitions, seek_offsets, strict=True):
            if offset is not None:
                max_offsets[partition] = max(min_offsets[partition], min(offset, max_offsets[partition]))
        # A push before the cut may have arrived after `ts` with an older timestamp.
        return max_offsets, is_exact and (has_times or max_offsets == min_offsets)

    def _end_offset_limits(self, ts: int) -> tuple[list[int], list[int], bool]:
        """Returns lower and upper limits of the end offsets at a past time, from the table versions around it.

        The third value is True if the versions also rule out that a change arrives late for that time.
        """
        driver = self._driver
        topic = self._topic
        last_row = feed_versions.find_last(driver, topic, lambda row: row.recorded_at < ts)
        min_offsets = self._valid_end_offsets(last_row) if last_row else [0] * topic.partitions
        unchanged_until = last_row.current_until if last_row else min(topic.created_at, topic.named_at)
        if ts <= unchanged_until:
            return min_offsets, min_offsets, True
        number = last_row.number if last_row else -1
        next_rows = feed_versions.read_after(driver, topic, number, 1)
        is_open = not next_rows
        if is_open:
            # The catalog must show that all later records came after this time, whatever their timestamps.
            is_recorded = record_current_version(self._context, topic, for_feed=True)
            next_rows = feed_versions.read_after(driver, topic, number, 1)
            if not next_rows:
                if not is_recorded:
                    return min_offsets, [MAX_OFFSET] * len(min_offsets), False
                is_saved = self._set_current_until(number, ts)
                return min_offsets, min_offsets, is_saved
        if next_rows[0].recorded_at < ts:  # a concurrent listing had read the clock already
            return self._end_offset_limits(ts)
        is_known = self._directly_follows(last_row, next_rows[0])
        if is_known and next_rows[0].operation not in ("push", "unknown"):
            return min_offsets, min_offsets, True
        return min_offsets, self._valid_end_offsets(next_rows[0]), is_known and not is_open

    def _set_current_until(self, number: int, ts: int) -> bool:
        values = {"origin": self._topic.table_id, "number": number, "ts": ts}
        try:
            with keeping_format():
                self._context.catalog.retry(lambda: self._driver.run("set_current_until", durable=True, **values))
        except StoreReadOnly, StoreError:
            return False
        return True
