"""Translation of Arrow's simple filters to `where`. The caller applies the whole filter again, so parts may be left out.

pyarrow cannot list the parts of an expression. Its pickled form is an IPC file, whose metadata has the nodes in prefix
order and whose columns have the constants.
"""

import re
from collections.abc import Iterator
from typing import Any

import pyarrow as pa

from jjq.filters.sql_text import format_literal, quote_name

_COMPARISONS = {"equal": "=", "not_equal": "!=", "less": "<", "less_equal": "<=", "greater": ">", "greater_equal": ">="}


def analyse(expression: Any, schema: pa.Schema) -> tuple[list[str], str | None]:
    """Return the columns that an Arrow expression may read, and a SQL predicate or None.

    The predicate matches at least the rows that the expression matches.
    """
    try:
        # An expression pickles as an IPC file, with its nodes in the metadata and its constants in the columns.
        constants = pa.ipc.open_file(expression.__reduce__()[1][0]).read_all()
        # The keys repeat, so `schema.metadata` would lose most of them.
        lines = constants.schema.to_string(truncate_metadata=False).partition("-- schema metadata --\n")[2].split("\n")
        nodes = [match.groups() for line in lines if (match := re.fullmatch(r"(\w+): '(.*)'", line))]
        if len(nodes) != len(lines) or any("\n" in name for name in schema.names):
            return schema.names, None
        (tree,) = _parse_operands(iter(nodes), constants)
        return [name for name in schema.names if ("field_ref", name) in nodes], _translate_node(tree)
    except ValueError, RecursionError, pa.ArrowException:
        return schema.names, None


def _parse_operands(nodes: Iterator[tuple[str, ...]], constants: pa.Table) -> Iterator[Any]:
    """Parse nodes in prefix order, and yield each operand up to the end of the current call.

    A column is yielded as its quoted name, a constant as a scalar, and a call as a list of its name and operands.
    """
    for kind, text in nodes:
        if kind == "end":
            return
        if kind == "call":
            yield [text, *_parse_operands(nodes, constants)]
        elif kind == "field_ref":
            yield quote_name(text)
        elif kind == "nested_field_ref":
            yield ".".join(quote_name(next(nodes)[1]) for _ in range(int(text)))
        elif kind in ("literal", "options"):
            yield constants.column(int(text))[0]
        else:
            raise ValueError(kind)


def _translate_node(node: Any) -> str | None:
    """Return SQL that matches at least the rows that a parsed node matches, or None if it cannot be translated."""
    try:
        match node:
            case ["and_kleene", *operands]:
                return " AND ".join(filter(None, map(_translate_node, operands))) or None
            case ["or_kleene", left_node, right_node]:
                left = _translate_node(left_node)
                right = _translate_node(right_node)
                return left and right and f"({left} OR {right})"
            case ["if_else", _, then_node, pa.Scalar(is_valid=False)]:
                return _translate_node(then_node)
            case ["is_valid", str(column)]:
                return f"{column} IS NOT NULL"
            case ["is_null", str(column), options] if not options["nan_is_null"].as_py():
                return f"{column} IS NULL"
            case ["is_in", str(column), options]:
                return f"{column} IN ({', '.join(map(format_literal, options['value_set'].as_py()))})"
            case [name, str(column), pa.Scalar() as value] if name in _COMPARISONS:
                return f"{column} {_COMPARISONS[name]} {format_literal(value.as_py())}"
    except ValueError, OverflowError:
        pass
    return None
