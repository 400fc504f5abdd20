"""Brings a Delta table up to a topic's current read point, by the cheapest write that is known to be right.

Since the saved position            Without a partition column     With one
appends, or new keys                append                         append
retention or a trim                 delete by offset               rewrite the values whose row counts differ
updated or deleted keys             rewrite all                    rewrite the values in the change feed
corrections and everything else     rewrite all                    rewrite the values whose rows differ
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.access.data_loss import skips_loss
from jjq.api.topic import Topic
from jjq.base.backoff import Backoff
from jjq.base.checks import check_int, flag, short_repr
from jjq.errors import CommitConflict, DataLoss, Hint, InvalidArgument, JjqError, TopicDeleted
from jjq.reports import DeltaExport, Progress, no_progress
from jjq.store.delta import maintenance
from jjq.store.delta.digests import differing_values
from jjq.store.delta.location import Location
from jjq.store.delta.position import Position
from jjq.store.delta.source import Batches, Source, position_of
from jjq.store.delta.table import Table, settings

_log = logging.getLogger("jjq.topic")
_OVERWRITE = Hint("pass overwrite=True to replace its rows", "add --overwrite to replace its rows")
_GRACE_HOURS = 1
_ATTEMPTS = 10  # against competing runs and corrections
_ROUNDS = 3  # against records that are removed during the export
_VACUUM_EVERY_S = 300.0  # it lists every file
_REST = 3  # after a rewrite, a follower waits this many times as long as that took


class Exporter:
    """See `Store.export_delta`. `open_topic` returns a handle for the topic that has the name now."""

    def __init__(
        self,
        open_topic: Callable[[], Topic],
        location: object,
        partition_by: str | None,
        overwrite: bool,
        grace_hours: int | None,
        on_data_loss: str,
        progress: Progress | None,
    ) -> None:
        if not (progress is None or callable(progress)):
            raise InvalidArgument(f"progress must be a function, not {short_repr(progress)}")
        if not (partition_by is None or isinstance(partition_by, str)):
            raise InvalidArgument(f"partition_by must be the name of one column, not {short_repr(partition_by)}")
        self._grace_hours = None if grace_hours is None else check_int(grace_hours, "grace_hours", 0, 100_000)
        self._overwrite, self._skip = flag(overwrite, "overwrite"), skips_loss(on_data_loss)
        self._open_topic, self._partition_by, self._progress = open_topic, partition_by, progress or no_progress
        self._location = Location(location)
        self._vacuum_at = -math.inf
        self._exported: tuple[Position, pa.Schema | None] | None = None
        self._action, self._records = "none", 0  # of the current run

    def run(self) -> DeltaExport:
        began, backoff = time.monotonic(), Backoff(0.05, 2.0, jitter=True)
        self._action, self._records = "none", 0
        attempt = 0
        while True:
            attempt += 1
            try:
                with self._location.errors():
                    if result := self._attempt(began, may_repeat=attempt < _ROUNDS):
                        return result
            except (CommitConflict, TopicDeleted, DataLoss) as error:
                if attempt >= (_ROUNDS if isinstance(error, DataLoss) else _ATTEMPTS):
                    raise
                time.sleep(backoff.next())

    def _attempt(self, began: float, *, may_repeat: bool) -> DeltaExport | None:
        """None if records were redacted or removed in place meanwhile, because the read may have seen half of that."""
        found = Table.open(self._location)  # first, so that no competing run has saved a later position
        topic, read_at = self._open_topic(), time.monotonic()
        table, source = self._update(found, topic)
        done, now = source.position, position_of(self._open_topic().pinned())
        if may_repeat and now.topic_id == done.topic_id and (not now.extends(done) or now.expired_since(done)):
            return None
        self._maintain(table)
        self._exported, ended = (done, topic.schema), time.monotonic()
        return DeltaExport(
            topic=topic.name,
            location=self._location.name,
            version=table.delta.version(),
            action=self._action,
            records=self._records,
            seconds=round(ended - began, 3),
            lag_records=sum(now.ends) - sum(done.ends if now.extends(done) else now.starts),
            lag_seconds=0.0 if now == done else round(ended - read_at, 3),
        )

    def follow(self, interval_s: float) -> Iterator[DeltaExport]:
        """Only the first run fails on an outage, which is then more likely a wrong address."""
        result, backoff = self.run(), Backoff(1.0, 30.0, jitter=True)
        due = time.monotonic() + interval_s - result.seconds
        yield result
        while True:
            time.sleep(max(0.0, due - time.monotonic()))
            try:
                if self._is_due():
                    result = self.run()
                else:
                    result = replace(result, action="none", records=0, seconds=0.0, lag_records=0, lag_seconds=0.0)
            except JjqError as error:
                if not (error.retryable or isinstance(error, (CommitConflict, TopicDeleted))):
                    raise
                _log.warning("the export to %s will try again: %s", self._location.name, error.message)
                due = time.monotonic() + backoff.next()
                continue
            backoff.reset()
            rest = _REST * result.seconds if result.action == "rewrite" else 0.0
            due = time.monotonic() + max(interval_s - result.seconds, rest)
            yield result

    def _is_due(self) -> bool:
        """It makes no request to the table's bucket."""
        topic = self._open_topic()
        return time.monotonic() >= self._vacuum_at or (position_of(topic.pinned()), topic.schema) != self._exported

    def _update(self, table: Table | None, topic: Topic) -> tuple[Table, Source]:
        column = self._partition_by
        if table is not None and not self._overwrite:
            column = column or table.partition_by
        source = Source(topic, column, skip=self._skip)
        grace = self._grace_hours
        if grace is None:
            grace = _GRACE_HOURS if table is None else table.grace_hours
        if table is None:
            table = Table.create(self._location, source.position.origin, source.schema, column, grace)
        if self._overwrite:
            table.position = Position(table.position.origin)
        else:
            _check(table, source, topic.name)
        table.configure(settings(grace))
        if table.position.topic_id and table.add_columns(source.schema):
            self._apply_changes(table, source)
        else:
            self._rewrite(table, source)
            table.configure(settings(grace))  # for its new columns
        self._overwrite = False
        return table, source

    def _apply_changes(self, table: Table, source: Source) -> None:
        saved, now = table.position, source.position
        if now == saved:
            return
        if not now.extends(saved):
            self._reconcile(table, source)
        elif source.is_keyed:
            self._apply_feed(table, source)
        elif source.has_base and now.starts != saved.starts:  # the records became a base, which keeps some of them
            self._reconcile(table, source)
        else:
            if now.expired_since(saved):
                self._expire(table, source)
            if sum(now.ends) > sum(saved.ends):
                self._append(table, source)

    def _apply_feed(self, table: Table, source: Source) -> None:
        if (changes := source.changes_since(table.position)) is None:
            self._reconcile(table, source)
            return
        only_inserts, values = changes
        if not only_inserts:
            self._replace(table, source, source.position, values)
        elif source.position.ends != table.position.ends:
            self._append(table, source)

    def _append(self, table: Table, source: Source) -> None:
        total = sum(source.position.ends) - sum(table.position.ends)
        self._write(table, source, source.position, source.added_since(table.position), total, ())
        if self._action == "none":
            self._action = "append"

    def _expire(self, table: Table, source: Source) -> None:
        saved, now = table.position, source.position
        after = saved._replace(starts=now.starts[: len(saved.starts)])
        if column := source.partition_by:
            copied = table.rows(pa.schema([source.schema.field(column)]))
            self._replace(table, source, after, differing_values(column, copied, source.rows(after, columns=[column])))
        else:
            expired = [f"_partition = {p} AND _offset < {start}" for p, start in now.expired_since(saved).items()]
            table.write(after, source.schema, (), mode="overwrite", predicate=_any_of(expired))
            self._action = "rewrite"

    def _reconcile(self, table: Table, source: Source) -> None:
        if (column := source.partition_by) is None:
            self._rewrite(table, source)
            return
        copied = self._reported(table.rows(source.schema), _size(table.position), "reading the copy")
        current = self._reported(source.rows(source.position), _size(source.position), "comparing")
        self._replace(table, source, source.position, differing_values(column, copied, current))

    def _replace(self, table: Table, source: Source, at: Position, values: Collection[Any]) -> None:
        self._write(table, source, at, source.rows(at, values=values) if values else (), _size(at), values)
        self._action = "rewrite"

    def _rewrite(self, table: Table, source: Source) -> None:
        self._write(table, source, source.position, source.rows(source.position), _size(source.position), None)
        self._action = "rewrite"

    def _write(
        self,
        table: Table,
        source: Source,
        at: Position,
        rows: Iterable[pa.RecordBatch],
        total: int,
        replaced: Collection[Any] | None,
    ) -> None:
        """`replaced` is as in `Table.write_partitions`."""
        rows = self._reported(rows, total, "writing")
        if source.partition_by:
            self._records += table.write_partitions(at, source.schema, rows, source.partition_by, replaced)
        elif replaced is None:
            self._records += table.write(
                at, source.schema, rows, mode="overwrite", schema_mode="overwrite", partition_by=[]
            )
        else:
            self._records += table.write(at, source.schema, rows, mode="append")

    def _reported(self, batches: Iterable[pa.RecordBatch], total: int, step: str) -> Batches:
        done = 0
        for batch in batches:
            done += len(batch)
            self._progress(done, max(done, total), step)
            yield batch

    def _maintain(self, table: Table) -> None:
        """A compaction comes last, because it may move the table past commits that this run has not checked."""
        if time.monotonic() >= self._vacuum_at or not table.grace_hours:
            maintenance.vacuum(table)
            self._vacuum_at = time.monotonic() + _VACUUM_EVERY_S
        if self._action != "none":
            maintenance.compact(table)


def _check(table: Table, source: Source, name: str) -> None:
    if table.foreign_change:
        problem = f"was changed by another program ({table.foreign_change})"
    elif table.position.origin != source.position.origin:
        problem = f"is a copy of another topic, or of a deleted one that was also named {name!r}"
    elif table.partition_by != source.partition_by:
        problem = f"is not partitioned by {source.partition_by!r}"
    else:
        return
    raise InvalidArgument(f"the Delta table {table.location.name} {problem}", hint=_OVERWRITE)


def _size(position: Position) -> int:
    return sum(position.ends) - sum(position.starts)


def _any_of(conditions: list[str]) -> str:
    """Joins them as a balanced tree, because `deltalake` recurses for each level."""
    half = len(conditions) // 2
    return f"({_any_of(conditions[:half])}) OR ({_any_of(conditions[half:])})" if half else conditions[0]
