"""The Spark schema of a read.

A topic without a schema has the columns of Kafka's source. A topic with a schema has its own columns, plus any
requested metadata columns. Several topics have the union of their columns. A read of a keyed topic's changes always
has `_deleted`, so that a delete never looks like a row. A change feed has `_change_type` instead, and
on request the commit columns.
"""

import dataclasses
from collections import ChainMap
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

import pyarrow as pa
from pyspark.sql.types import (
    ArrayType,
    BinaryType,
    DataType,
    IntegerType,
    LongType,
    MapType,
    NumericType,
    StringType,
    StructField,
    StructType,
    TimestampType,
)

from jjq import InvalidArgument, Topic
from jjq.access.topic_state import TopicState
from jjq.columns.declared_key import DELETED
from jjq.columns.evolution import can_represent, merge_schemas
from jjq.filters.language import parse_where
from jjq.filters.predicates import Predicate, column_paths
from jjq.filters.pruning import Filter
from jjq.format.fields import leaf_paths, select_field_paths
from jjq.scans.change_feed import CHANGE_TYPE, check_feed
from jjq.scans.feed_commits import COMMIT_TYPES, check_commit_columns
from pyspark_jjq import versions
from pyspark_jjq.options.parse import COLUMN_OPTIONS, SourceOptions
from pyspark_jjq.options.values import suggest_name
from pyspark_jjq.predicate_columns import ArrowFields
from pyspark_jjq.schemas import check_details, spark_field, topic_schema
from pyspark_jjq.session_tables import is_table, widening_advice

HEADERS = ArrayType(StructType([StructField("key", StringType()), StructField("value", BinaryType())]))

# The columns of Spark's Kafka source, and the jjq metadata columns that supply them.
KAFKA_TYPES: dict[str, DataType] = {
    "key": BinaryType(),
    "value": BinaryType(),
    "topic": StringType(),
    "partition": IntegerType(),
    "offset": LongType(),
    "timestamp": TimestampType(),
    "timestampType": IntegerType(),
    "headers": HEADERS,
}
_KAFKA_TO_ENGINE = {name: f"_{name}" for name in ("topic", "partition", "offset", "timestamp", "key", "headers")}
METADATA_TYPES = {column: KAFKA_TYPES[name] for name, column in _KAFKA_TO_ENGINE.items()}
_FEED_TYPES: dict[str, DataType] = {CHANGE_TYPE: StringType()}
_COMMIT_TYPES: dict[str, DataType] = dict(zip(COMMIT_TYPES, (LongType(), TimestampType()), strict=True))


def spark_schema(topics: Sequence[Topic], options: SourceOptions) -> StructType:
    """Return the schema of a read after applying `columns`, `metadata` and `includeHeaders`.

    Raises InvalidArgument if the topics have incompatible schemas or an option names an unknown column.
    """
    fields = _ReadableColumns(topics, options.change_feed)
    subject = _describe_topics(topics)
    commit_names = commit_fields(topics).names if options.change_feed else []
    if not topics or topics[0].schema is None:
        if set(options.metadata) - set(commit_names):
            reason = f"{subject} has none" if topics else f"no topic matches {options.selection} yet"
            raise InvalidArgument(
                f"metadata is for topics with a schema, but {reason}; remove the option, as the rows already include "
                "topic, partition, offset, timestamp and key"
            )
        names = options.columns or tuple(name for name in KAFKA_TYPES if name != "headers")
        extra_names = list(options.metadata)
        if options.include_headers:
            extra_names.insert(0, "headers")
    else:
        names = options.columns or tuple(name for name in fields if name not in (*METADATA_TYPES, *commit_names))
        extra_names = list(options.metadata)
        if options.include_headers:
            extra_names.append("_headers")
        if _has_deletes(options) and any(topic.key for topic in topics):
            deleted_column = next(name for name in fields if name.lower() == DELETED)
            extra_names.insert(0, deleted_column)
        elif not options.columns and not any(DELETED in _data_columns(topic) for topic in topics):
            names = tuple(name for name in names if name != DELETED)
    added_names = tuple(name for name in dict.fromkeys(extra_names) if name not in names)
    if options.change_feed and CHANGE_TYPE not in names:
        names = (*names, CHANGE_TYPE)
    if options.by_version and not options.columns:  # as in Delta Lake
        added_names = tuple(dict.fromkeys((*commit_names, *added_names)))
    for topic in topics:
        check_commit_columns(topic, options.metadata)
    for name in names:
        if name not in fields:
            raise InvalidArgument(f"columns: {subject} has no column {name!r}; {suggest_name(name, list(fields))}")
    if topics:
        _parse_filter(options, fields)  # fail at load() rather than at the first action
    return StructType([fields[name] for name in (*names, *added_names)])


