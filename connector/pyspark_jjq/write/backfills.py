"""Checks that a backfill removes only the rows that its author means to replace.

Every batch overwrite passes through here. The checks run in its commit, because only then are its periods and, without the
adapter, its session's mode known.
"""

import contextlib
import logging
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import dropwhile
from typing import NamedTuple

from jjq import Commit, Forbidden, InvalidArgument, JjqError, StagedFile, Store, Topic
from jjq.access.read_point import own_read_point
from jjq.history.versions import ANY_VERSION
from jjq.plans.copies import RecordScan
from jjq.plans.local_periods import find_erased_period
from jjq.plans.overwrites import Overwrite
from jjq.plans.partition_values import PartitionColumn, matching_values
from jjq.plans.plan import WritePlan, WriterBatch
from jjq.plans.summaries import RowSummary
from pyspark_jjq.stores import find_topic
from pyspark_jjq.write.partition_columns import SESSION_MODE, declaration_sql, is_dynamic, property_text
from pyspark_jjq.write.stream_targets import find_stream_partitioning

log = logging.getLogger("jjq.spark")

USER_METADATA = "spark.databricks.delta.commitInfo.userMetadata"
_FULL_OVERWRITE_ADVICE = "use writeTo(...).overwrite(lit(True)), or INSERT INTO … REPLACE WHERE true"
_ADDITIONS = ("append", "push", "load", "merge")  # operations of versions
_REPLACEMENTS = ("overwrite", "replace", "create")
_SEARCHED_VERSIONS = 100


class TaskSession(NamedTuple):
    """The session's settings as a task sees them. Without the adapter, a write has no other access to them."""

    is_dynamic: bool = False
    time_zone: str | None = None  # None if the session has the machine's zone
    user_metadata: str | None = None

    @classmethod
    def of(cls, setting: Callable[[str], str | None]) -> TaskSession:
        return cls(is_dynamic(setting(SESSION_MODE)), setting("spark.sql.session.timeZone"), setting(USER_METADATA))


