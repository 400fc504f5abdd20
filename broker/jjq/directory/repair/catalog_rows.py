"""Catalog writes used by repair. They require exclusive access to the store."""

import dataclasses
import uuid
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import pyarrow as pa

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.file_links import LINK_TABLES, link_topics
from jjq.catalog.released_names import drop_lost_releases
from jjq.catalog.rows import (
    PartitionRow,
    Positions,
    Statements,
    add_garbage,
    add_segments,
    insert_topic,
    pack_positions,
    retire_upload,
    start_lineage,
    unpack_positions,
    update_partition,
)
from jjq.catalog.writers import REMEMBERED_BATCHES, add_batch, batch_record
from jjq.directory.sqlite import SqliteDriver
from jjq.model import DRAFT_PREFIX, Segment, TopicRow, WriterInfo

type Lineages = Sequence[tuple[int, int]]  # (number, start offset)


@dataclasses.dataclass(frozen=True, slots=True)
class RebuiltPartition:
    """The rebuilt state of one partition."""

    row: PartitionRow
    segments: Sequence[Segment]
    lineages: Lineages


def restore_topic(
    catalog: Catalog, topic: TopicRow, schemas: Mapping[int, pa.Schema | None], partitions: Sequence[RebuiltPartition]
) -> None:
    """Adds a topic with its schemas, partitions, segments and lineages."""
    with catalog.driver.write(durable=True) as tx:
        insert_topic(tx, topic, schemas)
        for partition in partitions:
            tx.run("add_partition", **dataclasses.asdict(partition.row))
            for segment in partition.segments:
                if segment.key is not None:
                    _add_upload(tx, segment.key, segment.uuid, segment.length, "pending")
            add_segments(tx, topic.id, partition.row.partition, partition.segments)
            for number, start in partition.lineages:
                tx.run(
                    "add_lineage",
                    topic_id=topic.id,
                    partition=partition.row.partition,
                    number=number,
                    start_offset=start,
                )


def _add_upload(tx: Statements, key: str, subject: str, size: int, state: str) -> None:
    tx.run("add_upload", key=key, subject=subject, state=state, bytes=size, evicted=1, now=now_us())


def restore_archive(catalog: Catalog, objects: Sequence[Mapping[str, Any]], local_ids: Sequence[str]) -> None:
    """Adds archived large objects from their sidecars, and marks the `local_ids` segments and objects as not evicted.

    The offsets of the objects' records are unknown, so maintenance searches for them as after an interrupted push.
    """
    with catalog.driver.write(durable=True) as tx:
        for sidecar in objects:
            digest = sidecar["object"]
            tx.run("add_object", hash=digest, bytes=sidecar["bytes"], created_at=now_us())
            _add_upload(tx, sidecar["key"], digest, sidecar["bytes"], "live")
            for topic_id in sidecar["topics"]:
                tx.run("add_orphaned_reference", id=uuid.uuid4().hex, hash=digest, topic_id=topic_id, now=now_us())
        tx.run_many("set_upload_evicted", [{"subject": subject, "evicted": 0} for subject in local_ids])


def carry_over_dead_uploads(older_catalog: Catalog, catalog: Catalog) -> None:
    """Keeps objects that awaited deletion from leaking. Call it last, so that it leaves live rows alone."""
    columns, rows = cast(SqliteDriver, older_catalog.driver).table("uploads")
    dead_rows = [row for row in rows if row[columns.index("state")] == "dead"]
    cast(SqliteDriver, catalog.driver).fill_table("uploads", columns, dead_rows)


class KnownBatch(NamedTuple):
    """A committed batch. Its topic IDs and run ID tell a repeat from other rows with the same number."""

    positions: Positions
    topic_ids: dict[str, str]  # by name; older versions did not record them
    run_id: str | None


def restore_writer(catalog: Catalog, writer: WriterInfo, batches: Mapping[int, KnownBatch]) -> None:
    """Adds a writer with the batches it is known to have committed."""
    with catalog.driver.write(durable=True) as tx:
        for batch, (positions, topic_ids, run_id) in batches.items():
            if batch <= writer.last_batch - REMEMBERED_BATCHES:
                continue
            # Older releases recorded no topic IDs, so their batches are stored with only their positions.
            if topic_ids.keys() >= positions.keys():
                add_batch(tx, (writer.id, batch, writer.query_id), positions, run_id, writer.updated_at, topic_ids)
            else:
                tx.run(
                    "add_writer_batch",
                    writer_id=writer.id,
                    batch_id=batch,
                    positions=pack_positions(positions),
                    run=run_id,
                )
        tx.run("set_writer", **dataclasses.asdict(writer))


