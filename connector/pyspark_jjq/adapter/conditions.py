"""The condition of an overwrite, which Spark has analysed and folded into filters.

Spark sends the filters of `REPLACE WHERE` with the write. For the option replaceWhere, only the planned write knows the
columns. It raises `AnalysisNeeded`, and OptionCondition.java repeats the request with the filters.
"""

from collections.abc import Sequence

from pyspark.sql.types import StructType

from jjq import InvalidArgument
from jjq.filters.predicates import Predicate
from pyspark_jjq.adapter.filters import Node, translate_exactly
from pyspark_jjq.adapter.messages import WriteRequest
from pyspark_jjq.adapter.table import CatalogTable


class AnalysisNeeded(Exception):
    """Spark must analyse the condition `sql` on these columns before the write can be planned."""

    def __init__(self, sql: str, columns: StructType) -> None:
        super().__init__(sql)
        self.reply = {"condition": sql, "columns": columns.jsonValue()}


def statement_condition(request: WriteRequest) -> Predicate | None:
    """Return the condition of an overwrite's statement, or None if it has no condition."""
    if "where" not in request:
        return None
    table = CatalogTable.from_json(request["table"])
    return _translate_condition(request["where"], table.schema if table.typed else None)


def option_condition(request: WriteRequest, sql: str, columns: StructType) -> Predicate:
    """Return Spark's reading of the option replaceWhere. Raises AnalysisNeeded unless the request has it."""
    if "option_where" not in request:
        raise AnalysisNeeded(sql, columns)
    return _translate_condition(request["option_where"], columns)


def _translate_condition(filters: Sequence[Node], columns: StructType | None) -> Predicate:
    """Spark does not evaluate the condition itself, so raise InvalidArgument unless the translation is exact."""
    condition = None if columns is None else translate_exactly(filters, {field.name: field for field in columns})
    if condition is None:
        raise InvalidArgument(
            "an overwrite by condition needs a table with a schema, and comparisons of columns with constants; otherwise "
            "use INSERT OVERWRITE t SELECT * FROM t WHERE (condition) IS NOT TRUE UNION ALL SELECT * FROM new_rows"
        )
    return condition
