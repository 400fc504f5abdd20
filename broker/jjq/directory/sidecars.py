"""Metadata files from which repair can rebuild the catalog, together with `topic.json`.

The `<uuid>.json` beside a sealed file is a staging marker (awaiting a commit), a writing marker (compaction or repair
is in progress) or a sidecar (it has finished). A manifest, `links/<transaction>.json`, describes a commit.
"""

import contextlib
import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any, NamedTuple

from jjq.base import filesystem
from jjq.directory import layout
from jjq.model import Segment, TableSnapshot, is_id, segment_from_json, segment_to_json
from jjq.system import files
from jjq.system.syncs import Directory, sync_all


class Sidecar(NamedTuple):
    """A compacted file's row, the rows of all files written with it, and the IDs of the segments they replace."""

    segment: Segment
    outputs: list[Segment]
    replaces: list[str]


def is_staged(body: dict[str, Any] | None) -> bool:
    return body is not None and "staged" in body


def is_rewrite(body: dict[str, Any] | None) -> bool:
    """Whether a marker or sidecar belongs to a finished or unfinished output of maintenance or repair."""
    return body is not None and ("writing" in body or (read_sidecar(body) or read_base_sidecar(body)) is not None)


def is_torn_marker(path: Path, body: dict[str, Any] | None) -> bool:
    """Whether a process died while writing this marker, before it created the data file."""
    return body is None and path.suffix == layout.JSON and not filesystem.exists(path.with_suffix(layout.SEALED))


def write_marker(path: Path, topic_id: str, partition: int) -> None:
    """Marks a file that is about to be written, so that it can be removed if its writer dies.

    The marker is not synced. Without it the file is merely unknown, and repair quarantines it.
    """
    body = {"writing": path.stem, "topic": topic_id, "partition": partition}
    fd = files.create(path)
    try:
        files.pwrite(fd, json.dumps(body).encode(), 0)
    finally:
        files.close(fd)


def persist(sidecars_by_path: Mapping[Path, dict[str, Any] | None]) -> None:
    """Makes finished sealed files durable, and then atomically replaces their writing markers with sidecars.

    `sidecars_by_path` maps each marker's path to the sidecar's contents, or to None to keep the marker.
    """
    bodies = {path: body for path, body in sidecars_by_path.items() if body is not None}
    temporary_paths = {path: path.with_name(path.name + layout.UNFINISHED) for path in bodies}
    try:
        for path, temporary_path in temporary_paths.items():
            files.unlink(temporary_path)
            fd = files.create(temporary_path)
            try:
                files.pwrite(fd, layout.to_json(bodies[path]), 0)
            finally:
                files.close(fd)
        sync_all([*(path.with_suffix(layout.SEALED) for path in sidecars_by_path), *temporary_paths.values()])
        for path, temporary_path in temporary_paths.items():
            files.replace(temporary_path, path)
    except BaseException:
        for temporary_path in temporary_paths.values():
            with contextlib.suppress(OSError):
                files.unlink(temporary_path)
        raise
    sync_all([Directory(path.parent) for path in sidecars_by_path])


def sidecar(
    topic_id: str, partition: int, segment: Segment, outputs: Sequence[Segment], replaces: Sequence[str]
) -> dict[str, Any]:
    return {
        "sealed": segment.uuid,
        "topic": topic_id,
        "partition": partition,
        "segment": segment_to_json(segment),
        "outputs": [segment_to_json(output) for output in outputs],
        "replaces": list(replaces),
    }


def write_sidecar(
    path: Path, topic_id: str, partition: int, segment: Segment, outputs: Sequence[Segment], replaces: Sequence[str]
) -> None:
    """Durably writes the sidecar of a file that is already durable."""
    files.write_small(path, layout.to_json(sidecar(topic_id, partition, segment, outputs, replaces)))


def read_sidecar(body: dict[str, Any] | None) -> Sidecar | None:
    """Parses a sidecar. Returns None for any other body."""
    if body is None or "sealed" not in body:
        return None
    try:
        return Sidecar(
            segment_from_json(body["segment"]),
            [segment_from_json(output) for output in body["outputs"]],
            [str(segment_id) for segment_id in body["replaces"]],
        )
    except KeyError, TypeError, ValueError:
        return None


def base_sidecar(snapshot: TableSnapshot) -> dict[str, Any]:
    """Builds the sidecar of a base snapshot. Older versions leave a file with such a sidecar alone."""
    return {"base": asdict(snapshot)}


def write_base_sidecar(directory: Path, snapshot: TableSnapshot) -> None:
    files.write_small(directory / f"{snapshot.uuid}{layout.JSON}", layout.to_json(base_sidecar(snapshot)))


def read_base_sidecar(body: dict[str, Any] | None) -> TableSnapshot | None:
    """Parses the sidecar of a base snapshot. Returns None for any other body."""
    try:
        snapshot = TableSnapshot(*((body or {})["base"][field.name] for field in fields(TableSnapshot)))
    except KeyError, TypeError:
        return None
    return snapshot if is_id(snapshot.uuid) else None


class CommittedSegment(NamedTuple):
    """A committed segment and its partition."""

    topic_id: str
    partition: int
    segment: Segment


class Manifest(NamedTuple):
    """One commit. `writer` is (writer ID, batch ID, query ID) and `committed_at` is in microseconds.

    `positions` holds the assigned offset ranges by topic name and partition. Older versions wrote neither `topic_ids`,
    which is by name too, nor `run_id`.
    """

    transaction: str
    writer: tuple[str, int, str | None] | None
    committed_at: int
    positions: dict[str, dict[int, tuple[int, int]]]
    segments: list[CommittedSegment]
    topic_ids: dict[str, str]
    run_id: str | None


def manifests(root: Path) -> Iterator[tuple[Path, Manifest]]:
    """Yields every readable manifest of a store with its path."""
    yield from manifests_in(root / layout.MANIFESTS)
    for folder in filesystem.entries(root / layout.WRITER_MANIFESTS):
        yield from manifests_in(folder)


def manifests_in(folder: Path) -> Iterator[tuple[Path, Manifest]]:
    with contextlib.suppress(FileNotFoundError):  # maintenance removes empty folders
        for path in filesystem.entries(folder):
            if manifest := read_manifest(path):
                yield path, manifest


def read_manifest(path: Path) -> Manifest | None:
    body = layout.read_json(path) or {}
    try:
        writer = body["writer"]
        return Manifest(
            str(body["transaction"]),
            None if writer is None else (str(writer[0]), int(writer[1]), writer[2]),
            int(body["at"]),
            {
                name: {int(partition): (int(offsets[0]), int(offsets[1])) for partition, offsets in ranges.items()}
                for name, ranges in body["positions"].items()
            },
            [
                CommittedSegment(str(file["topic"]), int(file["partition"]), segment_from_json(file))
                for file in body["segments"]
            ],
            {name: str(topic_id) for name, topic_id in body.get("topic_ids", {}).items()},
            body.get("run"),
        )
    except KeyError, TypeError, ValueError, IndexError, AttributeError:
        return None
