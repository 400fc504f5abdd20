"""The requests that create, replace, alter, rename and drop tables."""

import json
import logging
from typing import Any

import pyarrow as pa
from pyspark.sql.types import StructType

from jjq import (
    InvalidArgument,
    SchemaMismatch,
    Topic,
    TopicExists,
)
from jjq.access.read_point import own_read_point
from jjq.columns.evolution import merge_schemas
from jjq.plans.plan import Swap
from jjq.scans.history import has_had_records
from pyspark_jjq.adapter.definition import (
    LENGTH_KEY,
    accepted_format,
    own_properties,
    stored_columns,
    topic_arguments,
    with_old_columns,
)
from pyspark_jjq.adapter.description import describe
from pyspark_jjq.adapter.messages import CatalogRequest
from pyspark_jjq.adapter.names import is_changes, name_of, store_of, topic_of, with_new_name
from pyspark_jjq.adapter.options import CatalogOptions, merges_schema
from pyspark_jjq.adapter.properties import PROVIDER, settings_of
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.adapter.views import check_no_view, view_of
from pyspark_jjq.auto_merge import AUTO_MERGE, is_enabled
from pyspark_jjq.schemas import DETAILS, check_details, spark_field
from pyspark_jjq.write.columns import looks_like_kafka
from pyspark_jjq.write.partition_columns import (
    PARTITIONED_BY,
    PERIODS,
    SESSION_MODE,
    is_dynamic,
    is_partitioned,
    partitioning_in,
    property_text,
    resolve_columns,
)
from pyspark_jjq.write.stream_tables import AWAITS_SETTINGS

log = logging.getLogger("jjq.spark")

_REWRITE_ADVICE = (
    "In SQL, rewrite it with CREATE OR REPLACE TABLE … TBLPROPERTIES (…) AS SELECT from the same table. "
    "That starts a new history, and keeps only the key and settings that you repeat from SHOW TBLPROPERTIES"
)


def _parse_schema(request: CatalogRequest) -> StructType:
    schema = json.loads(request["schema"])
    for column in schema["fields"]:  # PySpark would drop these collations
        collation = column["metadata"].get("__COLLATIONS", {}).get(column["name"], "").rpartition(".")[2]
        if str(column["type"]).startswith(("char(", "varchar(")) and collation not in ("", "UTF8_BINARY"):
            raise InvalidArgument(
                f"column {column['name']!r} cannot have both a length and a collation; use STRING COLLATE {collation}"
            )
    return StructType.fromJson(schema)


def _creation_arguments(request: CatalogRequest) -> dict[str, Any]:
    """Return the arguments of `create_topic` for the table that a request defines."""
    changes = is_changes(request["namespace"])
    arguments = topic_arguments(_parse_schema(request), request["properties"], request["options"], changes=changes)
    properties = arguments.get("properties", {})
    options = {name.lower(): value for name, value in request["options"].items()}
    partitioning = _partition_clause(request) or partitioning_in(properties) or options.get("partitionedby", "")
    if columns := resolve_columns(partitioning, arguments["schema"]):
        arguments["properties"] = properties | {PARTITIONED_BY: property_text(columns)}
    return arguments


def _provider_property(request: CatalogRequest) -> dict[str, str]:
    """The property that makes a table report the format that it was created as."""
    name = accepted_format(request["properties"], CatalogOptions(request["store"]).formats)
    return {} if name is None else {PROVIDER: name}


def _with_properties(arguments: dict[str, Any], additions: dict[str, str]) -> dict[str, Any]:
    return arguments | {"properties": arguments.get("properties", {}) | additions} if additions else arguments


def _partition_clause(request: CatalogRequest) -> str:
    """The columns of PARTITIONED BY or partitionBy, in the form of the property."""
    return ",".join(map(_partition_term, request.get("partitioning", ())))


def _partition_term(transform: dict[str, Any]) -> str:
    """Convert one of Spark's partition transforms to text, such as `region` or `days(time)`."""
    name = transform["name"].lower()
    if name in ("bucket", "sorted_bucket", "cluster_by"):
        raise InvalidArgument(
            "a topic is not clustered or bucketed; remove that clause. Filters still skip files, by their min/max "
            "statistics"
        )
    path: list[str] = transform["column"]
    if name not in ("identity", *PERIODS) or len(path) != 1 or "," in path[0]:
        raise InvalidArgument(
            "a table is partitioned only by top-level columns, or by their hours, days, months or years, not by "
            f"{transform['text']}; add a column with that value, and name it in PARTITIONED BY"
        )
    return path[0] if name == "identity" else f"{PERIODS[name]}s({path[0]})"


