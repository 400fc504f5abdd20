"""For min, max and ORDER BY with LIMIT, a scan returns all the rows that can be first, and few others."""

import pickle
import random

import pyarrow as pa
import pytest

from jjq.storage.reader import LogReader
from pyspark_jjq.read import planning
from tests.support.adapter_requests import Adapter
from tests.support.cold import maintain
from tests.support.readers import rows
from tests.support.tables import eager_snapshots  # noqa: F401

COUNT = 120
SHUFFLED = random.Random(0).sample(range(COUNT), COUNT)
VALUES = {
    "id": list(range(COUNT)),
    "shuffled": SHUFFLED,
    "ties": [n // 25 for n in SHUFFLED],
    "sparse": [None if n % 7 else n for n in SHUFFLED],
    "nan": [float("nan") if n == 33 else -n / 4 for n in range(COUNT)],
    "text": ["é" * 40 + str(n) if n % 30 == 0 else str(n) for n in SHUFFLED],
}


def load(store, **settings):
    """The last rows are in the active segment, which has no statistics."""
    table = pa.table(VALUES)
    topic = store.create_topic("t", schema=table.schema, partitions=2, **settings)
    for number, at in enumerate(range(0, COUNT - 20, 20)):
        with store.stage() as stage:
            stage.write(topic, table[at : at + 20], **{} if settings else {"partition": number % 2})
            store.commit(stage.finish())
    topic.push_table(table[-20:])
    return topic


def first(column, limit=1, *, descending=False, nulls_first=False):
    return {"column": [column], "descending": descending, "nulls_first": nulls_first, "limit": limit}


def plan(store, *wanted, **options):
    adapter, columns = Adapter(store), ["id", *(order["column"][0] for order in wanted)]
    request = {"table": adapter.table("t"), "columns": columns, "firstRows": wanted, "options": options}
    reader = adapter.call("scan", moment={}, **request)[1]
    return pickle.loads(pickle.dumps(reader)), reader.partitions()  # Spark copies the reader first


def scan(store, *wanted, **options):
    return sorted(row["id"] for row in rows(*plan(store, *wanted, **options)))


@pytest.mark.slow
@pytest.mark.sampled(3)
@pytest.mark.embedded
@pytest.mark.parametrize("column", VALUES)
def test_the_first_rows_and_their_ties_are_returned(store, column):
    load(store)
    values = [float("inf") if value != value else value for value in VALUES[column]]
    for descending, nulls_first, limit in (
        (False, True, 1),
        (True, False, 1),
        (True, True, 5),
        (False, False, 30),
        (True, False, 500),
    ):
        known, nulls = sorted((v for v in values if v is not None), reverse=descending), [None] * values.count(None)
        leading = (nulls + known if nulls_first else known + nulls)[:limit]
        found = scan(store, first(column, limit, descending=descending, nulls_first=nulls_first))
        assert {n for n, value in enumerate(values) if value in leading} <= set(found)


@pytest.mark.embedded
def test_only_the_candidate_files_are_planned(store):
    load(store)
    reader, tasks = plan(store, first("id", 3))
    assert sum(piece.end - piece.start for task in tasks for piece in task.value) == 40  # one file and the active rows
    assert [row["id"] for row in rows(reader, tasks)] == [0, 1, 2]
    assert scan(store, first("id"), first("id", descending=True)) == [0, *range(99, COUNT)]
    assert scan(store, first("_offset", 2, nulls_first=True)) == [0, 20]
    assert scan(store, first("_timestamp", nulls_first=True)) == list(range(20))


def test_the_cutoff_ignores_rows_outside_the_filter_and_offsets(store):
    load(store)
    assert scan(store, first("id", 2), where="id > 4 AND ties >= 0") == [5, 6]
    assert scan(store, first("id", 2), where="id > 18")[:2] == [19, 20]
    assert scan(store, first("id", 2), startingOffsets='{"t": {"0": 10, "1": 0}}') == [10, 11]
    assert scan(store, first("id"), failOnDataLoss="false") == VALUES["id"]


@pytest.mark.embedded
def test_statistics_that_are_far_too_wide_lose_no_row(store, monkeypatch):
    load(store)
    exact = LogReader.bounds

    def widened(reader, *arguments, **options):
        for *offsets, (bounds,) in exact(reader, *arguments, **options):
            yield *offsets, (bounds._replace(low=-1000) if bounds.low == 40 else bounds,)

    monkeypatch.setattr(LogReader, "bounds", widened)
    assert scan(store, first("id")) == list(range(41))


@pytest.mark.slow
@pytest.mark.usefixtures("eager_snapshots")
def test_a_keyed_table_takes_its_cutoff_from_current_rows(store):
    topic = load(store, key="id")
    maintain(store)
    assert scan(store, first("id")) == [0]
    topic.delete({"id": 0})
    topic.push({"id": SHUFFLED.index(0), "shuffled": 50})
    assert scan(store, first("id"))[0] == 1
    assert SHUFFLED.index(1) in scan(store, first("shuffled"))


def test_the_cutoff_is_computed_again_after_a_trim(store):
    topic = load(store)
    reader, _ = plan(store, first("id"))
    topic.trim({0: 20, 1: 0})
    assert [row["id"] for row in rows(reader, reader.partitions())] == [20]


@pytest.mark.slow
@pytest.mark.embedded
@pytest.mark.parametrize(("cores", "options", "expected"), [(2, {}, 2), (2, {"minPartitions": "4"}, 4), (64, {}, 12)])
def test_partitions_share_tasks_only_while_every_core_has_one(store, monkeypatch, cores, options, expected):
    monkeypatch.setattr(planning, "PACKED_BYTES", 1)
    topic, adapter = store.create_topic("t", schema={"id": int}, partitions=12), Adapter(store)
    for partition in range(12):
        topic.push_table(pa.table({"id": range(10 * partition, 10 * partition + 10)}), partition=partition)
    reader = adapter.call("scan", table=adapter.table("t"), moment={}, cores=cores, options=options)[1]
    tasks = reader.partitions()
    assert (len(tasks), [row["id"] for row in rows(reader, tasks)]) == (expected, VALUES["id"])
