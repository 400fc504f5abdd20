"""The columns of PARTITIONED BY. They are a property of the topic, and only decide what a dynamic overwrite replaces."""

import logging
import re
from collections.abc import Iterable, Mapping, Sequence

import pyarrow as pa

from jjq import Forbidden, InvalidArgument, JjqError, Store, Topic
from jjq.plans.key_advice import property_statement, table_in_sql
from jjq.plans.partition_values import PartitionColumn
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.predicate_columns import Fields, comparable_column
from pyspark_jjq.schemas import spark_field

log = logging.getLogger("jjq.spark")

PARTITIONED_BY = "jjq.partitionedBy"  # the property, with the names separated by commas
SESSION_MODE = "spark.sql.sources.partitionOverwriteMode"
# The period of each transform, under all the names that Iceberg accepts.
PERIODS = {
    **dict.fromkeys(("hours", "hour", "date_hour"), "hour"),
    **dict.fromkeys(("days", "day", "date"), "day"),
    **dict.fromkeys(("months", "month"), "month"),
    **dict.fromkeys(("years", "year"), "year"),
}

_QUOTED_NAME = re.compile(r"`.+`")
_TRANSFORM = re.compile(r"(?P<name>\w+)\s*\((?P<column>.+)\)")
_forbidden_topics = set[tuple[str, str]]()  # store IDs and topic names, so that a stream asks and warns only once


def partitioning_in(properties: Mapping[str, str | None]) -> str:
    """Return the text of the property PARTITIONED_BY, whatever the case of its name. It is empty if unset."""
    for name, text in properties.items():
        if name.lower() == PARTITIONED_BY.lower():
            return text or ""
    return ""


def is_partitioned(topic: Topic) -> bool:
    return bool(partitioning_in(dict(topic.config.properties)))


def partition_columns(topic: Topic) -> list[PartitionColumn]:
    """Return the topic's partition columns. Raises InvalidArgument if the property does not fit its schema."""
    return resolve_columns(partitioning_in(dict(topic.config.properties)), topic.schema)


def resolve_columns(text: str, schema: pa.Schema | None) -> list[PartitionColumn]:
    """Return the columns that the property's text names, as the schema spells them."""
    if not text:
        return []
    if schema is None:
        raise InvalidArgument(
            f"only a topic with a schema can be partitioned by {text!r}; write to one that has that column"
        )
    fields = {field.name: spark_field(field) for field in schema}
    try:
        columns = [_resolve_column(term.strip(), fields) for term in text.split(",")]
        return list(dict.fromkeys(columns))
    except ValueError as error:
        raise InvalidArgument(
            f"the table cannot be partitioned by {text!r}: {str(error).partition(';')[0]}. In partitionBy, PARTITIONED "
            f"BY or the property {PARTITIONED_BY}, name columns of a type such as DATE, INT or STRING, without a "
            "collation, or the hours, days, months or years of a timestamp, as in days(ts)"
        ) from None


def _resolve_column(term: str, fields: Fields) -> PartitionColumn:
    """Resolve `day` or `days(ts)`. Raises ValueError."""
    transform = _TRANSFORM.fullmatch(term)
    if transform is None or term.lower() in map(str.lower, fields):  # Spark gives columns names such as year(ts)
        return PartitionColumn(comparable_column([term], fields).path[0])
    period = PERIODS.get(transform["name"].lower())
    if period is None:
        raise ValueError(f"the transform {transform['name']} is not supported")
    column = comparable_column([transform["column"].strip()], fields)
    [name] = column.path
    has_period = pa.types.is_timestamp(column.type) or (pa.types.is_date(column.type) and period != "hour")
    if not has_period:
        raise ValueError(f"column {name!r} is {fields[name].dataType.simpleString()}, which has no {period}s")
    return PartitionColumn(name, period)


def property_text(columns: Iterable[PartitionColumn]) -> str:
    return ",".join(map(str, columns))


def declaration_sql(topic_name: str, text: str = "COLUMN") -> str:
    """Return the statement that gives a table these partition columns."""
    return property_statement(table_in_sql(topic_name), f"'{PARTITIONED_BY}'", text)


def undeclared_columns(
    columns: Sequence[PartitionColumn], topic: Topic | None, options: SinkOptions, *, streaming: bool, overwrite: bool
) -> str:
    """Check the partition columns that a write names, and return them as text if the topic is to get them.

    A batch write may name only some of the table's columns, and an overwrite may also add further ones.
    """
    if not columns or topic is None:
        return property_text(columns)
    declared_columns = partition_columns(topic)
    named_set = set(columns)  # their order has no effect
    declared_set = set(declared_columns)
    if named_set == declared_set:
        return ""
    if not declared_columns or options.overwrite_schema:
        return property_text(columns)
    if not streaming and (named_set < declared_set or (overwrite and named_set > declared_set)):
        return ""
    raise InvalidArgument(
        f"this write is partitioned by {property_text(columns)}, but table {topic.name!r} by "
        f"{property_text(declared_columns)}; name the table's columns. To let every dynamic overwrite replace rows by "
        f"{property_text(columns)} instead, first run {declaration_sql(topic.name, property_text(columns))}"
    )


def stream_partitioning(names: Iterable[str], schema: pa.Schema | None) -> str:
    """Return a stream's partitionBy as the text of the property. Raises InvalidArgument if it does not name columns."""
    column_names = {field.name.lower() for field in schema or ()}
    terms = []
    for name in names:
        term = name
        if name.lower() not in column_names and _QUOTED_NAME.fullmatch(name):
            term = name[1:-1].replace("``", "`")
        if not term or "," in term or term != term.strip():
            raise InvalidArgument(f"the name {name!r} is empty, has a comma, or begins or ends with a space")
        terms.append(term)
    return ",".join(terms)


def set_property(store: Store, topic_name: str, property_name: str, text: str | None) -> None:
    """Set a topic's property. Once this has raised Forbidden for a topic, later calls for it do nothing."""
    if (store.id, topic_name) in _forbidden_topics:
        return
    try:
        store.alter_topic(topic_name, properties={property_name: text})
    except Forbidden:
        _forbidden_topics.add((store.id, topic_name))
        raise


def declare_columns(store: Store, name: str, text: str) -> None:
    """Store a write's partition columns in its topic. A failure only warns, as the rows are already committed."""
    try:
        set_property(store, name, PARTITIONED_BY, text)
    except JjqError as error:
        log.warning(
            "the partition columns %s of table %r were not stored (%s). Name them in every dynamic overwrite, or "
            "declare them with %s",
            text,
            name,
            error,
            declaration_sql(name, text),
        )


def is_dynamic(mode: str | None) -> bool:
    return (mode or "").strip().lower() == "dynamic"