def commit_fields(topics: Sequence[Topic]) -> StructType:
    """The commit columns that a change feed can add. A topic's own column of such a name takes its place."""
    data_names = {*_data_columns(topic) for topic in topics}
    return StructType([StructField(name, kind) for name, kind in _COMMIT_TYPES.items() if name not in data_names])


def _has_deletes(options: SourceOptions) -> bool:
    """Return whether a read of a keyed topic returns its deletes as rows with `_deleted`."""
    return not options.change_feed and (options.include_deletes or not options.latest_by_key)


def _data_columns(topic: Topic) -> set[str]:
    """The lower-case names of a topic's columns, without the marker of a keyed topic's deletes."""
    return {field.name.lower() for field in topic.schema or () if not (topic.key and field.name == DELETED)}


class _ReadableColumns(Mapping[str, StructField]):
    """All readable columns of some topics. Types are resolved on access, so unread columns cannot fail a query."""

    def __init__(self, topics: Sequence[Topic], change_feed: bool) -> None:
        typed_topics = [topic.name for topic in topics if topic.schema is not None]
        raw_topics = [topic.name for topic in topics if topic.schema is None]
        if typed_topics and raw_topics:
            raise InvalidArgument(
                f"topic {typed_topics[0]!r} has a schema and {raw_topics[0]!r} has none, so their rows differ; read them as two DataFrames"
            )
        self._builtin_types = METADATA_TYPES if typed_topics else KAFKA_TYPES
        if change_feed:
            self._builtin_types = (
                self._builtin_types | _FEED_TYPES | {field.name: field.dataType for field in commit_fields(topics)}
            )
            for topic in topics:
                check_feed(topic)
        self._stored_fields: dict[str, list[tuple[str, pa.Field]]] = {}
        spellings: dict[str, str] = {}
        for topic in topics:
            if spellings and not spellings.keys() & _data_columns(topic):
                raise InvalidArgument(
                    f"topics {typed_topics[0]!r} and {topic.name!r} have different schemas with no column in common; read them as two DataFrames"
                )
            for field in topic.schema or ():
                name = spellings.setdefault(field.name.lower(), field.name)
                self._stored_fields.setdefault(name, []).append((topic.name, field))

    def __getitem__(self, name: str) -> StructField:
        if name in self._builtin_types:
            return StructField(name, self._builtin_types[name])
        (_, merged_field), *other_fields = self._stored_fields[name]
        for topic, field in other_fields:
            common_field = _merge_fields(merged_field, field)
            if common_field is None:
                raise InvalidArgument(_describe_conflict(merged_field, field, topic))
            merged_field = common_field
            check_details(field, merged_field)
        return spark_field(merged_field)

    def __iter__(self) -> Iterator[str]:
        return iter((*self._stored_fields, *self._builtin_types))

    def __len__(self) -> int:
        return len(self._stored_fields) + len(self._builtin_types)


def _merge_fields(read_field: pa.Field, field: pa.Field) -> pa.Field | None:
    """Return a field whose type can hold the values of both fields, or None if there is none."""
    if read_field.type == field.type:
        return read_field
    merged_field = merge_schemas(pa.schema([read_field]), pa.schema([field])).field(0)
    return merged_field if can_represent(merged_field.type, field.type) else None


def _describe_types(read_field: pa.Field, field: pa.Field, topic: str) -> str:
    stored_type = spark_field(field).dataType.simpleString()
    read_type = spark_field(read_field).dataType.simpleString()
    return f"column {field.name!r} of topic {topic!r} is {stored_type}, not {read_type}"


def _describe_conflict(read_field: pa.Field, field: pa.Field, topic: str) -> str:
    return (
        f"{_describe_types(read_field, field, topic)} as in the rest of the read; "
        "leave it out with the columns option, or read the topic separately"
    )


def _parse_filter(options: SourceOptions, fields: Mapping[str, StructField]) -> Predicate | None:
    if options.where is None:
        return None
    return parse_where(options.where, ArrowFields(fields), limited=False, doubled_quotes=versions.SPARK >= (4, 1))


