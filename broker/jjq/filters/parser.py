"""Translation of Spark SQL to predicates. This module and sqlglot are imported on first use."""

import math
from collections.abc import Sequence
from dataclasses import replace
from decimal import Decimal
from fractions import Fraction
from typing import Any, NamedTuple

import pyarrow as pa
from sqlglot import Dialect, exp
from sqlglot.errors import ParseError, SqlglotError
from sqlglot.tokenizer_core import Token, TokenType

from jjq.base.checks import short_repr
from jjq.errors import InvalidArgument
from jjq.filters.columns import Fields, resolve_column, resolve_comparable
from jjq.filters.escapes import refuse_unknown_escape
from jjq.filters.literals import (
    MAX_DIGITS,
    constant_value,
    convert_literal,
    count_digits,
    in_range,
    is_number,
    literal_value,
    with_spark_literals,
)
from jjq.filters.predicates import NEVER, Column, Compare, CompareColumns, IsNull, Junction, OneOf, Predicate, TextMatch
from jjq.filters.rounding import BothReadings
from jjq.filters.utc_times import with_utc_times
from jjq.filters.value_lists import replace_lists, sql_of
from jjq.model import ValueList, Where

# Each operator's Arrow function, and that of its negation.
_FUNCTIONS = {
    "eq": ("equal", "not_equal"),
    "neq": ("not_equal", "equal"),
    "lt": ("less", "greater_equal"),
    "lte": ("less_equal", "greater"),
    "gt": ("greater", "less_equal"),
    "gte": ("greater_equal", "less"),
}
_MIRRORED_OPERATORS = {"lt": "gt", "lte": "gte", "gt": "lt", "gte": "lte"}
_LONG_DIGITS = 20  # of the decimal to which Spark converts a long
MAX_DEPTH = 20
_VALUES = "value_list"  # the key of a placeholder's values in its metadata
_OPERATORS = {
    "L_PAREN", "COMMA", "AND", "OR", "NOT", "IN", "BETWEEN", "FROM", "EQ", "NEQ", "NULLSAFE_EQ", "LT", "LTE", "GT", "GTE",
    "DASH", "PLUS",
}  # fmt: skip
_UNSUPPORTED_TOKENS = {"L_BRACKET", "L_BRACE", "SELECT", "JOIN"}
_SYNTAX_ADVICE = "use comparisons, BETWEEN, IN, IS NULL, contains(column, 'text'), NOT, AND and OR, and filter the result for the rest"


class _Literal(NamedTuple):
    value: Any  # as from `literal_value`
    is_bare: bool = True  # it is written without a cast, parentheses or a plus sign


def parse(
    where: Where, fields: Fields, max_characters: int | None, doubled_quotes: bool, strict: bool, exact: bool
) -> Predicate:
    """Parse Spark SQL into a predicate on `fields`. Raises InvalidArgument.

    If `max_characters` is None, neither length nor depth is limited. `parse_where` documents the flags.
    """
    dialect = Dialect.get_or_raise("spark")
    sql = sql_of(where)
    value_lists = {} if isinstance(where, str) else {f"list{n}": values for n, values in enumerate(where.lists)}
    try:
        if max_characters and len(sql) > max_characters:
            raise ValueError(
                f"a filter is limited to {max_characters:,} characters; shorten it, or in Python write 'id IN ?' and "
                "pass the list in params"
            )
        if value_lists:
            sql = replace_lists(sql, (f":{name}" for name in value_lists))
        tokens = dialect.tokenize(sql)
        if exact:
            refuse_unknown_escape(sql)
        tokens = with_spark_literals(tokens, sql, doubled_quotes)
        if max_characters:
            _check_nesting(tokens)
        _check_quotes(tokens, sql, fields, strict)
        nodes = dialect.parser().parse_into(exp.Condition, tokens, sql)
        if len(nodes) != 1 or nodes[0] is None:
            raise ValueError("expected one predicate, such as delay > 15")
        for placeholder in nodes[0].find_all(exp.Placeholder):
            placeholder.meta[_VALUES] = value_lists.get(placeholder.name)
        predicate = _build_predicate(nodes[0], False, fields)
        if exact and (rounded_literals := _round_to_floats(nodes[0], fields)):
            # The tree now has the rounded literals. Evaluate it too, to detect rows that depend on the rounding.
            return BothReadings(False, (predicate, _build_predicate(nodes[0], False, fields)), rounded_literals)
        return predicate
    except ParseError as error:
        token = error.errors[0].get("highlight") if error.errors else sql
        raise InvalidArgument(f"where {short_repr(sql)}: syntax error near {short_repr(token)}") from None
    except RecursionError:
        raise InvalidArgument(f"where {short_repr(sql)}: it is nested too deeply; simplify it") from None
    except (SqlglotError, ValueError, ArithmeticError) as error:
        raise InvalidArgument(f"where {short_repr(sql)}: {error}") from None


