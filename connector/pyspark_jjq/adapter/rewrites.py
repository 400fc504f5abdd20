"""Checks that a statement which writes whole rows neither undoes a change nor drops a column silently."""

import json
import logging
import re

from pyspark.sql.types import StructType

from jjq import InvalidArgument, Topic
from jjq.errors import Hint
from jjq.plans.preconditions import Precondition
from pyspark_jjq import versions
from pyspark_jjq.adapter.messages import WriteRequest
from pyspark_jjq.adapter.table import CatalogTable
from pyspark_jjq.auto_merge import AUTO_MERGE, is_enabled
from pyspark_jjq.merge_evolution import asks_for_evolution

log = logging.getLogger("jjq.spark")

_LOAD_AGAIN = Hint("run the statement again, on the table itself or a new DataFrame or view of it")
_STAR = re.compile(r"(\bSET|\bINSERT|\*/|\n)[ \t]*\*(?!/)", re.IGNORECASE)  # a comment may come first
_EVOLUTION = re.compile(r"\bWITH\s+SCHEMA\s+EVOLUTION\b", re.IGNORECASE)


def check_columns(table: CatalogTable, topic: Topic) -> None:
    """Raise CommitConflict if the topic's columns have changed since Spark loaded the table.

    A statement would erase the values of a column or field that it does not know.
    """
    if CatalogTable.of(topic, changes=table.changes).schema.simpleString() != table.schema.simpleString():
        raise Precondition.SAME_DEFINITION.conflict(topic.name, _LOAD_AGAIN)


def check_unchanged(request: WriteRequest, topic: Topic) -> None:
    """Raise CommitConflict if the topic has columns or types that an overwrite's query did not see.

    The write plan detects only the changes that are made after the plan is created.
    """
    if "draft" not in request:
        check_columns(CatalogTable.from_json(request["table"]), topic)
    columns = _column_signatures(CatalogTable.of(topic, changes=False).schema)
    for text in request.get("own_reads", ()):
        if text is not None and not columns <= _column_signatures(StructType.fromJson(json.loads(text))):
            raise Precondition.SAME_DEFINITION.conflict(topic.name, _LOAD_AGAIN)


def _column_signatures(schema: StructType) -> set[str]:
    return {field.simpleString() for field in schema}


def check_evolution(request: WriteRequest, table: CatalogTable) -> None:
    """Refuse a MERGE if it asks for schema evolution but leaves out columns of its source.

    Spark ignores Delta Lake's autoMerge setting, and before 4.3 it also ignores WITH SCHEMA EVOLUTION. If Spark does
    evolve the table, it adds the columns before this check.
    """
    table_columns = {name.lower() for name in (*table.schema.names, *table.metadata.names)}
    sql = request.get("sql")
    extra_columns = [name for name in request.get("merged_columns", ()) if name.lower() not in table_columns]
    is_checked_by_caller = table.call is not None  # `pyspark_jjq.Table` knows the clauses, and has added any columns
    if not extra_columns or is_checked_by_caller or (sql is not None and not _STAR.search(sql)):
        return
    problem = f"this MERGE does not add the source's columns {', '.join(extra_columns)} to table {table.topic!r}"
    advice = "add them with ALTER TABLE first" if versions.SPARK < (4, 3) else "use MERGE WITH SCHEMA EVOLUTION"
    if is_enabled(request["session"].get(AUTO_MERGE)):
        raise InvalidArgument(f"{problem}, although {AUTO_MERGE} is set; {advice}, or unset that to leave them out")
    if versions.SPARK >= (4, 3):
        return
    if sql is not None:
        if _EVOLUTION.search(sql):
            raise InvalidArgument(f"{problem}, because WITH SCHEMA EVOLUTION needs Spark 4.3; {advice}")
        return
    evolves = asks_for_evolution(request["session"].get("spark.job.tags"))
    if evolves:
        raise InvalidArgument(
            f"{problem}, because withSchemaEvolution needs Spark 4.3; {advice}, or remove that call to leave them out"
        )
    if evolves is None:  # the program is not in Python, or has not called `register_catalog`
        log.warning("%s, even with withSchemaEvolution; to keep them, %s", problem, advice)