# Like cursors, these tables cannot be rebuilt from files, so they are copied from an older catalog.
_COPIED_TABLES = (
    *("channels", "channel_partitions", "channel_leases", "versions", "version_details", "feed_versions"),
    *("version_user_metadata", "objects", "object_references", "pushed", "pipes", "pipe_positions", "pipe_rescues"),
    *("changed_blocks", *LINK_TABLES),
)
_STALE_PIPE = (
    "the catalog was rebuilt, so the pipe's position may not match its target; run `jjq pipe rebuild`, "
    "or resume it and accept repeated or missing rows"
)


def carry_over(older_catalog: Catalog, catalog: Catalog, move: Callable[[Statements], None]) -> None:
    """Copies what no file records, such as channels, pipes and object references, from an older catalog.

    `move` transfers the copied rows of corrected topics to their successors. Rows of topics that no longer exist are
    then dropped, in-flight records are released for redelivery, and pipes are stopped.
    """
    for name in _COPIED_TABLES:
        cast(SqliteDriver, catalog.driver).fill_table(name, *cast(SqliteDriver, older_catalog.driver).table(name))
    with catalog.driver.write(durable=True) as tx:
        tx.run_many(
            "set_meta", [{"key": key, "value": value} for key, value in older_catalog.driver.rows("repaired_meta")]
        )
        move(tx)
        for statement in (
            "drop_lost_channels",
            "drop_lost_channel_partitions",
            "drop_lost_channel_leases",
            "free_channel_leases",
            "drop_lost_object_references",
            "drop_lost_pushed",
            "drop_lost_meta",
            "drop_lost_changed_blocks",
        ):
            tx.run(statement)
        drop_lost_releases(tx)
        # A later draft may have got the ID of one that was discarded after the backup.
        draft_ids = [row.id for row in older_catalog.topics() if row.name.startswith(DRAFT_PREFIX)]
        tx.run_many("drop_changed_blocks", [{"topic_id": draft_id} for draft_id in draft_ids])
        tx.run("stop_pipes", problem=_STALE_PIPE)
        # Records pushed since the backup may also refer to these objects.
        tx.run("doubt_object_references", now=now_us())
        for topic_id, *_ in tx.rows("topics"):  # a topic may have gained partitions since the backup
            tx.run("fill_channel_partitions", topic_id=topic_id)


def restore_garbage(catalog: Catalog, paths: Sequence[str], deleted_topics: Sequence[TopicRow], now: int) -> None:
    with catalog.driver.write(durable=True) as tx:
        add_garbage(tx, paths, now)
        link_topics(tx, deleted_topics, now)


def fill_positions(catalog: Catalog) -> int:
    """Adds missing subscriber and channel positions at offset 0. Returns their number."""
    with catalog.driver.write(durable=True) as tx:
        queries = ("fill_cursors", "fill_channel_partitions")
        return sum(tx.run(name, topic_id=topic_id) for topic_id, *_ in tx.rows("topics") for name in queries)


def writer_batches(catalog: Catalog, writer_id: str) -> dict[int, KnownBatch]:
    """Returns a writer's batches by batch ID."""
    batches = {}
    for batch, positions in catalog.driver.rows("writer_batches", writer_id=writer_id):
        record = batch_record(catalog.driver, writer_id, batch)
        batches[batch] = KnownBatch(unpack_positions(positions), record.topic_ids, str(record.run) or None)
    return batches


def replace_segment(
    catalog: Catalog, topic_id: str, partition: int, old_segment: Segment, new_segments: Sequence[Segment]
) -> None:
    """Replaces a damaged segment with salvaged segments and placeholders for the lost ranges."""
    with catalog.driver.write(durable=True) as tx:
        tx.run("drop_segment", topic_id=topic_id, partition=partition, base=old_segment.base, uuid=old_segment.uuid)
        if new_segments[0].uuid != old_segment.uuid:  # otherwise only the row is corrected, and its upload stays live
            retire_upload(tx, old_segment.uuid, now_us())
        add_segments(tx, topic_id, partition, [dataclasses.replace(segment, key=None) for segment in new_segments])


def raise_prefix_max_ts(catalog: Catalog, topic_id: str, partition: int, prefix_max_ts: int) -> None:
    """Raises a partition's running maximum timestamp to at least `prefix_max_ts`."""
    row = catalog.partition(topic_id, partition)
    if row.prefix_max_ts < prefix_max_ts:
        with catalog.driver.write(durable=True) as tx:
            update_partition(tx, row, prefix_max_ts=prefix_max_ts)


def replace_active(catalog: Catalog, row: PartitionRow, new_segments: Sequence[Segment], boot_id: str) -> None:
    """Replaces a damaged active file with salvaged segments.

    A lineage starts at the new end, because the file may have held more records, whose offsets will be reused.
    """
    if new_segments:
        row = dataclasses.replace(row, end_offset=new_segments[-1].end, prefix_max_ts=new_segments[-1].prefix_max_ts)
    with catalog.driver.write(durable=True) as tx:
        add_segments(tx, row.topic_id, row.partition, new_segments)
        update_partition(tx, start_lineage(tx, row, row.end_offset), active=None, boot_id=boot_id)