def create(request: CatalogRequest) -> dict[str, Any] | None:
    """Create a table and return its description, or None if a table or view already has that name."""
    name = name_of(request)
    arguments = _with_properties(_creation_arguments(request), _provider_property(request))
    if request.get("for_stream"):
        arguments = _with_properties(arguments, {AWAITS_SETTINGS: "true"})
    if view_of(request, None) is not None:
        return None
    try:
        topic = store_of(request, create=True).create_topic(name, **arguments)
    except TopicExists:
        return None
    if request.get("for_stream") and not topic.key and looks_like_kafka(_parse_schema(request)):
        log.warning(
            "toTable has created topic %r with a schema, so Kafka's consumers get no key, and each row as JSON. For "
            'plain keys and values, write with format("jjq"), or first create the topic with `jjq topic create`',
            name,
        )
    return describe(request, topic)


def prepare(request: CatalogRequest) -> dict[str, Any]:
    """Prepare a CREATE or REPLACE TABLE AS SELECT, and return the table's description with the write's arguments.

    The write usually fills a new draft. It overwrites the existing topic instead if it replaces only some rows, or if
    it is a saveAsTable that keeps the table's definition.
    """
    arguments = _creation_arguments(request)
    provider = _provider_property(request)
    old_topic = topic_of(request)
    check_no_view(request, old_topic)
    mode = "replace" if request.get("replace") else "create"
    options = {name.lower(): value.strip().lower() for name, value in request["options"].items()}
    replaces_rows = mode == "replace" and old_topic is not None and "replacewhere" in options
    command = {"creates": "overwrite" if replaces_rows else f"{mode} as select"}
    session_mode = request.get("session", {}).get(SESSION_MODE) if request.get("loaded") else None
    dynamic = is_dynamic(options.get("partitionoverwritemode", session_mode))
    partitioning = partitioning_in(arguments.get("properties", {}))
    if options.get("overwriteschema") == "true" and not partitioning and "partitionoverwritemode" not in options:
        dynamic = False  # as in Delta Lake, where such a write defines a table without partitions
    has_partition_columns = bool(partitioning) or (old_topic is not None and is_partitioned(old_topic))
    is_partial = mode == "replace" and ("replacewhere" in options or (dynamic and has_partition_columns))
    if mode == "replace" and old_topic is not None:
        is_save = _is_save_as_table(request)
        if is_save and not is_partial and _keeps_columns(request, options):
            arguments = arguments | {"schema": with_old_columns(old_topic, arguments["schema"])}
        overwrites_existing_topic = is_partial or (
            is_save and (options.get("overwriteschema") == "false" or _has_definition(old_topic, request, arguments))
        )
        if overwrites_existing_topic:
            return describe(request, old_topic) | {
                "write": {"overwrite": True, "partitioned_by": partitioning, "dynamic": dynamic, **command}
            }
        if is_save:
            resolve_columns(partitioning or partitioning_in(dict(old_topic.config.properties)), arguments["schema"])
            mode = "overwrite"
    name = name_of(request) if old_topic is None else old_topic.name
    store = store_of(request, create=True)
    plan = Swap.begin(store, name, mode, **_with_properties(arguments, provider))
    if is_partial and topic_of(request) is not None:  # the draft could replace the table of a parallel first load
        plan.abort(store)
        return prepare(request)
    write = {"draft": plan.draft, "dynamic": dynamic, "is_first_load": is_partial, **command}
    return describe(request, store.topic(plan.draft), name) | {"write": write}


def _is_save_as_table(request: CatalogRequest) -> bool:
    properties = request["properties"]
    return request["loaded"] and "provider" in properties and not own_properties(properties)


def _keeps_columns(request: CatalogRequest, options: dict[str, str]) -> bool:
    """Return whether an overwrite asks to merge its columns with the table's. `options` is in lower case."""
    if options.get("overwriteschema") == "true":
        return False
    if "mergeschema" in options:
        return merges_schema(options)
    return is_enabled(request.get("session", {}).get(AUTO_MERGE))


def _has_definition(topic: Topic, request: CatalogRequest, arguments: dict[str, Any]) -> bool:
    """Return whether the topic already has the requested columns, partition count and settings.

    An overwrite then changes only the rows, so that a keyed topic keeps its history and its readers.
    """
    settings = {name: value for name, value in arguments.items() if name not in ("schema", "partitions")}
    old_types, new_types = (
        {field.name: field.dataType for field in schema.toNullable()}
        for schema in (
            CatalogTable.of(topic, changes=False).schema,
            StructType(list(map(spark_field, arguments["schema"]))),
        )
    )
    return (
        (old_types == new_types if topic.schema is not None else looks_like_kafka(_parse_schema(request)))
        and arguments.get("partitions", topic.partitions) == topic.partitions
        and topic.config.changed(settings) == topic.config
    )


