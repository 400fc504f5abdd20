"""The names and columns of a catalog's tables.

`NAME` is a topic's current rows if it is keyed, and otherwise its records. `changes.NAME` is always its records.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from pyspark.sql.types import StructField, StructType

from jjq import Forbidden, InvalidArgument, InvalidName, Store, Topic, TopicDeleted
from jjq.integration import DELETED
from pyspark_jjq.catalog.properties import INHERITED, INHERITED_KEY, properties_of
from pyspark_jjq.options.parse import SourceOptions
from pyspark_jjq.options.selection import Selection
from pyspark_jjq.read.rows import METADATA_TYPES, spark_schema
from pyspark_jjq.stores import find_topic

CHANGES = "changes"
# Another name for the root. spark.catalog needs a current namespace, and takes "default" for its own.
DEFAULT = "topics"


@dataclass(frozen=True)
class Table:
    """A table as Spark loaded it. The adapter sends it back with each read and write."""

    topic: str
    id: str
    schema: StructType
    typed: bool  # the topic has a schema
    latest: bool  # the rows are the latest of each key
    as_of_us: int | None

    @classmethod
    def of(cls, topic: Topic, *, changes: bool, as_of_us: int | None = None) -> Table:
        typed, latest = topic.schema is not None, bool(topic.key) and not changes
        selection = Selection(names=(topic.name,))
        options = SourceOptions(path="", selection=selection, latest_by_key=latest, include_headers=not typed)
        schema = spark_schema([topic], options)
        if topic.key and changes:  # toTable passes nothing but the columns to the creation of a copy
            inherited = json.dumps({name: text for name, text in properties_of(topic).items() if name in INHERITED})
            schema[DELETED].metadata = {**schema[DELETED].metadata, INHERITED_KEY: inherited}
        return cls(topic.name, topic.id, schema, typed, latest, as_of_us)

    @classmethod
    def from_json(cls, values: Mapping[str, Any]) -> Table:
        return cls(**{**values, "schema": StructType.fromJson(values["schema"])})

    def to_json(self) -> dict[str, Any]:
        return asdict(self) | {"schema": self.schema.jsonValue()}

    @property
    def metadata(self) -> StructType:
        """The hidden columns. A topic without a schema has Kafka's columns instead."""
        return StructType([StructField(name, kind) for name, kind in METADATA_TYPES.items() if self.typed])

    def metadata_name(self, name: str) -> str:
        """This table's name for a metadata column such as `_offset`."""
        return name if self.typed else name.removeprefix("_")

    def select(self, names: Sequence[str]) -> StructType:
        """These columns and metadata columns, each once."""
        fields = {each.name: each for each in (*self.schema, *self.metadata)}
        return StructType([fields[name] for name in dict.fromkeys(names)])

    def check_same(self, topic_id: str) -> None:
        if topic_id != self.id:
            raise TopicDeleted(
                f"topic {self.topic!r} was deleted and created again after Spark loaded its table; create the DataFrame again"
            )


def is_changes(namespace: Sequence[str]) -> bool | None:
    """Return whether a namespace is `changes` rather than the root, or None if it is neither."""
    return {(): False, (DEFAULT,): False, (CHANGES,): True}.get(tuple(each.lower() for each in namespace))


def find(store: Store, name: str) -> Topic | None:
    """Return the topic with this name, or else the only one whose name differs in case, as SQL's names may."""
    try:
        topic = find_topic(store, name)
    except InvalidName:
        return None
    if topic is not None:
        return topic
    try:
        similar = list(store.offsets(matching=lambda each: each.lower() == name.lower()))
    except Forbidden:  # a token may allow writes but not reads
        return None
    if len(similar) > 1:
        raise InvalidArgument(f"table {name!r} could be any of the topics {', '.join(similar)}; write its exact name")
    return find_topic(store, similar[0]) if similar else None
