"""Gives a filter UTC as its session time zone, by adding the zone to the times that need one."""

import contextlib
import re
from typing import Any

import pyarrow as pa
from sqlglot import exp

from jjq.filters.columns import Fields, resolve_column
from jjq.filters.literals import is_cast_to_zoned_time

_TIME_WITHOUT_ZONE = re.compile(r"""['"](\d{4}-\d\d-\d\d)(?:[ T](\d\d:\d\d)(:\d\d(?:\.\d+)?)?)?['"]""")


def with_utc_times(sql: str, tree: Any, fields: Fields) -> str:
    """Return `sql`, whose syntax tree is `tree`, with the zone added. Text that is compared with another type stays."""
    literals = [literal for literal in tree.find_all(exp.Literal) if _needs_zone(literal, fields)]
    for literal in sorted(literals, key=lambda literal: literal.meta["start"], reverse=True):
        start = literal.meta["start"]
        end = literal.meta["end"] + 1
        match = _TIME_WITHOUT_ZONE.fullmatch(sql, start, end)
        if match and match[0][1:-1] == literal.this:  # adjacent strings would continue the time
            date, minutes, seconds = match.groups()
            sql = f"{sql[:start]}'{date} {minutes or '00:00'}{seconds or ':00'}Z'{sql[end:]}"
    return sql


def _needs_zone(literal: Any, fields: Fields) -> bool:
    if not literal.is_string or "start" not in literal.meta:
        return False
    if isinstance(literal.parent, exp.Cast):
        return is_cast_to_zoned_time(literal.parent)
    comparison = literal.find_ancestor(exp.Predicate)
    operands = comparison.iter_expressions() if comparison else ()
    return any(_is_zoned_column(operand.unnest(), fields) for operand in operands)


def _is_zoned_column(node: Any, fields: Fields) -> bool:
    if isinstance(node, exp.Column | exp.Dot):
        with contextlib.suppress(ValueError):  # the read reports an unknown column
            kind = resolve_column([part.name for part in node.parts], fields)[0].type
            return bool(pa.types.is_timestamp(kind) and kind.tz)
    return False
