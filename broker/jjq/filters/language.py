"""The entry to the parser, whose dependency is optional."""

from types import ModuleType

from jjq.base.extras import install_advice
from jjq.errors import InvalidArgument
from jjq.filters.columns import Fields
from jjq.filters.predicates import Predicate
from jjq.model import Where

MAX_CHARACTERS = 20_000
MAX_REDACTION_CHARACTERS = 1_000_000


def parse_where(
    where: Where,
    fields: Fields,
    *,
    limited: bool = True,
    doubled_quotes: bool = True,
    strict: bool = False,
    exact: bool = False,
    max_characters: int = MAX_CHARACTERS,
) -> Predicate:
    """Parse a predicate on these columns. Raises InvalidArgument.

    `limited` bounds its length and depth. Without `doubled_quotes`, 'it''s' is two adjacent strings, as in Spark 4.0.
    `strict` refuses a column's name in double quotes even where it could be a value. `exact` refuses an unknown
    escape, and makes the predicate raise for a row that depends on how a literal is rounded to a 32-bit float.
    """
    limit = max_characters if limited else None
    predicate: Predicate = _import_parser().parse(where, fields, limit, doubled_quotes, strict, exact)
    return predicate


def refuse_quoted_columns(sql: str, fields: Fields, *, doubled_quotes: bool) -> None:
    """Apply the check of `strict` to a condition that another parser reads. Raises InvalidArgument."""
    _import_parser().check_quotes(sql, fields, doubled_quotes)


def assume_utc(sql: str, fields: Fields) -> str:
    """Return a filter on these columns in which a time without a zone means UTC, if its column has a zone."""
    if len(sql) > MAX_CHARACTERS:  # `parse_where` refuses it
        return sql
    zoned_sql: str = _import_parser().assume_utc(sql, fields)
    return zoned_sql


def _import_parser() -> ModuleType:
    try:
        import jjq.filters.parser as parser  # noqa: PLC0415
    except ModuleNotFoundError as error:
        raise InvalidArgument(
            "where needs the `filters` extra in the process that opens the store or corrects rows, or on Spark's driver; "
            + install_advice("filters")
        ) from error
    return parser
