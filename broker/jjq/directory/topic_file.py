"""`topic.json`: a copy of a topic's catalog metadata, kept beside its data in case the catalog is lost."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa

from jjq.catalog.base import Catalog
from jjq.config import MAX_PARTITIONS
from jjq.directory import layout
from jjq.directory.root import FORMAT
from jjq.errors import StoreFormat, TopicDeleted
from jjq.history.stored_config import StoredConfig
from jjq.model import TopicRow, check_name, visible_name


@dataclass(frozen=True, slots=True)
class TopicFile:
    """A parsed topic file. By partition, `offset_ranges` has (start, end) and `lineages` has (number, start offset)."""

    row: TopicRow
    deleted: bool
    schemas: dict[int, pa.Schema | None]
    offset_ranges: dict[int, tuple[int, int]]
    lineages: dict[int, list[tuple[int, int]]]


def path_of(store: Path, topic_id: str) -> Path:
    return store / layout.topic_key(topic_id) / layout.TOPIC_FILE


def write(store: Path, catalog: Catalog, row: TopicRow, *, deleted: bool = False) -> None:
    """Replaces the file atomically and durably. The caller holds a partition lock, unless the topic is new."""
    layout.write_json(path_of(store, row.id), _build_body(catalog, row, deleted))


def differs(store: Path, catalog: Catalog, row: TopicRow) -> bool:
    """Whether the file is out of date. End offsets are ignored, because they change constantly."""
    saved_body = layout.read_json(path_of(store, row.id))
    if saved_body is None:
        return True
    saved_body.pop("keeps_offsets", None)  # releases up to 0.17.0 wrote it
    if isinstance(config := saved_body.get("config"), dict):
        saved_body["config"] = StoredConfig.load(config).entries
    return _without_end_offsets(saved_body) != _without_end_offsets(_build_body(catalog, row, False))


def for_archive(catalog: Catalog, row: TopicRow, extra_fields: dict[str, Any]) -> bytes:
    """Returns the file's copy for the cold store.

    It claims no records, because a restore finds the end offsets from the objects.
    """
    body: dict[str, Any] = _build_body(catalog, row, False) | extra_fields | {"format": FORMAT}
    # Releases up to 0.17.0 ignore `format`. Without `id`, their restore fails before it writes anything.
    body["topic_id"] = body.pop("id")
    return layout.to_json(body | {"offsets": {key: [start, start] for key, (start, _) in body["offsets"].items()}})


def from_archive(archived_body: dict[str, Any]) -> dict[str, Any]:
    """Returns the fields of a topic file from its copy in the cold store. Raises StoreFormat for a later format."""
    body = dict(archived_body)
    version = body.pop("format", None)
    if version is None:  # written by a release up to 0.17.0
        return body
    if version > FORMAT:
        raise StoreFormat(f"the cold store has format {version}, but this jjq supports up to {FORMAT}; upgrade jjq")
    body["id"] = body.pop("topic_id")
    return body


def _without_end_offsets(body: dict[str, Any]) -> dict[str, Any]:
    offsets = body.get("offsets")
    start_offsets = (
        {key: offset_range[:1] for key, offset_range in offsets.items()} if isinstance(offsets, dict) else None
    )
    return body | {"offsets": start_offsets}


def _build_body(catalog: Catalog, row: TopicRow, deleted: bool) -> dict[str, Any]:
    """Returns the contents of a topic's `topic.json`, from its row and the catalog."""
    try:
        partitions = [] if deleted else catalog.partitions(row.id)
        offsets = {str(state.partition): [state.start_offset, state.end_offset] for state in partitions}
    except TopicDeleted:  # the topic is being created
        partitions, offsets = [], {str(partition): [0, 0] for partition in range(row.partitions)}
    schemas = {row.schema_version: row.schema} | catalog.schemas(row.id)
    lineages = {state.partition: catalog.lineages(row.id, state.partition, -1) for state in partitions}
    return {
        "id": row.id,
        "name": row.name,
        "partitions": row.partitions,
        "config": json.loads(row.stored.to_json()),  # as it reads back, with lists for tuples
        "schema_version": row.schema_version,
        "created_at": row.created_at,
        "deleted": deleted,
        "offsets": offsets,
        "lineages": {
            str(partition): [list(lineage) for lineage in history] for partition, history in lineages.items() if history
        },
        "schemas": {
            str(version): None if schema is None else schema.serialize().to_pybytes().hex()
            for version, schema in sorted(schemas.items())
        },
    }


def read(store: Path, topic_id: str) -> TopicFile | None:
    """Parses a topic's file. Returns None if the file is missing or damaged."""
    return parse(layout.read_json(path_of(store, topic_id)), topic_id)


def parse(body: dict[str, Any] | None, topic_id: str) -> TopicFile | None:
    """Returns None unless `body` has the fields of a valid file of this topic."""
    try:
        if body is None or body["id"] != topic_id:
            return None
        check_name(visible_name(body["name"]), "topic")
        if not 1 <= body["partitions"] <= MAX_PARTITIONS:
            return None
        schemas = {int(version): _parse_schema(text) for version, text in body["schemas"].items()}
        version = int(body["schema_version"])
        row = TopicRow(
            topic_id,
            str(body["name"]),
            int(body["partitions"]),
            StoredConfig.load(body["config"]),
            version,
            int(body["created_at"]),
            schemas[version],
        )
        offset_ranges = {
            int(partition): (int(offsets[0]), int(offsets[1])) for partition, offsets in body["offsets"].items()
        }
        lineages = {
            int(partition): [(int(number), int(start)) for number, start in history]
            for partition, history in body.get("lineages", {}).items()
        }
        return TopicFile(row, bool(body["deleted"]), schemas, offset_ranges, lineages)
    except KeyError, TypeError, ValueError, IndexError, AttributeError, pa.ArrowException:
        return None


def _parse_schema(text: str | None) -> pa.Schema | None:
    return None if text is None else pa.ipc.read_schema(pa.py_buffer(bytes.fromhex(text)))
