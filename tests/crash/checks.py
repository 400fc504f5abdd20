"""Snapshots of a store's contents as plain values, for comparison."""

from pathlib import Path
from typing import Any

import pyarrow as pa

import jjq

METADATA = ("_offset", "_key")
Rows = list[tuple[Any, ...]]  # (offset, key, column values ...)
Partition = tuple[int, Rows]  # first offset and the rows from there
State = dict[str, Any]


def open_alone(path: Path) -> jjq.Store:
    """Open a store without background maintenance, so that disk operations have a repeatable order."""
    return jjq.open(path, maintenance=False)


def rows_of(topic: jjq.Topic, partition: int) -> Partition:
    """The rows of a partition. Its offsets must be contiguous."""
    start = topic.offsets()[partition].start
    rows = tuples(topic.read(metadata=METADATA, partitions=[partition]).read_all())
    assert [row[0] for row in rows] == list(range(start, start + len(rows))), "offsets are not dense"
    return start, rows


def sliced_rows_of(store: jjq.Store, topic: jjq.Topic, partition: int) -> Partition:
    """The rows of a partition, planned and then read as Spark does."""
    bounds = topic.offsets()[partition]
    slices = topic.plan(partition, bounds.start, bounds.end)
    batches = list(store.read_slices(slices, metadata=METADATA))
    return bounds.start, tuples(pa.Table.from_batches(batches)) if batches else []


def tuples(table: pa.Table) -> Rows:
    columns = [table[name].to_pylist() for name in table.schema.names if name not in METADATA]
    return list(zip(table["_offset"].to_pylist(), table["_key"].to_pylist(), *columns, strict=True))


def contents(store: jjq.Store) -> State:
    """Each topic's columns, settings and rows, and each writer's progress and run."""
    columns, batches = store.context.catalog.driver.table("writer_batches")
    writer, batch, run = (columns.index(name) for name in ("writer_id", "batch_id", "run"))
    runs = {(row[writer], row[batch]): row[run] for row in batches}
    state: State = {"writers": {each.id: (each.last_batch, runs[each.id, each.last_batch]) for each in store.writers()}}
    for topic in store.topics():
        state[topic.name] = {
            "columns": None if topic.schema is None else topic.schema.names,
            "sync": topic.config.sync,
            "retention": topic.config.retention_us,
            "rows": {partition: rows_of(topic, partition) for partition in range(topic.partitions)},
            "subscribers": {each.name: each.positions() for each in store.subscribers(topic.name)},
            "channels": {
                each.name: store.context.catalog.driver.rows("channel_places", channel_id=each.id)
                for each in store.channels(topic.name)
            },
        }
    return state


def assert_seeks_find_every_record(topic: jjq.Topic) -> None:
    """A seek to the time of any record finds the first record that is not older."""
    for partition in range(topic.partitions):
        rows = topic.read(columns=[], metadata=["_offset", "_timestamp"], partitions=[partition]).read_all()
        first_offsets: dict[int, int] = {}
        for offset, time in zip(rows["_offset"].to_pylist(), rows["_timestamp"].cast("int64").to_pylist(), strict=True):
            first_offsets.setdefault(time, offset)
        assert {time: topic.offset_for_timestamp(time)[partition] for time in first_offsets} == first_offsets
