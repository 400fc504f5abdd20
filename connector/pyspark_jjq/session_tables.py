"""Tables in Spark's catalog: `CREATE TABLE flights USING jjq OPTIONS (path '…', topic 'flights')`.

Spark passes a table's options to a Python source only once, when the table is created without columns. Later reads and
writes receive only the schema, so the options are saved in the metadata of the first column.

Only reads use the saved options. A DataFrame read from one table carries that metadata into a write to another, where
it cannot be distinguished from the target's own. `saveAsTable` and `toTable` also copy it into the tables that they
create. The options therefore count only beside markers that Spark removes from such copies.
"""

import json
import logging
import os
from collections.abc import Mapping
from typing import Any

from pyspark.sql.types import DataType, StructField, StructType

from jjq import InvalidArgument
from jjq.base.urls import without_password
from pyspark_jjq import versions
from pyspark_jjq.options.parse import COLUMN_OPTIONS, SINK_OPTIONS, SOURCE_OPTIONS, to_local_path
from pyspark_jjq.options.selection import OPTIONS as SELECTION_OPTIONS

log = logging.getLogger("jjq.spark")

OPTIONS_KEY = "jjq.options"
# Metadata that has no effect by itself. Every Spark 4 removes the first key in saveAsTable and the second in toTable.
_MARKERS = {"__file_source_constant_metadata_col": True, "identity.step": 1}
# A table property called `key` is the user's own.
_OPTION_NAMES = frozenset(option.name.lower() for option in (*SOURCE_OPTIONS, *SINK_OPTIONS)) - {"key"}
_TABLE_ADVICE = 'A table keeps its options only if jjq 0.3 or later creates it without columns, saveAsTable, toTable or AS SELECT; drop it, which keeps the topic, and run CREATE TABLE flights USING jjq OPTIONS (path "/data/jjq", topic "flights")'


def is_definition(options: Mapping[str, str]) -> bool:
    """Return whether the options come from CREATE TABLE rather than from a read."""
    return options.get("provider", "").lower() == "jjq"


def extract_table_options(options: Mapping[str, str]) -> dict[str, str]:
    """Extract the options from a table's OPTIONS, LOCATION and TBLPROPERTIES."""
    table_options = {
        name.removeprefix("option."): value for name, value in options.items() if name.startswith("option.")
    }
    table_options |= {name: value for name, value in options.items() if name.lower() in _OPTION_NAMES}
    location = to_local_path(table_options.get("path", ""))
    if location:  # absolute, because the table may be read from another working directory
        table_options["path"] = location if "://" in location else os.path.abspath(location)
    if any(name.lower() == "token" for name in table_options):
        raise InvalidArgument(
            'token is not for tables, because Spark\'s catalog would expose it; read a DataFrame with .option("token", …) instead'
        )
    if any(name.lower() == "url" and value != without_password(value) for name, value in table_options.items()):
        raise InvalidArgument("Spark's catalog would expose the password in url; use PGPASSWORD or a password file")
    if any(name.lower() == "pushdownpredicate" for name in table_options):
        raise InvalidArgument(
            "pushDownPredicate is not for tables: a query that reads a table twice would get the rows of one filter both times; use the option where instead"
        )
    return table_options


def with_options(schema: StructType, options: Mapping[str, str]) -> StructType:
    """Return the schema with the table's options saved in its first column."""
    first_field, *other_fields = schema.fields
    text = json.dumps(dict(options), sort_keys=True)
    return StructType(
        [
            StructField(
                first_field.name,
                first_field.dataType,
                first_field.nullable,
                {**first_field.metadata, OPTIONS_KEY: text, **_MARKERS},
            ),
            *other_fields,
        ]
    )


def _options_metadata(schema: StructType) -> Mapping[str, Any]:
    return next((field.metadata for field in schema.fields if OPTIONS_KEY in field.metadata), {})


def _saved_options(schema: StructType) -> dict[str, str]:
    return dict(json.loads(_options_metadata(schema).get(OPTIONS_KEY, "{}")))


def is_table(schema: StructType) -> bool:
    """Return whether a schema has saved options that a read would use."""
    metadata = _options_metadata(schema)
    return bool(metadata) and _MARKERS.keys() <= metadata.keys()


def selects_columns(schema: StructType) -> bool:
    """Return whether a schema belongs to a table that was created with the option `columns`."""
    return is_table(schema) and "columns" in map(str.lower, _saved_options(schema))


def widening_advice(column: str, kind: DataType) -> str:
    return f"For a table, run ALTER TABLE … ALTER COLUMN `{column}` TYPE {kind.simpleString()}"


def warn_about_read(options: Mapping[str, str], schema: StructType) -> None:
    """Warn if a batch read of a session table may get the wrong options, which the source cannot detect."""
    if versions.SPARK < (4, 3) and options and _options_metadata(schema):
        log.warning(
            "a table is read with its own options (%s). Before 4.3, Spark applies one WITH clause to every reference to "
            "a table in a statement, also in views; if there are several, create a table for each set of options",
            ", ".join(sorted(options)),
        )


def options_for_read(options: Mapping[str, str], schema: StructType) -> Mapping[str, str]:
    """Return a read's options, merged over the table's options that are saved in `schema`. Raises InvalidArgument.

    A read that names a store itself uses only its own options.
    """
    if options.get("path") or options.get("broker") or options.get("url"):
        return options
    if not is_table(schema):
        raise InvalidArgument(f'no store specified: set .option("path", "/data/jjq") and a topic. {_TABLE_ADVICE}')
    saved_options = _saved_options(schema)
    # The schema decides the columns, because some may have been added since the table was created.
    dropped_names = {name.lower() for name in COLUMN_OPTIONS}
    selection_names = {name.lower() for name in SELECTION_OPTIONS}
    if any(name.lower() in selection_names for name in options):
        dropped_names |= selection_names
    return {name: value for name, value in saved_options.items() if name.lower() not in dropped_names} | dict(options)


def options_for_write(options: Mapping[str, str], schema: StructType) -> Mapping[str, str]:
    """Return a write's options. Raises InvalidArgument, with advice for tables, if they name no destination."""
    if any(name.lower() in ("path", "broker", "url", "topic") or name.lower().startswith("kafka.") for name in options):
        return options  # parse_sink reports anything that is still missing
    saved_options = _saved_options(schema)
    path = _quote_string(saved_options.get("path", "/data/jjq"))
    topic = _quote_string(saved_options.get("topic", "flights"))
    raise InvalidArgument(
        "no store specified, and Spark does not pass a table's options to a write. In SQL, use INSERT INTO … "
        f'WITH (path {path}, topic {topic}) …; with a DataFrame, use .format("jjq").option("topic", {topic}) and .mode("append").save({path}) or .start({path}), or set .option("path", {path})'
    )


def _quote_string(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "\\'") + "'"