def check_quotes(sql: str, fields: Fields, doubled_quotes: bool) -> None:
    """Raise InvalidArgument if any Spark SQL has the name of a column in double quotes."""
    try:
        tokens = with_spark_literals(Dialect.get_or_raise("spark").tokenize(sql), sql, doubled_quotes)
        _check_quotes(tokens, sql, fields, strict=True)
    except (SqlglotError, ValueError) as error:
        raise InvalidArgument(f"where {short_repr(sql)}: {error}") from None


def assume_utc(sql: str, fields: Fields) -> str:
    """Add UTC to the times that need a zone. An invalid filter is returned unchanged, for `parse` to report."""
    dialect = Dialect.get_or_raise("spark")
    try:
        tokens = with_spark_literals(dialect.tokenize(sql), sql, doubled_quotes=True)
        _check_nesting(tokens)
        (tree,) = dialect.parser().parse_into(exp.Condition, tokens, sql)
    except SqlglotError, ValueError, RecursionError:
        return sql
    return sql if tree is None else with_utc_times(sql, tree, fields)


def _check_nesting(tokens: Sequence[Token]) -> None:
    """Raise ValueError for deep parentheses, nested calls, arrays and subqueries.

    This runs before parsing, because sqlglot needs exponential time for nested calls, arrays and joins.
    """
    calls: list[bool] = []  # for each open parenthesis, whether it follows a name
    for previous_token, token in zip([None, *tokens], tokens, strict=False):
        if token.token_type is TokenType.L_PAREN:
            calls.append(previous_token is not None and previous_token.token_type.name not in _OPERATORS)
        elif token.token_type is TokenType.R_PAREN:
            del calls[-1:]
        if token.token_type.name in _UNSUPPORTED_TOKENS or sum(calls) > 1:
            raise ValueError(f"functions, arrays and subqueries are not supported; {_SYNTAX_ADVICE}")
        if len(calls) > MAX_DEPTH:
            raise ValueError(f"a filter is limited to {MAX_DEPTH} levels of parentheses; simplify it")


def _check_quotes(tokens: Sequence[Token], sql: str, fields: Fields, strict: bool) -> None:
    """Refuse double-quoted text that seems to mean a column. Spark reads it as a string, unlike standard SQL.

    With `strict`, a quoted column name is refused even where it could be a value.
    """
    names = {name.lower() for name in fields}
    tokens = [token for token in tokens if token.token_type is not TokenType.R_PAREN]
    for token, next_type in zip(tokens, [*(token.token_type.name for token in tokens[1:]), ""], strict=False):
        if token.token_type is TokenType.STRING and sql[token.start] == '"':
            # Text that is followed by an operator is the left side of a test.
            is_subject = next_type not in ("", "COMMA", "AND", "OR")
            if next_type in ("IS", "ISNULL", "NOTNULL") or (token.text.lower() in names and (strict or is_subject)):
                raise ValueError(
                    f"{short_repr(token.text)} is in double quotes, which enclose text; put the name of a column in "
                    "backticks, and text in single quotes"
                )


def _round_to_floats(root: Any, fields: Fields) -> tuple[str, ...]:
    """Round the literals that DuckDB compares as 32-bit floats, in place. Return those whose value has changed."""
    changed_literals: list[str] = []
    for comparison in list(root.find_all(exp.Predicate)):
        operands = list(comparison.iter_expressions())
        has_no_float32_column = all(
            resolve_column(_column_path(node), fields)[0].type != pa.float32() for node in filter(_is_column, operands)
        )
        if has_no_float32_column or _has_empty_list(comparison):
            continue
        if (value_list := _value_list_of(comparison)) is not None:
            comparison.expressions[0].meta[_VALUES] = _round_list(value_list, changed_literals)
            continue
        values = [(node, literal_value(node)) for node in operands if not _is_column(node)]
        doubles = (node.find(exp.Cast) for node, value in values if isinstance(value, float))
        # A literal such as 1e3 is a double unless it is cast to FLOAT, and one double widens all operands.
        if any(cast is None or not cast.is_type("float") for cast in doubles):
            continue
        for node, value in values:
            if (rounded_text := _round_to_float(value)) is not None:
                node.replace(exp.Literal.string(rounded_text))
                changed_literals.append(str(value))
    return tuple(changed_literals)


