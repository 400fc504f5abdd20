"""Translation of the filters that the adapter passes on to the predicates of the option `where`.

Spark checks every filter again, so a term that jjq cannot evaluate exactly counts as true. A filter is a tree of
`{"name", "children"}`, `{"column"}` and `{"type", "value"}`. Values are text; strings and binary values are Base64.
"""

import base64
import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

import pyarrow as pa

from jjq.filters.predicates import NEVER, Column, Compare, IsNull, Junction, OneOf, Predicate, TextMatch
from pyspark_jjq.predicate_columns import Fields, comparable_column, resolve_column

Node = Mapping[str, Any]

ALWAYS: Predicate = Junction(True)
# Each comparison's Arrow function, and that of its negation.
_ORDERINGS = {
    "<": ("less", "greater_equal"),
    "<=": ("less_equal", "greater"),
    ">": ("greater", "less_equal"),
    ">=": ("greater_equal", "less"),
}
_MATCHES = {"STARTS_WITH": "starts_with", "ENDS_WITH": "ends_with", "CONTAINS": "match_substring"}


def translate(filters: Sequence[Node], fields: Fields) -> Predicate:
    """Return a predicate that is true at least wherever all the filters are."""
    return all_of(_translate_node(node, False, fields) for node in filters)


def translate_exactly(filters: Sequence[Node], fields: Fields) -> Predicate | None:
    """Return a predicate that is true exactly where all the filters are, if there is one."""
    if len(filters) == 1 and filters[0].get("type") == '"boolean"':
        return ALWAYS if filters[0]["value"] == "true" else NEVER
    if any(translate([node], fields) == ALWAYS for node in _leaf_nodes(filters)):
        return None
    return translate(filters, fields)


def _leaf_nodes(nodes: Sequence[Node]) -> Iterator[Node]:
    for node in nodes:
        yield from _leaf_nodes(node["children"]) if node.get("name") in ("AND", "OR", "NOT") else [node]


def all_of(predicates: Iterable[Predicate]) -> Predicate:
    """Return a flat conjunction, without the IS NOT NULL that Spark adds for each compared column."""
    terms = [
        *(predicate.terms if isinstance(predicate, Junction) and predicate.is_and else [predicate])
        for predicate in predicates
    ]
    implied_checks = [IsNull(term.column, True) for term in terms if isinstance(term, Compare | OneOf | TextMatch)]
    terms = [term for term in terms if term not in implied_checks]
    return terms[0] if len(terms) == 1 else Junction(True, tuple(terms))


def _translate_node(node: Node, negated: bool, fields: Fields) -> Predicate:
    """Translate a filter or its negation. An unsupported term becomes ALWAYS, since Spark filters the rows again."""
    name = node.get("name", "")
    children = node.get("children", ())
    if name == "NOT":
        return _translate_node(children[0], not negated, fields)
    if name in ("AND", "OR"):
        terms = tuple(_translate_node(child, negated, fields) for child in children)
        # The negation of an OR is an AND of the negated terms.
        is_conjunction = (name == "AND") != negated
        if is_conjunction:
            return all_of(terms)
        return ALWAYS if ALWAYS in terms else Junction(False, terms)
    if not children or "column" not in children[0]:
        return ALWAYS
    try:
        return _translate_comparison(name, children[0]["column"], children[1:], negated, fields)
    except ValueError, OverflowError, pa.ArrowException:
        return ALWAYS


def _translate_comparison(
    name: str, path: Sequence[str], literals: Sequence[Node], negated: bool, fields: Fields
) -> Predicate:
    """Translate the operator `name` on the column at `path`. Return ALWAYS if jjq cannot evaluate it exactly."""
    path_column, field = resolve_column(path, fields)
    if name in ("IS_NULL", "IS_NOT_NULL"):
        return IsNull(path_column, negated ^ (name == "IS_NOT_NULL"))
    if name not in ("=", "<>", "<=>", "IN", *_ORDERINGS, *_MATCHES):
        return ALWAYS
    if any(json.loads(literal.get("type", "null")) != field.dataType.jsonValue() for literal in literals):
        return ALWAYS  # an operand is not a literal of the column's own type
    column = comparable_column(path, fields)
    constants = tuple(_parse_constant(literal["value"], column) for literal in literals if literal["value"] is not None)
    if name == "<=>" and not constants:
        return IsNull(path_column, negated)
    negated ^= name == "<>"
    if not literals:
        return ALWAYS  # the result of an empty IN depends on the session's settings
    if not constants or (negated and len(constants) < len(literals)):
        return NEVER  # neither a comparison with null nor its negation is true
    if name in _ORDERINGS:
        return Compare(column, _ORDERINGS[name][negated], constants[0])
    if name in _MATCHES:
        return TextMatch(column, _MATCHES[name], constants[0], negated)
    equality = OneOf(column, constants, negated)
    return Junction(False, (equality, IsNull(column))) if name == "<=>" and negated else equality


def _parse_constant(text: str, column: Column) -> Any:
    """Parse a literal into the form that the column's statistics use. Raises ValueError or OverflowError."""
    kind = column.type
    if pa.types.is_string(kind):
        return base64.b64decode(text).decode().encode()  # Spark's strings need not be valid UTF-8
    if pa.types.is_binary(kind):
        return base64.b64decode(text)
    if pa.types.is_boolean(kind):
        return text == "true"
    if pa.types.is_floating(kind):
        return float(text)
    if pa.types.is_decimal(kind):
        return pa.scalar(Decimal(text), kind).as_py()
    if pa.types.is_integer(kind) or pa.types.is_date32(kind) or (pa.types.is_timestamp(kind) and kind.unit == "us"):
        return pa.scalar(int(text), kind).as_py()
    raise ValueError(f"{kind} is not compared")