def filter_column_names(topics: Sequence[Topic], options: SourceOptions) -> set[str]:
    """Return the names of the top-level columns that the option `where` tests."""
    where = _parse_filter(options, _ReadableColumns(topics, options.change_feed))
    return set() if where is None else {path[0] for path in column_paths(where)}


def _describe_topics(topics: Sequence[Topic]) -> str:
    return f"topic {topics[0].name!r}" if topics else "a topic without a schema"


@dataclass(frozen=True)
class RowFormat:
    """The columns and row filter of a read. It is pickled for executors, so it holds only values."""

    schema: StructType
    arrow_schema: pa.Schema  # `schema` in the types that Spark requires, then the columns that only `where` reads
    where: Predicate | None
    has_kafka_columns: bool  # the rows of topics without a schema
    omits_deletes: bool = False  # every row has values, so `_deleted` is not needed
    is_schema_inferred: bool = False  # the schema came from the topics, not from the user or a table
    change_feed: bool = False
    commit_columns: tuple[str, ...] = ()  # those in `arrow_schema` that the feed adds
    topic_names: Mapping[str, str] = dataclasses.field(default_factory=dict)  # by ID, at a DataFrame's first use
    table_ids: frozenset[str] = frozenset()  # of the topics that the schema was checked against

    @classmethod
    def of(
        cls,
        topics: Sequence[Topic],
        schema: StructType,
        options: SourceOptions,
        *,
        is_schema_inferred: bool = False,
        is_pruned: bool = False,
        may_be_widened: bool = False,
    ) -> RowFormat:
        """Return the row format for `schema`, after checking it against the topics and options.

        The schema may come from the user. Raises InvalidArgument if it does not fit.

        If a pattern matches no topic yet, the schema defines the columns that future topics must have. A pruned schema
        has the columns that a query uses of a catalog's table, so it may lack `_deleted`. With `may_be_widened`, the
        schema keeps its types if the topic's have been widened, as that of a table does.
        """
        names = schema.fieldNames()
        if not names:
            raise InvalidArgument("the schema of the read has no columns; name at least one, or leave the schema out")
        if len(set(names)) < len(names):
            raise InvalidArgument(
                f"the schema of the read has columns of the same name: {', '.join(names)}; drop all but one"
            )
        for field in schema.fields:
            if not field.nullable:  # Spark would drop null checks and return 0 for a null
                raise InvalidArgument(
                    f"column {field.name!r} is declared NOT NULL, but all topic columns are nullable; remove NOT NULL or "
                    "leave the schema out"
                )
        fields: Mapping[str, StructField] = _ReadableColumns(topics, options.change_feed)
        if topics:
            has_kafka_columns = topics[0].schema is None
            if has_kafka_columns and is_pruned:
                # The target of an UPDATE also has metadata columns, which identify its rows.
                fields = {
                    **fields,
                    **{name: StructField(name, kind) for name, kind in METADATA_TYPES.items()},
                }
            _check_schema(
                schema,
                fields,
                _describe_topics(topics),
                table=is_pruned or may_be_widened or is_table(schema),
                inferred=is_schema_inferred,
            )
        else:
            has_kafka_columns = all(
                field.name in fields and field.dataType == fields[field.name].dataType for field in schema.fields
            )
            if not has_kafka_columns:
                fields = {name: StructField(name, kind) for name, kind in METADATA_TYPES.items()}
        implied_names: list[str] = []  # the columns that the read has even if no option names them
        if any(topic.key for topic in topics) and _has_deletes(options):
            implied_names += [name for name in names if name.lower() == DELETED]
        if options.change_feed and CHANGE_TYPE in names:
            implied_names.append(CHANGE_TYPE)
        headers = "headers" if has_kafka_columns else "_headers"
        _check_options(names, options, headers, implied_names)
        fields = ChainMap({field.name: field for field in schema}, fields)  # type: ignore[arg-type]
        where = _parse_filter(options, fields)
        filter_names = sorted({path[0] for path in column_paths(where)} - set(names)) if where else []
        arrow_schema = pa.schema(
            [(name, versions.arrow_type(fields[name].dataType)) for name in (*names, *filter_names)]
        )
        if where is not None:
            whole_columns = [(name,) for name in names]
            arrow_schema = select_field_paths(arrow_schema, whole_columns, column_paths(where))
        commit_columns: tuple[str, ...] = ()
        if options.change_feed:
            commit_columns = tuple(name for name in commit_fields(topics).names if name in arrow_schema.names)
        rows = cls(
            schema=schema,
            arrow_schema=arrow_schema,
            where=where,
            has_kafka_columns=has_kafka_columns,
            omits_deletes=not _has_deletes(options),
            is_schema_inferred=is_schema_inferred,
            change_feed=options.change_feed,
            commit_columns=commit_columns,
            table_ids=frozenset(topic.row.table_id for topic in topics),
        )
        if options.change_feed and not is_pruned and CHANGE_TYPE not in arrow_schema.names:
            raise InvalidArgument(
                f"the earlier values in a change feed would look like new rows without the column {CHANGE_TYPE}; add "
                f"{CHANGE_TYPE} STRING to the schema of the read, or leave the schema out",
                option="readChangeFeed",
            )
        if not is_pruned:
            for topic in topics:
                rows._check_deletes(topic, "leave the schema out and call load() again")
        return rows

    def _check_deletes(self, topic: Topic, advice: str) -> None:
        """Require a read of a keyed topic's changes to return `_deleted`, or to filter by it."""
        if topic.key and not self.omits_deletes and DELETED not in map(str.lower, self.arrow_schema.names):
            raise InvalidArgument(
                f"topic {topic.name!r} is keyed, and its deletes would look like rows without the column {DELETED}; "
                f"add {DELETED} BOOLEAN to the schema of the read, or {advice}",
                topic=topic.name,
            )

    def check(self, topic: Topic) -> None:
        """Raise InvalidArgument if a topic discovered during the query does not fit the query's schema."""
        if self.has_kafka_columns != (topic.schema is None):
            topic_kind = "a schema" if self.has_kafka_columns else "no schema"
            preposition = "without" if self.has_kafka_columns else "with"
            raise InvalidArgument(
                f"topic {topic.name!r} has {topic_kind}, but this query reads topics {preposition} one; exclude it from the "
                "subscription and read it with another query"
            )
        ignored_names = (*METADATA_TYPES, DELETED) if topic.key else METADATA_TYPES
        if self.change_feed:
            check_feed(topic)
            check_commit_columns(topic, self.commit_columns)
            ignored_names = (*ignored_names, CHANGE_TYPE, *self.commit_columns)
        columns = [name for name in self.arrow_schema.names if name not in ignored_names]
        if not self.has_kafka_columns and columns and not self.stored_names(topic).keys() & columns:
            raise InvalidArgument(
                f"topic {topic.name!r} has none of the columns that this query reads ({', '.join(map(repr, columns))}); exclude it from the subscription"
            )
        advice = "if the topic has just been given its key, start a new query with a new checkpoint and an empty target"
        self._check_deletes(topic, advice)
        self.check_types(topic)
        stored_names = self.stored_names(topic)
        for field in topic_schema(self.schema):
            if (
                topic.schema is not None
                and pa.types.is_nested(field.type)
                and stored_names.get(field.name) in topic.schema.names
            ):
                check_details(topic.schema.field(stored_names[field.name]), field)

    def check_types(self, topic: TopicState) -> None:
        """Raise InvalidArgument if a column of the topic has a type unrelated to the query's."""
        for name, stored_name in self.stored_names(topic).items():
            if topic.schema is None or stored_name in METADATA_TYPES:
                continue
            read_field = self.arrow_schema.field(name)
            field = topic.schema.field(stored_name)
            if _merge_fields(read_field, field) is None:
                raise InvalidArgument(self._describe_changed_type(read_field, field, topic))

    def _describe_changed_type(self, read_field: pa.Field, field: pa.Field, topic: TopicState) -> str:
        """Explain a type that no longer fits the read. A restart helps unless other topics keep the earlier type."""
        remedy = "call load() again, and restart the query from its checkpoint"
        if is_table(self.schema) and read_field.name in self.schema.names:
            remedy += f". {widening_advice(read_field.name, spark_field(field).dataType)} first"
        elif not self.is_schema_inferred:
            remedy += ". If the read has a schema, change the type there first"
        if self.table_ids == {topic.row.table_id}:
            return f"{_describe_types(read_field, field, topic.name)} as when the query started; {remedy}"
        conflict = _describe_conflict(read_field, field, topic.name)
        return f"{conflict}. If all topics of the read now have the new type, {remedy}"

    def stored_names(self, topic: TopicState) -> dict[str, str]:
        """Map the names of the columns that this topic supplies to their names in it."""
        if topic.schema is None:
            spellings = {"value": "value", "_partition": "_partition", "_offset": "_offset", **_KAFKA_TO_ENGINE}
        else:
            spellings = {name.lower(): name for name in (*topic.schema.names, *METADATA_TYPES)}
        return {name: spellings[name.lower()] for name in self.arrow_schema.names if name.lower() in spellings}

    def filter(self, topic: Topic) -> Filter | None:
        return None if self.where is None else Filter(self.where, self.prunable_names(topic))

    def prunable_names(self, topic: Topic) -> dict[str, str]:
        """Map the read's columns to their stored names, for the columns whose statistics can rule out a match.

        A predicate is exact only for the read's types, so a column that has been widened since is left out. So is
        `_topic` if the topic has been renamed.
        """
        columns = select_field_paths(topic.schema or (), leaf_paths(self.arrow_schema))
        is_renamed = self.topic_names.get(topic.id, topic.name) != topic.name
        return {
            name: stored_name
            for name, stored_name in self.stored_names(topic).items()
            if (stored_name in METADATA_TYPES and not (is_renamed and stored_name == "_topic"))
            or (
                stored_name in columns.names
                and can_represent(self.arrow_schema.field(name).type, columns.field(stored_name).type)
            )
        }


