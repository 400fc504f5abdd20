"""Checks the arguments `on` and `columns` of a lookup against its table."""

from collections.abc import Iterable, Mapping, Sequence

import pyarrow as pa

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from pyspark_jjq.lookups.table import TableDefinition
from pyspark_jjq.options.values import suggest_name


def key_sources(table: TableDefinition, on: object) -> dict[str, str]:
    """Return the name of the frame's column for each column of the key. Raises InvalidArgument."""
    key_names = _name_mapping(on, "on")
    if sorted(map(str.lower, key_names.values())) != sorted(map(str.lower, table.key)):
        example = {f"my_{name}": name for name in table.key}
        raise InvalidArgument(
            f"on must name the whole key of topic {table.name!r}, {list(table.key)}, and nothing else, but it has "
            f"{list(key_names.values())}; if the frame's columns have other names, map them, as in on={example}",
            option="on",
        )
    sources = {key_name.lower(): source for source, key_name in key_names.items()}
    return {name: sources[name.lower()] for name in table.key}


def added_columns(
    table: TableDefinition, columns: object, sources: Mapping[str, str], frame_columns: Sequence[str]
) -> dict[str, pa.Field]:
    """Return the table's columns that a lookup adds, keyed by their names in the result. Raises InvalidArgument.

    `sources` maps each key column to the frame's column that supplies it.
    """
    if columns is None:
        columns = [name for name in table.schema.names if name not in table.key]
    elif isinstance(columns, str) and table.find_column(columns) is None:  # a comma-separated list
        columns = [name.strip() for name in columns.split(",")]
    used_names = {name.lower() for name in frame_columns}
    fields: dict[str, pa.Field] = {}
    for name, new_name in _name_mapping(columns, "columns").items():
        field = table.find_column(name)
        if field is None:
            raise InvalidArgument(
                f"columns: topic {table.name!r} has no column {name!r}; {suggest_name(name, table.schema.names)}",
                option="columns",
            )
        if field.name in sources and sources[field.name].lower() == new_name.lower():
            continue  # the frame already has this column of the key
        if new_name.lower() in used_names:
            example = {name: f"other_{new_name}"}
            raise InvalidArgument(
                f"the lookup in topic {table.name!r} would give two columns the name {new_name!r}; choose the columns "
                f"to add and their names, as in columns={example}",
                option="columns",
            )
        used_names.add(new_name.lower())
        fields[new_name] = field
    return fields


def _name_mapping(names: object, argument: str) -> dict[str, str]:
    """Convert a name, a list of names or a mapping to a mapping. A listed name maps to itself."""
    if isinstance(names, str):
        return {names: names}
    if isinstance(names, Mapping) and _are_names([*names, *names.values()]):
        return dict(names)
    if isinstance(names, list | tuple) and _are_names(names):
        return {name: name for name in names}
    raise InvalidArgument(
        f"{argument} must be a column's name, a list of names or a mapping of names, not {short_repr(names)}",
        option=argument,
    )


def _are_names(values: Iterable[object]) -> bool:
    return all(isinstance(value, str) and value for value in values)
