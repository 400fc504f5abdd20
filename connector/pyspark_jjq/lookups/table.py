"""Where a lookup's table is, and which columns it has."""

import os
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any

import pyarrow as pa

from jjq import InvalidArgument, Topic
from jjq.columns.declared_key import DELETED
from jjq.plans.key_advice import topic_key_statement
from pyspark_jjq.options.parse import BROKER_OPTIONS, parse_source
from pyspark_jjq.options.values import suggest_name
from pyspark_jjq.stores import DriverPath, open_store

_OPTIONS = ("path", "url", *(option.name for option in BROKER_OPTIONS))


@dataclass(frozen=True)
class TableAddress:
    """A topic's name and its store. Tasks get it inside their pickled function, so no plan shows its credentials."""

    topic: str
    options: Mapping[str, str] = field(repr=False)
    location: str | None = None  # None on Spark Connect, where the server's directory and variables apply
    driver_path: DriverPath | None = None

    @classmethod
    def of(cls, topic: str, options: Mapping[str, Any], *, is_remote: bool) -> TableAddress:
        """Check the connection options. Raises InvalidArgument."""
        if not isinstance(topic, str):
            raise InvalidArgument(f"lookup takes the name of a topic, not {type(topic).__name__}")
        for name in options:
            if name.lower() not in map(str.lower, _OPTIONS):
                raise InvalidArgument(
                    f"lookup has no option {name!r}; {suggest_name(name, (*_OPTIONS, 'columns', 'how'))}", option=name
                )
        texts = {name.lower(): str(value) for name, value in options.items() if value is not None}
        if not texts.keys() & {"path", "url", "broker"}:
            raise InvalidArgument("lookup needs the topic's store; pass path, url or broker")
        address = cls(topic, texts)
        location = address._parse_location()
        if is_remote:
            return address
        driver_path = DriverPath.of(location)
        if driver_path is not None:  # tasks can have another working directory
            location = os.path.abspath(location)
        return replace(address, location=location, driver_path=driver_path)

    def _parse_location(self) -> str:
        return parse_source({**self.options, "topic": "any"}).path

    def open(self) -> Topic:
        """Return the topic that has the name now."""
        location = self.location or self._parse_location()
        if self.driver_path is not None:
            self.driver_path.check_visible(location)
        return open_store(location).topic(self.topic)


@dataclass(frozen=True)
class TableDefinition:
    """The columns and the key of a keyed topic at one time."""

    name: str
    schema: pa.Schema
    key: tuple[str, ...]

    @classmethod
    def of(cls, topic: Topic) -> TableDefinition:
        """Return a topic's current definition. Raises InvalidArgument if it has no key."""
        if not topic.key or topic.schema is None:
            raise InvalidArgument(
                f"lookup needs a keyed topic, but {topic.name!r} has no key columns; use Spark's join, or give it "
                f"a key with {topic_key_statement(topic.name)} or `jjq topic alter --key`",
                topic=topic.name,
            )
        schema = pa.schema([column for column in topic.schema if column.name != DELETED])
        return cls(topic.name, schema, tuple(topic.key))

    def find_column(self, name: str) -> pa.Field | None:
        """Return the column with this name, in any case."""
        return next((column for column in self.schema if column.name.lower() == name.lower()), None)

    @property
    def key_fields(self) -> list[pa.Field]:
        return [self.schema.field(name) for name in self.key]


def leaf_fields(column: pa.Field) -> Iterator[pa.Field]:
    """Yield a column, or the innermost fields of a struct, with names such as `id.region`."""
    if pa.types.is_struct(column.type):
        for child in column.flatten():
            yield from leaf_fields(child)
    else:
        yield column
