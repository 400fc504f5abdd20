"""The life cycle of large objects, which are stored once per SHA-256 and removed with their last record.

A push adds its reference to the catalog before it stores the object or the record, and objects are removed only in a
transaction that sees no reference. So every record's object exists, and every file has a row. A reference without an
offset belongs to a running push, which holds the objects lock, or to a dead one, whose row says whether its record may
exist. A staged object is treated like that of a dead push, because its commit may or may not follow.
"""

import contextlib
import itertools
import logging
import uuid
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import IO, Any
lazy import tempfile

import pyarrow as pa

from jjq.access.objects import HEADER, ObjectRecord
from jjq.base.checks import counted
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.continuations import successor
from jjq.catalog.snapshot_rows import BASE_REFERENCE_FLAG
from jjq.columns import compute as pc
from jjq.errors import DamagedSegment, InvalidArgument, JjqError, StoreClosed, StoreError, TopicDeleted
from jjq.format.sealed import BATCH_BYTES
from jjq.model import Position
from jjq.storage.bucket.large_objects import download
from jjq.storage.context import Context
from jjq.storage.objects import ObjectUpload

log = logging.getLogger("jjq.objects")
# A push that died leaves a reference without an offset. This long after that is noticed, the topic is searched for its
# record, unless retention has removed everything of that age.
_MARGIN_US = 86_400_000_000


@contextlib.contextmanager
def upload(context: Context) -> Iterator[ObjectUpload]:
    """Starts an upload. The shared lock keeps cleanup away from it, however long it takes."""
    context.check_open(write=True)
    with context.coordinator.objects_lock(shared=True), context.objects.upload() as new_upload:
        yield new_upload


def push_upload(
    context: Context, topic_id: str, data: ObjectUpload, record: ObjectRecord, push: Callable[..., Position]
) -> Position:
    """Stores a complete upload and pushes its record. Call it inside the `upload` block."""
    references = context.catalog.objects
    reference = _reserve(context, topic_id, data)
    may_be_pushed = False
    try:
        data.keep()
        references.begin(reference, local=context.objects.keeps_local_copy)
        may_be_pushed = True
        headers = [*record.headers, (HEADER, f"sha256:{data.digest}".encode())]
        position = push(
            record.value, key=record.key, headers=headers, timestamp=record.timestamp, partition=record.partition
        )
    except BaseException as error:
        # After an interrupt or a disk error the record may exist, or appear after the next boot.
        was_refused = isinstance(error, JjqError) and not isinstance(error, StoreError)
        if not may_be_pushed or was_refused:
            with contextlib.suppress(JjqError):
                references.drop_reference(reference)
        raise
    try:
        references.set_position(reference, position.partition, position.offset)
    except JjqError as error:  # the record and its object are stored, and maintenance finds the offset
        log.warning("could not save the position of a record that refers to object %s: %s", data.digest, error)
    return position


def stage_upload(context: Context, topic_id: str, data: ObjectUpload) -> None:
    """Stores a complete upload as an orphan, whose record maintenance finds later. Call it inside the `upload` block."""
    references = context.catalog.objects
    reference = _reserve(context, topic_id, data)
    data.keep()
    references.begin(reference, local=context.objects.keeps_local_copy)
    references.mark_orphan(reference)


def _reserve(context: Context, topic_id: str, data: ObjectUpload) -> str:
    """Adds a reference from the topic or its latest successor, and returns its ID."""
    references = context.catalog.objects
    reference = uuid.uuid4().hex
    references.reserve(reference, data.digest, data.size, topic_id, context.now_us())
    current_topic = successor(context.catalog.driver, topic_id)
    if current_topic is not None:  # the topic has been corrected already; a later correction would copy the reference
        references.drop_reference(reference)
        return _reserve(context, current_topic.id, data)
    return reference


def locate_orphans(context: Context, topic_ids: Collection[str]) -> None:
    """Finds the records of the orphans in a table's topics, which are references that have no position yet.

    An erasure needs the positions to delete the objects of the records that it erases. An orphan stays if none of the
    topics has such a record, because its commit may yet follow.
    """
    references = context.catalog.objects
    now = context.now_us()
    _settle_dead_pushes(context, now)
    all_orphans = _group_orphans(references.orphans(now + _MARGIN_US))
    orphans_by_topic = {topic_id: orphans for topic_id, orphans in all_orphans.items() if topic_id in topic_ids}
    records_by_topic = {}
    for topic_id, orphans in orphans_by_topic.items():
        with contextlib.suppress(TopicDeleted):
            records_by_topic[topic_id] = list(_find_records(context, topic_id, set(orphans.values())))
    committed_digests = {record["hash"] for records in records_by_topic.values() for record in records}
    for topic_id, records in records_by_topic.items():
        orphans = orphans_by_topic[topic_id]
        if located_references := [reference for reference, digest in orphans.items() if digest in committed_digests]:
            references.resolve_orphans(topic_id, located_references, records, now)


def _group_orphans(orphans: Iterable[tuple[str, str, str]]) -> dict[str, dict[str, str]]:
    """Returns the digest of each reference, by topic ID."""
    orphans_by_topic: dict[str, dict[str, str]] = {}
    for reference, digest, topic_id in orphans:
        orphans_by_topic.setdefault(topic_id, {})[reference] = digest
    return orphans_by_topic


def open_object(context: Context, digest: str) -> IO[bytes]:
    """Opens the local copy, or else downloads the object to a temporary file, so that it is verified before use."""
    try:
        return context.objects.open(digest)
    except InvalidArgument, DamagedSegment:
        key = context.catalog.uploads.live_key(digest)
        if key is None:
            raise
    create: Callable[[], IO[bytes]] = tempfile.TemporaryFile if context.read_only else context.storage.temporary_file
    return download(context.cold.objects(), key, digest, create, context.location)