@dataclass(frozen=True)
class BackfillGuard:
    """Commits an overwrite without a condition, and refuses or reports an unintended loss of rows."""

    topic_name: str
    is_dynamic: bool | None  # None if only the tasks can see the session's mode
    is_explicit: bool  # the write itself asks for dynamic mode, and not only its session
    names_columns: bool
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
        columns = plan.columns if isinstance(plan, Overwrite) else ()
        topic = None
        if is_dynamic_write and not self.names_columns:
            topic = find_topic(store, self.topic_name)
        warning = None
        if topic is not None:
            try:
                warning = self._check_columns(store, topic, columns)
            except InvalidArgument as refusal:
                return plan.refuse_unless_repeated(store, topic, files, batch, refusal)
        if isinstance(plan, Overwrite) and columns:
            try:
                self._check_local_periods(plan, store, RowSummary.combine(summaries), session)
            except InvalidArgument as refusal:
                return plan.refuse_unless_repeated(store, store.topic(self.topic_name), files, batch, refusal)
        commit = plan.commit(store, files, batch, summaries)
        if commit.duplicate:
            return commit
        if warning is None and topic is not None and not columns and _has_replaced_appended_rows(store, topic):
            warning = (
                f"{_full_replacement(topic)}. Those rows had been appended or streamed, and the table has no partition "
                f"columns. {_remedies(topic)}"
            )
        if warning is not None:
            log.warning("%s", warning)
        if self.has_static_option and is_dynamic_write and columns:
            log.warning(
                "this overwrite has kept the other partitions of table %r, because Spark ignores its option "
                "partitionOverwriteMode=static. To replace all rows, %s",
                self.topic_name,
                _FULL_OVERWRITE_ADVICE,
            )
        return commit

    def _check_columns(self, store: Store, topic: Topic, table_columns: Sequence[PartitionColumn]) -> str | None:
        """Check a dynamic overwrite that names no columns. Return its warning, or raise InvalidArgument."""
        if topic.schema is None and not self.is_explicit:  # it cannot have partition columns
            return None
        streams = find_stream_partitioning(store, topic)
        # A stream's partitionBy cannot name a period, so days(ts) counts as its column.
        covered_columns = {*table_columns, *(PartitionColumn(column.name) for column in table_columns)}
        missing_columns = [column for column in streams.columns if column not in covered_columns]
        may_be_mistaken = not table_columns and (streams.is_unknown or self.is_explicit)
        if not (missing_columns or may_be_mistaken) or _is_empty(topic):
            return None
        if missing_columns:
            raise InvalidArgument(
                f"a stream that fills table {topic.name!r} is partitioned by {property_text(missing_columns)}, which the "
                "table does not declare, so this dynamic overwrite would also replace the rows with other values. "
                f"Nothing was written. {_remedies(topic, property_text([*table_columns, *missing_columns]))}",
                option="partitionedBy",
            )
        if not streams.is_unknown:
            return f"{_full_replacement(topic)}. The table has no partition columns. {_remedies(topic)}"
        raise InvalidArgument(
            f"this dynamic overwrite would replace all rows of table {topic.name!r}, so nothing was written. The table "
            'has no partition columns, but the partitionBy of the format("jjq") stream that fills it has not reached '
            f"it. To settle that, let the stream commit after pyspark_jjq.register(spark). {_remedies(topic)}",
            option="partitionedBy",
        )

    def _check_local_periods(self, plan: Overwrite, store: Store, summary: RowSummary, session: TaskSession) -> None:
        """Raise InvalidArgument if the overwrite would remove rows of a local day, or other period, that it lacks."""
        if not summary.time_extents:
            return
        zone_name = self.time_zone or session.time_zone
        erased_period = None
        with contextlib.suppress(JjqError):  # the commit reports a conflict, and an unknown zone must not fail it
            topic = store.topic(self.topic_name)
            replaced_rows = matching_values(summary.partition_values, plan.columns)
            erased_period = find_erased_period(topic, replaced_rows, summary.time_extents, zone_name)
        if erased_period is None:
            return
        column, label = erased_period
        raise InvalidArgument(
            f"this dynamic overwrite of table {self.topic_name!r} would remove rows of {label} in "
            f"{zone_name or 'local time'}, although it has none of that {column.period}, because {column} means the "
            f"{column.period}s of UTC. Nothing was written. To load local {column.period}s, overwrite by a condition "
            f"instead, as in INSERT INTO … REPLACE WHERE {column.name} >= START AND {column.name} < END. To replace "
            f"the {column.period}s of UTC, set spark.sql.session.timeZone to UTC"
        )


def _full_replacement(topic: Topic) -> str:
    return f"this dynamic overwrite replaced all rows of table {topic.name!r}; `jjq topic restore` undoes that"


def _remedies(topic: Topic, columns: str = "COLUMN") -> str:
    return (
        f'To replace only the written values, name their columns with .option("partitionedBy", "{columns}") in this '
        f"write, or declare them with {declaration_sql(topic.name, columns)}. To replace all rows, give save() the "
        f"option partitionOverwriteMode=static, or {_FULL_OVERWRITE_ADVICE}"
    )


def _has_replaced_appended_rows(store: Store, topic: Topic) -> bool:
    """Return whether a table's last overwrite has removed more than the rows of earlier overwrites."""
    if topic.schema is None:  # it cannot have partition columns
        return False
    try:
        versions = store.topic(topic.name).versions(_SEARCHED_VERSIONS, up_to=ANY_VERSION)
    except JjqError:  # the rows are committed, and a token may not allow reads
        return False
    # Skip the appends that have followed the overwrite.
    history = dropwhile(lambda version: version.operation in _ADDITIONS, versions)
    overwrite = next(history, None)
    if overwrite is None or overwrite.rows_removed == 0:
        return False
    unexplained_rows = overwrite.rows_removed or 0
    for version in history:
        if version.operation in _ADDITIONS and version.rows_added:
            return True
        if version.operation in _REPLACEMENTS:
            unexplained_rows -= version.rows_added
            if unexplained_rows <= 0:
                return False
        if version.operation == "empty":
            return False
    return False


def _is_empty(topic: Topic) -> bool:
    scan = RecordScan.at_point(topic, own_read_point(topic))._replace(skips_loss=True)
    try:
        return not any(len(batch) for batch in scan.read(()))
    except Forbidden:  # a token may allow an overwrite but no read
        return all(offsets.end == offsets.start for offsets in topic.offsets())
