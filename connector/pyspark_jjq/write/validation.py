"""Checks a write's options and columns against its topic, and chooses its destination."""

from collections.abc import Collection
from dataclasses import replace

import pyarrow as pa
from pyspark.sql.types import BooleanType, StructField, StructType

from jjq import (
    InvalidArgument,
    SchemaMismatch,
    Store,
    StoreNotFound,
    Topic,
)
from jjq.columns.casting import conform
from jjq.columns.declared_key import DELETED, check_exact_key, declare_key, declare_sequence
from jjq.columns.evolution import merge_schemas
from jjq.columns.schema import check_schema, describe_unknown_columns, match_names
from jjq.model import check_name
from jjq.plans.key_advice import topic_key_statement
from jjq.plans.plan import plan_append
from pyspark_jjq.options.parse import TOPIC_SETTINGS, SinkOptions
from pyspark_jjq.schemas import check_details, topic_schema
from pyspark_jjq.stores import DriverPath, check_new_store, find_topic, open_store
from pyspark_jjq.write.columns import (
    check_case,
    check_declared_key,
    check_kafka_columns,
    check_key,
    check_names,
    check_sequence,
    delete_column,
    looks_like_kafka,
    timestamp_column,
)
from pyspark_jjq.write.destination import Destination, KafkaDestination, SchemaDestination, check_producer_time
from pyspark_jjq.write.partition_columns import resolve_columns, stream_partitioning, undeclared_columns


def resolve_destination(
    options: SinkOptions, schema: StructType, *, streaming: bool, overwrite: bool = False
) -> Destination:
    """Validate a write before any task runs, and return its destination.

    A stream calls this for every micro-batch, so the topic may have gained partitions. A missing topic is not created
    here, because only a stream's tasks and commit know whether the micro-batch is the first. Raises InvalidArgument or
    SchemaMismatch if the columns do not fit, or TopicNotFound.
    """
    names = schema.fieldNames()
    if not names:
        raise InvalidArgument("the DataFrame has no columns, so its rows would be lost; select at least one")
    if len(set(names)) != len(names):
        raise InvalidArgument(f"columns have the same name: {', '.join(names)}; rename or drop all but one")
    topic_schema(schema)  # rejects the types that Spark cannot pass to a task
    if options.timestamp_column is not None:
        options = replace(options, timestamp_column=timestamp_column(options.timestamp_column, schema))
        if options.timestamp_column == "_timestamp":  # copied from another topic; it is not a data column
            schema = _drop_columns(schema, options.timestamp_column)
    if options.delete_column is not None:
        options = replace(options, delete_column=delete_column(options.delete_column, schema))
    if streaming and options.replace_where is not None:
        raise InvalidArgument("replaceWhere is for batch writes; use it in foreachBatch")
    options = replace(options, overwrite_schema=options.overwrite_schema and overwrite and not streaming)
    target = _choose_destination(options, schema, streaming, overwrite)
    if streaming and overwrite and target.options.sequence_by is not None:
        raise InvalidArgument(
            f"complete mode cannot replace the table of topic {options.topic!r}, because rows with a higher "
            f"{target.options.sequence_by} would stay; write to a topic without sequenceBy, or use update mode"
        )
    return replace(target, driver_path=DriverPath.of(options.path))


def _drop_columns(schema: StructType, *names: str | None) -> StructType:
    return StructType([column for column in schema if column.name not in names])


def _with_deleted(options: SinkOptions, schema: StructType, stored_names: Collection[str] = ()) -> StructType:
    """Return the columns to write, with `_deleted` added if the option deleteColumn is set.

    The column that the option names is dropped, unless it is among the topic's `stored_names`.
    """
    name = options.delete_column
    if name is None:
        return schema
    if match_names([name], list(stored_names))[0] not in stored_names:
        schema = _drop_columns(schema, name)
    if DELETED in match_names(schema.names, [DELETED]):
        return schema
    return StructType([*schema, StructField(DELETED, BooleanType())])