def sweep(context: Context) -> tuple[int, int]:
    """Removes unreferenced objects. Returns their number and total bytes."""
    references = context.catalog.objects
    now = context.now_us()
    references.drop_expired_references(now, _MARGIN_US)
    _settle_dead_pushes(context, now)
    _resolve_orphans(context, now)
    sizes = []
    for digest, size in references.list_unreferenced():
        if references.drop_if_unreferenced(digest, context.objects.remove):
            sizes.append(size)
    return len(sizes), sum(sizes)


def _settle_dead_pushes(context: Context, now: int) -> None:
    references = context.catalog.objects
    if references.has_pending() or context.objects.has_unfinished():
        # Without running uploads, everything unfinished belongs to a dead push. Otherwise this waits for a later run.
        with context.coordinator.objects_lock(shared=False) as is_locked:
            if is_locked:
                references.mark_orphans(now)
                context.objects.remove_unfinished()


def _resolve_orphans(context: Context, now: int) -> None:
    """Replaces the references of dead pushes with references to the records that really exist, if any."""
    references = context.catalog.objects
    for topic_id, orphans in _group_orphans(references.orphans(now - _MARGIN_US)).items():
        try:
            records = list(_find_records(context, topic_id, set(orphans.values())))
        except StoreClosed:
            raise
        except (JjqError, OSError) as error:
            log.warning("keeping the objects of interrupted pushes for another day: %s", error)
            references.postpone_orphans(list(orphans), now)
        else:
            references.resolve_orphans(topic_id, list(orphans), records, now)


def find_references(context: Context, digests: set[str]) -> list[dict[str, Any]]:
    """Searches all topics for the records that refer to these objects."""
    return [
        {"topic_id": topic.id, **record}
        for topic in context.catalog.topics()
        for record in _find_records(context, topic.id, digests)
    ]


def share(context: Context, source_ids: list[str], target_id: str, start_offsets: Sequence[int] = ()) -> None:
    """Adds references for the records that were copied to another topic, so that their objects outlive the sources."""
    rows = (*context.catalog.driver.rows("objects_of_topic", topic_id=source) for source in source_ids)
    _add_references(context, target_id, rows, start_offsets)


def share_from_name(context: Context, name: str, target_id: str) -> None:
    """Like `share`, with a topic and all that it has replaced as the sources."""
    _add_references(context, target_id, context.catalog.driver.rows("objects_of_name", name=name))


def _add_references(
    context: Context, target_id: str, digest_rows: Iterable[Sequence[str]], start_offsets: Sequence[int] = ()
) -> None:
    if digests := {digest for (digest,) in digest_rows}:
        records = list(_find_records(context, target_id, digests, start_offsets))
        context.catalog.objects.resolve_orphans(target_id, [], records, context.now_us())


def _find_records(
    context: Context, topic_id: str, digests: set[str], start_offsets: Sequence[int] = ()
) -> Iterator[dict[str, Any]]:
    """Yields the hash, partition and offset of each record of a topic that refers to one of the objects.

    Only headers are read. With `start_offsets`, the log is searched from those offsets on.
    """
    topic = context.topic_row(topic_id)
    reader = context.reader(topic_id, topic.name)
    references = pa.array([f"sha256:{digest}".encode() for digest in digests], pa.binary())
    # This closes torn active files. Otherwise recovery after a reboot could still find a record in their tails.
    context.storage.appender.roll(topic, context.now_us())
    base_files = {snapshot.partition: snapshot.file for snapshot in context.catalog.snapshots.base_snapshots(topic_id)}
    for partition in range(topic.partitions):
        offsets = reader.offsets(partition)
        start = start_offsets[partition] if start_offsets else offsets.start
        slices = reader.plan(partition, start, offsets.end, skip_lost=True)
        base_batches = (
            context.storage.segments(topic, partition).scan(base_files[partition]) if partition in base_files else ()
        )
        for batch in itertools.chain(
            (rows.select(["_offset", "_headers"]) for _, rows in base_batches),
            reader.read(slices, pa.schema([]), ("_offset", "_headers"), BATCH_BYTES),
        ):
            values = pc.struct_field(pc.list_flatten(batch.column("_headers")), [1])
            if not pc.any(pc.is_in(values, references)).as_py():
                continue
            for row in batch.drop_null().to_pylist():
                for header in row["_headers"]:
                    digest = (header["value"] or b"").decode("ascii", "replace").removeprefix("sha256:")
                    if header["key"] == HEADER and digest in digests:
                        offset = row["_offset"]
                        if offset < offsets.start:  # only the partition's base still has this record
                            offset += BASE_REFERENCE_FLAG
                        yield {"hash": digest, "partition": partition, "record_offset": offset}


def find_problems(context: Context) -> list[tuple[str, str]]:
    """`(path, problem)` for each referenced object that is missing or damaged."""
    findings = []
    for digest, _, _, references in context.catalog.objects.all():
        if not references:
            continue
        if not context.objects.keeps_local_copy and context.catalog.uploads.live_key(digest):
            continue  # the verifier checks the objects in the bucket
        path = str(context.objects.location(digest))
        try:
            context.objects.open(digest).close()
        except InvalidArgument:
            # The file must exist only if a push got as far as writing its record, and it is not archived.
            records = context.catalog.objects.count_begun(digest)
            if records and not context.catalog.uploads.live_key(digest):
                records_refer = counted(records, "record refers", "records refer")
                findings.append((path, f"the object is missing; {records_refer} to it"))
        except DamagedSegment:
            findings.append((path, "the object does not match its checksum"))
        except StoreError as error:
            raise_unless_damage(error)
            findings.append((path, error.message))
    return findings
