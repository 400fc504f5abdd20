"""The schema changes that a commit applies together with its files."""

from collections.abc import Collection, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.catalog.base import Catalog
from jjq.catalog.rows import Statements, insert_schema, update_topic
from jjq.columns.declared_key import check_keeps_keys
from jjq.columns.evolution import can_represent_fields, merge_schemas, schema_from_text
from jjq.errors import SchemaMismatch
from jjq.model import MergingFile, StagedFile, TopicRow


class SchemaChanges:
    """Assigns versions to the schemas that staged files propose. Used once, under the commit's locks."""

    def __init__(self, catalog: Catalog, staged: Sequence[StagedFile]) -> None:
        self._catalog = catalog
        self._versions: dict[str, dict[str, int]] = {}  # by topic ID and proposed schema
        self._added_schemas: list[tuple[str, int, pa.Schema]] = []
        self.topics: list[TopicRow] = []  # the changed topics, as they will be after the commit
        for file in staged:
            if isinstance(file, MergingFile):
                self._versions.setdefault(file.topic_id, {})[file.schema] = 0

    @property
    def topic_ids(self) -> Collection[str]:
        """The topics for which the files propose schemas."""
        return self._versions.keys()

    def plan(self, topic: TopicRow) -> None:
        """Assigns a version number to each schema that the staged files propose for `topic`. Raises SchemaMismatch.

        An identical existing schema keeps its number. If necessary, the merge of all the schemas is added as the
        highest version.
        """
        versions = self._versions[topic.id]
        schemas = dict(self._catalog.schemas(topic.id))
        merged_schema = topic.schema
        for text in versions:
            schema = schema_from_text(text)
            merged_schema = merge_schemas(merged_schema, schema)
            check_keeps_keys(topic.schema, merged_schema, topic.settings.key or ())
            for field in schema:
                if not can_represent_fields(merged_schema, [field]):
                    raise SchemaMismatch(
                        f"column {field.name!r} was staged as {field.type}, but another write to topic {topic.name!r} "
                        "gives it a conflicting type or spelling; nothing was written. Write the batch again"
                    )
            header = schema.serialize()  # a file's header must equal its version's, including metadata
            equal_versions = (
                number
                for number, candidate in schemas.items()
                if candidate is not None and candidate.serialize() == header
            )
            versions[text] = max(equal_versions, default=max(schemas) + 1)
            schemas[versions[text]] = schema
        if not pa.schema(schemas[max(schemas)]).equals(merged_schema, check_metadata=True):
            schemas[max(schemas) + 1] = merged_schema
        if max(schemas) > topic.schema_version:
            self._added_schemas += [(topic.id, n, schema) for n, schema in schemas.items() if n > topic.schema_version]
            self.topics.append(replace(topic, schema_version=max(schemas), schema=merged_schema))

    def with_final_version(self, file: StagedFile) -> StagedFile:
        """The file with its final schema version."""
        if isinstance(file, MergingFile):
            return replace(file, schema_version=self._versions[file.topic_id][file.schema])
        return file

    def apply(self, tx: Statements) -> None:
        for topic_id, version, schema in self._added_schemas:
            insert_schema(tx, topic_id, version, schema)
        for topic in self.topics:
            update_topic(tx, topic)
