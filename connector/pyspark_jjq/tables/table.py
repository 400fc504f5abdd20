"""`Table`, the counterpart of Delta Lake's `DeltaTable`."""

from dataclasses import replace
from typing import Any, NoReturn

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as sf

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from pyspark_jjq.tables import maintenance, results
from pyspark_jjq.tables.assignments import Assignments, Expression, check_assignments, check_condition
from pyspark_jjq.tables.catalog_name import NO_PATHS, CatalogName
from pyspark_jjq.tables.conflicts import reporting_conflicts
from pyspark_jjq.tables.conversions import Converter
from pyspark_jjq.tables.definition import TableBuilder
from pyspark_jjq.tables.maintenance import OptimizeBuilder
from pyspark_jjq.tables.merge import Clause, MergeBuilder, MergeStatement
from pyspark_jjq.tables.target import Target

_COPY_ADVICE = "copy the rows with CREATE TABLE … AS SELECT, or with saveAsTable"
_EXPORT_ADVICE = "other engines can read a Delta copy, which `jjq export` keeps current"


class Table:
    """A table of a jjq catalog, with the calls of Delta Lake's `DeltaTable`. Get one with `forName` or `create`.

    A condition or value is SQL text or a Column. Each call is one statement of the catalog, and has its guarantees.
    A conflict with another writer raises an AnalysisException that is also a `jjq.CommitConflict`.
    """

    def __init__(self, target: Target) -> None:
        self._target = target
        self._name = target.name

    def __repr__(self) -> str:
        return f"<Table {self._target.sql}>"

    @classmethod
    def forName(cls, sparkSession: SparkSession, tableOrViewName: str) -> Table:
        """Return the table with a name such as `jjq.orders`. Raises AnalysisException if jjq has no such table."""
        name = CatalogName.resolve(sparkSession, tableOrViewName)
        name.check_in_jjq()
        topic = name.call("find")
        if topic is None:
            name.read().isStreaming  # noqa: B018 - raises Spark's own error if nothing has the name
            raise AnalysisException(f"{name.sql} is a view or can only be read; name the table that it shows")
        return cls(Target(name, topic))

    @classmethod
    def isDeltaTable(cls, sparkSession: SparkSession, identifier: str) -> bool:
        """Return whether a jjq catalog has a table with this name. Raises InvalidArgument for a path."""
        name = CatalogName.resolve(sparkSession, identifier)
        return name.is_in_jjq and name.call("find") is not None

    @classmethod
    def create(cls, sparkSession: SparkSession | None = None) -> TableBuilder[Table]:
        """Return a builder for CREATE TABLE, by default in the active session."""
        return TableBuilder(sparkSession, "CREATE TABLE", cls.forName)

    @classmethod
    def createIfNotExists(cls, sparkSession: SparkSession | None = None) -> TableBuilder[Table]:
        """Return a builder for CREATE TABLE IF NOT EXISTS."""
        return TableBuilder(sparkSession, "CREATE TABLE IF NOT EXISTS", cls.forName)

    @classmethod
    def replace(cls, sparkSession: SparkSession | None = None) -> TableBuilder[Table]:
        """Return a builder for REPLACE TABLE."""
        return TableBuilder(sparkSession, "REPLACE TABLE", cls.forName)

    @classmethod
    def createOrReplace(cls, sparkSession: SparkSession | None = None) -> TableBuilder[Table]:
        """Return a builder for CREATE OR REPLACE TABLE."""
        return TableBuilder(sparkSession, "CREATE OR REPLACE TABLE", cls.forName)

    def toDF(self) -> DataFrame:
        """Return the table's current rows."""
        frame = self._target.read()
        self._target.returned_frames.add(frame)
        return frame

    def alias(self, aliasName: str) -> Table:
        """Return the table under an alias, by which conditions and values name its columns."""
        if not aliasName or not isinstance(aliasName, str):
            raise InvalidArgument(f"aliasName must be a name, not {short_repr(aliasName)}")
        return type(self)(replace(self._target, alias=aliasName))

    def merge(self, source: DataFrame, condition: Expression) -> MergeBuilder:
        """Return a builder that merges the rows of `source` into those that they match by `condition`."""
        if not isinstance(source, DataFrame):
            raise InvalidArgument(f"source must be a DataFrame, not {short_repr(source)}")
        if check_condition(condition) is None:
            raise InvalidArgument('a merge needs a condition, such as "t.id = s.id"')
        return MergeBuilder(self._target, source, condition)

    @reporting_conflicts()
    def update(self, condition: Expression | None = None, set: Assignments | None = None) -> None:
        """Give new values to the columns in `set`, in the rows that match `condition`, or else in all rows."""
        condition = check_condition(condition)
        assignments = check_assignments(set, "set")
        if not assignments:
            return
        text_assignments = None
        if not any(isinstance(value, Column) for value in (condition, *assignments.values())):
            frame = self._target.read()
            converter = Converter(self._name.spark)
            text_assignments = converter.convert_all(assignments, frame, frame.schema, self._target.qualifier)
        if text_assignments is None or any(isinstance(value, Column) for value in text_assignments.values()):
            self._run_as_merge(Clause("whenMatched", "update", None, assignments), condition)
            return
        # A line break ends any comment in the text.
        terms = [f"{name} = {value}\n" for name, value in text_assignments.items()]
        self._run_sql(f"UPDATE {self._target.sql} SET {', '.join(terms)}", condition)

    @reporting_conflicts()
    def delete(self, condition: Expression | None = None) -> None:
        """Delete the rows that match `condition`, or else all rows."""
        if isinstance(check_condition(condition), Column):
            self._run_as_merge(Clause("whenMatched", "delete", None), condition)
        else:
            self._run_sql(f"DELETE FROM {self._target.sql}", condition)

    def _run_sql(self, statement: str, condition: Expression | None) -> None:
        if condition is not None:
            # Without `true AND`, Spark reads the WHERE of a blank condition as the table's alias, and deletes every row.
            statement = f"{statement} WHERE true AND {condition}"
        self._name.spark.sql(statement)

    def _run_as_merge(self, clause: Clause, condition: Expression | None) -> None:
        """Run an update or delete with Columns, which SQL cannot take, as a merge whose source has one row.

        Spark filters the table by the merge's condition, so the scan skips as much as that of a statement.
        """
        source = self._name.spark.sql("SELECT 1 AS `jjq.unused`")
        MergeStatement(self._target, source, clause.action).run("true" if condition is None else condition, [clause])

    def history(self, limit: int | None = None) -> DataFrame:
        """Return the last `limit` versions, newest first. `operationMetrics` omits the counts that are unknown."""
        if limit is not None:
            limit = _check_number(limit, "limit")
        versions = [] if limit == 0 else self._name.call("history", limit=limit)
        return results.to_frame(self._name.spark, results.HISTORY, versions)

    def detail(self) -> DataFrame:
        """Return one row with the table's name, size, partition columns and properties."""
        description = self._name.call("describe") | {"name": ".".join(self._name.parts)}
        return results.to_frame(self._name.spark, results.DETAIL, [description])

    def restoreToVersion(self, version: int) -> DataFrame:
        """Give the table the rows of a version, and return its size and number of files."""
        return self._restore(version=_check_number(version, "version"))

    def restoreToTimestamp(self, timestamp: str) -> DataFrame:
        """Give the table the rows that it had at a time, which is in the session's time zone unless it names one."""
        time_us = None
        if isinstance(timestamp, str):
            one_row = self._name.spark.sql("VALUES (1)")
            time_us = one_row.select(sf.unix_micros(sf.lit(timestamp).try_cast("timestamp"))).collect()[0][0]
        if time_us is None:
            raise InvalidArgument(f"timestamp must be text such as '2027-01-31 12:00:00', not {short_repr(timestamp)}")
        return self._restore(time_us=time_us)

    @reporting_conflicts()
    def _restore(self, **state: int) -> DataFrame:
        self._name.run("restore", **state)
        description = self._name.call("describe")
        row = {
            "table_size_after_restore": description["sizeInBytes"],
            "num_of_files_after_restore": description["numFiles"],
        }
        return results.to_frame(self._name.spark, results.RESTORE, [row])

    def optimize(self) -> OptimizeBuilder:
        """Return a builder that runs the store's maintenance, which merges the table's small files."""
        return OptimizeBuilder(self._name)

    def vacuum(self, retentionHours: float | None = None, *, force: bool = False) -> DataFrame:
        """Erase the rows that were replaced or deleted at least `retentionHours` ago, as `Store.vacuum` does.

        The default is the property `delta.deletedFileRetentionDuration`, or else 7 days or a longer `history`. `force`
        erases the rows even if readers still need them. The result has a row for each copy that remains downstream.
        """
        return maintenance.vacuum(self._name, retentionHours, force)

    @classmethod
    def forPath(cls, *_: Any, **__: Any) -> NoReturn:
        """Not supported; use `forName`."""
        raise InvalidArgument(NO_PATHS)

    @classmethod
    def convertToDelta(cls, *_: Any, **__: Any) -> NoReturn:
        """Not supported; copy the rows."""
        raise InvalidArgument(f"jjq keeps its own files, so it converts none; {_COPY_ADVICE}")

    def clone(self, *_: Any, **__: Any) -> NoReturn:
        """Not supported; copy the rows."""
        raise InvalidArgument(f"a jjq table has no clones; {_COPY_ADVICE}, and use VERSION AS OF for earlier ones")

    def generate(self, *_: Any, **__: Any) -> NoReturn:
        """Not supported; export a Delta copy."""
        raise InvalidArgument(f"a jjq table has no manifest; {_EXPORT_ADVICE}")

    def upgradeTableProtocol(self, *_: Any, **__: Any) -> NoReturn:
        """Not supported, and not needed."""
        raise InvalidArgument("a jjq table has no protocol versions or table features; remove this call")

    cloneAtVersion = cloneAtTimestamp = clone
    addFeatureSupport = dropFeatureSupport = upgradeTableProtocol


def _check_number(number: Any, name: str) -> int:
    if isinstance(number, bool) or not hasattr(number, "__index__") or number < 0:
        raise InvalidArgument(f"{name} must be an integer from 0 up, not {short_repr(number)}")
    return int(number)
