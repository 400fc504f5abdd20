"""Makes a restored or rebuilt store as safe as the original, through its awaited consumers and its authentication.

Both are recorded in the archived topic files. Positions are not, because they change constantly. Tokens are not,
because a restore from an older copy would bring back revoked ones.
"""

import json
import uuid
from collections.abc import Collection, Mapping
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

from jjq.base import filesystem
from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.released_names import awaited_names, read_released, save_released
from jjq.catalog.retention import awaited_groups
from jjq.directory import layout
from jjq.model import EPHEMERAL, ChannelRow, GroupOffset, LogPosition, SubscriberRow, TopicRow, is_hidden
from jjq.system import files


def describe(root: Path, catalog: Catalog, topics: Collection[TopicRow]) -> dict[str, dict[str, Any]]:
    """Returns the fields to add to each archived topic file, by topic ID.

    The fields say whether the store has access tokens, which consumers and groups retention waits for, and which
    awaited names were released.
    """
    has_tokens = filesystem.exists(root / layout.TOKENS)
    waits_by_topic = {topic.id: _retention_waits(topic) for topic in topics}
    consumers: dict[str, list[dict[str, Any]]] = {topic_id: [] for topic_id in waits_by_topic}
    groups: dict[str, list[str]] = {}
    for row in catalog.subscribers() + catalog.channels() if any(waits_by_topic.values()) else ():
        names = waits_by_topic.get(row.topic_id, False)
        is_awaited = names if isinstance(names, bool) else row.name in names
        if is_awaited and not row.name.endswith(EPHEMERAL):
            consumers[row.topic_id].append(asdict(row) | {"is_channel": isinstance(row, ChannelRow)})
    fields_by_topic: dict[str, dict[str, Any]] = {
        topic_id: {"has_tokens": has_tokens, "awaited": rows} for topic_id, rows in consumers.items()
    }
    naming_topics = [topic for topic in topics if awaited_names(topic) and not is_hidden(topic.name)]
    for topic_id, released_names in read_released(catalog.driver, naming_topics).items():
        if released_names:
            fields_by_topic[topic_id]["released"] = released_names
    for group in awaited_groups(catalog.driver, waits_by_topic):
        if group.partition == 0:
            groups.setdefault(group.topic_id, []).append(group.name)
    return {
        topic_id: topic_fields | ({"awaited_groups": groups[topic_id]} if topic_id in groups else {})
        for topic_id, topic_fields in fields_by_topic.items()
    }


def require_tokens(root: Path, topic_files: Collection[Mapping[str, Any]]) -> bool:
    """Writes an empty token file, which admits nobody, unless the original is known to have had no tokens."""
    if topic_files and not any(topic_file.get("has_tokens", True) for topic_file in topic_files):
        return False
    files.write_small(root / layout.TOKENS, json.dumps({"version": 1, "tokens": []}).encode(), mode=0o600)
    return True


def recreate_awaited(catalog: Catalog, topic: TopicRow, topic_file: Mapping[str, Any]) -> list[str]:
    """Creates the consumers that retention waits for, at the oldest records. Returns their descriptions."""
    start_positions = {
        row.partition: LogPosition(row.start_offset, row.lineage) for row in catalog.partitions(topic.id)
    }
    if "released" in topic_file:
        with catalog.driver.write(durable=True) as tx:
            save_released(tx, topic, topic_file["released"])
    descriptions = []
    for consumer in topic_file["awaited"] if "awaited" in topic_file else _placeholder_consumers(catalog, topic):
        if consumer["is_channel"]:
            catalog.add_channel(
                ChannelRow(**{field.name: consumer[field.name] for field in fields(ChannelRow)}), start_positions
            )
        else:
            row = SubscriberRow(
                uuid.uuid4().hex, consumer["name"], topic.id, consumer["on_data_loss"], now_us(), topic.name
            )
            catalog.add_subscriber(row, start_positions)
        descriptions.append(
            f"{'channel' if consumer['is_channel'] else 'subscriber'} {consumer['name']} of topic {topic.name}"
        )
    for name in topic_file.get("awaited_groups", ()):
        offsets = [
            GroupOffset(topic.id, topic.name, partition, *position, b"")
            for partition, position in start_positions.items()
        ]
        catalog.groups.commit(name, None, offsets)
        descriptions.append(f"group {name} of topic {topic.name}")
    return descriptions


def _placeholder_consumers(catalog: Catalog, topic: TopicRow) -> list[dict[str, Any]]:
    """Returns stand-ins for the missing consumers that a restored topic's retention waits for.

    They are needed if the topic file lists no consumers, as in a local file or one archived by release 0.2.0. Each is a
    subscriber, unless its name is invalid or taken for a subscriber, in which case it must have been a channel.
    """
    waits = _retention_waits(topic)
    consumers = catalog.subscribers() + catalog.channels() if waits else []
    existing_names = {consumer.name for consumer in consumers if consumer.topic_id == topic.id}
    existing_names |= {group.name for group in awaited_groups(catalog.driver, {topic.id: waits})}
    # A topic that waits for all consumers, but has none, gets one stand-in with a generated name.
    names = [f"restored-{topic.id}"] * (waits and not existing_names) if isinstance(waits, bool) else waits
    placeholders = []
    dead_topic = f"restored-{topic.id}.dead"
    for name in names:
        if not name.endswith(EPHEMERAL) and name not in existing_names:
            channel = ChannelRow(0, topic.id, topic.name, name, 60_000_000, None, False, dead_topic, False, now_us())
            is_channel = not name[0].isalnum() or catalog.subscriber(name) is not None
            placeholders.append(asdict(channel) | {"is_channel": is_channel, "on_data_loss": "error"})
    return placeholders


def _retention_waits(topic: TopicRow) -> bool | tuple[str, ...]:
    return topic.settings.retention_waits
