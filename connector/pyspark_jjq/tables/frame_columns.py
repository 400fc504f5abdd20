"""Lets a merge use the Columns of `Table.toDF()`, and lambdas that name other columns.

Such a Column belongs to its DataFrame's read of the table, but a statement reads its target anew. Each reference is
therefore replaced by the column's qualified name. Classic Spark and Spark Connect represent references differently.

Spark resolves a merge's names before its lambdas, and fails on a name within one. Such a name therefore becomes a
lambda variable, as it does in SQL text. Spark later takes a variable that no lambda declares for a column.
"""

import copy
import re
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from pyspark.sql import Column, DataFrame
lazy from pyspark.sql.connect.column import Column as RemoteColumn
lazy from pyspark.sql.connect.expressions import (
    ColumnReference,
    Expression,
    LambdaFunction,
    UnresolvedNamedLambdaVariable,
)
lazy from pyspark.sql.connect.plan import LogicalPlan

from jjq import InvalidArgument
from jjq.base.imports import hide_lazy_imports
from pyspark_jjq.registration import is_remote
from pyspark_jjq.tables.sql_text import parse_name, quote_name

__dir__ = hide_lazy_imports(globals())

_FRAME_ID = "__dataset_id"  # the metadata in which classic Spark records the DataFrame that a Column came from
_COLUMN_ID = re.compile(r"#(\d+)L?$", re.MULTILINE)  # it ends a column's text, as in id#12L
_KEPT_FRAMES = 1000


class ReturnedFrames:
    """Remembers the last DataFrames that a table and its aliases have returned."""

    def __init__(self) -> None:
        # For each DataFrame, the IDs of its columns, or on Spark Connect that of its plan.
        self._frame_ids: deque[set[int]] = deque(maxlen=_KEPT_FRAMES)

    def add(self, frame: DataFrame) -> None:
        if is_remote(frame.sparkSession):
            self._frame_ids.append({_plan_of(frame)._plan_id})
        else:
            columns = frame._jdf.queryExecution().analyzed().output().mkString("\n")  # one call, however wide
            self._frame_ids.append({int(number) for number in _COLUMN_ID.findall(columns)})

    def _has_id(self, number: int | None) -> bool:
        return any(number in ids for ids in tuple(self._frame_ids))

    def rebind(self, column: Column, source: DataFrame, qualifier: Sequence[str]) -> Column:
        """Return the column with its references to those DataFrames replaced by names that begin with `qualifier`."""
        if is_remote(source.sparkSession):
            return self._rebind_remote(column, source, qualifier)
        return self._rebind_classic(column, source, qualifier)

    def _rebind_classic(self, column: Column, source: DataFrame, qualifier: Sequence[str]) -> Column:
        spark = source.sparkSession
        jvm: Any = spark._jvm
        catalyst = jvm.org.apache.spark.sql.catalyst

        def is_of_target(attribute: Any) -> bool:
            if not self._has_id(attribute.exprId().id()):
                return False
            if not source._jdf.queryExecution().analyzed().outputSet().contains(attribute):
                return True
            metadata = attribute.metadata()
            if metadata.contains(_FRAME_ID) and metadata.getLong(_FRAME_ID) == source._jdf.id():
                return False
            raise _ambiguity_error(attribute.name())

        def rewrite(expression: Any, is_in_lambda: bool) -> Any:
            kind = expression.nodeName()
            if kind == "AttributeReference" and is_of_target(expression):
                name = quote_name(*qualifier, expression.name())
                return rewrite(catalyst.analysis.UnresolvedAttribute.quotedString(name), is_in_lambda)
            if kind == "UnresolvedAttribute" and is_in_lambda:
                return catalyst.expressions.UnresolvedNamedLambdaVariable(expression.nameParts())
            children = expression.children()
            if children.isEmpty():
                return expression
            is_in_lambda |= kind == "LambdaFunction"
            new_children = [rewrite(children.apply(index), is_in_lambda) for index in range(children.size())]
            return expression.withNewChildren(jvm.PythonUtils.toSeq(new_children))

        old_expression = spark._jsparkSession.expression(column._jc)
        if not self._frame_ids and "lambdafunction(" not in old_expression.toString():  # a walk calls the JVM often
            return column
        new_expression = rewrite(old_expression, False)
        return Column(jvm.org.apache.spark.sql.classic.ExpressionUtils.column(new_expression))

    def _rebind_remote(self, column: Column, source: DataFrame, qualifier: Sequence[str]) -> Column:
        source_plan = _plan_of(source)
        source_plan_ids = set(_plan_ids(source_plan))

        def rebind_reference(reference: Any) -> Any:
            if not self._has_id(reference._plan_id) or reference._plan_id == source_plan._plan_id:
                return reference
            name = reference._unparsed_identifier
            if reference._plan_id in source_plan_ids:
                raise _ambiguity_error(name)
            return ColumnReference(quote_name(*qualifier, *(parse_name(name) or [name])))

        def rewrite(old_reference: Any, is_in_lambda: bool) -> Any:
            reference = rebind_reference(old_reference)
            if not is_in_lambda or reference._plan_id is not None:
                return reference
            name = reference._unparsed_identifier
            return UnresolvedNamedLambdaVariable(parse_name(name) or name.split("."))

        remote_column: Any = column
        return RemoteColumn(_map_references(remote_column._expr, rewrite))


def _plan_of(frame: Any) -> Any:
    return frame._plan


def _plan_ids(node: Any) -> Iterator[int]:
    """Yield the IDs of a Spark Connect plan and of its inputs."""
    yield node._plan_id
    for value in vars(node).values():
        if isinstance(value, LogicalPlan):
            yield from _plan_ids(value)


def _map_references(node: Any, rewrite: Callable[[Any, bool], Any], is_in_lambda: bool = False) -> Any:
    """Return a copy of a Spark Connect expression in which `rewrite` has replaced each reference to a column."""
    if isinstance(node, ColumnReference):
        return rewrite(node, is_in_lambda)
    if type(node) in (list, tuple):
        return type(node)(_map_references(element, rewrite, is_in_lambda) for element in node)
    if not isinstance(node, Expression):
        return node
    is_in_lambda |= isinstance(node, LambdaFunction)
    new_node = copy.copy(node)
    vars(new_node).update({name: _map_references(value, rewrite, is_in_lambda) for name, value in vars(node).items()})
    return new_node


def _ambiguity_error(name: str) -> InvalidArgument:
    return InvalidArgument(
        f"column {name!r} could belong to the table or to the source, which is derived from the table's toDF(); give "
        'both an alias, and name the column as in col("t.id")'
    )
