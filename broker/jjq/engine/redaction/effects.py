"""Finds the rows that a redaction leaves outdated, because it erases the records that replaced or deleted them."""

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa

from jjq.api.topic import Topic
from jjq.catalog.pipes import PipeCatalog, PipeProgress
from jjq.columns import compute as pc
from jjq.decoding.names import NO_COLUMNS
from jjq.model import Slice
from jjq.scans import latest
from jjq.storage.context import Context

_MAX_LISTED = 100  # positions; they are stored with the topic until the redaction ends


def uncovered_offsets(
    topic: Topic, plan: Sequence[Slice], read: latest.ReadSlices, matched_offsets: pa.Array
) -> list[int]:
    """Returns the offsets that become their keys' latest once the records at `matched_offsets` lose their keys."""
    matches = latest.records_at(matched_offsets, plan, read, NO_COLUMNS, ["_key", "_offset"])
    keys = pa.chunked_array([rows["_key"].cast(pa.large_binary()) for rows in matches], pa.large_binary())
    if not len(keys := keys.drop_null().unique()):
        return []
    last_erased_offsets = dict[bytes, int]()
    last_intact_offsets = dict[bytes, int]()
    erased_offsets = set(matched_offsets.to_pylist())
    for changes in latest.changes_in(topic, plan, read, []):
        is_affected = pc.is_in(changes[0], keys)
        for key, offset in zip(*(column.filter(is_affected).to_pylist() for column in changes), strict=True):
            (last_erased_offsets if offset in erased_offsets else last_intact_offsets)[key] = offset
    return sorted(offset for key, offset in last_intact_offsets.items() if offset < last_erased_offsets.get(key, -1))


def older_values(topic: Topic, positions: Sequence[list[int]]) -> list[dict[str, Any]]:
    """The entry of a redaction's `copies` for the partitions and offsets from `uncovered_offsets`."""
    entry = {
        "topic": topic.name,
        "kind": "older_values",
        "records": len(positions),
        "positions": positions[:_MAX_LISTED],
    }
    return [entry] if positions else []


def unread_changes(context: Context, topic: Topic, erased_offsets: Mapping[int, pa.Array]) -> list[dict[str, Any]]:
    """Lists the keyed tables whose pipes have not yet read the erased records, and so will miss those changes.

    `erased_offsets` is keyed by partition. The entries go into the `copies` of the redaction's result.
    """
    pipes = PipeCatalog(context.catalog.driver)
    effects = []
    for pipe in (pipe for pipe in pipes.all() if pipe.source_id == topic.id and not pipe.rebuild):
        target = context.catalog.topic(pipe.settings.target)
        if pipe.is_keyed or pipe.settings.is_mirror or (target is not None and target.settings.key):
            progress = pipes.progress().get(pipe.id, {})
            unread_count = sum(
                pc.greater_equal(offsets, progress.get(partition, PipeProgress()).offset).true_count
                for partition, offsets in erased_offsets.items()
            )
            if unread_count:
                effects.append({"topic": pipe.settings.target, "kind": "unread_changes", "records": unread_count})
    return effects
