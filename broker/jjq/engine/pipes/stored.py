"""Questions about the rows that a pipe's target already has, and the changes of type that depend on them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.pipes import PipeCatalog
from jjq.columns import compute as pc
from jjq.columns.provisional import Path, can_replace, replaced
from jjq.columns.schema import check_schema
from jjq.decoding.names import SOURCE
from jjq.engine.early_closes import close_early
from jjq.engine.snapshots.files import SnapshotFile
from jjq.storage.context import Context


def stored_rows(
    context: Context, topic: Topic, columns: Sequence[str], metadata: Sequence[str] = ()
) -> Iterator[pa.RecordBatch]:
    """Every record, including replaced rows and deletes. The bases come last, since records move there from the log."""
    metadata = [*metadata, "_offset"]
    starts = {each.partition: each.start for each in topic.offsets()}  # `earliest` would warn that it omits the bases
    yield from topic._fixed().read(starts, columns=columns, metadata=metadata)
    for base in (each for each in topic.table_snapshots() if each.is_base):
        yield from SnapshotFile(context, topic.name, base).rows(
            [(base.start, base.end)], topic.select(columns), metadata
        )


def replace_types(context: Context, topic: Topic, wanted: Mapping[Path, pa.Field]) -> None:
    """Replaces provisional types, and makes final those that a stored value needs. No file is rewritten.

    It does nothing if the schema has changed since `topic` was opened. Otherwise the batches in flight of all pipes into
    the topic are overtaken, because their values have not been checked.
    """
    version = topic.schema_version
    columns = list({path[0] for path in wanted})
    changes: dict[Path, pa.Field | None] = dict(wanted)

    def check(batches: Iterable[pa.RecordBatch]) -> None:
        for rows in (each.to_struct_array() for each in batches):
            changes.update({path: None for path in wanted if not can_replace(rows, path)})

    def change() -> None:
        with context.storage.topics.lock(topic.id) as lock:
            if (row := context.topic_row(topic.id)).schema_version != version:
                return
            row = close_early(context, lock, row)
            if {each.partition: each.end_offset for each in context.catalog.partitions(topic.id)} != ends:
                check(topic._fixed().read(ends, columns=columns))
            lock.save(
                replace(row, schema=check_schema(replaced(row.schema or (), changes)), schema_version=version + 1)
            )
            PipeCatalog(context.catalog.driver).overtake(topic.id)

    ends = {each.partition: each.end for each in topic.offsets()}
    check(stored_rows(context, topic, columns))
    context.catalog.retry(change)


def source_ends(context: Context, target: Topic, source: str) -> dict[int, int]:
    """By partition of a source, the offset after the last record that has a row in the target."""
    ends: dict[int, int] = {}
    topic, partition, offset = SOURCE.names
    for batch in stored_rows(context, target, SOURCE.names) if has_origins(target.schema) else ():
        own = pa.table(batch.select(SOURCE.names).filter(pc.equal(batch[topic], source)).drop_null())
        for row in own.group_by(partition, use_threads=False).aggregate([(offset, "max")]).to_pylist():
            ends[row[partition]] = max(ends.get(row[partition], 0), row[f"{offset}_max"] + 1)
    return ends


def updated_rows(context: Context, target: Topic) -> int:
    """The records of a keyed target that repeat another's source position, as a row does after SQL's UPDATE."""
    if not (target.key and has_origins(target.schema)):
        return 0
    names = SOURCE.names[1:]
    parts = dict[int, list[pa.RecordBatch]]()
    for batch in filter(len, stored_rows(context, target, names, ["_partition"])):
        parts.setdefault(batch["_partition"][0].as_py(), []).append(batch.select([*names, "_offset"]))
    repeats = 0
    for batches in parts.values():
        groups = pa.Table.from_batches(batches).group_by(names, use_threads=False)
        found = groups.aggregate([("_offset", "min"), ("_offset", "max")])
        repeats += pc.sum(pc.not_equal(found["_offset_min"], found["_offset_max"])).as_py()
    return repeats


def has_origins(schema: pa.Schema | None) -> bool:
    """Whether a pipe has written to a topic with this schema."""
    return schema is not None and set(SOURCE.names) <= set(schema.names)
