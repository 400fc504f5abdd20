"""Finds committed files that are newer than the catalog, as in a careless copy of a running store.

Each file is examined before the catalog is asked about it, so concurrent writers cause no false alarm.
"""

import contextlib
import functools
import os
from collections.abc import Callable, Iterator
from pathlib import Path

from jjq.base import filesystem
from jjq.base.error_causes import raise_unless_damage
from jjq.catalog.base import Catalog
from jjq.catalog.rows import PartitionRow
from jjq.config import MAX_PARTITIONS
from jjq.directory import layout, sidecars, topic_file
from jjq.directory.inventory import in_use, uncatalogued_topics
from jjq.directory.log.recovery import survey
from jjq.directory.log.salvage import read_index
from jjq.errors import DamagedSegment, StoreFormat, TopicDeleted
from jjq.format.codec import BATCH, ENTRY_SIZE, IndexEntry, valid_prefix
from jjq.format.stream import segment_damage_error
from jjq.model import TopicRow
from jjq.reports import RUN_REPAIR, Problem
from jjq.storage.topic_cache import TopicMetadata
from jjq.system import files, platform


def newer_files(root: Path, catalog: Catalog) -> Iterator[Problem]:
    """Yields a problem for each topic or partition that has records which the catalog lacks."""
    committed_end_offsets = functools.cache(lambda: _read_manifest_end_offsets(root))
    for directory, name in uncatalogued_topics(root, catalog):
        message = f"the catalog lacks topic {name!r}, which has records in {directory}"
        yield Problem("catalog", message, RUN_REPAIR, name, path=str(directory))
    for topic in catalog.topics():
        with contextlib.suppress(TopicDeleted):
            yield from _find_topic_problems(root, catalog, topic, committed_end_offsets)


def _find_topic_problems(
    root: Path, catalog: Catalog, topic: TopicRow, committed_end_offsets: Callable[[], dict[str, int]]
) -> Iterator[Problem]:
    """Yields a problem for each sign that a topic's files are newer than the catalog.

    The signs are additional partitions, a later name or schema, and later records.
    """
    path = topic_file.path_of(root, topic.id)
    newer_row = newer_definition(root, catalog, topic.id)
    counts = [0 if newer_row is None else newer_row.partitions]
    for directory in layout.partition_directories(root / layout.topic_key(topic.id)):
        keys = (str(file.relative_to(root)) for file in layout.segment_files(directory))
        if topic.partitions <= int(directory.name) < MAX_PARTITIONS and not all(map(catalog.is_garbage, keys)):
            counts.append(int(directory.name) + 1)
    if max(counts) > (count := catalog.partition_count(topic.id)):
        message = f"the catalog has only {count} of the {max(counts)} partitions of topic {topic.name!r}"
        yield Problem("catalog", message, RUN_REPAIR, topic.name, path=str(path))
    elif newer_row is not None:
        message = f"the catalog is outdated: {path} has a later name or schema of topic {topic.name!r}"
        yield Problem("catalog", message, RUN_REPAIR, topic.name, path=str(path))
    for partition in range(topic.partitions):
        if newer_path := _find_newer_file(root, catalog, topic.id, partition, committed_end_offsets):
            message = f"the catalog is outdated: it lacks {newer_path}, which has later records of topic {topic.name!r}"
            yield Problem("catalog", message, RUN_REPAIR, topic.name, partition, str(newer_path))


def _read_manifest_end_offsets(root: Path) -> dict[str, int]:
    manifests = sorted(
        (manifest for _, manifest in sidecars.manifests(root)), key=lambda manifest: manifest.committed_at
    )
    return {file.segment.uuid: file.segment.end for manifest in manifests for file in manifest.segments}


def _find_newer_file(
    root: Path, catalog: Catalog, topic_id: str, partition: int, committed_end_offsets: Callable[[], dict[str, int]]
) -> Path | None:
    """Returns a file of the partition that has records which the catalog lacks.

    The first write to a partition waits for this check. Known files are therefore ruled out by name, without a query or
    a `Path` object for each.
    """
    key = layout.partition_key(topic_id, partition)
    try:
        names = os.listdir(root / key)
    except FileNotFoundError, NotADirectoryError:
        return None
    live_ids = {row[0] for row in catalog.driver.rows("segment_ids", topic_id=topic_id, partition=partition)}
    live_ids.add(catalog.partition(topic_id, partition).active)
    garbage = {row[0] for row in catalog.driver.rows("garbage_between", after=f"{key}/", before=f"{key}/~")}
    unknown_names = sorted(
        name for name in names if name.partition(".")[0] not in live_ids and f"{key}/{name}" not in garbage
    )
    # The JSON file beside a sealed file decides for both.
    json_ids = {name.removesuffix(layout.JSON) for name in unknown_names if name.endswith(layout.JSON)}
    unknown_names = [name for name in unknown_names if name.removesuffix(layout.SEALED) not in json_ids]
    directory = root / key
    paths = (directory / name for name in unknown_names if layout.is_segment_file(name))
    return next((path for path in paths if is_newer(root, catalog, path, committed_end_offsets)), None)


