"""Chooses the library's write plan for a Spark write."""

from __future__ import annotations

from dataclasses import replace

from jjq import InvalidArgument, ReadPoint
from jjq.integration import Predicate, Swap, WritePlan, plan_overwrite
from pyspark_jjq.stores import open_store
from pyspark_jjq.write.destination import Destination


def overwriting(target: Destination, where: Predicate | None, read_at: ReadPoint | None) -> Destination:
    """Return the target of an overwrite, which is a draft unless the topic exists and has a key."""
    if (name := target.options.topic) is None:
        raise InvalidArgument('an overwrite replaces one topic; name it with .option("topic", "flights")')
    store = open_store(target.options.path, create=target.new)
    if target.new:
        return with_plan(target, Swap.begin(store, name, "create", **target.definition()))
    topic = store.topic_by_id(target.topic_id)
    is_compacted = topic.config.cleanup_policy == "compact" and not topic.key
    if is_compacted and topic.schema is not None and target.options.key_column is None:
        raise InvalidArgument(
            f"topic {name!r} is compacted by its record keys, which this overwrite would drop; name the column that "
            "has them with the option keyColumn, or correct the topic by writing new records"
        )
    return with_plan(target, plan_overwrite(store, topic, where, read_at))


def with_plan(target: Destination, plan: WritePlan) -> Destination:
    options = replace(target.options, topic=plan.draft) if isinstance(plan, Swap) else target.options
    return replace(target, options=options, plan=plan)
