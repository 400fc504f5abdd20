"""Erases the rows that a table replaced or deleted before a period, with their files; see `Store.vacuum`.

Such a row is in a replaced topic, which is deleted, or in the log of a keyed or compacted topic, whose base moves past
it as under a `history`. Each step leaves the store consistent, and a repeated call finishes an interrupted one.

A vacuum first plans what to erase, and compares that with the table's readers. If some of them still need it, the vacuum
releases its claim on the topic, waits for them, and then checks the same plan again.
"""

import contextlib
from collections.abc import Iterator

from jjq.api.jobs import MaySee
from jjq.engine import erasure, topics
from jjq.engine.early_closes import close_early
from jjq.engine.maintenance import claims, splitting
from jjq.engine.maintenance.file_removal import WAIT_S, FileRemoval, busy_error
from jjq.engine.maintenance.vacuum_copies import find_downstream_copies
from jjq.engine.maintenance.vacuum_plan import NO_PERIOD, BaseMove, VacuumPlan, VacuumPlanner, default_period_us
from jjq.engine.maintenance.vacuum_readers import ReaderWait, name_readers, refusal_error
from jjq.engine.maintenance.vacuum_stranding import StrandedReader, check_readers
from jjq.errors import StoreError, TopicDeleted
from jjq.model import TopicRow
from jjq.reports import VacuumReport
from jjq.storage.context import Context
from jjq.storage.contracts import OffsetRange
from jjq.storage.reader import LOST

_HOUR_US = 3_600_000_000
_MAX_ATTEMPTS = 6  # a reader, a swap, or the sealing of a shared store's segments can get in the way of one


def vacuum(context: Context, name: str, hours: float | None, force: bool, may_see: MaySee) -> VacuumReport:
    context.check_open(write=True)
    period_hours = default_period_us(topics.find(context, name)) / _HOUR_US if hours is None else hours
    now = context.now_us()
    cutoff = now - round(min(period_hours * _HOUR_US, now)) if period_hours else NO_PERIOD
    stranded_readers = Vacuum(context, name, cutoff).run(force, may_see)
    context.release_removed_files()
    copies = find_downstream_copies(context, name, hours, may_see)
    return VacuumReport(name, period_hours, copies, name_readers(context, stranded_readers, may_see))


class Vacuum:
    """Erases the rows that were replaced or deleted by the time `cutoff`."""

    def __init__(self, context: Context, name: str, cutoff: int) -> None:
        self._context = context
        self._name = name
        self._cutoff = cutoff
        self._planner = VacuumPlanner(context, name, cutoff)
        self._files = FileRemoval(context, name, cutoff)

    def run(self, force: bool, may_see: MaySee) -> list[StrandedReader]:
        """Returns the readers that `force` has overridden."""
        context = self._context
        wait = ReaderWait(context, force=force)
        overridden_readers: list[StrandedReader] = []
        for _ in range(_MAX_ATTEMPTS):
            with contextlib.suppress(TopicDeleted):
                with self._claim_topic():
                    plan = self._planner.plan()
                    stranded_readers, passes_consumers = check_readers(context, plan)
                    must_wait = wait.is_due(stranded_readers)
                    if stranded_readers and not (must_wait or force):
                        raise refusal_error(context, self._name, stranded_readers, may_see)
                    if not must_wait:
                        overridden_readers += stranded_readers
                        if self._try_erase_rows(plan, waits=not passes_consumers):
                            self._files.run()
                            return overridden_readers
                if must_wait:
                    wait.run(plan, stranded_readers)
        raise StoreError(
            f"the vacuum of topic {self._name!r} is unfinished, because the topic kept changing; repeat it"
        )

    @contextlib.contextmanager
    def _claim_topic(self) -> Iterator[None]:
        with claims.claim_topic(self._context, topics.find(self._context, self._name), WAIT_S) as is_claimed:
            if not is_claimed:
                raise busy_error(self._name)
            yield

    def _try_erase_rows(self, plan: VacuumPlan, *, waits: bool) -> bool:
        """Returns False if a concurrent change may have left some of the rows.

        With `waits`, no base passes a consumer that was created or moved back since the readers were checked.
        """
        context = self._context
        self._files.prepare(plan.topic)
        old_ids = {row.id for row in plan.old_topics}
        erasure.erase(context, self._name, lambda row: row.id in old_ids)  # first, as a draft holds bases back
        moved_all = all(self._try_move_bases(move, waits=waits) for move in plan.base_moves)
        return moved_all and topics.find(context, self._name).id == plan.topic.id

    def _try_move_bases(self, move: BaseMove, *, waits: bool) -> bool:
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
            self._files.maintenance.move_bases(topic, end_offsets, waits=waits)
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
