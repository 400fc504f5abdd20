"""What the adapter is told about a table when Spark loads it."""

import copy
import re
from dataclasses import replace
from typing import Any

from pyspark.sql.types import BooleanType, StructField, StructType

from jjq import InvalidArgument, Topic
from jjq.columns.declared_key import DELETED
from jjq.plans.partition_values import PartitionColumn
from pyspark_jjq.adapter import views
from pyspark_jjq.adapter.definition import DEFAULT_KEY, LENGTH_KEY
from pyspark_jjq.adapter.messages import CatalogRequest
from pyspark_jjq.adapter.names import CHANGES, is_changes, topic_of
from pyspark_jjq.adapter.options import CatalogOptions, merges_schema, reads_change_feed
from pyspark_jjq.adapter.properties import PROVIDER, properties_of
from pyspark_jjq.adapter.scan import is_counted
from pyspark_jjq.adapter.table import CatalogTable, topic_as_of
from pyspark_jjq.options.parse import has_feed_versions, parse_version
from pyspark_jjq.write.destination import CHANGE_COLUMNS
from pyspark_jjq.write.edits import EDIT_COLUMNS, ROW_ID
from pyspark_jjq.write.partition_columns import partition_columns


def load(request: CatalogRequest) -> dict[str, Any] | None:
    topic = topic_of(request)
    if (view := views.view_of(request, topic)) is not None:
        return views.load(request, view)
    return None if topic is None else describe(request, topic)


def describe(request: CatalogRequest, topic: Topic, future_name: str | None = None) -> dict[str, Any]:
    """Return the JSON from which the Java adapter builds a table, in the state that the request asks for.

    If `topic` is a draft, `future_name` is the name that it gets in the swap.
    """
    version = parse_version(request["version"]) if "version" in request else None
    if version is not None or "timestamp" in request:
        topic = topic_as_of(topic, request.get("timestamp"), version)
    is_feed = not request.get("privileges") and reads_change_feed(request.get("options", {}))
    changes = is_changes(request["namespace"])
    by_version = is_feed and (has_feed_versions(request["options"]) or "changes_clause" in request)
    table = CatalogTable.of(
        topic, changes=changes, as_of_us=request.get("timestamp"), feed=is_feed, by_version=by_version
    )
    table = replace(table, topic=future_name or topic.name, version=version)
    table = replace(table, call=request.get("call"), statement_id=request.get("statement_id"))
    name = table.topic if table.topic.isidentifier() else f"`{table.topic}`"
    privileges = set(request.get("privileges", ()))
    columns = copy.deepcopy(table.schema)
    row_changes = _describe_row_changes(table, topic) if table.latest else None
    if row_changes is not None and privileges & {"UPDATE", "DELETE"}:
        for index in row_changes["row_id"]:  # Spark refuses a nullable row ID
            columns[index].nullable = False
    if "INSERT" in privileges:
        for column in columns:
            _fit_default(column)
    metadata = table.metadata
    edits_rows = not topic.key and bool(privileges)
    if edits_rows:
        row_id = {field.name: StructField(field.name, field.dataType, nullable=False) for field in ROW_ID}
        metadata = StructType(list(({field.name: field for field in metadata} | row_id).values()))
    properties = properties_of(topic)
    stored_format = properties.pop(PROVIDER, None)
    properties["provider"] = stored_format if stored_format in CatalogOptions(request["store"]).formats else "jjq"
    partitioning = _partitioning(topic)
    return {
        "name": ".".join([request["catalog"], *([CHANGES] if table.changes else []), name]),
        "table": table.to_json(),
        "columns": columns.jsonValue(),
        "metadata": metadata.jsonValue(),
        "properties": [{"name": name, "value": value} for name, value in properties.items()],
        "partitioning": [column.name for column in partitioning],
        "periods": [column.period for column in partitioning],
        "counted": is_counted(table, topic),
        "target": bool(privileges),
        # Spark then passes on the frame's own columns and types.
        "any_schema": privileges - {"DELETE"} == {"INSERT"} and merges_schema(request.get("options", {})),
        "row_changes": row_changes,
        "edit_columns": StructType([*table.schema, *EDIT_COLUMNS]).jsonValue() if edits_rows else None,
    }


def _fit_default(column: StructField) -> None:
    """Pad or trim a default to its column's length, which Spark does not do if a MERGE's INSERT omits the column."""
    length_match = re.match(r"(char|varchar)\((\d+)\)", column.metadata.get(LENGTH_KEY, ""))
    if length_match and DEFAULT_KEY in column.metadata:
        kind, length = length_match.groups()
        text = f"CAST(({column.metadata[DEFAULT_KEY]}) AS STRING)"
        width = f"greatest({length}, length(rtrim({text})))"  # only spaces may be cut off
        column.metadata[DEFAULT_KEY] = f"rpad({text}, {width})" if kind == "char" else f"substr({text}, 1, {width})"


def _partitioning(topic: Topic) -> list[PartitionColumn]:
    try:
        return partition_columns(topic)
    except InvalidArgument:  # the table must stay readable; `writes.begin` refuses an overwrite
        return []


def _describe_row_changes(table: CatalogTable, topic: Topic) -> dict[str, Any]:
    """Describe the columns with which DELETE, UPDATE and MERGE write their changes to a keyed topic.

    The row ID includes the sequence column, because a delete with a lower value than its row would have no effect.
    """
    key = topic.key or ()
    (headers_name, flag_name) = CHANGE_COLUMNS
    extra_fields = (
        StructField(DELETED, BooleanType()),
        table.metadata[headers_name],
        StructField(flag_name, BooleanType()),
    )
    return {
        "columns": StructType([*table.schema, *extra_fields]).jsonValue(),
        "row_id": [table.schema.names.index(name) for name in (*key, topic.config.sequence_by) if name is not None],
        "key_length": len(key),
        "changed_key_error": f"an update cannot change the key ({', '.join(key)}) of table {table.topic!r}; "
        "use INSERT OVERWRITE with a SELECT of all its rows, which gives them their new keys",
    }
