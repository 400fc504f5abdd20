"""Recreates a store directory from the metadata in its cold store. The records stay in the bucket.

It writes the topic files and sidecars that an evicted store would have, and lets repair build the catalog from them.
"""

import bisect
import json
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.catalog.meta_keys import Meta
from jjq.directory import layout, sidecars, topic_file
from jjq.directory import root as directory
from jjq.directory.archive import safeguards
from jjq.directory.archive.alias_manifests import MANIFESTS
from jjq.directory.archive.topic_files import SAVED_TOPICS
from jjq.directory.objects import ObjectFiles
from jjq.directory.repair.candidates import Candidate, build_chain
from jjq.directory.repair.directory import DirectoryRepair
from jjq.directory.storage import DirectoryStorage
from jjq.errors import InvalidArgument, StoreNotFound
from jjq.model import Segment, is_id, segment_from_json
from jjq.reports import Progress, ProgressMeter, RestoredPartition, RestoreReport
from jjq.storage.bucket import cold, object_url, packs
from jjq.storage.bucket.object_store import OWNER, ObjectStore
from jjq.system import files

type Body = dict[str, Any]


def restore(url: object, root: Path, progress: Progress | None, adopt: bool) -> RestoreReport:
    """Recreates a store at `root` from the cold store at `url`; see `jjq.recovery.restore`.

    It writes the topic files and sidecars, from which repair builds the catalog. The records stay in the bucket. With
    `adopt`, the new store becomes the bucket's owner.
    """
    if filesystem.exists(root) and (
        not filesystem.is_dir(root) or any(path.name != layout.LOST_AND_FOUND for path in root.iterdir())
    ):
        raise InvalidArgument(f"{root} is not an empty directory; restore to a new one")
    settings = _find_store(object_url.check_url(url))
    report = RestoreReport(str(root), adopted=adopt)
    # Everything is fetched first, so that an outage leaves the directory untouched.
    metadata, data_keys = _fetch_metadata(settings.objects(), progress, report)
    topic_bodies = [topic_file.from_archive(body) for body in metadata[cold.TOPICS]]
    segments: dict[str, list[Body]] = {}
    for body in _drop_superseded_uploads(
        [body for body in metadata[cold.DATA] if "base" not in body], _fetch_abandoned_keys(settings.objects(), report)
    ):
        segments.setdefault(body["topic"], []).append(body)
    topics = {body["id"]: body for body in topic_bodies if is_id(body["id"])}
    files.make_dirs(root)
    report.needs_tokens = safeguards.require_tokens(root, topics.values())
    for topic_id, body in topics.items():
        missing_keys = _write_topic(root, body, segments.get(topic_id, []), data_keys)
        report.skipped += map(settings.objects().location, missing_keys)
    for snapshot in filter(None, map(sidecars.read_base_sidecar, metadata[cold.DATA])):
        partition_start = topics.get(snapshot.topic_id, {}).get("offsets", {}).get(str(snapshot.partition), [None])[0]
        if partition_start == snapshot.end:
            sidecars.write_base_sidecar(root / layout.partition_key(snapshot.topic_id, snapshot.partition), snapshot)
    for body in metadata[cold.OBJECTS]:
        path = ObjectFiles(root).sidecar(body["object"])
        if path.is_relative_to(root) and layout.is_store_file(str(path.relative_to(root))):
            files.make_dirs(path.parent)
            layout.write_json(path, body)
    files.make_dirs(root / layout.TOPICS)
    identity = {"id": settings.store_id, cold.SETTINGS: settings._asdict()}
    if periods := [body[cold.GRACE] for body in topics.values() if cold.GRACE in body]:
        identity[cold.GRACE] = max(periods)
    layout.write_json(root / layout.IDENTITY, directory.new_identity() | identity)
    repair = DirectoryRepair(root, is_restore=True)
    with DirectoryStorage(root, create=False, lock_fd=repair.prepare()) as store:
        store.cold.save(settings)
        store.catalog.set_meta(SAVED_TOPICS, json.dumps(dict.fromkeys(topics)))
        for topic in store.catalog.topics():
            report.consumers += safeguards.recreate_awaited(store.catalog, topic, topics[topic.id])
            repair.save_topic(store.catalog, topic)
            store.catalog.set_meta(Meta.WRITERS_LOST.key(topic.table_id), str(store.catalog.driver.now_us()))
            for row in store.catalog.partitions(topic.id):
                _, last_segments = store.catalog.segments(topic.id, row.partition, row.end_offset - 1)
                appended_at = last_segments[-1].appended_at if last_segments else None
                report.partitions.append(
                    RestoredPartition(topic.name, row.partition, row.start_offset, row.end_offset, appended_at)
                )
        if adopt:
            store.set_cold_store(settings.url, adopt=True)
    report.lost = repair.report.lost
    return report


