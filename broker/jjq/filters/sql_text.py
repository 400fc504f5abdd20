"""Names and values as the text of a `where`."""

import datetime as dt
from decimal import Decimal


def quote_name(name: str) -> str:
    return "`" + name.replace("`", "``") + "`"


def format_literal(value: object) -> str:
    """Format a value as an SQL literal. Raises ValueError for a value that has none."""
    if isinstance(value, int):  # including booleans
        return str(value)
    if isinstance(value, Decimal):
        return f"{value:f}"
    if isinstance(value, str | float | dt.date):  # text is read in the column's type
        return "'" + str(value).replace("\\", "\\\\").replace("'", "\\'") + "'"
    raise ValueError(value)
