"""Checks that a backfill removes only the rows that its author means to replace.

Every batch overwrite passes through here. The checks run in its commit, because only then are its periods and, without the
adapter, its session's mode known.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from jjq import Commit, Forbidden, InvalidArgument, JjqError, ReadPoint, StagedFile, Store, Topic
from jjq.integration import (
    Overwrite,
    RecordScan,
    RowSummary,
    WritePlan,
    WriterBatch,
    find_erased_period,
    matching_values,
)
from pyspark_jjq.stores import find_topic
from pyspark_jjq.write.partition_columns import DECLARATION_SQL, SESSION_MODE, is_dynamic
from pyspark_jjq.write.stream_targets import has_unknown_partitioning

log = logging.getLogger("jjq.spark")

_FULL_OVERWRITE_ADVICE = "use writeTo(...).overwrite(lit(True)), or INSERT INTO … REPLACE WHERE true"
_STREAM_ADVICE = (
    'The table has no partition columns, but the partitionBy of the format("jjq") stream that fills it has not reached '
    "it. To settle that, let the stream commit after pyspark_jjq.register(spark). To replace only the written values, "
    f'name their columns with .option("partitionedBy", "day") in this write, or declare them with {DECLARATION_SQL}. '
    f"To replace all rows, give save() the option partitionOverwriteMode=static, or {_FULL_OVERWRITE_ADVICE}"
)


class TaskSession(NamedTuple):
    """The session's settings as a task sees them. Without the adapter, a write has no other access to them."""

    is_dynamic: bool = False
    time_zone: str | None = None  # None if the session has the machine's zone

    @classmethod
    def of(cls, setting: Callable[[str], str | None]) -> TaskSession:
        return cls(is_dynamic(setting(SESSION_MODE)), setting("spark.sql.session.timeZone"))


@dataclass(frozen=True)
class BackfillGuard:
    """Commits an overwrite without a condition, and refuses or reports an unintended loss of rows."""

    topic_name: str
    is_dynamic: bool | None  # None if only the tasks can see the session's mode
    is_explicit: bool  # the write itself asks for dynamic mode, and not only its session
    time_zone: str | None
    has_static_option: bool = False

    def commit(
        self,
        plan: WritePlan,
        store: Store,
        files: Sequence[StagedFile],
        batch: WriterBatch | None,
        summaries: Sequence[RowSummary],
        session: TaskSession,
    ) -> Commit:
        is_dynamic_write = session.is_dynamic if self.is_dynamic is None else self.is_dynamic
        warning = None
        if isinstance(plan, Overwrite) and plan.columns:
            warning = self._check_local_periods(plan, store, RowSummary.combine(summaries), session)
        elif is_dynamic_write and (topic := find_topic(store, self.topic_name)) is not None:
            try:
                warning = self._check_full_replacement(store, topic)
            except InvalidArgument as refusal:
                return plan.refuse_unless_repeated(store, topic, files, batch, refusal)
        commit = plan.commit(store, files, batch, summaries)
        if commit.duplicate:
            return commit
        if warning is not None:
            log.warning("%s", warning)
        if self.has_static_option and is_dynamic_write and isinstance(plan, Overwrite) and plan.columns:
            log.warning(
                "this overwrite has kept the other partitions of table %r, because Spark ignores its option "
                "partitionOverwriteMode=static. To replace all rows, %s",
                self.topic_name,
                _FULL_OVERWRITE_ADVICE,
            )
        return commit

    def _check_full_replacement(self, store: Store, topic: Topic) -> str | None:
        """Check a dynamic overwrite that has no partition columns. Return its warning, or raise InvalidArgument."""
        effect = f"this dynamic overwrite replaced all rows of table {topic.name!r}; `jjq topic restore` undoes that"
        if topic.schema is None and not self.is_explicit:  # it cannot have partition columns
            return None
        if not has_unknown_partitioning(store, topic):
            if not self.is_explicit:  # a full refresh
                return None
            return (
                f"{effect}. The table has no partition columns. To replace only the written values, declare their "
                f"columns with {DECLARATION_SQL}"
            )
        if _is_empty(topic):
            return None
        if self.is_explicit:
            raise InvalidArgument(
                f"this dynamic overwrite would replace all rows of table {topic.name!r}, so nothing was written. "
                f"{_STREAM_ADVICE}",
                option="partitionedBy",
            )
        return f"{effect}. {_STREAM_ADVICE}"

    def _check_local_periods(
        self, plan: Overwrite, store: Store, summary: RowSummary, session: TaskSession
    ) -> str | None:
        """Return a warning if the overwrite removes rows of a local day, or other period, that it does not write."""
        if not summary.time_extents:
            return None
        zone_name = self.time_zone or session.time_zone
        erased_period = None
        with contextlib.suppress(JjqError):  # the commit reports a conflict, and an unknown zone must not fail it
            topic = store.topic(self.topic_name)
            replaced_rows = matching_values(summary.partition_values, plan.columns)
            erased_period = find_erased_period(topic, replaced_rows, summary.time_extents, zone_name)
        if erased_period is None:
            return None
        column, label = erased_period
        local_value = f"to_date({column.name})"
        if column.period != "day":
            local_value = f"date_trunc('{column.period}', {column.name})"
        return (
            f"this dynamic overwrite of table {self.topic_name!r} removed rows of {label} in {zone_name or 'local time'}, "
            f"although it wrote none of that {column.period}, because {column} means the {column.period}s of UTC; "
            f"`jjq topic restore` undoes that. To load local {column.period}s, partition by a date column: add "
            f"{local_value} AS {column.period} to the rows, and replace the table with one that is PARTITIONED BY "
            f"({column.period})"
        )


def _is_empty(topic: Topic) -> bool:
    scan = RecordScan.at_point(topic, ReadPoint.of(topic))._replace(skips_loss=True)
    try:
        return not any(len(batch) for batch in scan.read(()))
    except Forbidden:  # a token may allow an overwrite but no read
        return all(offsets.end == offsets.start for offsets in topic.offsets())
