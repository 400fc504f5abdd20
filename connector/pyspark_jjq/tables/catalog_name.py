"""Resolves a table's name as Spark does, and calls the procedures of its catalog."""

import json
from dataclasses import dataclass
from typing import Any

from pyspark.errors import AnalysisException
from pyspark.sql import DataFrame, SparkSession

from jjq import InvalidArgument
from jjq.base.checks import short_repr
from pyspark_jjq.registration import CATALOG_CLASS
from pyspark_jjq.tables.sql_text import parse_name, quote_name

NO_PATHS = (
    "a jjq table has a name in a store, and no path of its own; call pyspark_jjq.register_catalog(spark, path=…) for the "
    'store, and name the table, as in Table.forName(spark, "jjq.orders")'
)
_SESSION_CATALOG = "spark_catalog"


@dataclass(frozen=True)
class CatalogName:
    """A table's full name in one session."""

    spark: SparkSession
    catalog: str
    namespace: tuple[str, ...]
    name: str

    @classmethod
    def resolve(cls, spark: SparkSession, text: str) -> CatalogName:
        """Complete a name with the session's current catalog and schema. Raises InvalidArgument for a path."""
        if not hasattr(spark, "catalog"):
            raise InvalidArgument(f"sparkSession must be a SparkSession, not {short_repr(spark)}")
        if not isinstance(text, str):
            raise InvalidArgument(f"a table's name must be text, not {short_repr(text)}; {NO_PATHS}")
        if "/" in text or "\\" in text:
            raise InvalidArgument(f"{short_repr(text)} is a path, but {NO_PATHS}")
        parts = parse_name(text)
        if parts is None:
            raise InvalidArgument(f"{short_repr(text)} is not a table's name; put a part with hyphens in backticks")
        *qualifiers, name = parts
        if qualifiers and (qualifiers[0].lower() == _SESSION_CATALOG or _catalog_class(spark, qualifiers[0])):
            return cls(spark, qualifiers[0], tuple(qualifiers[1:]), name)
        namespace = qualifiers or parse_name(spark.catalog.currentDatabase()) or ()
        return cls(spark, spark.catalog.currentCatalog(), tuple(namespace), name)

    @property
    def parts(self) -> tuple[str, ...]:
        return self.catalog, *self.namespace, self.name

    @property
    def sql(self) -> str:
        return quote_name(*self.parts)

    @property
    def is_in_jjq(self) -> bool:
        return _catalog_class(self.spark, self.catalog) == CATALOG_CLASS

    def check_in_jjq(self) -> None:
        """Raise AnalysisException, as Delta Lake does for another kind of table, unless the catalog is jjq's."""
        if not self.is_in_jjq:
            raise AnalysisException(
                f"{self.sql} is not in a jjq catalog. Call pyspark_jjq.register_catalog, and either begin the table's "
                'name with that of the catalog, or make it the default with spark.sql("USE jjq")'
            )

    def read(self) -> DataFrame:
        return self.spark.table(self.sql)

    def call(self, procedure: str, **arguments: Any) -> Any:
        """Run a procedure of `adapter/procedures.py` that only reads, and return its result."""
        (row,) = self.run(procedure, **arguments).collect()
        return json.loads(row.result)

    def run(self, procedure: str, **arguments: Any) -> DataFrame:
        """Run a procedure. On Spark Connect 4.0, each action on the result runs it again."""
        text = json.dumps({"namespace": self.namespace, "name": self.name, **arguments})
        return self.spark.sql(f"CALL {quote_name(self.catalog, 'system', procedure)}(X'{text.encode().hex()}')")


def _catalog_class(spark: SparkSession, catalog: str) -> str | None:
    return spark.conf.get(f"spark.sql.catalog.{catalog}", None)
