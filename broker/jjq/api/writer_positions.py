"""The operations on the position of a streaming query's writer, for the connector and the command line."""

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from jjq.history.queries import QueryRecord, ReadTopic
from jjq.history.writer_names import WriterName


class Removal(NamedTuple):
    """A version of a writer's target that has removed rows."""

    topic: str
    version: int
    operation: str


class SubscriberOwner(NamedTuple):
    """A writer, some of its subscribers, and the offsets that it has committed."""

    writer: str
    subscribers: list[str]
    sources: list[ReadTopic]


class TableQuery(NamedTuple):
    """A writer of a streaming query, as of its last commit to a table. The defaults describe a sink before 0.13.0."""

    writer: str
    query_id: str | None
    committed_at: int
    started_at: int = 0
    has_unknown_partitioning: bool = True
    can_resume: bool = False
    application_id: str | None = None
    subscribers: Sequence[str] = ()
    sources: Sequence[ReadTopic] | None = None  # None if the commit has no source offsets
    was_emptied: bool = False  # the table is empty, or has been emptied since
    was_reset: bool = False  # such a writer stays listed only if its partitioning is unknown
    partition_columns: Sequence[str] = ()

    @classmethod
    def of(cls, writer: str, query_id: str | None, committed_at: int, record: QueryRecord | None) -> TableQuery | None:
        """Describe a writer's last commit. Return None unless it is known to come from a streaming query."""
        if record is None:
            return cls(writer, query_id, committed_at) if WriterName(writer).is_sink_of(query_id) else None
        return cls(
            writer,
            query_id,
            committed_at,
            started_at=record.started_at,
            has_unknown_partitioning=record.has_unknown_partitioning,
            can_resume=record.can_resume,
            application_id=record.info.application_id,
            subscribers=record.subscribers,
            sources=record.info.sources if record.info.source_offsets else None,
            partition_columns=record.partition_columns,
        )


class WriterPositions(Protocol):
    def accept(self, writer_id: str) -> None:
        """Let the writer's next commit leave a gap or repeat rows. The writer need not exist yet."""

    def rewind(self, writer_id: str, version: int) -> None:
        """Return a writer to the offsets that it had at a version of its target, and fence its query."""

    def removals(self, writer_id: str) -> list[Removal]:
        """Return each truncation, overwrite or delete since the writer's last commit that has left a target empty."""

    def owners(self, subscribers: Sequence[str], query_id: str | None = None) -> list[SubscriberOwner]:
        """Return the writers beyond whose commits a query must not move these subscribers."""

    def table_queries(self, topic_id: str) -> list[TableQuery]:
        """Return the queries that have committed to a table since it was last replaced, newest first."""
