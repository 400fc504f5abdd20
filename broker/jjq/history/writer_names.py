"""The forms of a writer's name. Stores keep these names, so the forms must not change.

    spark:QUERY               a streaming query's sink, and the owner of its staged files
    spark:QUERY:NUMBER:TOPIC  one of the writes of a query's foreachBatch function
    WRITER:to:TABLE           a sink that runs from a copy of the checkpoint of WRITER
    APP:table:TABLE           a txnAppId, whose batches count separately for each table; see table_writers.py

A name that a user has chosen need not have any of them.
"""

import re
from dataclasses import dataclass

_QUERY_PREFIX = "spark:"
_NUMBERED_WRITE = re.compile(r"spark:[^:]+:\d+:")
PER_TABLE = ":table:"
COPY_TO = ":to:"


@dataclass(frozen=True, slots=True)
class WriterName:
    """Builds a writer's name, or says what its form means."""

    text: str

    @classmethod
    def of_sink(cls, query_id: str) -> WriterName:
        return cls(_QUERY_PREFIX + query_id)

    @classmethod
    def of_write(cls, query_id: str | None, number: int, topic: str) -> WriterName:
        """`topic` is empty if the rows name their topics."""
        return cls(f"{_QUERY_PREFIX}{query_id}:{number}:{topic}")

    @classmethod
    def of_table(cls, app: str, table: str) -> WriterName:
        """`table` is a topic's name in a request, and a table's ID in the store."""
        return cls(app + PER_TABLE + table)

    @property
    def sink_query_id(self) -> str | None:
        """The query whose sink would have this name."""
        return self.text.removeprefix(_QUERY_PREFIX) if self.text.startswith(_QUERY_PREFIX) else None

    def is_sink_of(self, query_id: str | None) -> bool:
        return query_id is not None and self.sink_query_id == query_id

    def is_write_of(self, query_id: str | None) -> bool:
        return self.text.startswith(f"{_QUERY_PREFIX}{query_id}:")

    def is_generated_for(self, query_id: str | None) -> bool:
        return self.is_sink_of(query_id) or self.is_write_of(query_id)

    @property
    def is_numbered_write(self) -> bool:
        return _NUMBERED_WRITE.match(self.text) is not None

    @property
    def is_copy(self) -> bool:
        return COPY_TO in self.text

    def differs_only_in_topic(self, other: WriterName) -> bool:
        """Whether two numbered writes have the same query and number."""
        return self.text.split(":")[:3] == other.text.split(":")[:3]

    @property
    def app(self) -> str:
        """The name without any table."""
        return self.text.partition(PER_TABLE)[0]

    @property
    def table(self) -> str | None:
        _, separator, table = self.text.partition(PER_TABLE)
        return table if separator else None

    def is_table_of(self, app: str) -> bool:
        return self.text.startswith(app + PER_TABLE)
