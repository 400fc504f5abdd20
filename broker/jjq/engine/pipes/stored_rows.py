"""Questions about the rows that a pipe's target already has, and the changes of type that depend on them."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.pipes import PipeCatalog
from jjq.columns import compute as pc
from jjq.columns.provisional import FieldPath, apply_replacements, can_replace
from jjq.columns.schema import check_schema
from jjq.decoding.names import SOURCE_COLUMNS
from jjq.engine.early_closes import close_early
from jjq.engine.pipes.source_position_columns import SOURCE_POSITION
from jjq.engine.snapshots.files import FullSnapshotFile
from jjq.storage.context import Context


def stored_rows(
    context: Context, topic: Topic, columns: Sequence[str], metadata: Sequence[str] = ()
) -> Iterator[pa.RecordBatch]:
    """Yields every record of a topic, including replaced rows and deletes.

    The bases come last, since records can move there from the log during the read.
    """
    metadata = [*metadata, "_offset"]
    # Explicit offsets, because a read from `earliest` would warn that it omits the bases.
    start_offsets = {offsets.partition: offsets.start for offsets in topic.offsets()}
    yield from topic._fixed_handle().read(start_offsets, columns=columns, metadata=metadata)
    for snapshot in topic.table_snapshots():
        if snapshot.is_base:
            file = FullSnapshotFile(context, topic.name, snapshot)
            yield from file.rows([(snapshot.start, snapshot.end)], topic.select(columns), metadata)


def with_microseconds(batch: pa.RecordBatch) -> list[dict[str, Any]]:
    """Returns the rows as dictionaries, with `_timestamp` as an integer."""
    index = batch.schema.get_field_index("_timestamp")
    return list(batch.set_column(index, "_timestamp", batch[index].cast(pa.int64())).to_pylist())


def replace_types(context: Context, topic: Topic, new_fields: Mapping[FieldPath, pa.Field]) -> None:
    """Replaces provisional column types with those in `new_fields`, without rewriting any file.

    If a stored value needs a provisional type, that type becomes final instead. The uncommitted batches of all pipes
    into the topic are fenced, because their values have not been checked. Nothing happens if the schema has changed
    since `topic` was opened.
    """
    version = topic.schema_version
    columns = list({path[0] for path in new_fields})
    changes: dict[FieldPath, pa.Field | None] = dict(new_fields)

    def check_values(batches: Iterable[pa.RecordBatch]) -> None:
        """Sets the change to None, which makes the present type final, where these rows need that type."""
        for batch in batches:
            rows = batch.to_struct_array()
            changes.update({path: None for path in new_fields if not can_replace(rows, path)})

    def change_schema() -> None:
        with context.storage.topics.lock(topic.id) as lock:
            row = context.topic_row(topic.id)
            if row.schema_version != version:
                return
            row = close_early(context, lock, row)
            locked_end_offsets = {state.partition: state.end_offset for state in context.catalog.partitions(topic.id)}
            if locked_end_offsets != end_offsets:  # rows have arrived since the first check
                check_values(topic._fixed_handle().read(end_offsets, columns=columns))
            schema = check_schema(apply_replacements(row.schema or (), changes))
            lock.save(replace(row, schema=schema, schema_version=version + 1))
            PipeCatalog(context.catalog.driver).fence_pending_commits(topic.id)

    end_offsets = {offsets.partition: offsets.end for offsets in topic.offsets()}
    check_values(stored_rows(context, topic, columns))
    context.catalog.retry(change_schema)


def source_end_offsets(context: Context, target: Topic, source: str) -> dict[int, int]:
    """By partition of a source, the offset after the last record that has a row in the target."""
    if not has_source_columns(target.schema):
        return {}
    end_offsets: dict[int, int] = {}
    topic, partition, offset = SOURCE_COLUMNS.names
    for batch in stored_rows(context, target, SOURCE_COLUMNS.names):
        is_from_source = pc.equal(batch[topic], source)
        source_positions = pa.table(batch.select(SOURCE_COLUMNS.names).filter(is_from_source).drop_null())
        for row in source_positions.group_by(partition, use_threads=False).aggregate([(offset, "max")]).to_pylist():
            end_offsets[row[partition]] = max(end_offsets.get(row[partition], 0), row[f"{offset}_max"] + 1)
    return end_offsets


def count_updated_rows(context: Context, target: Topic) -> int:
    """Counts the source positions that several records of a keyed target share, as they do after SQL's UPDATE."""
    if not (target.key and has_source_columns(target.schema)):
        return 0
    names = SOURCE_POSITION
    batches_by_partition = dict[int, list[pa.RecordBatch]]()
    for batch in stored_rows(context, target, names, ["_partition"]):
        if len(batch):
            partition = batch["_partition"][0].as_py()
            batches_by_partition.setdefault(partition, []).append(batch.select([*names, "_offset"]))
    repeats = 0
    for batches in batches_by_partition.values():
        groups = pa.Table.from_batches(batches).group_by(names, use_threads=False)
        extremes = groups.aggregate([("_offset", "min"), ("_offset", "max")])
        repeats += pc.sum(pc.not_equal(extremes["_offset_min"], extremes["_offset_max"])).as_py()
    return repeats


def has_source_columns(schema: pa.Schema | None) -> bool:
    """Whether a pipe has written to a topic with this schema."""
    return schema is not None and set(SOURCE_COLUMNS.names) <= set(schema.names)