def _choose_destination(options: SinkOptions, schema: StructType, streaming: bool, overwrite: bool) -> Destination:
    """Look up the topic, check the options and columns against it, and choose the kind of target."""
    store = _find_store(options)
    if options.topic is None:
        return _with_partition_columns(_multi_topic_target(options, schema, is_new=store is None), None)
    topic = None if store is None else _resolve_topic(store, options.topic, options)
    if topic is None:
        return _with_partition_columns(_new_topic_target(options, schema, options.topic), None)
    _check_partitions(topic, options.partitions, may_have_grown=streaming or options.batch_id is not None)
    check_producer_time(topic, options)
    check_declared_key(options, topic.key or (), schema.names)
    check_sequence(options, topic.config.sequence_by, schema.names)
    options = replace(options, sequence_by=topic.config.sequence_by)
    if options.overwrite_schema and (new_target := _with_other_columns(options, schema, topic)) is not None:
        target = new_target
    elif topic.schema is None:
        ignores_times = "timestamp" in schema.fieldNames() and topic.config.timestamps == "broker"
        target = replace(_kafka_target(options, schema, f"topic {topic.name!r}"), ignores_timestamps=ignores_times)
    else:
        _check_accepts_deletes(options, bool(topic.key))
        schema = _with_deleted(options, schema, topic.schema.names)
        target = SchemaDestination(
            options, schema, _schema_after_write(topic, schema, options), key=tuple(topic.key or ())
        )
    differing_options = [
        option
        for option, name in TOPIC_SETTINGS.items()
        if name in options.settings and topic.config.changed({name: options.settings[name]}) != topic.config
    ]
    return replace(
        _with_partition_columns(target, topic, streaming=streaming, overwrite=overwrite),
        plan=plan_append(topic),
        topic_id=topic.id,
        table_id=topic.row.table_id,
        ignored_settings=", ".join(differing_options),
    )


def _with_partition_columns(
    target: Destination, topic: Topic | None, *, streaming: bool = False, overwrite: bool = False
) -> Destination:
    """Add the columns that the write names. A stream's partitionBy never fails it, unlike the option partitionedBy."""
    options = target.options
    try:
        text = options.partitioned_by or stream_partitioning(options.stream_columns or (), target.target_schema)
        columns = resolve_columns(text, target.target_schema)
        target = replace(target, partition_columns=tuple(columns))
        new_partitioning = undeclared_columns(columns, topic, options, streaming=streaming, overwrite=overwrite)
        return replace(target, new_partitioning=new_partitioning)
    except InvalidArgument as error:
        if options.partitioned_by:
            raise
        return replace(target, partitioning_problem=error.message)


def _with_other_columns(options: SinkOptions, schema: StructType, topic: Topic) -> Destination | None:
    """The target of overwriteSchema, or None if the topic already has the frame's columns, and can keep its history."""
    if topic.schema is None and looks_like_kafka(_drop_columns(schema, options.delete_column)):
        return None
    target = _new_schema_target(replace(options, key=topic.key or None), schema)
    if target.target_schema == topic.schema:
        return None
    return replace(target, is_new=False, replaces_schema=True)


def _check_accepts_deletes(options: SinkOptions, is_keyed: bool) -> None:
    if options.delete_column is not None and not is_keyed:
        raise InvalidArgument(
            f"deleteColumn needs a declared key, which topic {options.topic!r} lacks; add one with "
            f'{topic_key_statement(str(options.topic))}, or write to a new topic with .option("key", "id")'
        )


def _find_store(options: SinkOptions) -> Store | None:
    """Return the store, or None if it is missing and may be created."""
    try:
        return open_store(options.path)
    except StoreNotFound:
        if options.create_topic:
            check_new_store(options.path)
            return None
        raise


def _resolve_topic(store: Store, name: str, options: SinkOptions) -> Topic | None:
    """Return the topic, or None if it is missing and may be created."""
    return find_topic(store, name) if options.create_topic else store.topic(name)


def _multi_topic_target(options: SinkOptions, schema: StructType, *, is_new: bool) -> Destination:
    """Validate a write whose rows name their topics in the column `topic`."""
    check_case(schema)
    if "topic" not in schema.fieldNames():
        raise InvalidArgument(
            'the write names no topic: add .option("topic", "flights"), or a string column topic; '
            "in SQL INSERT INTO … WITH (path '/data/jjq', topic 'flights')"
        )
    _check_kafka_rows(options, schema, "rows with a topic column use the column 'key'")
    return KafkaDestination(options, schema, is_new=is_new)


