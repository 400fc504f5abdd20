"""What a writer must know before it appends to a topic: its definition, and whether the database has room."""

from collections.abc import Callable
from typing import NamedTuple

from jjq.base.checks import format_bytes
from jjq.catalog.base import Catalog
from jjq.catalog.rows import MAX_OFFSET, topic_row
from jjq.errors import ObjectStoreUnavailable
from jjq.model import TopicRow
from jjq.postgres.driver import PostgresDriver
from jjq.postgres.tails import Tails
from jjq.storage.upkeep import URGENT_BACKLOG

MAX_ACTIVE_BYTES = 8 << 20  # bounds the database's size, and the result of one read


class TopicDefinition(NamedTuple):
    """A topic's row. `fields` are for the SQL functions, which write nothing if their tag is out of date."""

    row: TopicRow
    fields: dict[str, str | int]

    @property
    def is_ephemeral(self) -> bool:
        return bool(self.row.settings.ephemeral)


class DefinitionCache:
    """Caches definitions until a write finds one stale."""

    def __init__(self, driver: PostgresDriver, catalog: Catalog, tails: Tails) -> None:
        self._driver = driver
        self._catalog = catalog
        self._tails = tails
        self._cache: dict[str, TopicDefinition] = {}

    def of(self, topic_id: str) -> TopicDefinition:
        """Returns a topic's definition. Raises TopicDeleted."""
        if (definition := self._cache.get(topic_id)) is not None:
            return definition
        columns = self._driver.row("definition", topic_id=topic_id)
        if columns is None:
            raise self._catalog.deleted_error(topic_id)
        row = topic_row(columns)
        (lineage, tag) = columns[-2:]
        self._tails.record_lineage(lineage)
        config = row.settings
        fields = {
            "id": topic_id,
            "tag": tag,
            "schema_version": row.schema_version,
            "max_length": min(config.segment_bytes, MAX_ACTIVE_BYTES),
            "max_rows": min(config.segment_rows or MAX_OFFSET, MAX_OFFSET),
            "max_age": min(config.roll_age_us, MAX_OFFSET),
        }
        definition = self._cache[topic_id] = TopicDefinition(row, fields)
        return definition

    def forget(self, topic_id: str) -> None:
        self._cache.pop(topic_id, None)


class Backlog:
    """Keeps the database from filling up when no process runs maintenance or the bucket is unavailable."""

    def __init__(self, driver: PostgresDriver) -> None:
        self._driver = driver
        self.limit = driver.database.url.max_backlog_bytes
        self.may_have_grown = True  # set whenever a write starts a segment
        self.maintain: Callable[[], list[str]] = list
        self.is_scheduled: Callable[[], bool] = bool

    def size(self) -> int:
        """The size of the rolled segments that compaction has yet to move to object storage."""
        return int(self._driver.rows("backlog_bytes")[0][0])

    def make_room(self) -> None:
        """Runs maintenance before a write if the backlog is large.

        Raises ObjectStoreUnavailable if the backlog stays above its limit.
        """
        needs_maintenance = self.may_have_grown and self.size() > (
            self.limit if self.is_scheduled() else self.limit * URGENT_BACKLOG
        )
        if needs_maintenance:
            errors = self.maintain()
            if (backlog := self.size()) > self.limit:
                raise ObjectStoreUnavailable(
                    f"{format_bytes(backlog)} of records are waiting to move from the database to object storage, which "
                    f"exceeds max_backlog_bytes; nothing was pushed: {errors[0] if errors else 'compaction is behind'}"
                )
        self.may_have_grown = False
