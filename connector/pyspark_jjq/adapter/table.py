"""The columns of a catalog's tables.

`NAME` is a topic's current rows if it is keyed, and otherwise its records. `changes.NAME` is always its records.
"""

import copy
import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any

from pyspark.sql.types import NumericType, StructField, StructType

from jjq import InvalidArgument, SchemaMismatch, Topic, TopicDeleted
from jjq.columns.declared_key import DELETED
from jjq.scans.feed_commits import COMMIT_TYPES
from jjq.scans.past import topic_to_read_at, version_of
from pyspark_jjq import versions
from pyspark_jjq.adapter.properties import INHERITED_KEY, INHERITED_SETTINGS, properties_of
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.read.rows import METADATA_TYPES, commit_fields, spark_schema
from pyspark_jjq.write.edits import ROW_ID


def topic_as_of(topic: Topic, time_us: int | None, version: int | None) -> Topic:
    """Return the topic that has a table's rows, as a handle that outlasts a replacement. Raises DataLoss."""
    if version is not None:
        return version_of(topic, version).topic
    return topic.pinned() if time_us is None else topic_to_read_at(topic.pinned(), time_us)


@dataclass(frozen=True)
class CatalogTable:
    """A table as Spark loaded it. The adapter sends it back with each read and write."""

    topic: str
    id: str
    schema: StructType
    typed: bool  # the topic has a schema
    latest: bool  # the rows are the latest of each key
    as_of_us: int | None
    changes: bool  # it was named within the namespace `changes`
    feed: bool = False  # it was loaded with readChangeFeed
    version: int | None = None
    commit_columns: Sequence[str] = ()  # the hidden ones
    # Only the target of `pyspark_jjq.Table` has these; see aliases.py.
    call: str | None = None
    statement_id: str | None = None

    @classmethod
    def of(
        cls, topic: Topic, *, changes: bool, as_of_us: int | None = None, feed: bool = False, by_version: bool = False
    ) -> CatalogTable:
        """Return the table that presents a topic as its current rows, its records (`changes`) or its change `feed`.

        `by_version` says that a feed is read by versions, so that its commit columns are ordinary columns.
        """
        typed = topic.schema is not None
        latest = bool(topic.key) and not (changes or feed)
        selection = Selection(names=(topic.name,))
        options = SourceOptions(
            path="",
            selection=selection,
            latest_by_key=latest,
            change_feed=feed,
            by_version=by_version,
            include_headers=not typed,
        )
        schema = spark_schema([topic], options)
        # toTable creates a copy of a table from its columns alone, so a column's metadata carries the key settings.
        if topic.key and changes and not feed:
            settings_json = json.dumps(
                {name: text for name, text in properties_of(topic).items() if name in INHERITED_SETTINGS}
            )
            schema[DELETED].metadata = {**schema[DELETED].metadata, INHERITED_KEY: settings_json}
        # Before Spark 4.2, a stream reads all hidden columns, and reading the commit columns can fail for old changes.
        hidden_names = commit_fields([topic]).names if feed and not by_version and versions.SPARK >= (4, 2) else []
        return cls(topic.name, topic.id, schema, typed, latest, as_of_us, changes, feed, commit_columns=hidden_names)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> CatalogTable:
        schema = StructType.fromJson(copy.deepcopy(values["schema"]))  # Spark modifies the collations in its argument
        return cls(**{**values, "schema": schema})

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"schema": self.schema.jsonValue()}

    @property
    def metadata(self) -> StructType:
        """The hidden columns. A topic without a schema has Kafka's columns instead."""
        fields = [StructField(name, kind) for name, kind in METADATA_TYPES.items() if self.typed]
        return StructType([*fields, *(field for field in commit_fields([]) if field.name in self.commit_columns)])

    def metadata_name(self, name: str) -> str:
        """This table's name for a metadata column such as `_offset`."""
        return name if self.typed else name.removeprefix("_")

    def select(self, names: Sequence[str]) -> StructType:
        """Return the schema of these columns and metadata columns, without duplicates."""
        fields = {field.name: field for field in (*ROW_ID, *self.schema, *self.metadata)}
        return StructType([fields[name] for name in dict.fromkeys(names)])

    def switched_to(self, topic: Topic, columns: Sequence[str]) -> CatalogTable:
        """Return the table for `topic`, which may have replaced this table's topic since Spark loaded it.

        `columns` keep the types that Spark expects. Raises SchemaMismatch if the topic cannot supply one of them.
        """
        if topic.id == self.id:
            return self
        by_version = self.feed and not self.commit_columns and self.schema.names[-1] in COMMIT_TYPES
        new_table = CatalogTable.of(
            topic, changes=self.changes, as_of_us=self.as_of_us, feed=self.feed, by_version=by_version
        )
        types = {field.name: field.dataType for field in (*new_table.schema, *new_table.metadata)}
        for field in self.select(columns):
            type_pair = field.dataType, types.get(field.name)  # a read converts numbers, and fails if one does not fit
            if type_pair[0] != type_pair[1] and not all(isinstance(kind, NumericType) for kind in type_pair):
                raise SchemaMismatch(
                    f"table {self.topic!r} was replaced, and no longer has the column {field.name!r} of type "
                    f"{field.dataType.simpleString()}; create the DataFrame or view again"
                )
        read_fields = {field.name: field for field in self.select(columns)}
        return replace(
            new_table,
            version=self.version,
            schema=StructType([read_fields.get(field.name, field) for field in new_table.schema]),
        )

    def check_feed(self, options: SourceOptions) -> None:
        """Raise InvalidArgument if Spark loaded the table without the read's readChangeFeed."""
        if options.change_feed != self.feed:
            raise InvalidArgument(
                f"readChangeFeed on a table needs Spark 4.3; read the table `{self.topic}$feed` of this catalog instead"
                if self.as_of_us is None and self.version is None
                else "readChangeFeed cannot be combined with time travel; use the option endingTimestamp",
                option="readChangeFeed",
            )

    def check_same(self, topic_id: str) -> None:
        if topic_id != self.id:
            raise TopicDeleted(f"table {self.topic!r} was replaced while Spark planned the statement; run it again")