def _kafka_target(options: SinkOptions, schema: StructType, subject: str, *, is_new: bool = False) -> Destination:
    """Validate a write to one topic without a schema. Errors call that topic `subject`."""
    if options.merge_schema:
        raise InvalidArgument(f"mergeSchema is for topics with a schema, and {subject} has none; remove it")
    check_case(schema)
    _check_kafka_rows(options, schema, f"{subject} has no schema and uses the column 'key'")
    return KafkaDestination(options, schema, is_new=is_new)


def _new_topic_target(options: SinkOptions, schema: StructType, name: str) -> Destination:
    """Validate a write to a topic that must be created first."""
    check_name(name, "topic")
    if options.sequence_by is not None and options.key is None:
        raise InvalidArgument('sequenceBy orders the changes of a key; also set .option("key", "id")')
    if options.key is None and looks_like_kafka(_drop_columns(schema, options.delete_column)):
        return _kafka_target(options, schema, f"topic {name!r}, created from Kafka's columns,", is_new=True)
    target = _new_schema_target(options, schema)
    check_exact_key(target.target_schema, target.key)  # a stream would create its store and topic only in its tasks
    return target


def _new_schema_target(options: SinkOptions, schema: StructType) -> Destination:
    """Validate a write whose columns become the topic's schema."""
    check_names(schema.fieldNames())
    _check_accepts_deletes(options, options.key is not None)
    check_declared_key(options, options.key or (), schema.names)
    schema = _with_deleted(options, schema)
    columns = check_schema(topic_schema(schema))
    check_key(options, columns)
    key: tuple[str, ...] = ()
    if options.key is not None:
        columns, key = declare_key(columns, options.key)
    if options.sequence_by is not None:
        options = replace(options, sequence_by=declare_sequence(columns, key, options.sequence_by))
    return SchemaDestination(options, schema, columns, is_new=True, key=key)


def _check_partitions(topic: Topic, count: int | None, *, may_have_grown: bool) -> None:
    """Check the option `partitions`. A topic may gain partitions between the batches of one job."""
    if count is None or count == topic.partitions:
        return
    if may_have_grown and count < topic.partitions:
        return
    can_grow = count > topic.partitions and not topic.key
    growth_advice = ", or add partitions with `jjq topic alter --partitions`" if can_grow else ""
    raise InvalidArgument(
        f"partitions is {count}, but topic {topic.name!r} has {topic.partitions}; remove the option{growth_advice}"
    )


def _check_kafka_rows(options: SinkOptions, schema: StructType, reason: str) -> None:
    check_kafka_columns(_drop_columns(schema, options.timestamp_column, options.delete_column))
    for option, value in (("keyColumn", options.key_column), ("key", options.key), ("sequenceBy", options.sequence_by)):
        if value is not None:
            raise InvalidArgument(f"{option} is for topics with a schema: {reason}; remove the option")
    if options.delete_column is not None and "key" not in schema.names:
        raise InvalidArgument(f"deleteColumn needs the keys to delete: {reason}; add it")


def _schema_after_write(topic: Topic, schema: StructType, options: SinkOptions) -> pa.Schema:
    """Check the frame against the topic's schema and return the schema that it will have after the commit."""
    assert topic.schema is not None
    fields = {column.name: column for column in topic.schema}
    frame_schema = topic_schema(schema)
    names = match_names(frame_schema.names, list(fields))
    new_names = [name for name in names if name not in fields]
    check_names(new_names)
    if DELETED in new_names and not options.merge_schema:
        raise SchemaMismatch(
            f"topic {topic.name!r} has no declared key, so it cannot hold the deletes in column {DELETED}; write to a "
            f'new topic with .option("key", "id"), or keep only the rows with NOT {DELETED} and drop the column, '
            "which keeps the earlier rows of deleted keys"
        )
    if new_names and not options.merge_schema:
        problem = describe_unknown_columns(new_names, list(fields))
        raise SchemaMismatch(
            f"topic {topic.name!r} has {problem}; its columns are {', '.join(fields)}. Drop the extra columns, or "
            'add them with .option("mergeSchema", True) or `jjq topic alter --add-column`'
        )
    for name, column in zip(names, frame_schema, strict=True):
        if name in fields:
            check_details(column, fields[name])
    new_schema = merge_schemas(topic.schema, frame_schema) if options.merge_schema else topic.schema
    conform(pa.Table.from_batches([], frame_schema), new_schema)  # checks the types; tasks check the values
    check_key(options, frame_schema)
    return new_schema
