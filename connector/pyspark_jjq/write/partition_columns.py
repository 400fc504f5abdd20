"""The columns of PARTITIONED BY. They are a property of the topic, and only decide what a dynamic overwrite replaces."""

from __future__ import annotations

from collections.abc import Mapping

import pyarrow as pa

from jjq import InvalidArgument, Topic
from pyspark_jjq.predicate_columns import comparable
from pyspark_jjq.schemas import spark_field

PARTITIONED_BY = "jjq.partitionedBy"  # the property, with the names separated by commas
SESSION_MODE = "spark.sql.sources.partitionOverwriteMode"
DECLARE = f"ALTER TABLE … SET TBLPROPERTIES ('{PARTITIONED_BY}' 'day')"


def declared_in(properties: Mapping[str, str | None]) -> str:
    """Return the text of the property PARTITIONED_BY, whatever the case of its name. It is empty if unset."""
    for name, text in properties.items():
        if name.lower() == PARTITIONED_BY.lower():
            return text or ""
    return ""


def is_partitioned(topic: Topic) -> bool:
    return bool(declared_in(dict(topic.config.properties)))


def partition_columns(topic: Topic) -> list[str]:
    """Return the topic's partition columns. Raises InvalidArgument if the property does not fit its schema."""
    return resolve_columns(declared_in(dict(topic.config.properties)), topic.schema)


def resolve_columns(text: str, schema: pa.Schema | None) -> list[str]:
    """Return the columns that the property's text names, as the schema spells them."""
    if not text:
        return []
    fields = {field.name: spark_field(field) for field in schema or ()}
    try:
        names = [comparable([name.strip()], fields).path[0] for name in text.split(",")]
        return list(dict.fromkeys(names))
    except ValueError as error:
        raise InvalidArgument(
            f"the table cannot be partitioned by {text!r}: {str(error).partition(';')[0]}. In PARTITIONED BY or the "
            f"property {PARTITIONED_BY}, name columns of a type such as DATE, INT or STRING, without a collation"
        ) from None


def is_dynamic(mode: str | None) -> bool:
    return (mode or "").strip().lower() == "dynamic"
