"""Erases the rows that a table replaced or deleted before a period, with their files; see `Store.vacuum`.

Such a row is in a replaced topic, which is deleted, or in the log of a keyed or compacted topic, whose base moves past
it as under a `history`. Each step leaves the store consistent, and a repeated call finishes an interrupted one.
"""

import contextlib

from jjq.engine import topics
from jjq.engine.early_closes import close_early
from jjq.engine.maintenance import claims, splitting
from jjq.engine.maintenance.file_removal import WAIT_S, FileRemoval, busy_error
from jjq.engine.maintenance.vacuum_plan import NO_PERIOD, BaseMove, plan_vacuum
from jjq.engine.swaps import hidden_topics
from jjq.errors import StoreError, TopicDeleted
from jjq.model import TopicRow
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST

_HOUR_US = 3_600_000_000
_MAX_ATTEMPTS = 5  # a swap, or the sealing of a shared store's segments, can get in the way of one


def vacuum(context: Context, name: str, hours: float) -> None:
    context.check_open(write=True)
    now = context.now_us()
    cutoff = now - round(min(hours * _HOUR_US, now)) if hours else NO_PERIOD
    with claims.claim_topic(context, topics.find(context, name), WAIT_S) as is_claimed:
        if not is_claimed:
            raise busy_error(name)
        Vacuum(context, name, cutoff).run()
    context.release_removed_files()


class Vacuum:
    """Erases the rows that were replaced or deleted by the time `cutoff`. The caller has claimed the topic."""

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._files = FileRemoval(context, name, cutoff)

    def run(self) -> None:
        for _ in range(_MAX_ATTEMPTS):
            with contextlib.suppress(TopicDeleted):
                if self._try_erase_rows():
                    self._files.run()
                    return
        raise StoreError(
            f"the vacuum of topic {self._name!r} is unfinished, because the topic kept changing; repeat it"
        )

    def _try_erase_rows(self) -> bool:
        """Returns False if a concurrent change may have left some of the rows."""
        context = self._context
        plan = plan_vacuum(context, self._name, self._cutoff)
        self._files.prepare(plan.topic)
        old_ids = {row.id for row in plan.old_topics}
        hidden_topics.erase(context, self._name, lambda row: row.id in old_ids)  # first, as a draft holds bases back
        moved_all = all(map(self._try_move_bases, plan.base_moves))
        return moved_all and topics.find(context, self._name).id == plan.topic.id

    def _try_move_bases(self, move: BaseMove) -> bool:
        context = self._context
        with self._files.claim("table", move.topic.id):
            topic = context.catalog.retry(lambda: self._prepare_topic(move))
            ranges = [OffsetRange(partition, 0, end) for partition, end in move.end_offsets.items()]
            end_offsets = dict(move.end_offsets)
            dropped_ids = set[str]()
            for bounds, segments in context.reader(topic.id, topic.name).source.cover(ranges):
                end = end_offsets[bounds.partition]
                for segment in (segment for segment in segments if segment.base < end):
                    dropped_ids.add(segment.uuid)
                    if segment.kind == LOST:  # it has no records to keep
                        end_offsets[bounds.partition] = max(end, segment.end)
                    elif end < segment.end:
                        splitting.split(context, topic, bounds.partition, segment, end, self._cutoff)
            self._files.maintenance.move_bases(topic, end_offsets)
        context.hot.decoded.forget(dropped_ids)
        return all(
            row.start_offset >= end_offsets.get(row.partition, 0) for row in context.catalog.partitions(topic.id)
        )

    def _prepare_topic(self, move: BaseMove) -> TopicRow:
        """Closes the active segments, and records that the topic may have bases. Returns its new row."""
        context = self._context
        with context.storage.topics.lock(move.topic.id) as lock:
            topic = close_early(context, lock, context.topic_row(move.topic.id))
            if not topic.has_bases:
                lock.save(topic.with_state(topic.state._replace(had_history=True)))
        return context.topic_row(topic.id)
