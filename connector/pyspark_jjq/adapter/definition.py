"""The topic that CREATE TABLE, saveAsTable or toTable asks for."""

import json
from collections.abc import Collection, Mapping
from typing import Any

import pyarrow as pa
from pyspark.sql.types import ArrayType, CharType, DataType, MapType, StringType, StructField, StructType, VarcharType

from jjq import InvalidArgument, Topic
from jjq.columns.casting import can_cast
from jjq.columns.declared_key import DELETED
from jjq.columns.evolution import can_represent, merge_schemas
from jjq.columns.schema import match_names
from pyspark_jjq.adapter.properties import INHERITED_KEY, setting_name, settings_of
from pyspark_jjq.schemas import topic_schema
from pyspark_jjq.write.columns import check_names

LENGTH_KEY = "__CHAR_VARCHAR_TYPE_STRING"  # the metadata of a string column that is CHAR or VARCHAR
DEFAULT_KEY = "CURRENT_DEFAULT"  # the metadata with a column's default, as SQL

_AUTO_CDC = "__spark_autocdc"  # begins the names of the columns that Auto CDC declares NOT NULL and always fills
_PROVIDERS = ("jjq", "parquet")  # saveAsTable and toTable name Spark's default format unless they are given one
_SPARK_PROPERTIES = ("provider", "owner", "table_type")
_CLAUSES = {
    "location": "LOCATION or path, because the catalog names the store",
    "external": "EXTERNAL, because every topic of the store is already a table",
    "collation": "DEFAULT COLLATION; use COLLATE on the columns",
}


def topic_arguments(
    schema: StructType, properties: Mapping[str, str], options: Mapping[str, str], *, changes: bool
) -> dict[str, Any]:
    """Return the arguments of `create_topic`. `options` are those of the write that follows. Raises InvalidArgument."""
    if not schema.fields:
        raise InvalidArgument("a new table needs a column list or AS SELECT; an existing topic is already a table")
    options = {name.lower(): value for name, value in options.items()}
    table_properties = own_properties(properties) | {
        name: value for name, value in options.items() if setting_name(name)
    }
    settings = settings_of(table_properties)
    if changes and DELETED in schema.names and "key" not in settings:
        settings = _inherited_settings(schema) | settings
    is_keyed_scd_type_2 = (
        settings.get("key") and "__END_AT" in schema.names and any(name.startswith(_AUTO_CDC) for name in schema.names)
    )
    if is_keyed_scd_type_2:
        raise InvalidArgument(
            "a table of SCD type 2 has several rows for each key, and a keyed topic would keep only one; remove the "
            "table property key"
        )
    omitted_names = {options.get("deletecolumn", "").lower()}
    if "timestampcolumn" in options:
        settings["timestamps"] = "producer"
        omitted_names |= {options["timestampcolumn"].lower()} & {"_timestamp"}
    columns = StructType([field for field in schema if field.name.lower() not in omitted_names])
    required_names = [*(settings.get("key") or ()), settings.get("sequence_by") or ""]
    return {"schema": stored_columns(columns, required_names), **settings}


def stored_columns(schema: StructType, required_names: Collection[str]) -> pa.Schema:
    """Convert a table's columns, of which only those in `required_names` may be NOT NULL."""
    check_names(schema.names)
    return topic_schema(
        StructType([_convert_column(field, [name.lower() for name in required_names]) for field in schema])
    )


def with_old_columns(topic: Topic, new_columns: pa.Schema) -> pa.Schema:
    """Return the topic's columns, followed by the new ones that it lacks.

    A column whose two types cannot be merged takes the new type, because the overwrite replaces all its values.
    """
    if topic.schema is None:
        return new_columns
    fields = {field.name: field for field in topic.schema if not (topic.key and field.name == DELETED)}
    for name, new_field in zip(match_names(new_columns.names, list(fields)), new_columns, strict=True):
        field = new_field.with_name(name)
        fields[name] = _merge_field(fields[name], field) if name in fields else field
    return pa.schema(fields.values())


def _merge_field(old_field: pa.Field, new_field: pa.Field) -> pa.Field:
    merged_field = merge_schemas(pa.schema([old_field]), pa.schema([new_field])).field(0)
    if pa.types.is_nested(new_field.type):
        holds_new_values = can_cast(new_field.type, merged_field.type)
    else:
        holds_new_values = can_represent(merged_field.type, new_field.type)
    return merged_field if holds_new_values else new_field


def accepted_format(properties: Mapping[str, str], formats: Collection[str]) -> str | None:
    """Return the format of the USING clause if acceptFormats lists it, or None for the catalog's own formats.

    Raises InvalidArgument for any other format.
    """
    if (provider := (properties.get("provider") or "jjq").lower()) not in (*_PROVIDERS, *formats):
        raise InvalidArgument(
            f'the catalog stores tables as topics, not as {provider}; use USING jjq or format("jjq"), or give the '
            f"catalog the option acceptFormats='{provider}' to create a topic under that format's name"
        )
    return provider if provider in formats else None


def own_properties(properties: Mapping[str, str]) -> dict[str, str]:
    """Return TBLPROPERTIES and OPTIONS, after checking the other clauses, which Spark also passes as properties."""
    for name, clause in _CLAUSES.items():
        if name in properties:
            raise InvalidArgument(f"remove {clause}")
    return {name: value for name, value in properties.items() if name not in _SPARK_PROPERTIES}


def _inherited_settings(schema: StructType) -> dict[str, Any]:
    """Return the settings of the keyed topic that the column `_deleted` was read from."""
    settings = settings_of(json.loads(schema[DELETED].metadata.get(INHERITED_KEY, "{}")))
    if "key" not in settings or not set(settings["key"]) <= set(schema.names):
        raise InvalidArgument(
            f"the deletes in column {DELETED} need a key; first run CREATE TABLE … TBLPROPERTIES (key 'id')"
        )
    return settings


def _convert_column(field: StructField, key: Collection[str]) -> StructField:
    if field.name.startswith(_AUTO_CDC):
        return StructType([field]).toNullable()[0]
    if _forbids_nulls(field.dataType) or not (field.nullable or field.name.lower() in key):
        raise InvalidArgument(
            f"column {field.name!r} has NOT NULL, which a topic enforces only for its key; make it nullable, or "
            "declare the key with TBLPROPERTIES (key …)"
        )
    if isinstance(field.dataType, CharType | VarcharType):  # Spark enforces the length that this metadata declares
        length_metadata = {LENGTH_KEY: field.dataType.simpleString()}
        return StructField(field.name, StringType(), metadata=field.metadata | length_metadata)
    return field


def _forbids_nulls(spark_type: DataType) -> bool:
    if isinstance(spark_type, StructType):
        return any(not field.nullable or _forbids_nulls(field.dataType) for field in spark_type)
    if isinstance(spark_type, MapType):
        return _forbids_nulls(spark_type.valueType)
    return isinstance(spark_type, ArrayType) and _forbids_nulls(spark_type.elementType)
