"""Finds which version has a topic's records, and when they became visible; see decision 95."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from jjq.base.clock import MINUTE_US
from jjq.catalog import commit_times, feed_versions
from jjq.catalog.feed_versions import Row
from jjq.catalog.rows import MAX_OFFSET
from jjq.catalog.versions import may_have_lost_versions
from jjq.engine.past import record_current
from jjq.errors import StoreError, StoreReadOnly
from jjq.history.versions import FeedPage, FeedVersion
from jjq.model import TopicRow
from jjq.scans.history import visible_from
from jjq.storage.context import Context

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

    def _ends(self, row: Row) -> list[int]:
        """Leaves out the offsets that were reused after the version lost its last records."""
        ends = row.ends + [0] * (self._topic.partitions - len(row.ends))
        for partition, lineage, start in self._lineages:
            if partition < len(row.lineages) and lineage > row.lineages[partition]:
                ends[partition] = min(ends[partition], start)
        return ends

    def _follows(self, previous: Row | None, row: Row) -> bool:
        """Whether no version with records was dropped between the two."""
        if may_have_lost_versions(previous.lineages[0] if previous else 0, row.lineages[0]):
            return True  # the numbers have jumped
        if previous is None:
            return row.number == 0 or row.operation == "unknown" or row.recorded_at <= self._topic.named_at
        return row.number == previous.number + 1 or row.ends == previous.ends

    def page(self, after: int | Mapping[int, int], count: int, record: bool, with_times: bool) -> FeedPage:
        """See `TopicLog.feed_versions`."""
        driver = self._driver
        topic = self._topic
        if record:
            record_current(self._context, topic, for_feed=True, ends=None if isinstance(after, int) else after)
        if isinstance(after, int):
            first = next(iter(feed_versions.up_to(driver, topic, after)), None)
        else:
            first = feed_versions.last_where(driver, topic, lambda row: feed_versions.is_within(self._ends(row), after))
        rows = feed_versions.after(driver, topic, first.number if first else -1, count) if count else []
        times = []
        thinned = -1
        if with_times and rows and commit_times.has_commit_times(topic.config):
            times = self._commit_times(first.recorded_at - _EARLY_US if first else 0, self._ends(rows[-1]))
            thinned = self._thinned_until()
        later = [
            self._version(row, self._follows(previous, row) and (previous or row).recorded_at > thinned)
            for previous, row in zip([first, *rows], rows, strict=False)
        ]
        return FeedPage(first and self._version(first, True), later, times)

    def _version(self, row: Row, is_exact: bool) -> FeedVersion:
        return FeedVersion(row.number, row.recorded_at, row.operation == "push", is_exact, self._ends(row))

    def _thinned_until(self) -> int:
        if commit_times.seeks_by_commit(self._topic.config):
            return -1
        return commit_times.thinned_until(self._driver, self._topic.id) or -1

    def _commit_times(self, since: int, ends: Sequence[int]) -> list[tuple[int, int, int]]:
        count = _TIMES_AT_ONCE
        while True:
            rows = self._driver.rows("commit_times_since", topic_id=self._topic.id, ts=since, count=count)
            found = [(int(p), offset, at) for at, offsets in rows for p, offset in json.loads(offsets).items()]
            wanted = [entry for entry in found if entry[0] < len(ends) and entry[1] < ends[entry[0]]]
            if len(rows) < count or wanted[-1:] != found[-1:]:
                return wanted
            count *= 4

    def ends_before(self, ts: int) -> tuple[list[int], bool]:
        """See `TopicLog.visible_ends`."""
        partitions = range(self._topic.partitions)
        if ts <= visible_from(self._topic):
            return [0] * len(partitions), True
        lows = [0] * len(partitions)
        highs = [MAX_OFFSET] * len(partitions)
        is_exact = True
        if has_times := commit_times.has_commit_times(self._topic.config):
            self._reader.await_time(partitions, ts)
            is_exact = ts > self._thinned_until() or ts % MINUTE_US == 0
        else:
            self._reader.source.await_writes(partitions, ts)
            if ts > self._context.now_us():
                return [bounds.end for bounds in self._reader.source.offsets(partitions)], True
            lows, highs, is_exact = self._bounds(ts)
            if lows != highs:  # the version may have pushes that are not visible yet
                self._reader.source.await_writes(partitions, ts)
        ends = [bounds.end for bounds in self._reader.source.offsets(partitions)]
        lows = list(map(min, lows, ends))
        highs = list(map(min, highs, ends))
        # Broker timestamps are the times of pushes. Producer timestamps only divide the pushes of one version.
        unknown = [p for p in partitions if lows[p] < highs[p]]
        sought = self._reader.seek_times(unknown, ts, by_commit=has_times, as_of=True) if unknown else []
        for partition, offset in zip(unknown, sought, strict=True):
            if offset is not None:
                highs[partition] = max(lows[partition], min(offset, highs[partition]))
        # A push before the cut may have arrived after `ts` with an older timestamp.
        return highs, is_exact and (has_times or highs == lows)

    def _bounds(self, ts: int) -> tuple[list[int], list[int], bool]:
        """The ends that the versions allow at a past time, and whether they leave no room for a later, late change."""
        driver = self._driver
        topic = self._topic
        before = feed_versions.last_where(driver, topic, lambda row: row.recorded_at < ts)
        lows = self._ends(before) if before else [0] * topic.partitions
        unchanged_until = before.current_until if before else min(topic.created_at, topic.named_at)
        if ts <= unchanged_until:
            return lows, lows, True
        number = before.number if before else -1
        later = feed_versions.after(driver, topic, number, 1)
        is_open = not later
        if is_open:
            # The catalog must show that all later records came after this time, whatever their timestamps.
            is_recorded = record_current(self._context, topic, for_feed=True)
            later = feed_versions.after(driver, topic, number, 1)
            if not later:
                if not is_recorded:
                    return lows, [MAX_OFFSET] * len(lows), False
                is_noted = self._set_current_until(number, ts)
                return lows, lows, is_noted
        if later[0].recorded_at < ts:  # a concurrent listing had read the clock already
            return self._bounds(ts)
        is_known = self._follows(before, later[0])
        if is_known and later[0].operation not in ("push", "unknown"):
            return lows, lows, True
        return lows, self._ends(later[0]), is_known and not is_open

    def _set_current_until(self, number: int, ts: int) -> bool:
        values = {"origin": self._topic.origin, "number": number, "ts": ts}
        try:
            self._context.catalog.retry(lambda: self._driver.run("set_current_until", durable=True, **values))
        except (StoreReadOnly, StoreError):
            return False
        return True
