"""The builder of a merge, which runs as Spark's `mergeInto`."""

import logging
import re
import uuid
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as sf

from jjq import InvalidArgument
from pyspark_jjq.adapter.aliases import AliasedTarget
from pyspark_jjq.auto_merge import AUTO_MERGE, is_enabled
from pyspark_jjq.errors import rewrite_spark_error
from pyspark_jjq.registration import is_remote
from pyspark_jjq.tables import results
from pyspark_jjq.tables.assignments import (
    Assignments,
    Expression,
    check_assignments,
    check_condition,
    find_field,
    target_path,
    to_column,
)
from pyspark_jjq.tables.conflicts import reporting_conflicts
from pyspark_jjq.tables.conversions import Converter
from pyspark_jjq.tables.evolution import missing_columns
from pyspark_jjq.tables.sql_text import quote_name
from pyspark_jjq.tables.target import Target

log = logging.getLogger("jjq.spark")

# These are the names of the methods of Spark's MergeIntoWriter.
type Rows = Literal["whenMatched", "whenNotMatched", "whenNotMatchedBySource"]
type Action = Literal["update", "insert", "delete"]

_OTHER_FRAME_ADVICE = (
    "A Column must come from the source or from toDF() of this table object; otherwise give the table an alias, and name "
    'the column as in col("t.id")'
)
# By the condition of Spark's error.
_ADVICE = {
    "CANNOT_RESOLVE_DATAFRAME_COLUMN": _OTHER_FRAME_ADVICE,
    "MISSING_ATTRIBUTES.RESOLVED_ATTRIBUTE_APPEAR_IN_OPERATION": _OTHER_FRAME_ADVICE,
    "INVALID_NON_DETERMINISTIC_EXPRESSIONS": (
        "A merge's clauses cannot call a function such as uuid() or rand(); compute the value in the source, as in "
        'source.withColumn("new_id", expr("uuid()")), and assign that column'
    ),
    "UNSUPPORTED_MERGE_CONDITION.SUBQUERY": (
        "A condition cannot have a subquery in a merge, or in an update or delete that is given a Column; give an "
        "update or delete only SQL text, or move the subquery to the merge's source"
    ),
}


@dataclass(frozen=True, eq=False)
class Clause:
    """A clause of a merge. An update or insert without `assignments` takes all columns from the source."""

    rows: Rows
    action: Action
    condition: Expression | None
    assignments: Assignments | None = None

    @property
    def takes_all_columns(self) -> bool:
        return self.action != "delete" and self.assignments is None


@dataclass(frozen=True, eq=False)
class MergeBuilder:
    """The result of `Table.merge`. Each method returns a new builder, and `execute` runs the merge.

    A condition or value is SQL text or a Column. A row takes the first clause whose condition holds.
    """

    _target: Target
    _source: DataFrame
    _condition: Expression
    _clauses: tuple[Clause, ...] = ()
    _evolves: bool = False

    def whenMatchedUpdate(self, condition: Expression | None = None, set: Assignments | None = None) -> MergeBuilder:
        """Update the columns in `set` of the rows that match a source row."""
        return self._with_clause("whenMatched", "update", condition, check_assignments(set, "set"))

    def whenMatchedUpdateAll(self, condition: Expression | None = None) -> MergeBuilder:
        """Give the rows that match a source row all its values."""
        return self._with_clause("whenMatched", "update", condition)

    def whenMatchedDelete(self, condition: Expression | None = None) -> MergeBuilder:
        """Delete the rows that match a source row."""
        return self._with_clause("whenMatched", "delete", condition)

    def whenNotMatchedInsert(
        self, condition: Expression | None = None, values: Assignments | None = None
    ) -> MergeBuilder:
        """Insert a row with these `values` for each source row that matches none."""
        return self._with_clause("whenNotMatched", "insert", condition, check_assignments(values, "values"))

    def whenNotMatchedInsertAll(self, condition: Expression | None = None) -> MergeBuilder:
        """Insert the source rows that match none."""
        return self._with_clause("whenNotMatched", "insert", condition)

    def whenNotMatchedBySourceUpdate(
        self, condition: Expression | None = None, set: Assignments | None = None
    ) -> MergeBuilder:
        """Update the columns in `set` of the rows that match no source row."""
        return self._with_clause("whenNotMatchedBySource", "update", condition, check_assignments(set, "set"))

    def whenNotMatchedBySourceDelete(self, condition: Expression | None = None) -> MergeBuilder:
        """Delete the rows that match no source row."""
        return self._with_clause("whenNotMatchedBySource", "delete", condition)

    def withSchemaEvolution(self) -> MergeBuilder:
        """Add the source's columns that the clauses assign, if the table lacks them."""
        return replace(self, _evolves=True)

    @reporting_conflicts()
    def execute(self) -> DataFrame:
        """Run the merge, and return one row with the numbers of affected, updated, deleted and inserted rows."""
        if not self._clauses:
            raise InvalidArgument("a merge needs a clause, such as whenMatchedUpdateAll() or whenNotMatchedInsertAll()")
        name = self._target.name
        evolves = self._evolves or is_enabled(name.spark.conf.get(AUTO_MERGE, None))
        statement_id = MergeStatement(self._target, self._source, "merge", evolves).run(self._condition, self._clauses)
        try:
            counts = name.call("count_merged_rows", statement_id=statement_id)
        except AnalysisException as error:  # raising it would make the caller repeat a merge that has succeeded
            log.warning("the merge into %s has succeeded, but its counts cannot be read: %s", name.sql, error)
            counts = None
        row = {}
        if counts is not None:
            inserted, updated, deleted = counts
            row = dict(zip(results.MERGE.names, (sum(counts), updated, deleted, inserted), strict=True))
        return results.to_frame(name.spark, results.MERGE, [row])

    def _with_clause(
        self, rows: Rows, action: Action, condition: Expression | None, assignments: Assignments | None = None
    ) -> MergeBuilder:
        if any(clause.rows == rows and clause.condition is None for clause in self._clauses):
            raise InvalidArgument(
                f"an earlier {rows} clause has no condition, so no row would reach this one; put that clause last"
            )
        clause = Clause(rows, action, check_condition(condition), assignments)
        return replace(self, _clauses=(*self._clauses, clause))


