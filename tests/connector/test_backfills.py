"""One DataFrame can overwrite one day of its topic after another, unless that would undo a change."""

import json
import math

import pyarrow as pa
import pytest
from pyspark.sql.pandas.types import from_arrow_schema

from jjq import CommitConflict
from pyspark_jjq.adapter.writes import batch_writer
from pyspark_jjq.write.partition_columns import PARTITIONED_BY
from tests.support.adapter_requests import Frame
from tests.support.writers import run_task

in_both_modes = pytest.mark.parametrize("dynamic", [False, True])


@pytest.fixture
def frame(store):
    schema, properties = {"day": int, "code": str, "price": float}, {PARTITIONED_BY: "day"}
    topic = store.create_topic("t", schema=schema, partitions=2, properties=properties, sync="none")
    for partition, codes in ((0, "abc"), (1, "def"), (0, "ghi")):
        topic.push_table(
            pa.table({"day": [1, 2, 3], "code": list(codes), "price": [math.nan] * 3}), partition=partition
        )
    return used(store)


def used(store):
    frame = Frame(store, topic="t")
    frame.rows()
    return frame


def backfill(frames, day, dynamic, **columns):
    rows = pa.RecordBatch.from_pylist([{"day": day, "code": str(day), **columns}])
    options = {"partitionOverwriteMode": "dynamic"} if dynamic else {"replaceWhere": f"day = {day}"}
    options |= frames[0].options | {"mergeSchema": str(bool(columns))}
    request = {
        "options": options,
        "format": {},
        "overwrite": True,
        "session_mode": "STATIC",
        "reads": [frame.moment for frame in frames],
    }
    writer = batch_writer(json.dumps(request), from_arrow_schema(rows.schema))
    writer.commit([run_task(writer, [rows])])


def change_only_a_value(store):
    rows = store.topic("t").read(metadata=["_partition", "_timestamp"], where="day = 2").read_all()
    store.overwrite_topic("t", rows.set_column(1, "code", pa.array(list("bhz"))), where="day = 2")


def codes(store):
    return "".join(sorted(filter(None, store.topic("t").read().read_all()["code"].to_pylist())))


@pytest.mark.sampled(2, fast=1)
@in_both_modes
@pytest.mark.parametrize("columns", [{}, {"added": 1}])
def test_changes_to_other_days_cause_no_conflict(store, frame, dynamic, columns):
    for day in (1, 4, 2):
        backfill([frame], day, dynamic, **columns)
        store.topic("t").push({"day": 9, "code": "z"})
    assert codes(store) == "124cfizzz"


@pytest.mark.slow
@pytest.mark.sampled(2)
@in_both_modes
@pytest.mark.parametrize(
    "change",
    [
        lambda store: store.topic("t").push({"day": 2, "code": "z"}),
        lambda store: store.delete_rows("t", "code = 'e'"),
        change_only_a_value,
        lambda store: store.topic("t").empty(),
        lambda store: store.erase_replaced("t"),
        lambda store: store.redact("t", "code = 'c'", columns=["code"]),
    ],
    ids=["push", "delete", "overwrite", "empty", "erase", "redact"],
)
def test_a_change_that_might_be_undone_is_a_conflict(store, frame, dynamic, change):
    backfill([frame], 1, dynamic)
    change(store)
    before = codes(store)
    with pytest.raises(CommitConflict):
        backfill([used(store), frame], 2, dynamic)
    assert codes(store) == before
