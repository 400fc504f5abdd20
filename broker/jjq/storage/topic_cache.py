"""Topic settings and schemas for logs and readers."""

from typing import Any

import pyarrow as pa

from jjq.catalog.base import Catalog
from jjq.catalog.rows import topic_row
from jjq.columns.evolution import schema_from_text
from jjq.columns.schema import physical_schema_of
from jjq.format import snapshots
from jjq.format.contracts import LogSettings
from jjq.format.kafka_routing import min_partition_count
from jjq.format.row_codec import RowCodec
from jjq.format.row_template import SingleRowTemplate, row_template
from jjq.format.template import RowsTemplate
from jjq.model import MergingFile, StagedFile, TopicRow, check_name_is_current

_SPARE_TOPICS = 16


class DefinitionParser:
    """Parses a topic's catalog row only when it has changed, because each lookup reads it."""

    def __init__(self) -> None:
        self._parsed: dict[tuple[Any, ...], TopicRow] = {}  # only the latest

    def parse(self, columns: tuple[Any, ...]) -> TopicRow:
        definition = self._parsed.get(columns)
        if definition is None:
            definition = topic_row(columns)
            self._parsed = {columns: definition}
        return definition


class TopicMetadata:
    """One topic's metadata. Schema versions are immutable, so they are cached."""

    def __init__(self, catalog: Catalog, topic_id: str) -> None:
        self._catalog = catalog
        self._topic_id = topic_id
        self.drafted_version = 0  # of the schema, when this process last began to replace the topic
        self._physical_schemas: dict[int, pa.Schema] = {}
        self._templates: dict[int, RowsTemplate | None] = {}
        self._row_templates: dict[int, SingleRowTemplate | None] = {}
        self._row_codecs: dict[int, RowCodec] = {}

    def forget(self) -> None:
        self._physical_schemas.clear()
        self._row_templates.clear()
        self._row_codecs.clear()

    def cache_schema(self, row: TopicRow) -> None:
        """Caches the schema of a row that has just been read, which saves a later query."""
        if row.schema_version not in self._physical_schemas:
            self._physical_schemas[row.schema_version] = physical_schema_of(row.schema)

    def row(self) -> TopicRow:
        row = self._catalog.topic_by_id(self._topic_id)
        if row is None:
            raise self._catalog.deleted_error(self._topic_id)
        return row

    def now_us(self) -> int:
        return self._catalog.driver.now_us()

    def is_stale(self, row: TopicRow) -> bool:
        partitions = self._catalog.check_current(self._topic_id, row.name)
        return partitions != row.partitions or row.schema_version < self.drafted_version

    def settings(self, *, appending: bool = False) -> LogSettings:
        """Reads the topic's settings. With `appending`, raises TopicDeleted if the topic was replaced."""
        row = self.row()
        if appending:
            check_name_is_current(row.id, row.name)
        config = row.settings
        return LogSettings(
            row.name,
            row.schema_version,
            min_partition_count(row),
            config.sync,
            config.sync_interval_ms,
            config.roll_bytes,
            config.segment_rows,
            config.roll_age_us,
            self.template(row.schema_version),
        )

    def physical_schema(self, version: int) -> pa.Schema:
        """Returns the stored columns of segments with this schema version. Pass `-version` for those of snapshots."""
        schema = self._physical_schemas.get(version)
        if schema is None and version < 0:
            schema = self._physical_schemas[version] = snapshots.snapshot_schema_of(self.physical_schema(-version))
        elif schema is None:
            schemas = self._catalog.schemas(self._topic_id)
            if version not in schemas:
                raise self._catalog.deleted_error(self._topic_id)
            schema = self._physical_schemas[version] = physical_schema_of(schemas[version])
        return schema

    def staged_schema(self, file: StagedFile) -> pa.Schema:
        """The physical schema that a staged file claims to have."""
        if isinstance(file, MergingFile):
            return physical_schema_of(schema_from_text(file.schema))
        return self.physical_schema(file.schema_version)

    def row_codec(self, version: int) -> RowCodec:
        return self._row_codecs.get(version) or self._row_codecs.setdefault(
            version, RowCodec(self.physical_schema(version))
        )

    def row_template(self, version: int) -> SingleRowTemplate | None:
        if version not in self._row_templates:
            self._row_templates[version] = row_template(self.physical_schema(version))
        return self._row_templates[version]

    def template(self, version: int) -> RowsTemplate | None:
        if version not in self._templates:
            schema = self.physical_schema(version)
            is_raw = schema == physical_schema_of(None)
            self._templates[version] = RowsTemplate(schema) if is_raw else None
        return self._templates[version]


class TopicCache:
    """The metadata of every topic that this process has used."""

    def __init__(self, catalog: Catalog) -> None:
        self._catalog = catalog
        self._topics: dict[str, TopicMetadata] = {}
        self._limit = _SPARE_TOPICS

    def of(self, topic_id: str) -> TopicMetadata:
        return self._topics.get(topic_id) or self._topics.setdefault(topic_id, TopicMetadata(self._catalog, topic_id))

    def drop_deleted(self) -> set[str]:
        """Drops the topics that any process has deleted or retired, and returns their IDs.

        It asks the catalog only when the cache has doubled since the last time, so it is cheap to call often.
        """
        if len(self._topics) < self._limit:
            return set()
        # Copy the IDs before the query, so that a topic created in between is not mistaken for a deleted topic.
        cached_ids = set(self._topics.copy())
        deleted_ids = cached_ids - {topic_id for (topic_id,) in self._catalog.driver.rows("all_topic_ids")}
        for topic_id in deleted_ids:
            self._topics.pop(topic_id, None)
        self._limit = 2 * len(self._topics) + _SPARE_TOPICS
        return deleted_ids

    def forget(self) -> None:
        """Drops the cached schemas."""
        for metadata in self._topics.copy().values():
            metadata.forget()