def _round_list(value_list: ValueList, changed_literals: list[str]) -> ValueList:
    """Round a list's values as `_round_to_floats` rounds literals, and add those that change to `changed_literals`."""
    if value_list.get("double"):
        return value_list
    rounded_list: dict[str, list[Any]] = {"text": []}
    for kind, values in value_list.items():
        for value in values:
            exact_value = constant_value(kind, value)
            if (rounded_text := _round_to_float(exact_value)) is None:
                rounded_list.setdefault(kind, []).append(value)
            else:
                rounded_list["text"].append(rounded_text)
                changed_literals.append(str(exact_value))
    return rounded_list


def _round_to_float(value: object) -> str | None:
    """Return the text of the nearest 32-bit float, or None if rounding does not change the literal's value."""
    if not (isinstance(value, Decimal | str) and math.isfinite(number := float(value))):
        return None
    nearest_float = pa.scalar(number, pa.float32()).as_py()
    return None if nearest_float == number else repr(nearest_float)


def _has_empty_list(node: Any) -> bool:
    """Return whether a node is an IN whose parameter is an empty list."""
    return isinstance(node, exp.In) and node.expressions == [exp.Array()]


def _value_list_of(node: Any) -> ValueList | None:
    """Return the values of `column IN (?)`, or None for any other node."""
    if not (isinstance(node, exp.In) and len(node.expressions) == 1):
        return None
    value_list: ValueList | None = node.expressions[0].meta.get(_VALUES)
    return value_list


def _build_predicate(node: Any, negated: bool, fields: Fields) -> Predicate:
    """Translate a sqlglot node to a predicate, or to its negation if `negated` is true.

    Negation is pushed down to the leaves. A `Junction` without terms is the constant true or false.
    """
    negated ^= bool(node.args.get("negate"))
    if isinstance(node, exp.Paren | exp.Not):
        return _build_predicate(node.this, negated ^ isinstance(node, exp.Not), fields)
    if node.key in ("and", "or"):
        terms = tuple(_build_predicate(operand, negated, fields) for operand in node.flatten())
        is_and = (node.key == "and") ^ negated
        return Junction(is_and, terms)
    if isinstance(node, exp.Boolean | exp.Null):
        return NEVER if node.this is None else Junction(node.this ^ negated)
    if _is_column(node):
        return _build_comparison(node, "eq", exp.true(), negated, fields)
    if node.key in _FUNCTIONS:
        return _build_comparison(node.this, node.key, node.expression, negated, fields)
    if isinstance(node, exp.Between) and not node.args.get("symmetric"):
        low_test = _build_comparison(node.this, "gte", node.args["low"], negated, fields)
        high_test = _build_comparison(node.this, "lte", node.args["high"], negated, fields)
        return Junction(not negated, (low_test, high_test))
    if _has_empty_list(node):
        _comparable_column(node.this, fields)  # only checks the column
        return Junction(negated)
    if (value_list := _value_list_of(node)) is not None:
        return _build_one_of_list(_comparable_column(node.this, fields), value_list, negated)
    if isinstance(node, exp.In) and node.expressions:
        literals = list(map(_literal_of, node.expressions))
        return _build_one_of(_comparable_column(node.this, fields), literals, negated, is_in_list=True)
    if isinstance(node, exp.Contains) and len(list(node.iter_expressions())) == 2:
        column = _comparable_column(node.this, fields)
        text = literal_value(node.expression)
        if column.type not in (pa.string(), pa.binary()):
            raise ValueError(f"contains takes a column of text or bytes, not {column.type}")
        return (
            NEVER if text is None else TextMatch(column, "match_substring", convert_literal(text, column.type), negated)
        )
    if isinstance(node, exp.Is | exp.NullSafeEQ | exp.NullSafeNEQ):
        return _build_null_safe(node.this, node.expression, negated ^ isinstance(node, exp.NullSafeNEQ), fields)
    raise ValueError(f"{node.sql('spark')} is not supported; {_SYNTAX_ADVICE}")