def _find_store(url: str) -> cold.ColdSettings:
    """Returns the settings of the archived store at a URL.

    Accepts the URL of a cold store, with or without a store's ID. The settings do not make the caller the owner.
    """
    objects = ObjectStore(url)
    location, separator, options = url.partition("?")
    parent, _, name = location.rpartition("/")
    if is_id(name) and objects.size(OWNER) is not None:
        url = parent + separator + options
        store_ids = [name]
    else:
        sizes = objects.sizes(f"{key}/{OWNER}" for key in sorted(objects.list()) if is_id(key))
        store_ids = [key.partition("/")[0] for key, size in sizes.items() if size is not None]
    directory_ids = [
        store_id for store_id in store_ids if not _is_shared_store(cold.ColdSettings(url, store_id, "", "").objects())
    ]
    if store_ids and not directory_ids:
        raise InvalidArgument(
            f"{location} holds the data of a shared store, which a bucket alone cannot restore; "
            f"restore its PostgreSQL backup instead"
        )
    if not directory_ids:
        raise StoreNotFound(f"there is no archived store at {location}; use the URL that `jjq cold set` was given")
    if len(directory_ids) > 1:
        raise InvalidArgument(
            f"{location} holds several stores; use one of {', '.join(map(objects.location, directory_ids))}"
        )
    return cold.ColdSettings(url, directory_ids[0], "", "")


def _is_shared_store(objects: ObjectStore) -> bool:
    """Returns whether a bucket holds a shared store's data.

    A directory's home is a hash, and a database's is not. Without a readable `owner`, the topic files decide.
    """
    home = (layout.from_json(objects.get(OWNER)) or {}).get("home")
    return not is_id(home) if isinstance(home, str) else not objects.list(cold.TOPICS)


def _fetch_metadata(
    objects: ObjectStore, progress: Progress | None, report: RestoreReport
) -> tuple[dict[str, list[Body]], set[str]]:
    """Downloads the bucket's metadata for a restore, and returns two values.

    The first maps each directory to its valid topic files or sidecars, oldest first. Each entry of a manifest counts as
    a sidecar, even if its object is gone. The second has the keys of all objects in the bucket.
    """
    metadata: dict[str, list[Body]] = {name: [] for name in (cold.DATA, cold.OBJECTS, cold.TOPICS)}
    sizes = {key: size or 0 for name in (*metadata, MANIFESTS) for key, size in objects.list(name).items()}
    keys = [key for key in sizes if key.endswith(cold.SIDECAR)]
    meter = ProgressMeter(progress, "metadata", sum(sizes[key] for key in keys))

    def fetch(key: str) -> Body | None:
        try:
            return layout.from_json(objects.get(key), require_checksum=True)
        except FileNotFoundError:
            return None

    for key, body in zip(keys, objects.map(fetch, keys), strict=True):
        name = key.partition("/")[0]
        if body is None or (name in (cold.DATA, cold.OBJECTS) and key.removesuffix(cold.SIDECAR) not in sizes):
            report.skipped.append(objects.location(key))
        elif name == MANIFESTS:
            metadata[cold.DATA] += body["segments"]
        else:
            metadata[name].append(body)
        meter.advance(sizes[key])
    for bodies in metadata.values():
        bodies.sort(key=lambda body: body.get("at", 0))
    return metadata, set(sizes)


def _fetch_abandoned_keys(objects: ObjectStore, report: RestoreReport) -> set[str]:
    try:
        body = layout.from_json(objects.get(cold.ABANDONED), require_checksum=True)
    except FileNotFoundError:
        return set()
    if body is None:
        report.skipped.append(objects.location(cold.ABANDONED))
        return set()
    return set(body["keys"])