class WriteGuard:
    """Refuses writes that would take the offsets of records which the catalog lacks. Repair could not place those."""

    def __init__(self, root: Path, catalog: Catalog) -> None:
        self._root = root
        self._catalog = catalog
        self._checked_topic = ""  # spares a write to many partitions from reading the topic's file for each

    def check(self, topic_id: str, partition: int) -> None:
        """Raises StoreFormat if the topic's definition or the partition's files are newer than the catalog."""
        root = self._root
        catalog = self._catalog
        if topic_id != self._checked_topic and newer_definition(root, catalog, topic_id):
            raise self._outdated_error(topic_file.path_of(root, topic_id))
        self._checked_topic = topic_id
        if path := _find_newer_file(
            root, catalog, topic_id, partition, functools.cache(lambda: _read_manifest_end_offsets(root))
        ):
            raise self._outdated_error(path)

    def _outdated_error(self, path: Path) -> StoreFormat:
        return StoreFormat(
            f"cannot write, because the catalog is older than {path}, as after copying a store that was in use; "
            "close the store everywhere and run `jjq repair`, which recovers the later changes",
            path=str(self._root / layout.CATALOG),
        )


def newer_definition(root: Path, catalog: Catalog, topic_id: str) -> TopicRow | None:
    """Returns the definition in `topic.json` if it is newer than the catalog's.

    Every change goes to the catalog first, so such a catalog is outdated.
    """
    file = topic_file.read(root, topic_id)
    catalog_row = catalog.topic_by_id(topic_id)
    if file is None or catalog_row is None:
        return None
    row = file.row
    has_grown = row.partitions > catalog_row.partitions or row.schema_version > catalog_row.schema_version
    return row if has_grown or row.named_at > catalog_row.named_at else None


def is_newer(root: Path, catalog: Catalog, path: Path, end_offsets: Callable[[], dict[str, int]] = dict) -> bool:
    """Whether a file has committed records beyond the end of its partition.

    `end_offsets` returns the end offset of each file in the manifests.
    """
    end = 0
    replaces = None
    if path.suffix != layout.JSON and catalog.is_garbage(str(path.relative_to(root))):
        return False
    if path.suffix == layout.STREAM:
        index = read_index(path.with_suffix(layout.INDEX))
        end = index.end if any(entry.kind == BATCH for entry in index.entries) else 0
    elif path.suffix == layout.SEALED and not filesystem.exists(path.with_suffix(layout.JSON)):
        # A sealed file without a JSON marker has been committed, so a manifest has its end offset.
        end = end_offsets().get(path.stem, 0)
    elif path.suffix == layout.JSON:
        body = layout.read_json(path)
        if sidecar := sidecars.read_sidecar(body):
            end = sidecar.segment.end
            replaces = sidecar.replaces
        elif base_snapshot := sidecars.read_base_sidecar(body):
            end = base_snapshot.end
    if not end:
        return False
    row = catalog.partition(path.parent.parent.name, int(path.parent.name))
    # A copy of the active file does not count, because an interrupted repair or recovery leaves one.
    if end <= row.end_offset or replaces == [row.active] or end <= read_end_offset(root, catalog, row):
        return False
    key = str(path.relative_to(root))
    return not in_use(catalog, key) and not catalog.is_garbage(key) and filesystem.exists(path)


def read_end_offset(root: Path, catalog: Catalog, row: PartitionRow, *, recover: bool = True) -> int:
    """Returns a partition's end offset, ignoring a damaged active file.

    `recover` includes records that a reboot left unindexed.
    """
    try:
        if row.active is not None:
            index = root / layout.partition_key(row.topic_id, row.partition) / f"{row.active}{layout.INDEX}"
            return ((recover and recovered_entries(root, catalog, row)) or [last_entry(index)])[-1].end
    except (DamagedSegment, OSError) as error:
        raise_unless_damage(error)
    return row.end_offset


def recovered_entries(root: Path, catalog: Catalog, row: PartitionRow) -> list[IndexEntry]:
    """Returns the index entries that recovery would give an active file after a reboot, or [] if none is needed."""
    if row.boot_id == platform.boot_id():
        return []
    directory = root / layout.partition_key(row.topic_id, row.partition)
    schema = TopicMetadata(catalog, row.topic_id).physical_schema(row.active_schema)
    file_survey = survey(directory, row, schema, bytes.fromhex(row.topic_id), row.partition)
    return (
        []
        if file_survey.is_clean
        else [file_survey.entries[0]._replace(max_ts=row.prefix_max_ts), *file_survey.entries[1:]]
    )


def last_entry(index: Path, size: int | None = None) -> IndexEntry:
    """The last entry within `size` bytes of an index. Raises DamagedSegment or OSError."""
    fd = files.open_ro(index)
    try:
        position = max(0, (files.size(fd) if size is None else size) // ENTRY_SIZE - 1) * ENTRY_SIZE
        for entry in valid_prefix(files.pread(fd, ENTRY_SIZE, position)):
            return entry
    finally:
        files.close(fd)
    raise segment_damage_error(index, position, (0, 0), "the last entry of the index is invalid")