def replace(request: CatalogRequest) -> dict[str, Any]:
    """REPLACE TABLE without a query."""
    draft_table = prepare({**request, "loaded": False})
    return _swap_in_empty(request, Swap(draft_table["write"]["draft"]), draft_table["table"]["topic"])


def _swap_in_empty(request: CatalogRequest, plan: Swap, name: str) -> dict[str, Any]:
    store = store_of(request)
    with plan.aborting(store):
        plan.commit(store, [])
    return describe(request, store.topic(name))


def discard(request: CatalogRequest) -> None:
    Swap(request["draft"]).abort(store_of(request))


def alter(request: CatalogRequest) -> dict[str, Any]:
    """Apply changed properties, and the columns that Spark has derived from the statement."""
    store = store_of(request)
    table = CatalogTable.from_json(request["table"])
    topic = store.topic(table.topic)
    settings = settings_of(own_properties(request["properties"]))
    table.check_same(topic.id)
    required_names = [name for name in (*(topic.key or ()), topic.config.sequence_by) if name]
    new_schema = _parse_schema(request)
    for column in new_schema:
        if [column.name] in request.get("retyped", ()):  # Spark leaves the length of the old type
            column.metadata.pop(LENGTH_KEY, None)
    old_columns = stored_columns(table.schema, required_names)
    new_columns = stored_columns(new_schema, required_names)
    partitioning = partitioning_in(dict(topic.config.properties) | settings.get("properties", {}))
    resolve_columns(partitioning, new_columns if table.typed else None)
    if settings.get("key") and not topic.key:
        return describe(request, store.alter_topic(topic.name, **settings))
    try:
        return describe(request, store.alter_topic(topic.name, **_column_changes(old_columns, new_columns), **settings))
    except SchemaMismatch as error:
        point = own_read_point(topic)
        if not table.typed or has_had_records(topic.row, point.ends.values()):
            raise SchemaMismatch(f"{error.message}. {_REWRITE_ADVICE}") from None
    # A table without records can take any columns. Declarative pipelines truncate a table and then alter it.
    plan = Swap.begin(store, topic.name, "overwrite", point, schema=new_columns, **settings)
    return _swap_in_empty(request, plan, topic.name)


def _column_changes(old_columns: pa.Schema, new_columns: pa.Schema) -> dict[str, Any]:
    """Return the arguments of `alter_topic` that turn the old columns into the new. Raises SchemaMismatch."""
    if new_columns.names[: len(old_columns)] != old_columns.names:
        raise SchemaMismatch("ALTER TABLE can only add columns at the end, widen their types and set their comments")
    changed_fields = [
        new_field
        for old_field, new_field in zip(old_columns, new_columns, strict=False)
        if not new_field.equals(old_field, check_metadata=True)
    ]
    for field in changed_fields:
        check_details(old_columns.field(field.name), field)
        merged_type, new_type = (
            spark_field(column).dataType
            for column in (merge_schemas(old_columns, new_columns).field(field.name), field)
        )
        if pa.types.is_nested(field.type) and merged_type != new_type:
            raise SchemaMismatch(
                f"within column {field.name!r}, ALTER TABLE can only add fields at the end and widen them"
            )
    # A field without metadata would keep its old metadata.
    changed_fields = [field.with_metadata(field.metadata or {DETAILS: b"{}"}) for field in changed_fields]
    changes = {"add_columns": list(new_columns)[len(old_columns) :], "change_columns": changed_fields}
    return {name: pa.schema(fields) for name, fields in changes.items() if fields}


def rename(request: CatalogRequest) -> dict[str, Any]:
    """Rename a table, and return the description that it had under its old name."""
    store = store_of(request)
    target = with_new_name(request)
    topic = topic_of(request) or store.topic(name_of(request))
    old_description = describe(request, topic)
    if (other_topic := topic_of(target)) is not None and other_topic.id != topic.id:
        raise TopicExists(f"table {other_topic.name!r} already exists; choose another name")
    check_no_view(target, other_topic)
    store.rename_topic(topic.name, name_of(target))
    return old_description


def drop(request: CatalogRequest) -> dict[str, Any]:
    if (topic := topic_of(request)) is None:
        return {"dropped": False}
    if topic.name != name_of(request):  # a repeated DROP must not delete a topic with a similar name
        raise InvalidArgument(f"DROP TABLE deletes a topic, so it needs the exact name {topic.name!r}")
    store_of(request).delete_topic(topic.name)
    return {"dropped": True, "topic": topic.name}