def _drop_superseded_uploads(uploads: list[Body], abandoned_keys: set[str]) -> list[Body]:
    """Returns the sidecars in `uploads`, without those of abandoned segments that later uploads have superseded.

    `abandoned_keys` has the objects of the bucket's earlier owner. Such a segment is superseded if a later upload to
    its partition begins before the segment's end. Both lists are ordered oldest first.
    """
    valid_uploads = []
    rewrite_starts: dict[tuple[str, int], int] = {}  # the lowest offset of the later uploads, by topic ID and partition
    for body in reversed(uploads):
        segment = segment_from_json(body["segment"])
        partition = (body["topic"], body["partition"])
        start = rewrite_starts.get(partition, segment.end)
        if packs.object_of(str(segment.key)) not in abandoned_keys:
            rewrite_starts[partition] = min(start, segment.base)
        elif start < segment.end:
            continue
        valid_uploads.append(body)
    return valid_uploads[::-1]


def _find_current_segments(segments: Sequence[Segment], start: int, data_keys: set[str]) -> Iterator[Segment]:
    """Yields, newest first, the segments that have offsets from `start` on which no later upload has replaced.

    `segments` is ordered oldest first. A dropped segment stays in the bucket for as long as another topic shares it.
    Only segments whose objects are in `data_keys` replace others.
    """
    edges: list[int] = []  # the starts and ends of the replaced ranges, in ascending order
    for segment in reversed(segments):
        base = max(segment.base, start)
        index = bisect.bisect_right(edges, base)
        is_replaced = index % 2 == 1 and segment.end <= edges[index]
        if segment.end <= start or is_replaced:
            continue
        yield segment
        if packs.object_of(str(segment.key)) in data_keys:
            first, last = bisect.bisect_left(edges, base), bisect.bisect_right(edges, segment.end)
            # An odd index is inside a range, which then merges with this one.
            edges[first:last] = [edge for edge, at in ((base, first), (segment.end, last)) if at % 2 == 0]


def _write_topic(root: Path, topic: Body, uploads: list[Body], data_keys: set[str]) -> list[str]:
    """Writes a restored topic's file, and a local sidecar for each archived segment that belongs in its log.

    `topic` is the archived topic file, which is updated in place. `uploads` has the segments' archived sidecars.
    Returns the keys of the segments that belong in the log, but whose objects are not in `data_keys`.
    """
    by_partition: dict[int, list[Segment]] = {partition: [] for partition in range(topic["partitions"])}
    missing_keys = []
    for body in uploads:
        segment = segment_from_json(body["segment"])
        lineages = topic["lineages"].get(str(body["partition"]), [])
        if body["partition"] not in by_partition or str(segment.schema_version) not in topic["schemas"]:
            # The segment is newer than the topic file, whose update was waiting for other uploads.
            continue
        # An earlier restore may have given this segment's offsets to other records, in a later lineage.
        were_offsets_reused = any(number > body["lineage"] and start < segment.end for number, start in lineages)
        if not were_offsets_reused:
            by_partition[body["partition"]].append(segment)
    for partition, archived_segments in by_partition.items():
        folder = root / layout.partition_key(topic["id"], partition)
        files.make_dirs(folder)
        end = topic["offsets"][str(partition)][0]
        segments = []
        for segment in _find_current_segments(archived_segments, end, data_keys):
            if packs.object_of(str(segment.key)) in data_keys:
                segments.append(segment)
            else:
                missing_keys.append(str(segment.key))
        # After a trim, a segment's remainder may not have been archived yet. The log then starts with the untrimmed
        # segment.
        end = max((segment.base for segment in segments if segment.base <= end < segment.end), default=end)
        topic["offsets"][str(partition)] = [end, end]
        # The inputs of a compaction overlap its outputs until all of those are archived.
        candidates = [Candidate(segment, "sidecar", True) for segment in segments]
        for candidate in build_chain(candidates, end, lambda _: True):
            segment, end = candidate.segment, candidate.segment.end
            if segment.key is not None:
                path = folder / f"{segment.uuid}{layout.JSON}"
                sidecars.write_sidecar(path, topic["id"], partition, segment, [segment], [])
        for lineage in topic["lineages"].get(str(partition), []):
            lineage[1] = min(lineage[1], end)
    layout.write_json(root / layout.topic_key(topic["id"]) / layout.TOPIC_FILE, topic)
    return missing_keys
