"""What a restored or rebuilt store needs in order to be as safe as the original: its awaited consumers and its authentication.

Both are noted in the archived topic files. Positions are not, because they change constantly. Tokens are not, because
a restore from an older copy would bring back revoked ones.
"""

from __future__ import annotations

import json
import uuid
from collections.abc import Collection, Mapping
from dataclasses import asdict, fields
from pathlib import Path
from typing import Any

from jjq.base.clock import now_us
from jjq.catalog.base import Catalog
from jjq.catalog.retention import awaited_groups
from jjq.config import TopicConfig
from jjq.directory import layout
from jjq.model import EPHEMERAL, ChannelRow, GroupOffset, SubscriberRow, TopicRow
from jjq.system import files


def describe(root: Path, catalog: Catalog, topics: Collection[TopicRow]) -> dict[str, dict[str, Any]]:
    """Returns the fields to add to each archived topic file, by topic ID."""
    has_tokens = (root / layout.TOKENS).exists()
    waits = {each.id: _waits(each) for each in topics}
    awaited: dict[str, list[dict[str, Any]]] = {topic_id: [] for topic_id in waits}
    groups: dict[str, list[str]] = {}
    for row in catalog.subscribers() + catalog.channels() if any(waits.values()) else ():
        names = waits.get(row.topic_id, False)
        if (names if isinstance(names, bool) else row.name in names) and not row.name.endswith(EPHEMERAL):
            awaited[row.topic_id].append(asdict(row) | {"is_channel": isinstance(row, ChannelRow)})
    found = {topic_id: {"has_tokens": has_tokens, "awaited": rows} for topic_id, rows in awaited.items()}
    for each in awaited_groups(catalog.driver, waits):
        if each.partition == 0:
            groups.setdefault(each.topic_id, []).append(each.name)
    return {key: each | ({"awaited_groups": groups[key]} if key in groups else {}) for key, each in found.items()}


def require_tokens(root: Path, topic_files: Collection[Mapping[str, Any]]) -> bool:
    """Writes an empty token file, which admits nobody, unless the original is known to have had no tokens."""
    if topic_files and not any(each.get("has_tokens", True) for each in topic_files):
        return False
    files.write_small(root / layout.TOKENS, json.dumps({"version": 1, "tokens": []}).encode(), mode=0o600)
    return True


def recreate_awaited(catalog: Catalog, topic: TopicRow, topic_file: Mapping[str, Any]) -> list[str]:
    """Creates the consumers that retention waits for, at the oldest records. Returns their descriptions."""
    start = {each.partition: (each.start_offset, each.lineage) for each in catalog.partitions(topic.id)}
    created = []
    for each in topic_file["awaited"] if "awaited" in topic_file else _stand_ins(catalog, topic):
        if each["is_channel"]:
            catalog.add_channel(ChannelRow(**{field.name: each[field.name] for field in fields(ChannelRow)}), start)
        else:
            row = SubscriberRow(uuid.uuid4().hex, each["name"], topic.id, each["on_data_loss"], now_us(), topic.name)
            catalog.add_subscriber(row, start)
        created.append(f"{'channel' if each['is_channel'] else 'subscriber'} {each['name']} of topic {topic.name}")
    for name in topic_file.get("awaited_groups", ()):
        catalog.groups.commit(name, None, [GroupOffset(topic.id, topic.name, p, *at, b"") for p, at in start.items()])
        created.append(f"group {name} of topic {topic.name}")
    return created


def _stand_ins(catalog: Catalog, topic: TopicRow) -> list[dict[str, Any]]:
    """For the topic files that list no consumers: local ones, and those that 0.2.0 archived.

    A name that no subscriber can take must have been a channel's.
    """
    waits = _waits(topic)
    consumers = catalog.subscribers() + catalog.channels() if waits else []
    known = {each.name for each in consumers if each.topic_id == topic.id}
    known |= {each.name for each in awaited_groups(catalog.driver, {topic.id: waits})}
    names = [f"restored-{topic.id}"] * (waits and not known) if isinstance(waits, bool) else waits
    found = []
    dead_letter = f"restored-{topic.id}.dead"
    for name in names:
        if not name.endswith(EPHEMERAL) and name not in known:
            channel = ChannelRow(0, topic.id, topic.name, name, 60_000_000, None, False, dead_letter, False, now_us())
            is_channel = not name[0].isalnum() or catalog.subscriber(name) is not None
            found.append(asdict(channel) | {"is_channel": is_channel, "on_data_loss": "error"})
    return found


def _waits(topic: TopicRow) -> bool | tuple[str, ...]:
    return TopicConfig.from_dict(topic.config).retention_waits
