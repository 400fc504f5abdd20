"""The values of a filter's parameters, in a form that a broker can receive without parsing SQL.

A `Constant` is a kind and a JSON value, such as `("date", "2024-05-01")`. In a short filter, each constant becomes a
literal in the text. A longer filter has `IN (?)` for each list, and its `ValueList`s travel beside the text.
"""

from collections.abc import Iterable
from typing import Any

from jjq.errors import InvalidArgument
from jjq.filters.sql_text import format_literal, split_tokens
from jjq.model import ValueList, Where, WhereWithLists

MAX_VALUES = 1_000_000  # in all the lists of one filter

type Constant = tuple[str, Any]

# The class of each kind's JSON value.
_CLASSES: dict[str, type] = {"null": type(None), "boolean": bool, "integer": int, "text": str}
# The SQL literal of each other kind. Its JSON value is the text in that literal.
_TEMPLATES = {
    "decimal": "{}",
    "double": "CAST('{}' AS DOUBLE)",
    "binary": "X'{}'",
    "uuid": "UUID '{}'",
    "date": "DATE '{}'",
    "time": "CAST('{}' AS TIME)",
    "timestamp": "TIMESTAMP '{}'",
    "timestamp_ntz": "TIMESTAMP_NTZ '{}'",
}


def format_constant(constant: Constant) -> str:
    """Format a literal that keeps its type. As text, a datetime would lose its time of day against a date column."""
    kind, value = constant
    if kind in _TEMPLATES:
        return _TEMPLATES[kind].format(value)
    return "NULL" if value is None else format_literal(value)


def format_list(value_list: ValueList) -> str:
    """Format the literals between the parentheses after IN."""
    literals = [format_constant((kind, value)) for kind, values in value_list.items() for value in values]
    return ", ".join(literals) or "array()"  # SQL has no empty list


def count_values(value_lists: Iterable[ValueList]) -> int:
    return sum(len(values) for value_list in value_lists for values in value_list.values())


def check_count(value_count: int) -> None:
    if value_count > MAX_VALUES:
        raise InvalidArgument(
            f"the lists of a filter are limited to {MAX_VALUES:,} values in total, not {value_count:,}; "
            "push the values to a topic, and join it in store.sql or Spark"
        )


def sql_of(where: Where) -> str:
    """Return the text of a filter, without the lists beside it."""
    return where if isinstance(where, str) else where.sql


def replace_lists(sql: str, replacements: Iterable[str]) -> str:
    """Replace each placeholder in `sql`, from left to right, with the next string of `replacements`."""
    remaining_texts = iter(replacements)
    pieces = [next(remaining_texts, text) if kind == "placeholder" else text for kind, text in split_tokens(sql)]
    return "".join(pieces)


def inline_lists(where: WhereWithLists, max_characters: int) -> str | None:
    """Return the filter with its lists as literals, or None if that text would be too long."""
    if count_values(where.lists) > max_characters:
        return None
    sql = replace_lists(where.sql, map(format_list, where.lists))
    return sql if len(sql) <= max_characters else None


def with_received_lists(sql: str, value_lists: Any) -> WhereWithLists:
    """Validate the lists that a client has sent with a filter. The parser checks the text of each value."""
    if not isinstance(value_lists, list) or not all(map(_is_value_list, value_lists)):
        raise InvalidArgument("lists must have an object for each list, with an array of values for each kind")
    placeholder_count = sum(kind == "placeholder" for kind, _ in split_tokens(sql))
    if placeholder_count != len(value_lists):
        raise InvalidArgument(f"where has {placeholder_count} placeholders for {len(value_lists)} lists")
    check_count(count_values(value_lists))
    return WhereWithLists(sql, tuple(value_lists))


def _is_value_list(value_list: object) -> bool:
    if not isinstance(value_list, dict):
        return False
    for kind, values in value_list.items():
        value_class = str if kind in _TEMPLATES else _CLASSES.get(kind)
        if value_class is None or not isinstance(values, list) or not set(map(type, values)) <= {value_class}:
            return False
    return True