def _check_options(names: Sequence[str], options: SourceOptions, headers: str, implied_names: Sequence[str]) -> None:
    """Require the options to agree with an explicit schema, which Spark would otherwise silently prefer."""
    selected_names = [*(options.columns or names), *implied_names, *options.metadata]
    if options.include_headers:
        selected_names.append(headers)
    option_names = dict.fromkeys(selected_names)
    if set(option_names) != set(names):
        raise InvalidArgument(
            f"the schema of the read has {', '.join(names)}, but the options ({', '.join(COLUMN_OPTIONS)}) select {', '.join(option_names)}; choose columns with either the schema or the options"
        )


def _check_schema(
    schema: StructType, fields: Mapping[str, StructField], subject: str, *, table: bool, inferred: bool
) -> None:
    """Raise InvalidArgument unless each column of `schema` is available in a matching type.

    `table` says that the schema is a Spark table's. Such a table keeps its types when the topic's are widened, and
    stays readable while the values fit. `inferred` says that the schema came from the topic at load().
    """
    for field in schema.fields:
        if field.name not in fields:
            raise InvalidArgument(
                f"the schema of the read has column {field.name!r}, which {subject} does not have; "
                f"{suggest_name(field.name, list(fields))}"
            )
        actual_type = fields[field.name].dataType
        if table and isinstance(actual_type, NumericType) and _matches_type(actual_type, field.dataType, narrower=True):
            continue  # the table was replaced by one with a narrower type
        if not _matches_type(field.dataType, actual_type, narrower=table):
            if field.dataType.simpleString() == actual_type.simpleString():
                raise InvalidArgument(
                    f"column {field.name!r} declares nested values NOT NULL, but they are nullable; remove NOT NULL or "
                    "leave the schema out"
                )
            advice = f"leave the schema out and cast afterwards. {widening_advice(field.name, actual_type)}"
            if inferred and not table:
                advice = "it has changed since load(), so call load() again. A query can restart from its checkpoint"
            raise InvalidArgument(
                f"column {field.name!r} of {subject} is {actual_type.simpleString()}, not {field.dataType.simpleString()}; {advice}"
            )


def _matches_type(declared_type: DataType, actual_type: DataType, *, narrower: bool) -> bool:
    """Return whether a declared type is the actual one, apart from struct fields that it omits or reorders.

    With `narrower`, it may also have the numeric types from which the actual ones could have been widened.
    """
    if isinstance(declared_type, StructType) and isinstance(actual_type, StructType):
        return all(
            field.nullable
            and field.name in actual_type.names
            and _matches_type(field.dataType, actual_type[field.name].dataType, narrower=narrower)
            for field in declared_type
        )
    if isinstance(declared_type, ArrayType) and isinstance(actual_type, ArrayType):
        return declared_type.containsNull and _matches_type(
            declared_type.elementType, actual_type.elementType, narrower=narrower
        )
    if isinstance(declared_type, MapType) and isinstance(actual_type, MapType):
        return (
            declared_type.valueContainsNull
            and _matches_type(declared_type.keyType, actual_type.keyType, narrower=narrower)
            and _matches_type(declared_type.valueType, actual_type.valueType, narrower=narrower)
        )
    if narrower and isinstance(declared_type, NumericType) and isinstance(actual_type, NumericType):
        return can_represent(versions.arrow_type(actual_type), versions.arrow_type(declared_type))
    return declared_type == actual_type
