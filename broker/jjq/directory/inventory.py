"""Compares the files in a store directory with the catalog.

The catalog is queried again for each file, so that files added by concurrent writers are recognised.
"""

import contextlib
from collections.abc import Iterator
from pathlib import Path

from jjq.base import filesystem
from jjq.catalog.base import Catalog
from jjq.directory import layout, sidecars, topic_file
from jjq.directory.log.check import has_no_records
from jjq.errors import TopicDeleted

TOPIC_FILES = (layout.TOPIC_FILE, layout.TOPIC_FILE + layout.UNFINISHED)


def in_use(catalog: Catalog, path: str) -> bool:
    """Whether a store-relative path belongs to a live segment, or is the directory of a live topic."""
    if match := layout.TOPIC_PATH.fullmatch(path):
        return catalog.topic_by_id(match["topic"]) is not None
    match = layout.SEGMENT_PATH.fullmatch(path)
    return match is not None and is_live(catalog, match["topic"], int(match["partition"]), match["uuid"])


def is_live(catalog: Catalog, topic_id: str, partition: int, uuid: str) -> bool:
    """Whether a segment or snapshot has a catalog row, or is the partition's active file."""
    with contextlib.suppress(TopicDeleted):  # checked first, because an active file may get its row at any moment
        if catalog.partition(topic_id, partition).active == uuid:
            return True
    return catalog.segment(uuid) is not None or catalog.snapshots.has(uuid)


def knows_topic(catalog: Catalog, topic_id: str) -> bool:
    """Whether a topic exists or is awaiting removal."""
    return catalog.topic_by_id(topic_id) is not None or catalog.is_garbage(layout.topic_key(topic_id))


def is_unused_topic(directory: Path) -> bool:
    """Whether a topic's directory has only the files that precede its catalog row."""
    return all(path.name in TOPIC_FILES or filesystem.is_dir(path) for path in filesystem.descendants(directory))


def uncatalogued_topics(root: Path, catalog: Catalog) -> Iterator[tuple[Path, str]]:
    """Yields (directory, name) for undeleted topics that have data files but no catalog row.

    A topic gets its row before its first push, so such a catalog is an old copy or belongs to another store.
    """
    for directory in layout.topic_directories(root):
        file = None if knows_topic(catalog, directory.name) else topic_file.read(root, directory.name)
        # The files are checked last, because the topic may have been deleted and removed in the meantime.
        if file is not None and not file.deleted and any(layout.data_files(directory)):
            yield directory, file.row.name


def unknown_files(root: Path, catalog: Catalog) -> list[str]:
    """Returns the store-relative paths of the files, outside quarantine, that do not belong to the store."""
    return [key for key in layout.walk(root) if not _is_known(root, catalog, key) and filesystem.exists(root / key)]


def _is_known(root: Path, catalog: Catalog, key: str) -> bool:
    """Whether the catalog, the store's layout or an unfinished write accounts for a file."""
    if match := layout.TOPIC_METADATA_PATH.fullmatch(key):
        # Maintenance removes an unused topic whose creator died. The catalog is checked a second time, because a
        # running creator may have added the topic's row meanwhile.
        return (
            knows_topic(catalog, match["topic"])
            or is_unused_topic(root / layout.topic_key(match["topic"]))
            or knows_topic(catalog, match["topic"])
        )
    match = layout.SEGMENT_PATH.fullmatch(key)
    if match is None:
        return layout.is_store_file(key)
    if in_use(catalog, key) or catalog.is_garbage(key) or catalog.is_garbage(layout.topic_key(match["topic"])):
        return True
    path = root / key
    json_path = path.with_name(match["uuid"] + layout.JSON)
    body = layout.read_json(json_path)
    return (
        sidecars.is_torn_marker(path, body)
        or (body is None and layout.is_blank(json_path))
        or sidecars.is_staged(body)
        or sidecars.is_rewrite(body)
        or (match["suffix"] in (layout.STREAM, layout.INDEX) and has_no_records(path.parent, match["uuid"]))
        or in_use(catalog, key)  # it may have been committed or appended to since the first check
    )
