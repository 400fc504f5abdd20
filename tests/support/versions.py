"""Gives a table new versions, by commits and by swaps."""

import pyarrow as pa

import jjq
from jjq import recovery
from jjq.config import DAY_US
from jjq.engine.maintenance.run import Maintenance


def create(store, **settings):
    return store.create_topic("t", schema={"id": int, "day": int}, partitions=2, sync="none", **settings)


def rows(*numbers):
    return [{"id": n, "day": n} for n in numbers]


def staged(store, *numbers, partition=None):
    with store.stage() as stage:
        stage.write("t", pa.Table.from_pylist(rows(*numbers)), partition=partition)
        return stage.finish()


def ids(topic, **options):
    return sorted(topic.read(latest_by_key=bool(topic.key), **options).read_all()["id"].to_pylist())


def history(topic):
    return [(v.operation, v.rows_added, v.rows_removed, ids(topic, version=v.version)) for v in topic.versions()[::-1]]


def replace(store, value):
    draft = store.draft_topic("t")
    draft.push(value)
    return store.swap_topic(draft)


def ids_after(store, days):
    with Maintenance(store.context, now=store.backend.now_us() + int(days * DAY_US), grace_us=0) as work:
        work.run()
    assert work.report.errors == []
    return {row.id for row in store.context.catalog.topics()}


def rebuild(path):
    for file in path.glob("catalog*.db*"):
        file.unlink()
    report = recovery.repair(path)
    assert (report.lost, report.gone) == ([], [])
    return jjq.open(path, maintenance=False)