def _build_null_safe(left: Any, right: Any, negated: bool, fields: Fields) -> Predicate:
    """Build `left <=> right`, the equality under which two nulls are equal, or its negation."""

    def null_test(node: Any, is_negated: bool) -> Predicate:
        if _is_column(node):
            return IsNull(resolve_column(_column_path(node), fields)[0], is_negated)
        return Junction((literal_value(node) is None) ^ is_negated)

    if isinstance(right, exp.Null):
        return null_test(left, negated)
    # Each case says whether the left and the right side have a value. The sides are equal if both are null, and differ
    # if exactly one is null.
    cases = [(False, True), (True, False)] if negated else [(False, False)]
    null_cases = [
        Junction(True, (null_test(left, has_left), null_test(right, has_right))) for has_left, has_right in cases
    ]
    return Junction(False, (_build_comparison(left, "eq", right, negated, fields), *null_cases))


def _build_comparison(left: Any, operator: str, right: Any, negated: bool, fields: Fields) -> Predicate:
    """Build the comparison of two sqlglot nodes, or its negation. `operator` is a name such as `eq` or `lt`."""
    if not _is_column(left):
        value = literal_value(left)
        if (
            not _is_column(right)
            and isinstance(value, Decimal)
            and isinstance(right_value := literal_value(right), Decimal)
        ):
            _check_digits(
                [(_integer_digits(_literal_of(left)), value), (_integer_digits(_literal_of(right)), right_value)], 0, 0
            )
            # Generated SQL compares constants, as in 1 = 1. These are the operators that hold when `compare` returns 0,
            # 1 and -1.
            outcomes = ("eq", "lte", "gte"), ("neq", "gt", "gte"), ("neq", "lt", "lte")
            return Junction((operator in outcomes[int(value.compare(right_value))]) ^ negated)
        left, operator, right = right, _MIRRORED_OPERATORS.get(operator, operator), left
    column = _comparable_column(left, fields)
    function = _FUNCTIONS[operator][negated]
    if _is_column(right):
        return _compare_columns(column, function, _comparable_column(right, fields))
    if literal_value(right) is None:
        return NEVER
    if function in ("equal", "not_equal"):
        return _build_one_of(column, [_literal_of(right)], function == "not_equal", is_in_list=False)
    column, (value,) = _coerce_operands(column, [_literal_of(right)], is_in_list=False)
    if not isinstance(value, Decimal):
        return Compare(column, function, value)
    # Round the literal to the column's scale in the direction that keeps the result.
    rounded_value = _round_to_type(value, column.type, up=function in ("less", "greater_equal"))
    if rounded_value is None:
        # The literal is outside the type's range, so every value matches or none does. The result still names the
        # column, so that a read notices values that were written after the column was widened.
        all_values_match = (value > 0) == function.startswith("less")
        return IsNull(column, negated=True) if all_values_match else OneOf(column, ())
    return Compare(column, function, rounded_value)


def _compare_columns(left: Column, function: str, right: Column) -> Predicate:
    if is_number(left.type) and is_number(right.type) and pa.float64() in (left.type, right.type):
        left = replace(left, type=pa.float64())
        right = replace(right, type=pa.float64())
    elif left.type != right.type and not (pa.types.is_integer(left.type) and pa.types.is_integer(right.type)):
        raise ValueError(f"cannot compare a {left.type} column with a {right.type} column; filter the result instead")
    return CompareColumns(left, function, right)


def _literal_of(node: Any) -> _Literal:
    unsigned_node = node.this if isinstance(node, exp.Neg) else node
    return _Literal(literal_value(node), isinstance(unsigned_node, exp.Literal))


def _build_one_of_list(column: Column, value_list: ValueList, negated: bool) -> Predicate:
    """Build the test that `_build_one_of` would build from the list's literals."""
    kinds = {kind for kind, values in value_list.items() if values}
    if not kinds:
        return Junction(negated)
    constants = _convert_in_bulk(value_list, kinds - {"null"}, column.type)
    if constants is not None:
        return NEVER if negated and "null" in kinds else OneOf(column, constants, negated)
    literals = [_Literal(constant_value(kind, value)) for kind, values in value_list.items() for value in values]
    return _build_one_of(column, literals, negated, is_in_list=True)


def _convert_in_bulk(value_list: ValueList, kinds: set[str], column_type: pa.DataType) -> tuple[Any, ...] | None:
    """Return the constants for a list of text, UUIDs or integers that a column compares as they are, or else None."""
    if kinds == {"text"} and column_type in (pa.string(), pa.binary()):
        return tuple(map(str.encode, value_list["text"]))
    if kinds == {"uuid"} and column_type == pa.string():
        return tuple(map(str.encode, value_list["uuid"]))
    if kinds == {"integer"} and pa.types.is_integer(column_type):
        numbers = value_list["integer"]
        if in_range(min(numbers), column_type) and in_range(max(numbers), column_type):
            return tuple(numbers)
    return None


