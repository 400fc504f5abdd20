"""Translation of Spark SQL to predicates. This module and sqlglot are imported on first use."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from fractions import Fraction
from typing import Any

import pyarrow as pa
from sqlglot import Dialect, exp
from sqlglot.errors import ParseError, SqlglotError
from sqlglot.tokenizer_core import Token, TokenType

from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument
from jjq.filters.columns import Fields, comparable, resolve
from jjq.filters.literals import (
    MAX_DIGITS,
    check_escapes,
    convert,
    digits,
    in_range,
    is_number,
    literal,
    with_spark_literals,
)
from jjq.filters.predicates import NEVER, Column, Compare, CompareColumns, IsNull, Junction, Matches, OneOf, Predicate
from jjq.filters.rounding import BothReadings

# Each operator's Arrow function, and that of its negation.
_FUNCTIONS = {
    "eq": ("equal", "not_equal"),
    "neq": ("not_equal", "equal"),
    "lt": ("less", "greater_equal"),
    "lte": ("less_equal", "greater"),
    "gt": ("greater", "less_equal"),
    "gte": ("greater_equal", "less"),
}
_MIRRORED = {"lt": "gt", "lte": "gte", "gt": "lt", "gte": "lte"}
_LONG_DIGITS = 20  # of the decimal to which Spark converts a long
MAX_DEPTH = 20
_OPERATORS = {
    "L_PAREN", "COMMA", "AND", "OR", "NOT", "IN", "BETWEEN", "FROM", "EQ", "NEQ", "NULLSAFE_EQ", "LT", "LTE", "GT", "GTE",
    "DASH", "PLUS",
}  # fmt: skip
_UNSUPPORTED = {"L_BRACKET", "L_BRACE", "SELECT", "JOIN"}
_SUPPORTED = "use comparisons, BETWEEN, IN, IS NULL, contains(column, 'text'), NOT, AND and OR, and filter the result for the rest"


def parse(
    sql: str, fields: Fields, max_characters: int | None, doubled_quotes: bool, strict: bool, exact: bool
) -> Predicate:
    """See `parse_where`."""
    dialect = Dialect.get_or_raise("spark")
    try:
        if max_characters and len(sql) > max_characters:
            raise ValueError(f"a filter is limited to {max_characters:,} characters; split it into several reads")
        tokens = dialect.tokenize(sql)
        if exact:
            check_escapes(tokens, sql)
        tokens = with_spark_literals(tokens, sql, doubled_quotes)
        if max_characters:
            _check_nesting(tokens)
        _check_quotes(tokens, sql, fields, strict)
        nodes = dialect.parser().parse_into(exp.Condition, tokens, sql)
        if len(nodes) != 1 or nodes[0] is None:
            raise ValueError("expected one predicate, such as delay > 15")
        predicate = _predicate(nodes[0], False, fields)
        if exact and (rounded := _round_to_floats(nodes[0], fields)):
            return BothReadings(False, (predicate, _predicate(nodes[0], False, fields)), rounded)
        return predicate
    except ParseError as error:
        token = error.errors[0].get("highlight") if error.errors else sql
        raise InvalidArgument(f"where {short_repr(sql)}: syntax error near {short_repr(token)}") from None
    except RecursionError:
        raise InvalidArgument(f"where {short_repr(sql)}: it is nested too deeply; simplify it") from None
    except (SqlglotError, ValueError, ArithmeticError) as error:
        raise InvalidArgument(f"where {short_repr(sql)}: {error}") from None


def _check_nesting(tokens: Sequence[Token]) -> None:
    """Limit the depth. Nested calls, arrays and joins are refused early, as sqlglot needs exponential time for them."""
    calls: list[bool] = []  # for each open parenthesis, whether it follows a name
    for before, token in zip([None, *tokens], tokens, strict=False):
        if token.token_type is TokenType.L_PAREN:
            calls.append(before is not None and before.token_type.name not in _OPERATORS)
        elif token.token_type is TokenType.R_PAREN:
            del calls[-1:]
        if token.token_type.name in _UNSUPPORTED or sum(calls) > 1:
            raise ValueError(f"functions, arrays and subqueries are not supported; {_SUPPORTED}")
        if len(calls) > MAX_DEPTH:
            raise ValueError(f"a filter is limited to {MAX_DEPTH} levels of parentheses; simplify it")


def _check_quotes(tokens: Sequence[Token], sql: str, fields: Fields, strict: bool) -> None:
    """Refuse double-quoted text that is meant as a column, as it would be in standard SQL."""
    names = {name.lower() for name in fields}
    tokens = [each for each in tokens if each.token_type is not TokenType.R_PAREN]
    for token, following in zip(tokens, [*(each.token_type.name for each in tokens[1:]), ""], strict=False):
        if token.token_type is TokenType.STRING and sql[token.start] == '"':
            is_subject = following not in ("", "COMMA", "AND", "OR")
            if following in ("IS", "ISNULL", "NOTNULL") or (token.text.lower() in names and (strict or is_subject)):
                raise ValueError(
                    f"{short_repr(token.text)} is in double quotes, which enclose text; put the name of a column in "
                    "backticks, and text in single quotes"
                )


def _round_to_floats(root: Any, fields: Fields) -> tuple[str, ...]:
    """Round the literals that DuckDB compares as 32-bit floats, in place. Return those whose value has changed."""
    changed = []
    for comparison in list(root.find_all(exp.Predicate)):
        operands = list(comparison.iter_expressions())
        if all(resolve(_names(node), fields)[0].type != pa.float32() for node in filter(_is_column, operands)):
            continue
        values = [(node, literal(node)) for node in operands if not _is_column(node)]
        doubles = (node.find(exp.Cast) for node, value in values if isinstance(value, float))
        if any(cast is None or not cast.is_type("float") for cast in doubles):  # one double widens all operands
            continue
        for node, value in values:
            if isinstance(value, Decimal | str) and math.isfinite(number := float(value)):
                rounded = pa.scalar(number, pa.float32()).as_py()
                if rounded != number:
                    node.replace(exp.Literal.string(repr(rounded)))
                    changed.append(str(value))
    return tuple(changed)


def _predicate(node: Any, negated: bool, fields: Fields) -> Predicate:
    negated ^= bool(node.args.get("negate"))
    if isinstance(node, exp.Paren | exp.Not):
        return _predicate(node.this, negated ^ isinstance(node, exp.Not), fields)
    if node.key in ("and", "or"):
        parts = tuple(_predicate(each, negated, fields) for each in node.flatten())
        return Junction((node.key == "and") ^ negated, parts)
    if isinstance(node, exp.Boolean | exp.Null):
        return NEVER if node.this is None else Junction(node.this ^ negated)
    if _is_column(node):
        return _comparison(node, "eq", exp.true(), negated, fields)
    if node.key in _FUNCTIONS:
        return _comparison(node.this, node.key, node.expression, negated, fields)
    if isinstance(node, exp.Between) and not node.args.get("symmetric"):
        low = _comparison(node.this, "gte", node.args["low"], negated, fields)
        return Junction(not negated, (low, _comparison(node.this, "lte", node.args["high"], negated, fields)))
    if isinstance(node, exp.In) and node.expressions:
        return _one_of(_comparable(node.this, fields), node.expressions, negated, listed=True)
    if isinstance(node, exp.Contains) and len(list(node.iter_expressions())) == 2:
        column = _comparable(node.this, fields)
        text = literal(node.expression)
        if column.type not in (pa.string(), pa.binary()):
            raise ValueError(f"contains takes a column of text or bytes, not {column.type}")
        return NEVER if text is None else Matches(column, "match_substring", convert(text, column.type), negated)
    if isinstance(node, exp.Is | exp.NullSafeEQ | exp.NullSafeNEQ):
        return _null_safe(node.this, node.expression, negated ^ isinstance(node, exp.NullSafeNEQ), fields)
    raise ValueError(f"{node.sql('spark')} is not supported; {_SUPPORTED}")


def _null_safe(left: Any, right: Any, negated: bool, fields: Fields) -> Predicate:
    def null(node: Any, inverse: bool) -> Predicate:
        if _is_column(node):
            return IsNull(resolve(_names(node), fields)[0], inverse)
        return Junction((literal(node) is None) ^ inverse)

    if isinstance(right, exp.Null):
        return null(left, negated)
    # Equal if both are null; different if exactly one is.
    cases = [(False, True), (True, False)] if negated else [(False, False)]
    nulls = [Junction(True, (null(left, first), null(right, second))) for first, second in cases]
    return Junction(False, (_comparison(left, "eq", right, negated, fields), *nulls))


def _comparison(left: Any, operator: str, right: Any, negated: bool, fields: Fields) -> Predicate:
    if not _is_column(left):
        value = literal(left)
        if not _is_column(right) and isinstance(value, Decimal) and isinstance(other := literal(right), Decimal):
            _check_digits([(_whole_digits(left), value), (_whole_digits(right), other)], 0, 0)
            outcomes = ("eq", "lte", "gte"), ("neq", "gt", "gte"), ("neq", "lt", "lte")  # generated SQL has 1 = 1
            return Junction((operator in outcomes[int(value.compare(other))]) ^ negated)
        left, operator, right = right, _MIRRORED.get(operator, operator), left
    column = _comparable(left, fields)
    function = _FUNCTIONS[operator][negated]
    if _is_column(right):
        return _two_columns(column, function, _comparable(right, fields))
    if literal(right) is None:
        return NEVER
    if function in ("equal", "not_equal"):
        return _one_of(column, [right], function == "not_equal", listed=False)
    column, (value,) = _coerce(column, [right], listed=False)
    if not isinstance(value, Decimal):
        return Compare(column, function, value)
    # Round the literal to the column's scale in the direction that keeps the result.
    rounded = _round(value, column.type, up=function in ("less", "greater_equal"))
    if rounded is None:
        # Both results name the column, so that a read still sees values that were written after it was widened.
        return IsNull(column, negated=True) if (value > 0) == function.startswith("less") else OneOf(column, ())
    return Compare(column, function, rounded)


def _two_columns(left: Column, function: str, right: Column) -> Predicate:
    if is_number(left.type) and is_number(right.type) and pa.float64() in (left.type, right.type):
        left = replace(left, type=pa.float64())
        right = replace(right, type=pa.float64())
    elif left.type != right.type and not (pa.types.is_integer(left.type) and pa.types.is_integer(right.type)):
        raise ValueError(f"cannot compare a {left.type} column with a {right.type} column; filter the result instead")
    return CompareColumns(left, function, right)


def _one_of(column: Column, nodes: Sequence[Any], negated: bool, *, listed: bool) -> Predicate:
    column, values = _coerce(column, [each for each in nodes if literal(each) is not None], listed=listed)
    if negated and len(values) < len(nodes):
        return NEVER
    if values and isinstance(values[0], Decimal):
        values = [exact for each in values if (exact := _round(each, column.type, up=False)) == each]
    return OneOf(column, tuple(values), negated)


def _coerce(column: Column, nodes: Sequence[Any], *, listed: bool) -> tuple[Column, list[Any]]:
    """Find the common type. One approximate number makes the whole comparison one of doubles."""
    values = [convert(literal(each), column.type) for each in nodes]
    if column.type == pa.float64() or any(isinstance(each, float) for each in values):
        return replace(column, type=pa.float64()), [float(each) for each in values]
    if is_number(column.type):
        exact = [(_whole_digits(node, listed=listed), value) for node, value in zip(nodes, values, strict=True)]
        if pa.types.is_decimal(column.type):
            _check_digits(exact, column.type.precision - column.type.scale, column.type.scale)
        elif all(in_range(each, pa.int64()) for each in values):
            _check_digits(exact, _LONG_DIGITS, 0)
        else:  # Spark replaces such a comparison with a constant, even for nulls
            raise ValueError("cannot compare an integer column with a number beyond bigint; filter the result instead")
    return column, values


def _whole_digits(node: Any, *, listed: bool = False) -> int:
    """Return the most digits before the decimal point that Spark reserves for an exact literal."""
    value = literal(node)
    if not isinstance(value, Decimal):  # text that is read as a long
        return _LONG_DIGITS
    whole, scale = digits(value)
    if scale or not in_range(value, pa.int64()):
        return whole
    if not isinstance(node.this if isinstance(node, exp.Neg) else node, exp.Literal):
        return _LONG_DIGITS
    return whole if not listed else 10 if in_range(value, pa.int32()) else _LONG_DIGITS


def _check_digits(literals: Sequence[tuple[int, Decimal]], whole: int, scale: int) -> None:
    """Refuse a comparison whose common type would exceed 38 digits, because Spark rounds its operands."""
    room = MAX_DIGITS - max([whole, *(each for each, _ in literals)])
    if scale > room or any((Fraction(value) * 10**room).denominator != 1 for _, value in literals):
        raise ValueError(
            f"the comparison needs more than {MAX_DIGITS} digits, so Spark would round it; filter the result instead"
        )


def _round(value: Decimal, kind: pa.DataType, *, up: bool) -> int | Decimal | None:
    """Round to a value of an integer or decimal type. Return None if it is out of range."""
    rounding = math.ceil if up else math.floor
    if pa.types.is_integer(kind):
        return rounding(value) if in_range(rounding(value), kind) else None
    units = rounding(Fraction(value) * 10**kind.scale)
    return Decimal(f"{units}e{-kind.scale}") if abs(units) < 10**kind.precision else None


def _is_column(node: Any) -> bool:
    return isinstance(node.unnest(), exp.Column | exp.Dot)


def _comparable(node: Any, fields: Fields) -> Column:
    return comparable(_names(node), fields)


def _names(node: Any) -> list[str]:
    if not _is_column(node) or not all(isinstance(part, exp.Identifier) for part in node.unnest().parts):
        raise ValueError(
            f"{node.sql('spark')} is not a column; quote names with backticks, and filter the result for expressions"
        )
    return [part.name for part in node.unnest().parts]