class MergeStatement:
    """One run of a merge.

    `command` names the call in the table's history. `evolves` lets the merge add columns, and leave out the table's
    columns that the source lacks.
    """

    def __init__(self, target: Target, source: DataFrame, command: str, evolves: bool = False) -> None:
        self._target = target
        self._source = source
        self._evolves = evolves
        self._converter = Converter(target.name.spark, fills_fields=evolves)
        self._aliased_target = AliasedTarget(target.topic, command, uuid.uuid4().hex)
        # Only this whole name tells the target from a read of the same table in the source.
        self._name_parts = (target.name.catalog, self._aliased_target.schema_name, *target.qualifier)
        self._table = self._read_table()

    def run(self, condition: Expression, clauses: Sequence[Clause]) -> str:
        """Run the merge, and return the ID that its version stores."""
        on_column = self._bind(condition)
        bound_clauses = [self._bind_clause(clause) for clause in clauses]
        if self._evolves:
            self._add_columns(on_column, bound_clauses)
        writer = self._resolved_source().mergeInto(quote_name(*self._name_parts), on_column)
        for clause in bound_clauses:
            when: Any = getattr(writer, clause.rows)(clause.condition)
            if clause.action == "delete":
                writer = when.delete()
            elif (assignments := self._assignments_of(clause)) is None:
                writer = getattr(when, f"{clause.action}All")()
            else:
                writer = getattr(when, clause.action)({key: to_column(value) for key, value in assignments.items()})
        try:
            writer.merge()
        except AnalysisException as error:
            self._explain(error)
            raise
        return self._aliased_target.statement_id

    def _explain(self, error: AnalysisException) -> None:
        """Remove the target's internal name from an error's text, and add advice if Spark's own limits are the cause."""
        prefix = re.compile(r"\.".join(f"`?{re.escape(part)}`?" for part in self._name_parts[:2]) + r"\.")
        rewrite_spark_error(error, lambda text: prefix.sub("", text))
        if advice := _ADVICE.get(error.getCondition() or ""):
            rewrite_spark_error(error, lambda text: f"{advice}.\n{text}")

    def _read_table(self) -> DataFrame:
        """Read the table so that it can be joined with the source, which on Spark Connect needs the same session."""
        spark = self._target.name.spark
        session = self._source.sparkSession if is_remote(spark) else spark
        return session.table(quote_name(*self._name_parts))

    def _bind(self, expression: Expression) -> Column:
        if isinstance(expression, str):
            return to_column(expression)
        return self._target.returned_frames.rebind(expression, self._source, self._name_parts)

    def _bind_clause(self, clause: Clause) -> Clause:
        condition = None if clause.condition is None else self._bind(clause.condition)
        assignments = clause.assignments and {name: self._bind(value) for name, value in clause.assignments.items()}
        return replace(clause, condition=condition, assignments=assignments)

    def _resolved_source(self) -> DataFrame:
        """Return the source's resolved plan in the table's session, whose settings then apply as in Delta Lake.

        In foreachBatch, the source has a copy of the session, with the settings from the start of the query. Spark 4.3
        would also resolve the source again, and no longer recognise its Columns.
        """
        spark = self._target.name.spark
        if is_remote(spark):
            return self._source
        jvm: Any = spark._jvm
        plan = self._source._jdf.queryExecution().analyzed()
        return DataFrame(jvm.org.apache.spark.sql.classic.Dataset.ofRows(spark._jsparkSession, plan), spark)

    def _add_columns(self, condition: Column, clauses: Sequence[Clause]) -> None:
        """Add the source's columns and fields that the clauses assign. Before 4.3, Spark cannot do that in a MERGE."""
        if definitions := self._missing_columns(clauses):
            self._check_unambiguous(condition, clauses)
            name = self._target.name
            try:
                name.spark.sql(f"ALTER TABLE {name.sql} ADD COLUMNS ({', '.join(definitions)})")
            except AnalysisException:
                self._table = self._read_table()
                if self._missing_columns(clauses):  # otherwise another merge has just added them
                    raise
            self._table = self._read_table()

    def _check_unambiguous(self, condition: Column, clauses: Sequence[Clause]) -> None:
        """Raise Spark's error now, before the table changes, if a name will also match one of the new columns."""
        paths = self._assigned_paths(clauses)
        new_names = {path[0] for path in paths if find_field(self._table.schema, path[:1]) is None}
        wider_table = self._table.select("*", *(sf.lit(None).alias(name) for name in new_names))
        expressions: list[Expression | None] = [condition]
        for clause in clauses:
            if clause.rows == "whenMatched":
                expressions += [clause.condition, *(clause.assignments or {}).values()]
        for expression in expressions:
            try:
                if expression is not None:
                    self._source.crossJoin(wider_table).select(expression).schema  # noqa: B018 - Connect analyses it now
            except AnalysisException as error:
                if error.getCondition() == "AMBIGUOUS_REFERENCE":
                    self._explain(error)
                    raise

    def _missing_columns(self, clauses: Sequence[Clause]) -> list[str]:
        return missing_columns(self._table.schema, self._source.schema, self._assigned_paths(clauses))

    def _assigned_paths(self, clauses: Sequence[Clause]) -> list[list[str]]:
        """Return the columns and fields to which the clauses can assign values of the source."""
        schema = self._table.schema
        paths: list[list[str]] = []
        for clause in clauses:
            if clause.takes_all_columns:
                paths += [[name] for name in self._source.columns]
            elif clause.rows != "whenNotMatchedBySource":
                paths += [target_path(name, schema, self._target.qualifier) for name in clause.assignments or ()]
        return paths

    def _assignments_of(self, clause: Clause) -> Assignments | None:
        """Return a clause's converted assignments, or None if Spark's own form for all columns is the same."""
        if clause.assignments is None:
            return self._assign_all_columns(is_update=clause.action == "update")
        if clause.rows == "whenNotMatched":
            frame = self._source
        elif clause.rows == "whenMatched":
            frame = self._source.crossJoin(self._table)
        else:
            frame = self._table
        return self._converter.convert_all(clause.assignments, frame, self._table.schema, self._target.qualifier)

    def _assign_all_columns(self, *, is_update: bool) -> Assignments | None:
        source_schema = self._source.schema
        pairs = [(field, find_field(source_schema, [field.name])) for field in self._table.schema]
        common_pairs = [(field, source_field) for field, source_field in pairs if source_field is not None]
        if len(common_pairs) < len(pairs):
            if not self._evolves:
                return None  # Spark names the column that the source lacks
        elif not any(self._converter.changes(source.dataType, field.dataType) for field, source in common_pairs):
            return None
        assignments = {}
        for field, source_field in common_pairs:
            value = self._source[quote_name(source_field.name)]
            old_value = sf.col(quote_name(*self._name_parts, field.name)) if is_update else None
            assignments[quote_name(field.name)] = self._converter.convert(
                value, source_field.dataType, field, old_value
            )
        return assignments
