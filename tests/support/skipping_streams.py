"""Streams with skipChangeCommits, and the topic that they read."""

import pyarrow as pa
import pytest

from tests.support import readers


@pytest.fixture
def topic(store):
    created = store.create_topic("t", schema={"id": int}, partitions=2, sync="none")
    push(store, 1, 2)
    return created


def push(store, *numbers):
    for n in numbers:
        store.topic("t").push({"id": n}, partition=n % 2)


def ids(rows):
    return sorted(row["id"] for row in rows)


def skipping(store, **options):
    return readers.stream(store, **{"skipChangeCommits": True, "startingOffsets": "earliest"} | options)


def drain(reader, start=None):
    end, batches = readers.drain(reader, start or reader.initialOffset())
    return end, ids(row for batch in batches for row in batch)


def load_with_time(store, n, time):
    store.overwrite_topic("t", pa.table({"id": [n], "_timestamp": [time]}), f"id = {n}")
