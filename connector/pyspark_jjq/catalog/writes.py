"""The writers for a table: appends, overwrites, and the changes of DELETE, UPDATE and MERGE."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from typing import Any

from pyspark.sql.types import StructType

from jjq import CommitConflict, InvalidArgument, ReadPoint, Topic
from jjq.integration import Predicate, plan_overwrite
from pyspark_jjq.catalog.filters import ALWAYS, Node, translate
from pyspark_jjq.catalog.moment import point_in
from pyspark_jjq.catalog.names import CHANGES, Request, store_of
from pyspark_jjq.catalog.options import Connection, merges_schema
from pyspark_jjq.catalog.table import Table
from pyspark_jjq.options.parse import parse_source
from pyspark_jjq.write import writer
from pyspark_jjq.write.checkpoints import digest
from pyspark_jjq.write.identity import SOURCE_OPTION


def begin(request: Request) -> dict[str, Any]:
    """Fix the positions after which other writers' records conflict with a statement, before it runs."""
    table = Table.from_json(request["table"])
    if "draft" in request or not (table.latest or request.get("overwrite")):
        return {"moment": request["moment"], "read_at": None}
    topic = _target(request, table)
    _replaced_rows(request)  # refuses a condition before the query runs
    point, moment = point_in(request, table, topic, parse_source(Connection(request["store"]).batch(table.topic, {})))
    _check_columns(table, _target(request, table))  # loaded again, so that it has every column up to the point
    return {"moment": moment, "read_at": point.to_json()}


def _check_columns(table: Table, topic: Topic) -> None:
    """A statement writes whole rows, so it would erase the values of a column or field that it does not know."""
    if Table.of(topic, changes=table.changes).schema.simpleString() != table.schema.simpleString():
        raise CommitConflict(
            f"the columns of table {table.topic!r} changed after Spark loaded it, so nothing was written; run the "
            "statement again, on the table itself or a new view of it",
            topic=table.topic,
        )


def batch_writer(text: str, schema: StructType) -> writer.BatchWriter:
    request = json.loads(text)
    if request.get("reads_cache") and (request.get("overwrite") or "draft" in request):
        raise InvalidArgument(
            f"table {request['table']['topic']!r} cannot be overwritten from a cached copy of itself, which may lack "
            "newer rows; run UNCACHE TABLE or unpersist() first"
        )
    if "draft" in request:
        return writer.BatchWriter(_options(request), schema, False, draft=request["draft"])
    if request.get("narrows") and merges_schema(request["options"]):
        raise InvalidArgument(
            "mergeSchema cannot widen a column here, because Spark first casts the values to the table's types; use "
            'ALTER TABLE … ALTER COLUMN … TYPE, or write with format("jjq").save()'
        )
    read_at = ReadPoint.from_json(request["read_at"]) if request.get("read_at") else None
    overwrite = request.get("overwrite", False)
    return writer.BatchWriter(_options(request), schema, overwrite, read_at=read_at, where=_replaced_rows(request))


def stream_writer(text: str, schema: StructType, complete: bool) -> writer.StreamWriter:
    request = json.loads(text)
    overwrite, is_first = request.get("overwrite", complete), request.get("is_first", False)
    found = writer.StreamWriter(_options(request), schema, overwrite, is_table=True, is_first=is_first)
    if request.get("output_mode") == "Update" and not found.target.key:
        raise InvalidArgument(
            f"update mode needs a key to replace the earlier results, but table {found.options.topic!r} has none; "
            "write to a new table that is created with the grouping columns as its key"
        )
    return found


def truncate(request: Request) -> None:
    store = store_of(request)
    plan = plan_overwrite(store, _target(request, Table.from_json(request["table"])))
    with plan.aborting(store):
        plan.commit(store, [])


def _options(request: Request) -> dict[str, str]:
    source = {SOURCE_OPTION: digest(request["offset_log"].encode())} if "offset_log" in request else {}
    return Connection(request["store"]).write(request["table"]["topic"], request["options"]) | source


def _target(request: Request, table: Table) -> Topic:
    topic = store_of(request).topic(table.topic)
    table.check_same(topic.id)
    if topic.key and not table.latest:
        raise InvalidArgument(f"the changes of {table.topic!r} can only be appended to; name it without {CHANGES}")
    return topic


def _replaced_rows(request: Request) -> Predicate | None:
    """The condition of an overwrite. Spark does not check it again, so every part of it must be exact."""
    if "where" not in request:
        return None
    table = Table.from_json(request["table"])
    fields = {each.name: each for each in table.schema}
    if not table.latest or any(translate([each], fields) == ALWAYS for each in _comparisons(request["where"])):
        raise InvalidArgument(
            "an overwrite by condition needs a table with a key, and comparisons of columns with constants; otherwise "
            "use INSERT OVERWRITE t SELECT * FROM t WHERE (condition) IS NOT TRUE UNION ALL SELECT * FROM new_rows"
        )
    return translate(request["where"], fields)


def _comparisons(nodes: Sequence[Node]) -> Iterator[Node]:
    for each in nodes:
        yield from _comparisons(each["children"]) if each.get("name") in ("AND", "OR", "NOT") else [each]
