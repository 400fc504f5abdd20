"""Chooses the columns of Avro fields that were renamed, as their `aliases` declare."""

from collections.abc import Iterable
from typing import Any, NamedTuple

import pyarrow as pa

from jjq.decoding.declared import NEW_COLUMN, field_type


class Alias(NamedTuple):
    """Another name of a field. `record` is the name of its record type, without a namespace."""

    record: str
    field: str
    alias: str


class FieldNamer:
    """Names the fields of one schema, and collects `warnings` about them.

    It adds the schema's aliases to `known_aliases`, which outlasts it. An older version does not know a field's new
    name, and a later one may omit the alias. A rebuild keeps the columns of the table `before_rebuild`.
    """

    def __init__(self, known_aliases: set[Alias], before_rebuild: pa.Schema) -> None:
        self.before_rebuild = before_rebuild
        self._known_aliases = known_aliases
        self.warnings: list[str] = []

    def choose(self, record: dict[str, Any], column: pa.DataType, old_column: pa.DataType) -> list[str]:
        """Return the name under which to store each field of an Avro record.

        A renamed field keeps an existing column that has one of its aliases. `column` is the record's type in the
        table, and `old_column` is its type in the table that a rebuild will replace.
        """
        structs = list(filter(pa.types.is_struct, (column, old_column)))

        def has_column(name: str) -> bool:
            return any(field_type(struct, name) != NEW_COLUMN for struct in structs)

        record_names = [name.rpartition(".")[2] for name in (record["name"], *_aliases_of(record))]
        for field in record["fields"]:
            for alias in _aliases_of(field):
                self._known_aliases.update(Alias(name, field["name"], alias) for name in record_names)
        field_names = [field["name"] for field in record["fields"]]
        aliases = [alias for alias in self._known_aliases if alias.record in record_names]
        if not aliases or not structs:
            return field_names
        taken_names = {name.lower() for name in field_names}
        chosen_names = []
        for name in field_names:
            other_columns = [alias for alias in _other_names(name, aliases) if has_column(alias)]
            free_columns = [alias for alias in other_columns if alias.lower() not in taken_names]
            chosen_name = name
            if free_columns and not has_column(name):
                chosen_name = free_columns[0]
                taken_names.add(chosen_name.lower())
                self.warnings.append(f"{record_names[0]}.{name} is a renamed field; its values are in {chosen_name!r}")
            elif other_columns:
                columns = " and ".join(map(repr, sorted([name, *other_columns])))
                self.warnings.append(f"a renamed field of {record_names[0]} has its values in the columns {columns}")
            chosen_names.append(chosen_name)
        return chosen_names


def _aliases_of(definition: dict[str, Any]) -> list[str]:
    aliases = definition.get("aliases")
    if not isinstance(aliases, list):
        return []
    return [alias for alias in aliases if isinstance(alias, str)]


def _other_names(name: str, aliases: Iterable[Alias]) -> list[str]:
    """Return the earlier and later names of a field, through any number of renames."""
    pairs = [{alias.field, alias.alias} for alias in aliases]
    names = {name}
    while linked_pairs := [pair for pair in pairs if pair & names and pair - names]:
        names.update(*linked_pairs)
    return sorted(alias for alias in names if alias.lower() != name.lower())
