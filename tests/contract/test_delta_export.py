"""A Delta export equals its topic after every kind of change, on every kind of store."""

from datetime import date

import pytest

import jjq
from tests.support.delta import exported


def rows(ids, text="a"):
    return [{"id": n, "day": date(2024, 1, 1 + n % 3), "text": text} for n in ids]


@pytest.mark.sampled(4, fast=1)
@pytest.mark.parametrize(
    ("key", "partition_by"),
    [
        (None, "day"),
        ("id", None),
        pytest.param(None, None, marks=pytest.mark.slow),
        pytest.param("id", "day", marks=pytest.mark.slow),
    ],
)
def test_export_follows_every_change(store, tmp_path, key, partition_by):
    lake = tmp_path / "lake"
    store.create_topic("t", schema={"id": "int32", "day": date, "text": str}, key=key, partitions=2).push_many(
        rows(range(9))
    )
    assert exported(store, lake, partition_by=partition_by) == ("rewrite", 9)
    store.topic("t").push_many(rows(range(9, 12)))
    result = store.export_delta("t", lake)
    assert (result.action, result.records, result.lag_records) == ("append", 3, 0)
    assert store.export_delta("t", lake).version == result.version
    before = jjq.ReadPoint.of(store.topic("t"))

    store.overwrite_topic("t", rows([0, 3, 6, 9], "b"), "day = '2024-01-01'")
    assert exported(store, lake) == ("rewrite", 4 if partition_by else 12)
    store.delete_rows("t", "day = '2024-01-02'")
    rows_in_the_same_files = 4 if key else 8
    assert exported(store, lake) == ("rewrite", 0 if partition_by else rows_in_the_same_files)
    store.restore_topic("t", before)
    assert exported(store, lake) == ("rewrite", 8 if partition_by or key else 12)

    store.alter_topic("t", add_columns={"more": "timestamp_ntz"}, partitions=None if key else 3)
    assert exported(store, lake)[1] == 0
    if key:
        store.topic("t").push({"id": 1, "day": None})
    else:
        store.topic("t").push({"id": 1, "day": None}, partition=2)
        store.topic("t").trim(-2)
    exported(store, lake)
    store.topic("t").empty()
    assert exported(store, lake) == ("rewrite", 0)
