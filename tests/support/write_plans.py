"""Starts write plans, and finds the precondition that failed."""

import pyarrow as pa

import jjq
from jjq.filters.predicates import Column, OneOf
from jjq.plans.overwrites import plan_overwrite


def create(store, name="t", key="id", **settings):
    return store.create_topic(name, schema={"id": int, "day": int}, key=key, partitions=2, **settings)


def table(topic):
    return sorted((row["id"], row["day"]) for row in topic.read(latest_by_key=bool(topic.key)).read_all().to_pylist())


def start(store, plan, pairs, name="t", batch=None):
    """Stages rows, of which those without a day are deletes. Returns their commit."""
    topic = store.topic(getattr(plan, "draft", name))
    rows = pa.Table.from_pylist([{"id": n, "day": day, "_deleted": day is None} for n, day in pairs], topic.schema)
    admitted = plan.admit(rows, topic.key)
    with store.stage() as stage:
        stage.write(topic, rows)
        files = stage.finish()

    def commit():
        with plan.aborting(store, files):
            return plan.commit(store, files, batch, [admitted])

    return commit


def load(store, day, *pairs):
    where = day and OneOf(Column(("day",), pa.int64()), (day,))
    return start(store, plan_overwrite(store, store.topic("t"), where), pairs)


def failed_precondition(commit):
    try:
        commit()
    except jjq.CommitConflict as error:
        return error.details["precondition"]
    return None
