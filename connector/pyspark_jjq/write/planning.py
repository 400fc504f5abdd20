"""Chooses the library's write plan for a Spark write."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Literal

from pyspark.sql.types import StructType

from jjq import InvalidArgument, ReadPoint, Topic
from jjq.integration import ChangeRows, PartialSwap, Predicate, Swap, WritePlan, parse_where, paths, plan_overwrite
from pyspark_jjq import versions
from pyspark_jjq.options.parse import SinkOptions
from pyspark_jjq.predicate_columns import ArrowFields
from pyspark_jjq.schemas import spark_field
from pyspark_jjq.stores import find_topic, open_store
from pyspark_jjq.write import losses
from pyspark_jjq.write.destination import CHANGE_COLUMNS, Destination, destination


@dataclass(frozen=True)
class Statement:
    """What the catalog knows about a batch write. The defaults describe one of `format("jjq")`."""

    read_at: ReadPoint | None = None
    where: Predicate | None = None  # the rows that an overwrite replaces
    draft: str | None = None  # the hidden topic that AS SELECT fills
    has_change_columns: bool = False  # the rows end with CHANGE_COLUMNS
    is_merge: bool = False
    source: Literal["itself", "elsewhere", "unknown"] = "unknown"  # of an overwrite's rows


def plan_batch(options: SinkOptions, schema: StructType, overwrite: bool, statement: Statement) -> Destination:
    """Validate a batch write, and return its target with a plan."""
    if statement.draft is not None:
        target = destination(replace(options, topic=statement.draft), schema, streaming=False)
        if statement.source == "itself" and (old := find_topic(open_store(options.path), str(options.topic))):
            _check_losses(old, target, None, statement)
        return with_plan(target, Swap(statement.draft, statement.read_at), _condition(target, None))
    if overwrite:
        return _overwrite(options, schema, statement)
    if options.replace_where is not None:
        raise InvalidArgument('replaceWhere chooses the rows that an overwrite replaces; add .mode("overwrite")')
    if statement.has_change_columns:
        schema = StructType(schema.fields[: -len(CHANGE_COLUMNS)])
    target = destination(options, schema, streaming=False)
    if statement.read_at is None:
        return target
    plan = ChangeRows(statement.read_at, checks_inserts=statement.is_merge)
    return replace(target, plan=plan, has_change_columns=statement.has_change_columns)


def _overwrite(options: SinkOptions, schema: StructType, statement: Statement) -> Destination:
    if (name := options.topic) is None:
        raise InvalidArgument('an overwrite replaces one topic; name it with .option("topic", "flights")')
    target = destination(options, schema, streaming=False, overwrite=True)
    where, store = _condition(target, statement.where), open_store(options.path, create=target.new)
    if target.new:
        return with_plan(target, Swap.begin(store, name, "create", **target.definition()), where)
    old = store.topic_by_id(target.topic_id)
    if where is not None:
        _check_comparable(old, target, where)
    if not target.replaces_schema:
        _check_losses(old, target, where, statement)
        return with_plan(target, plan_overwrite(store, old, where if old.key else None, statement.read_at), where)
    if where is not None:
        raise InvalidArgument("overwriteSchema replaces all rows, so it takes no condition; use mergeSchema instead")
    _check_losses(old, target, None, statement)
    return with_plan(target, Swap.begin(store, name, "overwrite", statement.read_at, schema=target.wanted))


def _condition(target: Destination, given: Predicate | None) -> Predicate | None:
    if (sql := target.options.replace_where) is None:
        return given
    if given is not None:
        raise InvalidArgument("this overwrite already has a condition; remove the option replaceWhere")
    if target.wanted is None:
        raise InvalidArgument("replaceWhere is for topics with a schema; overwrite all records, or use DELETE")
    fields = ArrowFields({each.name: spark_field(each) for each in target.wanted})
    return parse_where(sql, fields, limited=False, strict=True, doubled_quotes=versions.SPARK >= (4, 1))


def _check_comparable(old: Topic, target: Destination, where: Predicate) -> None:
    """One condition is applied to the old rows and the new ones."""
    before, after = ({each.name: each.type for each in schema or ()} for schema in (old.schema, target.wanted))
    for name, *_ in paths(where):
        if before.get(name) != after.get(name):
            raise InvalidArgument(
                f"the condition of this overwrite uses the column {name!r}, which the write adds or changes; alter "
                "the topic first"
            )


def _check_losses(old: Topic, target: Destination, where: Predicate | None, statement: Statement) -> None:
    losses.check_keeps_keys(old, target)
    if statement.source != "elsewhere":
        losses.check_keeps_objects(old, target, where)
    if statement.source == "itself":
        losses.warn_of_lost_metadata(old, target, where)
    elif statement.source == "unknown":
        losses.warn_of_unknown_read(target.options.path, old.name)


def with_plan(target: Destination, plan: WritePlan, where: Predicate | None = None) -> Destination:
    if isinstance(plan, Swap) and where is not None:
        plan = PartialSwap(plan.draft, plan.read_at, where)
    options = replace(target.options, topic=plan.draft) if isinstance(plan, Swap) else target.options
    return replace(target, options=options, plan=plan)