def _build_one_of(column: Column, literals: Sequence[_Literal], negated: bool, *, is_in_list: bool) -> Predicate:
    """Build a test of whether a column equals any of the literals. `is_in_list` tells `IN (...)` from `=`."""
    non_null_literals = [literal for literal in literals if literal.value is not None]
    column, values = _coerce_operands(column, non_null_literals, is_in_list=is_in_list)
    # In SQL, NOT IN matches no row if the list contains a null.
    if negated and len(values) < len(literals):
        return NEVER
    if values and isinstance(values[0], Decimal):
        # Drop the numbers that the column's type cannot represent, since no row can equal them.
        values = [
            exact_value for value in values if (exact_value := _round_to_type(value, column.type, up=False)) == value
        ]
    return OneOf(column, tuple(values), negated)


def _coerce_operands(column: Column, literals: Sequence[_Literal], *, is_in_list: bool) -> tuple[Column, list[Any]]:
    """Return the column and the values of the literals, in the type in which Spark compares them.

    If any operand is a float or double, all are compared as doubles. `is_in_list` tells `IN (...)` from an operator.
    """
    values = [convert_literal(literal.value, column.type) for literal in literals]
    if column.type == pa.float64() or any(isinstance(value, float) for value in values):
        return replace(column, type=pa.float64()), [float(value) for value in values]
    if is_number(column.type):
        digit_counts = (_integer_digits(literal, is_in_list=is_in_list) for literal in literals)
        numbers = list(zip(digit_counts, values, strict=True))
        if pa.types.is_decimal(column.type):
            _check_digits(numbers, column.type.precision - column.type.scale, column.type.scale)
        elif all(in_range(value, pa.int64()) for value in values):
            _check_digits(numbers, _LONG_DIGITS, 0)
        else:  # Spark replaces such a comparison with a constant, even for nulls
            raise ValueError("cannot compare an integer column with a number beyond bigint; filter the result instead")
    return column, values


def _integer_digits(literal: _Literal, *, is_in_list: bool = False) -> int:
    """Return the most digits before the decimal point that Spark reserves for an exact literal."""
    value = literal.value
    if not isinstance(value, Decimal):  # text that is read as a long
        return _LONG_DIGITS
    integer_digits, scale = count_digits(value)
    if scale or not in_range(value, pa.int64()):
        return integer_digits
    if not literal.is_bare:
        return _LONG_DIGITS
    # In an IN list, Spark reserves all the digits of the literal's type, which are 10 for an int.
    return integer_digits if not is_in_list else 10 if in_range(value, pa.int32()) else _LONG_DIGITS


def _check_digits(literals: Sequence[tuple[int, Decimal]], integer_digits: int, scale: int) -> None:
    """Refuse a comparison whose common type would exceed 38 digits, because Spark rounds its operands."""
    max_scale = MAX_DIGITS - max([integer_digits, *(digit_count for digit_count, _ in literals)])
    finer_values = (value for _, value in literals if count_digits(value)[1] > max_scale)
    if scale > max_scale or any((Fraction(value) * 10**max_scale).denominator != 1 for value in finer_values):
        raise ValueError(
            f"the comparison needs more than {MAX_DIGITS} digits, so Spark would round it; filter the result instead"
        )


def _round_to_type(value: Decimal, kind: pa.DataType, *, up: bool) -> int | Decimal | None:
    """Round to a value of an integer or decimal type. Return None if it is out of range."""
    rounding = math.ceil if up else math.floor
    if pa.types.is_integer(kind):
        return rounding(value) if in_range(rounding(value), kind) else None
    units = rounding(Fraction(value) * 10**kind.scale)
    return Decimal(f"{units}e{-kind.scale}") if abs(units) < 10**kind.precision else None


def _is_column(node: Any) -> bool:
    return isinstance(node.unnest(), exp.Column | exp.Dot)


def _comparable_column(node: Any, fields: Fields) -> Column:
    return resolve_comparable(_column_path(node), fields)


def _column_path(node: Any) -> list[str]:
    if not _is_column(node) or not all(isinstance(identifier, exp.Identifier) for identifier in node.unnest().parts):
        raise ValueError(
            f"{node.sql('spark')} is not a column; quote names with backticks, and filter the result for expressions"
        )
    return [identifier.name for identifier in node.unnest().parts]
