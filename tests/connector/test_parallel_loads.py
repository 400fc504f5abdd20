"""Spark's loads of different days do not conflict, whichever step another load interrupts."""

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

from pyspark_jjq.adapter.writes import batch_writer
from tests.support.readers import location_option
from tests.support.writers import run_task


@pytest.mark.sampled(1)
@pytest.mark.parametrize("dynamic", [False, True])
@pytest.mark.parametrize("threads", [1, pytest.param(4, marks=pytest.mark.slow)])
def test_loads_of_different_days_all_succeed(store, dynamic, threads):
    properties = {"jjq.partitionedBy": "day"}
    topic = store.create_topic("t", schema={"day": int, "code": str}, properties=properties, sync="none")
    topic.push_many([{"day": day, "code": "old"} for day in range(3)])

    def plan(day):
        options = {"partitionOverwriteMode": "dynamic"} if dynamic else {"replaceWhere": f"day = {day}"}
        request = {
            "options": location_option(store) | options | {"topic": "t"},
            "format": {},
            "overwrite": True,
            "session_mode": "STATIC",
        }
        return batch_writer(json.dumps(request | {"reads": []}), from_arrow_schema(topic.schema))

    one_task = threading.Lock()

    def load(day, writer):
        writer = writer or plan(day)
        with one_task:  # `run_task` patches Spark for the whole process
            message = run_task(writer, [pa.record_batch({"day": [day], "code": ["new"]})])
        writer.commit([message])

    with ThreadPoolExecutor(threads) as pool:
        list(pool.map(load, range(4), [plan(day) if threads == 1 else None for day in range(4)]))
    rows = store.topic("t").read().read_all().sort_by("day").to_pylist()
    assert rows == [{"day": day, "code": "new"} for day in range(4)]
    assert {found["kind"] for found in store.stats()["hidden"]} - {"older"} == {"replaced"}
