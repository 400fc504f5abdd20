"""A DataFrame has the same rows in the same tasks and order, whatever a query prunes and maintenance rewrites."""

import random

import pyarrow as pa
import pytest

from jjq import DataLoss
from pyspark_jjq import DefaultSource
from pyspark_jjq.read import planning
from tests.readers.model import KEYS, Model
from tests.support.adapter_requests import Adapter, Frame, at_least, reused
from tests.support.cold import maintain
from tests.support.tables import eager_snapshots  # noqa: F401

pytestmark = pytest.mark.usefixtures("eager_snapshots")

EVEN_KEYS = [
    {
        "name": "IN",
        "children": [{"column": ["id"]}, *({"type": '"long"', "value": str(key)} for key in range(KEYS, 0, -2))],
    }
]
QUERIES = [
    ([], lambda key, n: True),
    (at_least(150), lambda key, n: n >= 150),
    (EVEN_KEYS, lambda key, n: key % 2 == 0 < key),
]
slow = pytest.mark.slow


@pytest.fixture(autouse=True)
def small_tasks(monkeypatch):
    monkeypatch.setattr(planning, "PACKED_BYTES", 200_000)
    monkeypatch.setattr(planning, "TASK_BYTES_MIN", 200_000)


def load(store, **settings):
    """Small commits, most of them in the middle partition."""
    draw = random.Random(0)
    topic = store.create_topic("t", schema={"id": int, "n": int}, partitions=3, sync="none", exist_ok=True, **settings)
    for batch in range(10):
        rows = pa.table({"id": draw.choices(range(KEYS), k=20), "n": range(20 * batch, 20 * batch + 20)})
        with store.stage() as stage:
            stage.write(topic, rows, partition=None if topic.key else {3: 0, 8: 2}.get(batch, 1))
            store.commit(stage.finish())


def tasks_of(reader):
    return [
        [(row["id"], row["n"]) for batch in reader.read(task) for row in batch.to_pylist()]
        for task in reader.partitions()
    ]


def flat(tasks):
    return [row for task in tasks for row in task]


@pytest.mark.sampled(2, fast=1)
@pytest.mark.parametrize("split", [{}, pytest.param({"minPartitions": 7}, marks=slow)])
@pytest.mark.parametrize(
    ("settings", "options"),
    [
        ({}, {}),
        pytest.param({}, {"where": "n < 60 OR n > 185"}, marks=slow),
        ({"key": "id"}, {"latestByKey": True, "maxRecordsPerPartition": 20}),
        pytest.param({"key": "id", "sequence_by": "n"}, {"latestByKey": True}, marks=slow),
        pytest.param({"key": "id"}, {"readChangeFeed": True}, marks=slow),
    ],
)
def test_every_query_has_the_tasks_of_the_plain_source_at_the_first_use(store, settings, options, split):
    load(store, **settings)
    frame = Frame(store, topic="t", **options, **split)
    expected = tasks_of(DefaultSource(frame.options).reader(frame.schema))
    frame.rows(columns=["n"], filters=at_least(190))
    for step in (lambda: None, lambda: maintain(store), lambda: (load(store, **settings), maintain(store))):
        step()
        for filters, passes in QUERIES:
            wanted = [[row for row in task if passes(*row)] for task in expected]
            assert tasks_of(frame.ask("scan", filters=filters, exactTasks=True, cores=1).attachment) == wanted
            assert flat(tasks_of(frame.ask("scan", filters=filters, cores=1).attachment)) == flat(wanted)


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.parametrize("options", [{}, pytest.param({"minPartitions": "7"}, marks=slow)])
@pytest.mark.parametrize("key", [None, "id"])
def test_maintenance_changes_neither_the_tasks_of_a_table_nor_its_order(store, key, options):
    def queries(**more):
        request = {"table": adapter.table("t"), "moment": {}, "options": options, **more}
        return [tasks_of(adapter.call("scan", filters=filters, **request)[1]) for filters, _ in QUERIES]

    load(store, key=key)
    adapter = Adapter(store)
    expected = queries(exactTasks=True, cores=1)
    assert list(map(flat, queries(cores=2))) == list(map(flat, expected))
    maintain(store)
    first_rows = [{"column": ["n"], "descending": True, "nulls_first": False, "limit": 1}]
    assert queries(exactTasks=True, cores=8, firstRows=first_rows) == expected
    assert list(map(flat, queries(cores=2))) == list(map(flat, expected))


@pytest.mark.slow
@pytest.mark.sampled(2)
@pytest.mark.parametrize("before", ["write", "write snapshot", "write move_base"])
@pytest.mark.parametrize("option", ["latestByKey", "readChangeFeed"])
def test_a_reused_plan_reports_that_its_table_was_emptied(store, before, option):
    model = Model(store, "keyed", 0)
    model.run(before)
    rows = reused(store, True, **{option: True})
    assert rows()
    model.run("empty write")
    maintain(store)
    with pytest.raises(DataLoss):
        rows()
