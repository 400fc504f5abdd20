"""The builder of a table, which runs CREATE TABLE or REPLACE TABLE."""

from collections.abc import Callable, Sequence
from typing import NoReturn, Self

from pyspark.sql import SparkSession
from pyspark.sql.types import DataType, StructField, StructType

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from pyspark_jjq.tables.catalog_name import NO_PATHS, CatalogName
from pyspark_jjq.tables.sql_text import column_sql, quote_name, quote_text

_NO_GENERATED_COLUMNS = "a jjq table has no generated or identity columns; compute the value before the write"


class TableBuilder[TableType]:
    """The result of `Table.create` and its variants. Each method returns the builder, and `execute` runs it."""

    def __init__(
        self, spark: SparkSession | None, statement: str, open_table: Callable[[SparkSession, str], TableType]
    ) -> None:
        self._spark = spark or SparkSession.active()
        self._statement = statement
        self._open_table = open_table
        self._name: str | None = None
        self._comment: str | None = None
        self._properties: dict[str, str] = {}
        self._columns: list[StructField] = []
        self._partition_columns: list[str] = []

    def tableName(self, identifier: str) -> Self:
        """Name the table, as in `jjq.orders`."""
        self._name = _check_text(identifier, "identifier")
        return self

    def comment(self, comment: str) -> Self:
        """Describe the table."""
        self._comment = _check_text(comment, "comment")
        return self

    def property(self, key: str, value: str) -> Self:
        """Set a table property. `property("key", "id")` declares the key."""
        self._properties[_check_text(key, "key")] = _check_text(value, "value")
        return self

    def addColumn(
        self,
        colName: str,
        dataType: str | DataType,
        nullable: bool = True,
        generatedAlwaysAs: object = None,
        generatedByDefaultAs: object = None,
        comment: str | None = None,
    ) -> Self:
        """Add a column. Only those of the key can have `nullable=False`, and none can be generated."""
        if generatedAlwaysAs is not None or generatedByDefaultAs is not None:
            raise InvalidArgument(_NO_GENERATED_COLUMNS)
        if not isinstance(dataType, str | DataType):
            raise InvalidArgument(f"dataType must be SQL text or a DataType, not {short_repr(dataType)}")
        if not isinstance(nullable, bool):
            raise InvalidArgument(f"nullable must be True or False, not {short_repr(nullable)}")
        kind = DataType.fromDDL(dataType) if isinstance(dataType, str) else dataType
        metadata = {} if comment is None else {"comment": _check_text(comment, "comment")}
        self._columns.append(StructField(_check_text(colName, "colName"), kind, nullable, metadata))
        return self

    def addColumns(self, cols: StructType | Sequence[StructField]) -> Self:
        """Add the columns of a schema, with their comments."""
        if not isinstance(cols, StructType | list | tuple) or not all(isinstance(field, StructField) for field in cols):
            raise InvalidArgument(f"cols must be a StructType or a list of StructFields, not {short_repr(cols)}")
        if any(
            name.startswith(("delta.generationExpression", "delta.identity"))
            for field in cols
            for name in field.metadata
        ):
            raise InvalidArgument(_NO_GENERATED_COLUMNS)
        self._columns.extend(cols)
        return self

    def partitionedBy(self, *cols: str | Sequence[str]) -> Self:
        """Name the partition columns, whose values a dynamic overwrite replaces."""
        names = cols[0] if len(cols) == 1 and isinstance(cols[0], list | tuple) else cols
        self._partition_columns = [_check_text(name, "a partition column") for name in names]
        return self

    def location(self, location: str) -> NoReturn:
        """Not supported; use `tableName`."""
        raise InvalidArgument(f"remove location(), because {NO_PATHS}")

    def clusterBy(self, *cols: str | Sequence[str]) -> NoReturn:
        """Not supported; sort the rows before writing them."""
        raise InvalidArgument(
            "remove clusterBy(), because a jjq table keeps its rows in the order of their writes; filters skip files by "
            "their minimum and maximum values, so sort the rows before you write them"
        )

    def execute(self) -> TableType:
        """Create or replace the table, and return it."""
        if self._name is None:
            raise InvalidArgument("the table has no name; call tableName() before execute()")
        name = CatalogName.resolve(self._spark, self._name)
        name.check_in_jjq()
        is_left_as_it_is = self._statement.endswith("IF NOT EXISTS") and name.call("find") is not None
        if not is_left_as_it_is:
            self._spark.sql(self._sql(name))
        return self._open_table(self._spark, name.sql)

    def _sql(self, name: CatalogName) -> str:
        clauses = [self._statement, name.sql]
        if self._columns:
            columns = [column_sql(field, is_required=not field.nullable) for field in self._columns]
            clauses.append(f"({', '.join(columns)})")
        if self._partition_columns:
            clauses.append(f"PARTITIONED BY ({', '.join(map(quote_name, self._partition_columns))})")
        if self._comment is not None:
            clauses.append(f"COMMENT {quote_text(self._comment)}")
        if self._properties:
            pairs = [f"{quote_text(key)} = {quote_text(value)}" for key, value in self._properties.items()]
            clauses.append(f"TBLPROPERTIES ({', '.join(pairs)})")
        return " ".join(clauses)


def _check_text(value: object, name: str) -> str:
    if not isinstance(value, str):
        raise InvalidArgument(f"{name} must be text, not {short_repr(value)}")
    return value
